"""The stored lines of one queue: which of them are open, where each waits in its parent, and their timers."""

from collections.abc import Iterable
from typing import Final

from msgspec import msgpack

from postroom.base.policy.key_rules import ORDER, QUEUE, LinePath

from .controls import LineLimits
from .fifos import Fifos
from .rows import FORMAT, HEAD, Deferral, Head, KeyState, Line, RowCache, RowChange, RowSource

MAX_BUSIEST: Final = 10
MAX_RETRY_CHECKS: Final = 200  # in a second
SLOW_RETRY_CHECK: Final = 60.0
"""Seconds between the checks of a line in which nothing waits behind the retry. They only correct the counts."""

DUPLICATES: Final = "d"
"""The line of the events that ``unique_by`` has discarded. It has no parent. A consumer records their ending."""
HAND_PREFIX: Final = "h"

_line_decoder: Final = msgpack.Decoder(Line)
_EMPTY_LINE: Final = msgpack.encode([])


class LineTree:
    """The lines of one queue at the broker's time ``now``. ``Lines`` describes the arguments."""

    def __init__(self, source: RowSource, limits: LineLimits, head: Head | None, retry_check: float) -> None:
        self.head = Head(FORMAT, limits.rules, controls_version=limits.version) if head is None else head
        self.rows = RowCache(source, is_empty=head is None)
        self.limits = limits
        self.now = 0.0
        self._retry_check = retry_check
        self._saved_head = b"" if head is None else msgpack.encode(head)

    def load(self, names: Iterable[str]) -> None:
        """Reads these lines and their controls, so that each does not take a query of its own."""
        names = list(names)
        self.rows.load(names)
        self.limits.load(names)

    def fifos(self, name: str) -> Fifos:
        return Fifos(self.rows, name, self.line(name))

    def line(self, name: str) -> Line:
        return self.rows.get(name, _line_decoder, _EMPTY_LINE) if name else self.head.root

    def is_open(self, name: str) -> bool:
        return self._is_open(name, self.line(name))

    def _is_open(self, name: str, line: Line) -> bool:
        limits = self.limits.get(name)
        if limits.is_paused or line.closed_until > self.now:
            return False
        return not 0 < limits.at_once <= sum(line.running.values())

    def offer(self, name: str) -> None:
        """Appends a line that could start an event to its parent, and so on upwards."""
        if name in (QUEUE, DUPLICATES):
            return
        line = self.line(name)
        if line.deferral is not None and line.deferred_until <= self.now:
            self.end_deferral(line)
        priorities = line.waiting.keys() - line.offered
        if priorities and self._is_open(name, line):
            for priority in priorities:
                self.fifos(line.parent).append(priority, name)
            line.offered |= priorities
            self.offer(line.parent)

    def offer_path(self, path: LinePath) -> None:
        for name in reversed(path):
            self.offer(name)

    def count(self, path: LinePath, change: int) -> None:
        self.head.root.count += change
        for name in path:
            line = self.line(name)
            line.count += change
            if line.deferral is Deferral.RETRY:
                self.head.behind_retries += change

    def add(self, path: LinePath, priority: int, number: int) -> None:
        """Appends an event to its line."""
        self.fifos(leaf(path)).append(priority, number)
        self.count(path, 1)

    def hold(self, name: str, until: float) -> None:
        """Closes the line of a key, unless a deploy has put another key above it: no resume could end that hold."""
        if name[:1] == self.limits.rules.key_level:
            line = self.line(name)
            line.held_until = max(line.held_until, until)

    def rescale(self, name: str, last_start_at: float) -> None:
        """Makes a line wait for the rate that is now in force."""
        line = self.line(name)
        line.interval = self.limits.get(name).interval
        line.next_start = last_start_at + line.interval

    def await_retry(self, name: str, number: int, until: float) -> None:
        self.line(name).retrying = number
        self.defer(name, Deferral.RETRY, until)

    def defer(self, name: str, deferral: Deferral, until: float) -> None:
        line = self.line(name)
        self.end_deferral(line)
        if until > self.now:
            line.deferral, line.deferred_until = deferral, until
            self.head.deferrals[deferral] = self.head.deferrals.get(deferral, 0) + 1
            if deferral is Deferral.RETRY:
                self.head.behind_retries += line.count

    def end_deferral(self, line: Line) -> None:
        if line.deferral is not None:
            self.head.deferrals[line.deferral] -= 1
        if line.deferral is Deferral.RETRY:
            self.head.behind_retries -= line.count
        line.deferral, line.deferred_until = None, 0.0

    # Saving

    def require_save(self) -> None:
        """Makes the round store its head, even if it ends with the lines that it has begun with."""
        self._saved_head = b""

    def changes(self) -> list[RowChange]:
        """Ends the round, and returns the rows to store. If there are any, the last one is the head."""
        for name, value in list(self.rows.used.items()):
            if isinstance(value, Line):
                self.offer(name)  # its timer may be due, and is about to be replaced
        saved = [self._save(key, value) for key, value in self.rows.used.items()]
        rows = [row for row in saved if row is not None]
        self.rows.saved()
        busiest = sorted(self.head.busiest.items(), key=lambda item: (-item[1].count, item[0]))
        self.head.busiest = dict(busiest[:MAX_BUSIEST])
        self.limits.load([QUEUE, *self.head.busiest])  # The report needs them after the round.
        if not rows and msgpack.encode(self.head) == self._saved_head:
            return []
        self.head.saved_at = self.now
        self._saved_head = msgpack.encode(self.head)
        return [*rows, RowChange(HEAD, self._saved_head)]

    def _save(self, key: str, value: object) -> RowChange | None:
        if not isinstance(value, Line):
            if not value and key[:1] == HAND_PREFIX:
                self.head.holders.discard(int(key[1:]))
            return self.rows.save(key, value or None)
        if self.limits.version:
            self._count_paused(key, value)
        timer = self._timer_of(key, value)
        if timer is not None:
            self.head.next_timer = min(self.head.next_timer, timer)
        if value.count and value.parent == QUEUE:
            running = sum(value.running.values())
            state = KeyState(
                value.count, running, value.next_start, value.deferral, value.deferred_until, value.held_until
            )
            self.head.busiest[key] = state
        else:
            self.head.busiest.pop(key, None)
        is_in_use = value.waiting or value.count or value.running or value.offered or timer is not None
        return self.rows.save(key, value if is_in_use else None, timer)

    def _count_paused(self, name: str, line: Line) -> None:
        paused_count = line.count if line.count and self.limits.get(name).is_paused else 0
        self.head.paused = max(0, self.head.paused + paused_count - line.paused_count)
        line.paused_count = paused_count

    def _timer_of(self, name: str, line: Line) -> float | None:
        """Returns when the line must be looked at again: when it opens, or to check that its retry still exists."""
        if line.closed_until <= self.now:
            return None
        if line.deferral is not Deferral.RETRY:
            return line.closed_until
        retries = self.head.deferrals[Deferral.RETRY]
        if name[:1] == ORDER or line.count > 1:
            interval = retries / MAX_RETRY_CHECKS
        else:
            interval = max(SLOW_RETRY_CHECK, retries)
        return min(line.closed_until, self.now + max(self._retry_check, interval))


def leaf(path: LinePath) -> str:
    """Returns the line in which an event with this path waits."""
    return path[-1] if path else QUEUE
