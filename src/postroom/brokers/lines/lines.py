"""Decides which events of a queue with keys, limits or priorities start next: a tree of lines.

A line has a FIFO for each priority, whose entries are events or other lines. An event waits at the end of its path:
the queue, then its tenant, then its ordering key or unique key. To start an event, take the first entry at each
level. A line that has more events then goes to the end of its parent, and a closed line leaves its parent, so that it
costs nothing. Every option is a property of a line:

    fair_by      a tenant goes to the end of the queue's line after each start
    priority     which FIFO is read
    limit        the line is closed while so many of its events are held
    order_by     a limit of 1; a retry goes to the front, and closes the line for its delay
    rate         the line is closed for a time after a start
    debounce     the line is closed for a time after an arrival
    unique_by    the line keeps one event, and moves its rivals to the line of duplicates

An event counts as running from ``take`` to ``release``. It may have been cancelled while it waited. Then it is either
skipped, or taken and released like any other.
"""

import math
from collections import Counter
from collections.abc import Collection, Iterable, Sequence
from itertools import takewhile
from typing import Final

from msgspec import Struct, msgpack

from postroom.base.policy.key_rules import QUEUE, TENANT, KeyRules, LinePath, Uniqueness, unique_key
from postroom.base.policy.urgent import IN_A_ROW
from postroom.base.wire import headers as h
from postroom.base.wire.message import Headers

from .rows import (
    PAGE_SIZE,
    Deferral,
    Entry,
    Fifo,
    Hand,
    Head,
    Held,
    Kept,
    Line,
    Row,
    RowSource,
)
from .tree import DUPLICATES, HAND, LineTree, leaf

START_TOLERANCE: Final = 0.02  # seconds by which a start may be late without delaying all that follow
MAX_TIMERS: Final = 500  # that one call of ``wake`` handles
MAX_SKIPPED: Final = 5000  # cancelled events that one call of ``take`` passes

_CURSOR: Final = "c"

_hand_decoder: Final = msgpack.Decoder(Hand)
_cursor_decoder: Final = msgpack.Decoder(dict[str, bytes])
_EMPTY_DICT: Final = msgpack.encode({})


class Arrival(Struct, frozen=True, gc=False):
    """A committed event that is in no line yet. ``ready_at`` is when it became ready, by the broker's clock."""

    number: int
    headers: Headers
    published: float
    ready_at: float


class Claimed(Struct, frozen=True):
    """An event that the broker has delivered. ``holder`` is its session, or None if it has been returned."""

    number: int
    holder: int | None
    returns: int
    headers: Headers
    published: float


class Taken(Struct, frozen=True, gc=False):
    """An event to deliver."""

    number: int
    returns: int
    is_duplicate: bool


class Lines:
    """The lines of one queue. Call ``begin``, then any other methods, and then store the result of ``changes``
    atomically. The object stays valid for the next round unless somebody else has stored changes meanwhile.

    Without a stored ``head``, the lines begin empty. A line that awaits a retry checks each ``retry_check`` seconds
    whether somebody has cancelled that event, or has made it due."""

    def __init__(self, source: RowSource, rules: KeyRules, head: Head | None, retry_check: float = math.inf) -> None:
        self.rules = rules
        self._source = source
        self._tree = LineTree(source, rules, head, retry_check)
        self.head = self._tree.head
        self._exists: dict[int, bool] = {}
        self._checks_existence = False

    @property
    def is_new(self) -> bool:
        """Whether the next changes replace all stored rows."""
        return self._tree.rows.is_empty

    @property
    def now(self) -> float:
        return self._tree.now

    def changes(self) -> list[Row]:
        """Ends the round, and returns the rows to store. If there are any, the last one is the head."""
        return self._tree.changes()

    def begin(self, now: float) -> None:
        """Begins a round at the broker's time ``now``."""
        self._tree.now = now
        self._exists.clear()
        self._tree.rows.trim()

    def cursor(self) -> dict[str, bytes]:
        """Returns the broker's own record of the events that are filed. The broker changes it in place."""
        return self._tree.rows.get(_CURSOR, _cursor_decoder, _EMPTY_DICT)

    def hand(self, holder: int) -> Hand:
        """Returns the events that a session holds. Do not change them."""
        if holder not in self.head.holders:
            return {}
        return self._tree.rows.get(f"{HAND}{holder}", _hand_decoder, _EMPTY_DICT)

    def knows_hand(self, holder: int) -> bool:
        """Returns whether ``hand`` and ``load`` need nothing from the broker for this session."""
        return holder not in self.head.holders or self._tree.rows.has(f"{HAND}{holder}")

    # Filing

    def file(self, arrivals: Sequence[Arrival]) -> None:
        """Appends events to their lines, and moves the duplicates among them to ``DUPLICATES``."""
        arrivals = [arrival for arrival in arrivals if arrival.number not in self.head.inherited]
        paths = [self.rules.path_of(arrival.headers) for arrival in arrivals]
        names = {name for path in set(paths) for name in path}
        self._tree.rows.load(names)
        if self.rules.unique:  # a cancelled event must not displace a new one
            rivals = (self._tree.line(name).kept for name in names)
            self._check_existence([rival.number for rival in rivals if rival is not None])
        for arrival, path in zip(arrivals, paths, strict=True):
            self._file(arrival, self._attach(path))

    def _attach(self, path: LinePath) -> LinePath:
        """Returns the path that an event really takes. A key that is in use stays with its tenant, even if a later
        event names another one, so that its events keep their order."""
        if len(path) < 2:
            return path
        tenant, name = path
        line = self._tree.line(name)
        if not (line.count or line.running or line.offered):
            line.parent = tenant
        return (line.parent, name) if line.parent else (name,)

    def _file(self, arrival: Arrival, path: LinePath) -> None:
        name, headers = leaf(path), arrival.headers
        uniqueness = self.rules.uniqueness_of(headers)
        if uniqueness is not None and self._settle_rivalry(arrival, name, uniqueness):
            return
        self._tree.fifos(name).append(h.priority(headers), arrival.number)
        self._tree.count(path, 1)
        if h.NOT_BEFORE in headers and self.rules.retries_in_place(headers):
            self._tree.await_retry(name, arrival.number, h.moment(headers, h.NOT_BEFORE) or 0.0)
        self._tree.offer(name)

    def _settle_rivalry(self, arrival: Arrival, name: str, uniqueness: Uniqueness) -> bool:
        """Compares an event with the one that its line keeps, and restarts the debounce. Returns whether the event
        has found its place: among the duplicates, or in the position of its rival."""
        line, key = self._tree.line(name), unique_key(arrival.headers)
        assert key is not None
        rival = line.kept
        if rival is not None and (rival.key != key or not self._exists.get(rival.number, True)):
            rival = None
        since = arrival.ready_at if rival is None else rival.since
        is_retry = h.GENERATION in arrival.headers
        if uniqueness.debounce and not is_retry and line.deferral is not Deferral.RETRY:
            quiet_at = min(arrival.ready_at + uniqueness.debounce, since + uniqueness.debounce_max)
            self._tree.defer(name, Deferral.DEBOUNCE, quiet_at)
        if rival is not None and (uniqueness.keep == "first" or arrival.published < rival.published):
            self._discard(arrival.number)
            return True
        line.kept = Kept(arrival.number, key, arrival.published, since, uniqueness.keep)
        return rival is not None and self._replace(name, rival.number, arrival)

    def _replace(self, name: str, number: int, arrival: Arrival) -> bool:
        """Puts an arrival in the position of the waiting event ``number``, or in a higher priority if it has one.
        Returns False if that event is deep in a long line, where it stays."""
        line = self._tree.line(name)
        for priority, fifo in line.waiting.items():
            entries = fifo.front if number in fifo.front else fifo.back
            if number not in entries:
                continue
            self._discard(number)
            if h.priority(arrival.headers) <= priority:
                entries[entries.index(number)] = arrival.number
            else:
                entries.remove(number)
                if not fifo:
                    del line.waiting[priority]
                self._tree.fifos(name).append(h.priority(arrival.headers), arrival.number)
            self._tree.offer(name)
            return True
        return False

    def _discard(self, number: int) -> None:
        self._tree.fifos(DUPLICATES).append(0, number)
        self.head.duplicates += 1

    # Taking

    def wake(self) -> None:
        """Opens the lines whose timers are due."""
        if self.head.next_timer > self._tree.now or self.is_new:
            return
        timers = self._source.timers(self.head.next_timer, MAX_TIMERS + 1)
        due = [name for name, timer in timers[:MAX_TIMERS] if timer <= self._tree.now]
        self.head.next_timer = timers[len(due)][1] if len(timers) > len(due) else math.inf
        self._tree.rows.load(due)
        self._check_retries([line for line in map(self._tree.line, due) if line.deferral is Deferral.RETRY])
        for name in due:
            self._tree.offer(name)

    def _check_retries(self, lines: list[Line]) -> None:
        existing = self._source.existing([line.retrying for line in lines]) if lines else {}
        for line in lines:
            if line.retrying not in existing or existing[line.retrying].get(h.NOT_BEFORE) == 0:
                self._tree.end_deferral(line)

    @property
    def is_startable(self) -> bool:
        """Whether ``take`` may find an event."""
        return bool(self.head.root.waiting) and self._tree.is_open(QUEUE)

    @property
    def next_timer(self) -> float:
        """The time at which the clock alone may let an event start. It is valid after ``changes``."""
        root = self.head.root
        is_throttled = bool(root.waiting) and root.next_start > self._tree.now
        return min(self.head.next_timer, root.next_start if is_throttled else math.inf)

    def take(self, holder: int, most: int, skips_cancelled: bool = False) -> list[Taken]:
        """Hands up to ``most`` events that may start now to a session. Cancelled ones are always skipped if they
        would use up a rate."""
        throttle = self.rules.throttle
        self._checks_existence = skips_cancelled or (throttle is not None and throttle.interval > 0)
        taken: list[Taken] = []
        for _ in range(most + MAX_SKIPPED):
            if len(taken) >= most or not self.is_startable:
                break
            taken += self._take_from((), holder, most - len(taken))
        return taken

    def take_followers(
        self, holder: int, leaders: Iterable[Taken], slots: int, each_slot: int, most: int
    ) -> list[Taken]:
        """Hands a session up to ``most`` further events of the lines that its ``leaders`` have just filled, and
        ``each_slot`` for each event that may run. The session enforces the limit of those lines itself, and nobody
        else gets their events meanwhile. So short events do not wait for the broker between two starts."""
        hand = self.hand(holder)
        paths = dict.fromkeys(self._followed_path(hand[leader.number].path) for leader in leaders)
        followed = [path for path in paths if path is not None and self._is_filled_by(leaf(path), holder, slots)]
        limit = self._tree.limits[self.rules.followed_level or QUEUE][0]
        taken: list[Taken] = []
        for _ in range(each_slot * limit):
            followed = [path for path in followed if self._tree.line(leaf(path)).waiting][: most - len(taken)]
            if not followed:
                break
            for path in followed:
                taken += self._take_from(path, holder, 1)
        return taken

    def take_duplicates(self, holder: int, most: int) -> list[Taken]:
        """Hands up to ``most`` discarded events to a session."""
        taken = []
        for _ in range(min(most, self.head.duplicates)):
            number = self._tree.fifos(DUPLICATES).pop(0)
            assert isinstance(number, int)
            self.head.duplicates -= 1
            taken.append(self._hand_over(holder, number, (DUPLICATES,), 0))
        return taken

    def load(self, holder: int, without: Collection[int] = ()) -> int:
        """Returns how many of a session's events can run at the same time, if those in ``without`` have ended."""
        hand = self.hand(holder)
        paths = [held.path for number, held in hand.items() if number not in without and held.path != (DUPLICATES,)]
        level = self.rules.followed_level
        if level is None or not (limit := self._tree.limits[level][0]):
            return len(paths)
        if level == QUEUE:
            return min(len(paths), limit)
        depth = 0 if level == TENANT else -1
        counts = Counter([path[depth] for path in paths if path])
        surplus = sum(count - limit for name, count in counts.items() if count > limit and name[:1] == level)
        return len(paths) - surplus

    def _followed_path(self, path: LinePath) -> LinePath | None:
        """Returns the beginning of a path, up to the line that may have followers."""
        level = self.rules.followed_level
        if level == QUEUE:
            return ()
        return next((path[: depth + 1] for depth, name in enumerate(path) if name[:1] == level), None)

    def _is_filled_by(self, name: str, holder: int, slots: int) -> bool:
        running, limit = self._tree.line(name).running, self._tree.limits[name[:1]][0]
        return 0 < limit <= slots and running == {holder: limit}

    def _take_from(self, start: LinePath, holder: int, wanted: int) -> list[Taken]:
        """Takes the next event below the end of the path ``start``, whose own limit is ignored. Returns none if it
        was cancelled, or if all lines of the chosen priority turn out to be closed."""
        name = leaf(start)
        priority = self._next_priority(self._tree.line(name))
        found = self._descend(name, priority, wanted)
        if found is None:
            return []
        number, path = found[0], start + found[1]
        self._tree.count(path, -1)
        taken = []
        if self._exists.get(number, True):
            self._start(holder, path)
            self.head.starts += 1
            taken.append(self._hand_over(holder, number, path, priority))
        line = self._tree.line(leaf(path))
        if line.kept is not None and line.kept.number == number and not (taken and line.kept.keep == "first"):
            line.kept = None
        for passed in reversed(found[1]):
            self._tree.offer(passed)
        return taken

    def _next_priority(self, line: Line) -> int:
        """Returns the highest priority that has entries. Each fifth start goes to the lower ones."""
        priorities, start = sorted(line.waiting), self.head.starts + 1
        while len(priorities) > 1 and start % (IN_A_ROW + 1) == 0:
            priorities.pop()
            start //= IN_A_ROW + 1
        return priorities[-1]

    def _descend(self, name: str, priority: int, wanted: int) -> tuple[int, LinePath] | None:
        """Removes the first event of this priority from a line or from the open lines below it, and returns it with
        its path from there. The lines on that path have left their parents."""
        while priority in self._tree.line(name).waiting:
            self._look_ahead(self._tree.fifos(name).front(priority), wanted)
            entry = self._tree.fifos(name).pop(priority)
            if isinstance(entry, int):
                return entry, ()
            self._tree.line(entry).offered.discard(priority)
            if self._tree.is_open(entry) and (found := self._descend(entry, priority, wanted)) is not None:
                return found[0], (entry, *found[1])
        return None

    def _look_ahead(self, entries: list[Entry], wanted: int) -> None:
        """Reads what the next entries need from the broker, so that each does not take a query of its own."""
        if isinstance(entries[0], str):
            if not self._tree.rows.has(entries[0]):
                self._tree.rows.load(entry for entry in entries[:wanted] if isinstance(entry, str))
        elif self._checks_existence and entries[0] not in self._exists:
            self._check_existence([entry for entry in entries[:PAGE_SIZE] if isinstance(entry, int)])

    def _check_existence(self, numbers: list[int]) -> None:
        existing = self._source.existing(numbers) if numbers else {}
        self._exists.update((number, number in existing) for number in numbers)

    def _start(self, holder: int, path: LinePath) -> None:
        for name in (QUEUE, *path):
            line, (_, interval) = self._tree.line(name), self._tree.limits[name[:1]]
            line.running[holder] = line.running.get(holder, 0) + 1
            if interval:
                line.next_start = max(line.next_start, self._tree.now - START_TOLERANCE) + interval

    def _hand_over(self, holder: int, number: int, path: LinePath, priority: int) -> Taken:
        returns = self.head.returns.pop(number, 0)
        self.head.holders.add(holder)
        self.hand(holder)[number] = Held(path, priority, returns)
        return Taken(number, returns, path == (DUPLICATES,))

    # Releasing

    def release(self, holder: int, deleted: Iterable[int]) -> None:
        """Forgets events of a session that have left the queue."""
        for number, held in self._let_go(holder, deleted):
            line = self._tree.line(leaf(held.path))
            if line.kept is not None and line.kept.number == number:
                line.kept = None
            self._tree.offer_path(held.path)

    def refund(self, holder: int, numbers: Iterable[int]) -> None:
        """Gives the rates back the starts of held events that could not run."""
        hand = self.hand(holder)
        for path in (hand[number].path for number in numbers if number in hand):
            for name in () if path == (DUPLICATES,) else (QUEUE, *path):
                if interval := self._tree.limits[name[:1]][1]:
                    self._tree.line(name).next_start -= interval

    def put_back(self, holder: int, number: int, returns: int | None = None, delay: float = 0.0) -> None:
        """Returns an event of a session to the front of its line, and closes that line for ``delay`` seconds.
        ``returns`` replaces its count of deliveries without an outcome."""
        ((_, held),) = self._let_go(holder, [number])
        if returns := held.returns if returns is None else returns:
            self.head.returns[number] = returns
        if held.path == (DUPLICATES,):
            self._discard(number)
            return
        name = leaf(held.path)
        self._tree.line(name).waiting.setdefault(held.priority, Fifo())
        front = self._tree.fifos(name).front(held.priority)
        earlier = takewhile(lambda entry: isinstance(entry, int) and entry < number, front)
        front.insert(sum(1 for _ in earlier), number)
        self._tree.count(held.path, 1)
        if delay > 0 and name:
            self._tree.await_retry(name, number, self._tree.now + delay)
        self._tree.offer_path(held.path)

    def reconcile(self, holders: Collection[int], claims: Iterable[Claimed]) -> None:
        """Corrects the hands of sessions that may no longer report, by the broker's ``claims``."""
        by_number = {claim.number: claim for claim in claims}
        for holder in holders:
            for number in list(self.hand(holder)):
                claim = by_number.get(number)
                if claim is None or claim.holder is None:
                    self.put_back(holder, number, None if claim is None else claim.returns)
                elif claim.holder != holder:
                    ((_, held),) = self._let_go(holder, [number])
                    self._adopt(claim, claim.holder, held.path, held.priority)

    def inherit(self, claims: Iterable[Claimed]) -> None:
        """Tells new lines which events are held already."""
        for claim in claims:
            if claim.holder is None:
                self.head.returns[claim.number] = claim.returns
                continue
            path = self._attach(self.rules.path_of(claim.headers))
            self._adopt(claim, claim.holder, path, h.priority(claim.headers))
            self.head.inherited.add(claim.number)
            for name in (QUEUE, *path):
                if interval := self._tree.limits[name[:1]][1]:
                    self._tree.line(name).next_start = self._tree.now + interval
            uniqueness, key = self.rules.uniqueness_of(claim.headers), unique_key(claim.headers)
            if uniqueness is not None and key is not None and uniqueness.keep == "first":
                self._tree.line(leaf(path)).kept = Kept(claim.number, key, claim.published, self._tree.now, "first")

    def _adopt(self, claim: Claimed, holder: int, path: LinePath, priority: int) -> None:
        self.head.returns[claim.number] = claim.returns
        self._hand_over(holder, claim.number, path, priority)
        for line in self._counting_lines(path):
            line.running[holder] = line.running.get(holder, 0) + 1

    def _let_go(self, holder: int, numbers: Iterable[int]) -> list[tuple[int, Held]]:
        hand = self.hand(holder)
        released = [(number, hand.pop(number)) for number in numbers]
        self._tree.rows.load(name for _, held in released for name in held.path)
        for _, held in released:
            for line in self._counting_lines(held.path):
                line.running[holder] -= 1
                if not line.running[holder]:
                    del line.running[holder]
        return released

    def _counting_lines(self, path: LinePath) -> list[Line]:
        """Returns the lines in which an event counts as running."""
        return [] if path == (DUPLICATES,) else [self._tree.line(name) for name in (QUEUE, *path)]
