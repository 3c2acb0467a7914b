"""Decides which events of a queue with keys, limits or priorities start next. README.md explains how.

An event counts as running from ``take`` to ``release``. It may have been cancelled while it waited. Then it is either
skipped, or taken and released like any other.
"""

import math
from collections import Counter
from collections.abc import Collection, Iterable, Sequence
from operator import attrgetter
from typing import Final

from msgspec import msgpack

from postroom.base.policy.controls import Setting
from postroom.base.policy.key_rules import ORDER, QUEUE, TENANT, UNIQUE, UNLIMITED, LimitedLines, LinePath
from postroom.base.policy.urgent import IN_A_ROW
from postroom.base.wire import headers as h
from postroom.base.wire.message import Headers

from .controls import LineLimits
from .events import Arrival, ClaimedEvent, EventLookup, TakenEvent
from .fifos import Fifos
from .rebuilding import EarlierLines
from .rows import (
    PAGE_SIZE,
    Deferral,
    Entry,
    Head,
    HeldEvent,
    HeldEvents,
    Line,
    RowChange,
    RowSource,
    UniqueWinner,
)
from .tree import DUPLICATES, HAND_PREFIX, LineTree, leaf
from .unique import UniqueKeys, make_winner

START_TOLERANCE: Final = 0.02  # seconds by which a start may be late without delaying all that follow
MAX_TIMERS: Final = 500  # that one call of ``wake`` handles
MAX_SKIPPED: Final = 5000  # cancelled events that one call of ``take`` passes

_CURSOR: Final = "c"

_hand_decoder: Final = msgpack.Decoder(HeldEvents)
_cursor_decoder: Final = msgpack.Decoder(dict[str, bytes])
_EMPTY_DICT: Final = msgpack.encode({})


class Lines:
    """The lines of one queue. Call ``begin``, then any other methods, and then store the result of ``changes``
    atomically. The object stays valid for the next round unless somebody else has stored changes meanwhile.

    Without a stored ``head``, the lines begin empty. A line that awaits a retry checks each ``retry_check`` seconds
    whether somebody has cancelled that event, or has made it due."""

    def __init__(
        self, source: RowSource, limits: LineLimits, head: Head | None, retry_check: float = math.inf
    ) -> None:
        self.limits = limits
        self.rules = limits.rules
        self._source = source
        self._tree = LineTree(source, limits, head, retry_check)
        self.head = self._tree.head
        self._events = EventLookup(source)
        self._unique = UniqueKeys(self._tree, self._events)
        self._checks_existence = False

    @property
    def is_new(self) -> bool:
        """Whether the next changes replace all stored rows."""
        return self._tree.rows.is_empty

    @property
    def now(self) -> float:
        return self._tree.now

    def changes(self) -> list[RowChange]:
        """Ends the round, and returns the rows to store. If there are any, the last one is the head."""
        self._unique.store_winners()
        return self._tree.changes()

    def begin(self, now: float) -> None:
        """Begins a round at the broker's time ``now``."""
        self._tree.now = now
        self._events.clear()
        self._tree.rows.trim()
        self.limits.trim()

    def cursor(self) -> dict[str, bytes]:
        """Returns the broker's own record of the events that are filed. The broker changes it in place."""
        return self._tree.rows.get(_CURSOR, _cursor_decoder, _EMPTY_DICT)

    def held_events(self, holder: int) -> HeldEvents:
        """Returns the events that a session holds. Do not change them."""
        if holder not in self.head.holders:
            return {}
        return self._tree.rows.get(f"{HAND_PREFIX}{holder}", _hand_decoder, _EMPTY_DICT)

    def knows_hand(self, holder: int) -> bool:
        """Returns whether ``hand`` and ``load`` need nothing from the broker for this session."""
        return holder not in self.head.holders or self._tree.rows.has(f"{HAND_PREFIX}{holder}")

    # Controls

    def apply_controls(self) -> None:
        """Offers the lines whose controls have changed, rescales their rates, and ends the holds of resumed keys."""
        if not self.has_unapplied_controls:
            return
        changes, self.head.controls_version = self.limits.changes_since(self.head.controls_version)
        named = [(name, change) for change in changes if (name := change.line_in(self.rules)) is not None]
        self._tree.load(name for name, _ in named if name != QUEUE)
        for name, change in named:
            line = self._tree.line(name)
            if change.setting is Setting.PAUSED and change.value is None:
                line.held_until = 0.0
            if line.interval and line.next_start > self.now:
                self._tree.rescale(name, last_start_at=line.next_start - line.interval)
            self._tree.offer(name)

    @property
    def has_unapplied_controls(self) -> bool:
        return self.head.controls_version != self.limits.version

    def limited_lines(self, path: LinePath) -> LimitedLines | None:
        """Returns the limits in force for an event, or None if the queue's ``Throttle`` says all."""
        if path == (DUPLICATES,):
            return None
        lines = [(name, self.limits.get(name)) for name in (QUEUE, *path)]
        if self.rules.total is None and all(limits == self.rules.limits[name[:1]] for name, limits in lines):
            return None
        return tuple((name, limits) for name, limits in lines if limits != UNLIMITED)

    # Filing

    def add_arrivals(self, arrivals: Sequence[Arrival]) -> None:
        """Appends events to their lines, and moves the duplicates among them to ``DUPLICATES``."""
        if inherited := self.head.inherited:
            self.head.inherited = inherited - {arrival.number for arrival in arrivals}
            arrivals = [arrival for arrival in arrivals if arrival.number not in inherited]
        if self.rules.unique:  # a broker may list urgent events before earlier ones of their key
            arrivals = sorted(arrivals, key=attrgetter("ready_at", "published"))
        paths = [self.rules.path_of(arrival.headers) for arrival in arrivals]
        names = {name for path in set(paths) for name in path}
        self._tree.load(names)
        if self.rules.unique:  # a cancelled event must not displace a new one
            rivals = (self._tree.line(name).kept for name in names)
            self._events.load(rival.number for rival in rivals if rival is not None)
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
        headers = arrival.headers
        uniqueness = self.rules.uniqueness_of(headers)
        is_kept = True
        if uniqueness is None:
            self._tree.add(path, h.priority(headers), arrival.number)
        else:
            is_kept = self._unique.file(arrival, path, uniqueness)
        name = leaf(path)
        due = self._due_time(headers)
        if is_kept and due > self.now and due > self._tree.line(name).deferred_until:
            self._tree.await_retry(name, arrival.number, due)
        self._tree.offer(name)

    def _due_time(self, headers: Headers) -> float:
        """Returns the time for which an event waits in its line, or 0."""
        if h.NOT_BEFORE in headers and self.rules.retries_in_place(headers):
            return h.moment(headers, h.NOT_BEFORE) or 0.0
        return 0.0

    # Taking

    def wake(self) -> None:
        """Opens the lines whose timers are due."""
        if self.head.next_timer > self._tree.now or self.is_new:
            return
        timers = self._source.timers(self.head.next_timer, MAX_TIMERS + 1)
        due = [name for name, timer in timers[:MAX_TIMERS] if timer <= self._tree.now]
        self.head.next_timer = timers[len(due)][1] if len(timers) > len(due) else math.inf
        self._tree.load(due)
        self._check_retries([line for line in map(self._tree.line, due) if line.deferral is Deferral.RETRY])
        for name in due:
            self._tree.offer(name)

    def _check_retries(self, lines: list[Line]) -> None:
        self._events.load(line.retrying for line in lines)
        for line in lines:
            is_made_due = self._events.headers(line.retrying).get(h.NOT_BEFORE) == 0
            if is_made_due or not self._events.exists(line.retrying):
                self._tree.end_deferral(line)

    def hold(self, name: str, seconds: float) -> None:
        """Closes the line of a key for at least so many seconds."""
        self._tree.hold(name, self.now + seconds)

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

    def take(self, holder: int, most: int, skips_cancelled: bool = False) -> list[TakenEvent]:
        """Hands up to ``most`` events that may start now to a session. Only one that can run uses up a rate:
        cancelled ones are skipped, and expired ones are handed over without counting."""
        self._checks_existence = skips_cancelled or self.rules.has_rate
        taken: list[TakenEvent] = []
        for _ in range(most + MAX_SKIPPED):
            if len(taken) >= most or not self.is_startable:
                break
            taken += self._take_from((), holder, most - len(taken))
        return taken

    def take_followers(
        self, holder: int, leaders: Iterable[TakenEvent], slots: int, each_slot: int, most: int
    ) -> list[TakenEvent]:
        """Hands a session up to ``most`` further events of the lines that its ``leaders`` have just filled, and
        ``each_slot`` for each event that may run. The session enforces the limit of those lines itself, and nobody
        else gets their events meanwhile. So short events do not wait for the broker between two starts."""
        hand = self.held_events(holder)
        paths = dict.fromkeys(self._followed_path(hand[leader.number].path) for leader in leaders)
        followed = [path for path in paths if path is not None and self._may_follow(path, holder, slots)]
        limit = self.rules.limits[self.rules.followed_level or QUEUE].at_once
        taken: list[TakenEvent] = []
        for _ in range(each_slot * limit):
            followed = [path for path in followed if self._tree.line(leaf(path)).waiting][: most - len(taken)]
            if not followed:
                break
            for path in followed:
                taken += self._take_from(path, holder, 1)
        return taken

    def take_duplicates(self, holder: int, most: int) -> list[TakenEvent]:
        """Hands up to ``most`` discarded events to a session."""
        taken = []
        for number, winner in self._unique.pop_duplicates(most).items():
            returns = self._hand_over(holder, number, (DUPLICATES,), 0)
            taken.append(TakenEvent(number, returns, True, winner))
        return taken

    def runnable_count(self, holder: int, without: Collection[int] = ()) -> int:
        """Returns how many of a session's events can run at the same time, if those in ``without`` have ended."""
        hand = self.held_events(holder)
        paths = [held.path for number, held in hand.items() if number not in without and held.path != (DUPLICATES,)]
        level = self.rules.followed_level
        if level is None:
            return len(paths)
        if level == QUEUE:
            return min(len(paths), self.limits.get(QUEUE).at_once)
        depth = 0 if level == TENANT else -1
        counts = Counter([path[depth] for path in paths if path])
        crowded = [name for name, count in counts.items() if count > 1 and name[:1] == level]
        self.limits.load(crowded)
        return len(paths) - sum(max(0, counts[name] - self.limits.get(name).at_once) for name in crowded)

    def _followed_path(self, path: LinePath) -> LinePath | None:
        """Returns the beginning of a path, up to the line that may have followers."""
        level = self.rules.followed_level
        if level == QUEUE:
            return ()
        return next((path[: depth + 1] for depth, name in enumerate(path) if name[:1] == level), None)

    def _may_follow(self, path: LinePath, holder: int, slots: int) -> bool:
        """Returns whether a session alone fills a line's limit, and nothing else limits that line."""
        *ancestors, name = (QUEUE, *path)
        limits = self.limits.get(name)
        if limits.interval or any(self.limits.get(ancestor) != UNLIMITED for ancestor in ancestors):
            return False
        return 0 < limits.at_once <= slots and self._tree.line(name).running == {holder: limits.at_once}

    def _take_from(self, start: LinePath, holder: int, wanted: int) -> list[TakenEvent]:
        """Takes the next event below the end of the path ``start``, whose own limit is ignored. Returns none if it
        was cancelled, or if all lines of the chosen priority turn out to be closed."""
        name = leaf(start)
        found = self._descend(name, _next_priority(self._tree.line(name)), wanted)
        if found is None:
            return []
        number, priority, passed = found
        path = start + passed
        self._tree.count(path, -1)
        taken = []
        if self.limits.version and any(map(self._interval_of, (QUEUE, *path))):
            self._checks_existence = True
            self._events.load([number])
        if self._events.exists(number):
            self._start(holder, number, path)
            kept = self._unique.start(number, path) if self.rules.unique else None
            taken.append(TakenEvent(number, self._hand_over(holder, number, path, priority, kept), False))
        else:
            self._forget(number, path)
        self._tree.offer_path(passed)
        return taken

    def _descend(self, name: str, offered: int, wanted: int) -> tuple[int, int, LinePath] | None:
        """Removes the next event from a line or from the open lines below it, as long as the line has entries of the
        priority for which it was ``offered``. Returns the event with its priority and its path from there. The lines
        on that path have left their parents."""
        line = self._tree.line(name)
        fifos = Fifos(self._tree.rows, name, line)
        while offered in line.waiting:
            priority = _next_priority(line)
            self._look_ahead(fifos.front(priority), wanted)
            entry = fifos.pop(priority)
            if isinstance(entry, int):
                return entry, priority, ()
            self._tree.line(entry).offered.discard(priority)
            if self._tree.is_open(entry) and (found := self._descend(entry, priority, wanted)) is not None:
                return found[0], found[1], (entry, *found[2])
        return None

    def _look_ahead(self, entries: list[Entry], wanted: int) -> None:
        """Reads what the next entries need from the broker, so that each does not take a query of its own."""
        if isinstance(entries[0], str):
            # Controls stay cached when other sessions change the lines, so it pays to read further ahead.
            if self.limits.version and self.limits.missing([entries[0]]):
                self.limits.load(entry for entry in entries if isinstance(entry, str))
            if not self._tree.rows.has(entries[0]):
                self._tree.load(entry for entry in entries[:wanted] if isinstance(entry, str))
        elif self._checks_existence and not self._events.is_loaded(entries[0]):
            self._events.load(entry for entry in entries[:PAGE_SIZE] if isinstance(entry, int))

    def _start(self, holder: int, number: int, path: LinePath) -> None:
        has_expired = self._checks_existence and self._events.has_expired(number, self.now)
        for name in (QUEUE, *path):
            line = self._tree.line(name)
            line.running[holder] = line.running.get(holder, 0) + 1
            if has_expired:
                continue
            line.starts += 1
            if interval := self._interval_of(name):
                line.next_start = max(line.next_start, self.now - START_TOLERANCE) + interval
                line.interval = interval
                line.last_start = number

    def _interval_of(self, name: str) -> float:
        return self.limits.get(name).interval

    def _hand_over(
        self, holder: int, number: int, path: LinePath, priority: int, kept: UniqueWinner | None = None
    ) -> int:
        """Makes a session the holder of an event, and returns how often it was delivered in vain."""
        returns = self.head.returns.pop(number, 0)
        self._tree.require_save()  # A broker claims nothing in a round without rows.
        self.head.holders.add(holder)
        self.held_events(holder)[number] = HeldEvent(path, priority, returns, kept)
        return returns

    # Releasing

    def release(self, holder: int, deleted: Iterable[int]) -> None:
        """Forgets events of a session that have left the queue."""
        for number, held in self._let_go(holder, deleted):
            self._forget(number, held.path)
            self._tree.offer_path(held.path)

    def _forget(self, number: int, path: LinePath) -> None:
        self.head.inherited.discard(number)
        line = self._tree.line(leaf(path))
        if line.kept is not None and line.kept.number == number:
            line.kept = None

    def refund(self, holder: int, numbers: Iterable[int]) -> None:
        """Gives the rates back the starts of held events that have not run, unless a later start has followed."""
        hand = self.held_events(holder)
        for number in numbers:
            path = hand[number].path
            if path == (DUPLICATES,):
                continue
            for name in (QUEUE, *path):
                line = self._tree.line(name)
                if line.last_start == number:
                    line.next_start -= line.interval or self._interval_of(name)
                    line.last_start = 0

    def put_back(self, holder: int, number: int, returns: int | None = None, delay: float = 0.0) -> None:
        """Returns an event of a session to the front of its line, and closes that line for ``delay`` seconds, unless
        a later event of its unique key replaces it. ``returns`` replaces its count of deliveries without an
        outcome."""
        ((_, held),) = self._let_go(holder, [number])
        if returns is None:
            returns = held.returns
        if returns:
            self.head.returns[number] = returns
        if held.path == (DUPLICATES,):
            self._unique.discard(number)
            return
        name = leaf(held.path)
        priority = held.priority if held.kept is None else self._unique.take_back(held.kept, held.path)
        if priority is not None:
            self._tree.fifos(name).put_back(priority, number)
            self._tree.count(held.path, 1)
            if delay > 0 and name[:1] in (ORDER, UNIQUE):  # a deploy may have removed its key
                self._tree.await_retry(name, number, self.now + delay)
        self._tree.offer_path(held.path)

    def reconcile(self, holders: Collection[int], claims: Iterable[ClaimedEvent]) -> None:
        """Corrects the hands of sessions that may no longer report, by the broker's ``claims``."""
        by_number = {claim.number: claim for claim in claims}
        for holder in holders:
            left: dict[int, int | None] = {}  # the events that nobody holds, with their returns
            for number in list(self.held_events(holder)):
                claim = by_number.get(number)
                if claim is None:
                    left[number] = None
                elif claim.holder is None:
                    left[number] = claim.returns
                elif claim.holder != holder:
                    ((_, held),) = self._let_go(holder, [number])
                    self._adopt(claim, claim.holder, held.path, held.priority, held.kept)
            self._events.load(left)
            for number, returns in left.items():
                if self._events.exists(number):
                    self.put_back(holder, number, returns, self._due_time(self._events.headers(number)) - self.now)
                else:
                    self.release(holder, [number])

    # Building the lines again

    def inherit(self, claims: Iterable[ClaimedEvent], outdated: "Lines | None") -> None:
        """Tells new lines which events are held already. If they replace ``outdated`` lines, each key also keeps its
        hold and its wait for the rate, unless the options now name another key."""
        earlier = None
        if outdated is not None:
            earlier = EarlierLines(self._source, outdated._tree, self._tree)
            earlier.copy_timers()
        for claim in sorted(claims, key=attrgetter("published")):
            if claim.holder is None:
                self.head.returns[claim.number] = claim.returns
                continue
            path = self._attach(self.rules.path_of(claim.headers))
            kept = None
            if (uniqueness := self.rules.uniqueness_of(claim.headers)) is not None:
                line = self._tree.line(leaf(path))
                line.kept = make_winner(claim, uniqueness, self.now)
                kept = self._unique.start(claim.number, path)
                if line.running:  # The earlier options have let several run. The newest of them owns the key.
                    line.started = kept
            self._adopt(claim, claim.holder, path, h.priority(claim.headers), kept)
            self.head.inherited.add(claim.number)
            for name in (QUEUE, *path):
                if self._interval_of(name) and not (earlier and earlier.had_rate(name)):
                    self._tree.rescale(name, last_start_at=self.now)  # It may have started just now.

    def _adopt(
        self, claim: ClaimedEvent, holder: int, path: LinePath, priority: int, kept: UniqueWinner | None
    ) -> None:
        self.head.returns[claim.number] = claim.returns
        self._hand_over(holder, claim.number, path, priority, kept)
        for line in self._counting_lines(path):
            line.running[holder] = line.running.get(holder, 0) + 1

    def _let_go(self, holder: int, numbers: Iterable[int]) -> list[tuple[int, HeldEvent]]:
        hand = self.held_events(holder)
        released = [(number, hand.pop(number)) for number in numbers]
        self._tree.load(name for _, held in released for name in held.path)
        for _, held in released:
            for line in self._counting_lines(held.path):
                line.running[holder] -= 1
                if not line.running[holder]:
                    del line.running[holder]
        return released

    def _counting_lines(self, path: LinePath) -> list[Line]:
        """Returns the lines in which an event counts as running."""
        return [] if path == (DUPLICATES,) else [self._tree.line(name) for name in (QUEUE, *path)]


def _next_priority(line: Line) -> int:
    """Returns the highest priority that has entries. Each fifth start of the line goes to the lower ones."""
    priorities = sorted(line.waiting)
    start = line.starts + 1
    while len(priorities) > 1 and start % (IN_A_ROW + 1) == 0:
        priorities.pop()
        start //= IN_A_ROW + 1
    return priorities[-1]
