"""Keeps the lines of one queue in a tree, from which the next event to start can be taken without a search.

A *line* is a FIFO for each priority. The queue's own line is the root, and below it each tenant or key has a line.
The entries of a line are events, or the names of its child lines. An event's *path* lists its lines below the root.

A line is *open* if it may start an event now. Its limit, its rate or a pause closes it. So does a *hold*, which a
job's ``Retry`` asks for, and a *deferral*, which is the wait for a retry or a debounce. To *offer* an open line is to
append it to its parent, where it waits for its turn. A line that opens at a certain time is stored with that *timer*.

Each line is stored as a row. The *head* is the row with the root and the counters of the whole queue. A *round* is
one atomic change of the rows: it reads some, changes them in place, and stores what ``changes`` returns.
"""

import heapq
from collections.abc import Iterable
from typing import Final

from msgspec import msgpack

from postroom.base.policy.key_rules import ORDER, QUEUE, LinePath

from .controls import LineLimits
from .fifos import Fifos
from .rows import FORMAT, HEAD, Deferral, Head, KeyState, Line, RowCache, RowChange, RowSource

MAX_BUSIEST: Final = 10
"""The number of keys that a report lists."""
MAX_RETRY_CHECKS: Final = 200
"""How many lines per second may check that the retry which they await still exists."""
SLOW_RETRY_CHECK: Final = 60.0
"""Seconds between the checks of a line in which nothing waits behind the retry. They only correct the counts."""

DUPLICATES: Final = "d"
"""The line of the events that ``unique_by`` has discarded. It has no parent. A consumer records their ending."""
HAND_PREFIX: Final = "h"
"""Begins the key of a *hand*, the row that lists the events which one worker's session holds. Its number follows."""

_line_decoder: Final = msgpack.Decoder(Line)
_EMPTY_LINE: Final = msgpack.encode([])


class LineTree:
    """The lines of one queue at the broker's time ``now``, which each round sets.

    Args:
        source: Reads the stored rows.
        limits: Knows the limit, the rates and the pause that are in force for each line.
        head: The stored head, or None to begin with empty lines.
        retry_check: The least seconds between two checks whether the retry that a line awaits was cancelled.
    """

    def __init__(self, source: RowSource, limits: LineLimits, head: Head | None, retry_check: float) -> None:
        if head is None:
            self.head = Head(FORMAT, limits.rules, controls_version=limits.version)
            self._saved_head = b""
        else:
            self.head = head
            self._saved_head = msgpack.encode(head)
        self.rows = RowCache(source, is_empty=head is None)
        self.limits = limits
        self.now = 0.0
        self._retry_check = retry_check

    def load(self, names: Iterable[str]) -> None:
        """Reads these lines and the limits that were set for them at run time, in one query for each of the two."""
        names = list(names)
        self.rows.load(names)
        self.limits.load(names)

    def fifos(self, name: str) -> Fifos:
        return Fifos(self.rows, name, self.line(name))

    def line(self, name: str) -> Line:
        """Returns a line, which is empty if it has no row. Changes to it are stored at the end of the round."""
        if name == QUEUE:
            return self.head.root
        return self.rows.get(name, _line_decoder, _EMPTY_LINE)

    def is_open(self, name: str, line: Line) -> bool:
        """Returns whether the line may start an event now."""
        limits = self.limits.get(name)
        if limits.is_paused or line.closed_until > self.now:
            return False
        is_full = 0 < limits.at_once <= sum(line.running.values())
        return not is_full

    def offer(self, name: str) -> None:
        """Appends an open line to its parent, at each priority at which it has entries and does not wait there yet.
        Then it offers the parent in the same way."""
        if name in (QUEUE, DUPLICATES):
            return
        line = self.line(name)
        if line.deferral is not None and line.deferred_until <= self.now:
            self.end_deferral(line)
        if line.waiting and not line.offered.issuperset(line.waiting) and self.is_open(name, line):
            priorities = line.waiting.keys() - line.offered
            for priority in priorities:
                self.fifos(line.parent).append(priority, name)
            line.offered |= priorities
            self.offer(line.parent)

    def offer_path(self, path: LinePath) -> None:
        """Offers each line of the path, from the bottom up."""
        for name in reversed(path):
            self.offer(name)

    def change_count(self, path: LinePath, change: int) -> None:
        """Adds ``change`` to the number of waiting events in the queue and in each line of the path."""
        self.head.root.count += change
        for name in path:
            line = self.line(name)
            line.count += change
            if line.deferral is Deferral.RETRY:
                self.head.behind_retries += change

    def add(self, path: LinePath, priority: int, number: int) -> None:
        """Appends an event to its line."""
        self.fifos(leaf(path)).append(priority, number)
        self.change_count(path, 1)

    def hold(self, name: str, until: float) -> None:
        """Closes the line of an outermost key until the given time. If a deploy has put another key above it, it
        stays open, because users can resume only an outermost key."""
        if name[:1] == self.limits.rules.key_level:
            line = self.line(name)
            line.held_until = max(line.held_until, until)

    def rescale(self, name: str, last_start_at: float) -> None:
        """Makes a line wait for the rate that is now in force."""
        line = self.line(name)
        line.interval = self.limits.get(name).interval
        line.next_start = last_start_at + line.interval

    def count_cost(self, name: str, cost: float, started_at: float) -> None:
        """Makes a line wait for the cost of an event, at the cost rate that is now in force."""
        line = self.line(name)
        limits = self.limits.get(name)
        line.last_cost = cost
        line.cost_wait = 0.0
        if limits.cost_rate is not None:
            line.cost_wait = limits.cost_rate.wait_after(cost, beside_rate=limits.interval > 0)
        line.next_cost = started_at + line.cost_wait

    def rescale_cost(self, name: str, earlier: Line) -> None:
        """Converts the wait of ``earlier`` for its cost rate, if that is still pending, to the one now in force."""
        if earlier.next_cost > self.now:
            self.count_cost(name, earlier.last_cost, started_at=earlier.next_cost - earlier.cost_wait)

    def await_retry(self, name: str, number: int, until: float) -> None:
        """Closes a line until the retry of the event ``number`` is due."""
        self.line(name).retrying = number
        self.defer(name, Deferral.RETRY, until)

    def open_by(self, name: str, number: int, due_at: float) -> None:
        """Makes a line open at ``due_at``, when the event ``number`` is due. A debounce that ends later stays."""
        line = self.line(name)
        if line.deferral is Deferral.RETRY or due_at > max(self.now, line.deferred_until):
            self.await_retry(name, number, due_at)

    def defer(self, name: str, deferral: Deferral, until: float) -> None:
        """Closes a line until the given time. This replaces its earlier deferral."""
        line = self.line(name)
        self.end_deferral(line)
        if until > self.now:
            line.deferral = deferral
            line.deferred_until = until
            self.head.deferrals[deferral] = self.head.deferrals.get(deferral, 0) + 1
            if deferral is Deferral.RETRY:
                self.head.behind_retries += line.count

    def end_deferral(self, line: Line) -> None:
        """Ends the line's wait for a retry or a debounce, if any, and takes it out of the head's counters."""
        if line.deferral is not None:
            self.head.deferrals[line.deferral] -= 1
        if line.deferral is Deferral.RETRY:
            self.head.behind_retries -= line.count
        line.deferral = None
        line.deferred_until = 0.0

    # Saving

    def changes(self, *, force_head: bool) -> list[RowChange]:
        """Ends the round, and returns the rows to store. If there are any, the last one is the head. With
        ``force_head``, the head is stored even if nothing has changed."""
        for name, value in list(self.rows.used.items()):
            if isinstance(value, Line) and (
                value.deferral is not None or not value.offered.issuperset(value.waiting)
            ):
                self.offer(name)  # Its timer may be due, and is about to be replaced.
        rows = []
        for key, value in self.rows.used.items():
            if isinstance(value, Line):
                change = self._save_line(key, value)
            else:
                change = self._save_collection(key, value)
            if change is not None:
                rows.append(change)
        self._update_busiest()
        self.rows.end_round()
        self.limits.load([QUEUE, *self.head.busiest])  # The report needs them after the round.
        if not rows and not force_head and msgpack.encode(self.head) == self._saved_head:
            return []
        self.head.saved_at = self.now
        self._saved_head = msgpack.encode(self.head)
        return [*rows, RowChange(HEAD, self._saved_head)]

    def _update_busiest(self) -> None:
        """Chooses the busiest keys among the earlier ones and the lines of this round."""
        lines = {name: line for name, line in self.rows.used.items() if isinstance(line, Line)}
        earlier_states = self.head.busiest
        ranks = [(-state.count, name) for name, state in earlier_states.items() if name not in lines]
        ranks += [(-line.count, name) for name, line in lines.items() if line.count and line.parent == QUEUE]
        self.head.busiest = {
            name: _summarize(lines[name]) if name in lines else earlier_states[name]
            for _, name in heapq.nsmallest(MAX_BUSIEST, ranks)
        }

    def _save_collection(self, key: str, collection: object) -> RowChange | None:
        """Saves a row that is not a line, such as a hand or a page of a long FIFO. An empty one is deleted."""
        if collection:
            return self.rows.save(key, collection)
        if key.startswith(HAND_PREFIX):
            self.head.holders.discard(int(key.removeprefix(HAND_PREFIX)))
        return self.rows.save(key, None)

    def _save_line(self, name: str, line: Line) -> RowChange | None:
        """Saves a line, and updates the head's timer. A line that is not in use is deleted."""
        if self.limits.version:  # Otherwise nothing was ever set at run time, so no line is paused.
            self._update_paused_count(name, line)
        timer = self._calculate_timer(name, line)
        if timer is not None:
            self.head.next_timer = min(self.head.next_timer, timer)
        is_in_use = line.waiting or line.count or line.running or line.offered or timer is not None
        if is_in_use:
            return self.rows.save(name, line, timer)
        return self.rows.save(name, None)

    def _update_paused_count(self, name: str, line: Line) -> None:
        """Updates the line's share in the head's count of the events that wait in paused lines."""
        paused_count = 0
        if line.count and self.limits.get(name).is_paused:
            paused_count = line.count
        self.head.paused = max(0, self.head.paused + paused_count - line.paused_count)
        line.paused_count = paused_count

    def _calculate_timer(self, name: str, line: Line) -> float | None:
        """Returns when the line must be looked at again: when it opens, or to check that its retry still exists."""
        if line.closed_until <= self.now:
            return None
        if line.deferral is not Deferral.RETRY:
            return line.closed_until
        retry_count = self.head.deferrals[Deferral.RETRY]
        may_block_others = name[:1] == ORDER or line.count > 1  # A name begins with the letter of its kind of key.
        if may_block_others:
            interval = retry_count / MAX_RETRY_CHECKS
        else:
            interval = max(SLOW_RETRY_CHECK, retry_count)  # All such lines together check at most once a second.
        return min(line.closed_until, self.now + max(self._retry_check, interval))


def _summarize(line: Line) -> KeyState:
    return KeyState(
        count=line.count,
        running=sum(line.running.values()),
        next_start=line.paced_until,
        deferral=line.deferral,
        deferred_until=line.deferred_until,
        held_until=line.held_until,
    )


def leaf(path: LinePath) -> str:
    """Returns the line in which an event with this path waits."""
    return path[-1] if path else QUEUE
