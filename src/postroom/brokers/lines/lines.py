"""Decides which events of a queue with keys, limits or priorities start next. README.md explains how.

An event counts as running from ``take`` to ``release``. During that time it is in the *hand* of a session, which is
its *holder*. An event that was cancelled while it waited is either skipped, or taken and released like any other.
"""

import math
from collections import Counter
from collections.abc import Collection, Iterable, Sequence
from itertools import chain
from operator import attrgetter
from typing import Final

from msgspec import msgpack

from postroom.base.policy.controls import Setting
from postroom.base.policy.key_rules import ORDER, QUEUE, TENANT, UNIQUE, UNLIMITED, LimitedLines, LinePath
from postroom.base.policy.rates import advance_start, wait_after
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

START_TICK: Final = 0.005
"""The starts that become due within so many seconds are made together, because each wake-up has a cost."""
MAX_TIMERS: Final = 500
"""The number of timers that one call of ``wake`` handles."""
MAX_SKIPPED: Final = 5000
"""The number of cancelled events that one call of ``take`` skips."""

_CURSOR_KEY: Final = "c"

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

    def changes(self, *, has_taken_events: bool) -> list[RowChange]:
        """Ends the round, and returns the rows to store. If there are any, the last one is the head.

        A round that has taken events always stores the head, even if it has only put an event back and taken it
        again. The head's new version fails any concurrent round that has read the broker's claims before."""
        self._unique.store_winners()
        return self._tree.changes(force_head=has_taken_events)

    def begin(self, now: float) -> None:
        """Begins a round at the broker's time ``now``."""
        self._tree.now = now
        self._events.clear()
        self._tree.rows.trim()
        self.limits.trim()

    def cursor(self) -> dict[str, bytes]:
        """Returns the broker's own record of the events that are filed. The broker changes it in place."""
        return self._tree.rows.get(_CURSOR_KEY, _cursor_decoder, _EMPTY_DICT)

    def held_events(self, holder: int) -> HeldEvents:
        """Returns the events that a session holds. Do not change them."""
        if holder not in self.head.holders:
            return {}
        return self._tree.rows.get(f"{HAND_PREFIX}{holder}", _hand_decoder, _EMPTY_DICT)

    def is_hand_cached(self, holder: int) -> bool:
        """Returns whether ``held_events`` can answer for this session without a query."""
        return holder not in self.head.holders or self._tree.rows.has(f"{HAND_PREFIX}{holder}")

    # Controls

    def apply_controls(self) -> None:
        """Offers the lines whose controls have changed, rescales their rates, and ends the holds of resumed keys."""
        if not self.has_unapplied_controls:
            return
        changes, self.head.controls_version = self.limits.changes_since(self.head.controls_version)
        changed_lines = []
        for change in changes:
            name = change.line_in(self.rules)
            if name is not None:
                changed_lines.append((name, change))
        self._tree.load(name for name, _ in changed_lines if name != QUEUE)
        for name, change in changed_lines:
            line = self._tree.line(name)
            if change.setting is Setting.PAUSED and change.value is None:
                line.held_until = 0.0
            if line.interval and line.next_start > self.now:
                self._tree.rescale(name, last_start_at=line.next_start - line.interval)
            self._tree.rescale_cost(name, line)
            self._tree.offer(name)

    @property
    def has_unapplied_controls(self) -> bool:
        return self.head.controls_version != self.limits.version

    def limited_lines(self, path: LinePath) -> LimitedLines | None:
        """Returns the limits in force for an event, or None if they are just those of the queue's ``Throttle``."""
        if path == (DUPLICATES,):
            return None
        lines = [(name, self.limits.get(name)) for name in (QUEUE, *path)]
        if self.rules.total is None and all(limits == self.rules.limits[name[:1]] for name, limits in lines):
            return None
        return tuple((name, limits) for name, limits in lines if limits != UNLIMITED)

    # Filing

    def add_arrivals(self, arrivals: Sequence[Arrival]) -> None:
        """Appends events to their lines, and moves the duplicates among them to ``DUPLICATES``."""
        inherited_numbers = self.head.inherited
        if inherited_numbers:
            self.head.inherited = inherited_numbers - {arrival.number for arrival in arrivals}
            arrivals = [arrival for arrival in arrivals if arrival.number not in inherited_numbers]
        if self.rules.unique:  # A broker may list urgent events before earlier ones of their key.
            arrivals = sorted(arrivals, key=attrgetter("ready_at", "published"))
        paths = [self.rules.path_of(arrival.headers) for arrival in arrivals]
        names = set(chain.from_iterable(paths))
        self._tree.load(names)
        if self.rules.unique:  # A cancelled event must not displace a new one.
            rivals = (self._tree.line(name).kept for name in names)
            self._events.load(rival.number for rival in rivals if rival is not None)
        for arrival, path in zip(arrivals, paths, strict=True):
            self._file(arrival, self._attach_to_tenant(path))

    def _attach_to_tenant(self, path: LinePath) -> LinePath:
        """Returns the path that an event really takes. A key that is in use stays with its tenant, even if a later
        event names another one, so that its events keep their order."""
        if len(path) < 2:
            return path
        tenant, name = path
        line = self._tree.line(name)
        if not (line.count or line.running or line.offered):
            line.parent = tenant
        if line.parent == QUEUE:
            return (name,)
        return (line.parent, name)

    def _file(self, arrival: Arrival, path: LinePath) -> None:
        headers = arrival.headers
        uniqueness = self.rules.uniqueness_of(headers)
        name = leaf(path)
        line = self._tree.line(name)
        earlier = self._unique.find_waiting(line)
        earlier_due_at = line.deferred_until if line.deferral is Deferral.RETRY else 0.0
        is_kept = True
        if uniqueness is None:
            self._tree.add(path, h.priority(headers), arrival.number)
        else:
            is_kept = self._unique.file(arrival, path, uniqueness)
        due_at = self._due_time(headers)
        is_new = h.GENERATION not in headers and not h.has_expired(headers, self.now)
        if is_new and earlier is None and line.count > 1 and uniqueness is not None and uniqueness.keep == "latest":
            due_at = 0.0  # The delay would hold up events that cannot be merged, such as the steps of flows.
        if is_new and earlier is not None and line.kept is not None and self._shares_time(earlier, line.kept):
            self._tree.open_by(name, line.kept.number, min(due_at, earlier_due_at))
        elif is_kept and due_at > max(self.now, line.deferred_until):
            self._tree.await_retry(name, arrival.number, due_at)
        self._tree.offer(name)

    def _shares_time(self, earlier: UniqueWinner, kept: UniqueWinner) -> bool:
        """Returns whether a line opens at the earlier time of two events. A retry keeps its backoff unless a new
        event replaces it."""
        is_replaced = kept.number != earlier.number and kept.key == earlier.key
        return is_replaced or h.GENERATION not in self._events.headers(earlier.number)

    def _due_time(self, headers: Headers) -> float:
        """Returns the time until which a delayed event blocks its line, or 0 if it does not."""
        if h.NOT_BEFORE in headers and self.rules.retries_in_place(headers):
            return h.moment(headers, h.NOT_BEFORE) or 0.0
        return 0.0

    # Taking

    def wake(self) -> None:
        """Opens the lines whose timers are due."""
        if self.head.next_timer > self._tree.now or self.is_new:
            return
        timers = self._source.timers(self.head.next_timer, MAX_TIMERS + 1)
        due_names = [name for name, timer in timers[:MAX_TIMERS] if timer <= self._tree.now]
        if len(timers) > len(due_names):
            _, self.head.next_timer = timers[len(due_names)]
        else:
            self.head.next_timer = math.inf
        self._tree.load(due_names)
        due_lines = map(self._tree.line, due_names)
        self._check_retries([line for line in due_lines if line.deferral is Deferral.RETRY])
        for name in due_names:
            self._tree.offer(name)

    def _check_retries(self, lines: list[Line]) -> None:
        """Opens those lines whose awaited retry has been cancelled or made due."""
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
        return bool(self.head.root.waiting) and self._tree.is_open(QUEUE, self.head.root)

    @property
    def next_timer(self) -> float:
        """The time at which the clock alone may let an event start. It is valid after ``changes``."""
        root = self.head.root
        if root.waiting and root.paced_until > self._tree.now:
            return min(self.head.next_timer, root.paced_until)
        return self.head.next_timer

    def take(self, holder: int, max_events: int, *, skips_cancelled: bool = False) -> list[TakenEvent]:
        """Hands up to ``max_events`` events that may start now to a session. Only one that can run uses up a rate:
        cancelled ones are skipped, and those that have expired or lack their cost are handed over without
        counting."""
        self._checks_existence = skips_cancelled or self.rules.has_rate
        events: list[TakenEvent] = []
        for _ in range(max_events + MAX_SKIPPED):
            if len(events) >= max_events or not self.is_startable:
                break
            events += self._take_from((), holder, max_events - len(events))
        return events

    def take_followers(
        self, holder: int, leaders: Iterable[TakenEvent], *, slots: int, per_slot: int, max_events: int
    ) -> list[TakenEvent]:
        """Hands a session the next events of the lines whose limits its ``leaders`` have just filled.

        The session starts these *followers* itself as its running events end, so short events do not wait for the
        broker between two starts. No other session gets events of those lines meanwhile. The session gets
        ``per_slot`` followers for each event that may run, and ``max_events`` in all."""
        hand = self.held_events(holder)
        paths = dict.fromkeys(self._followed_path(hand[leader.number].path) for leader in leaders)
        followed_paths = [path for path in paths if path is not None and self._may_follow(path, holder, slots)]
        limit = self.rules.limits[self.rules.followed_level or QUEUE].at_once
        events: list[TakenEvent] = []
        for _ in range(per_slot * limit):
            followed_paths = [path for path in followed_paths if self._tree.line(leaf(path)).waiting]
            followed_paths = followed_paths[: max_events - len(events)]
            if not followed_paths:
                break
            for path in followed_paths:
                events += self._take_from(path, holder, 1)
        return events

    def take_duplicates(self, holder: int, max_events: int) -> list[TakenEvent]:
        """Hands up to ``max_events`` discarded events to a session."""
        events = []
        for number, winner in self._unique.pop_duplicates(max_events).items():
            returns = self._hand_over(holder, number, (DUPLICATES,), priority=0)
            events.append(TakenEvent(number, returns, is_duplicate=True, replaced_by=winner))
        return events

    def runnable_count(self, holder: int, *, without: Collection[int] = ()) -> int:
        """Returns how many of a session's events can run at the same time, if those in ``without`` have ended."""
        hand = self.held_events(holder)
        paths = [
            event.path for number, event in hand.items() if number not in without and event.path != (DUPLICATES,)
        ]
        level = self.rules.followed_level
        if level is None:
            return len(paths)
        if level == QUEUE:
            return min(len(paths), self.limits.get(QUEUE).at_once)
        depth = 0 if level == TENANT else -1  # A path begins with the tenant, and ends with the key.
        counts = Counter([path[depth] for path in paths if path])
        crowded_names = [name for name, count in counts.items() if count > 1 and name[:1] == level]
        self.limits.load(crowded_names)
        follower_count = sum(max(0, counts[name] - self.limits.get(name).at_once) for name in crowded_names)
        return len(paths) - follower_count

    def _followed_path(self, path: LinePath) -> LinePath | None:
        """Returns the beginning of a path, up to the line that may have followers."""
        level = self.rules.followed_level
        if level == QUEUE:
            return ()
        for depth, name in enumerate(path):
            if name[:1] == level:
                return path[: depth + 1]
        return None

    def _may_follow(self, path: LinePath, holder: int, slots: int) -> bool:
        """Returns whether a session alone fills a line's limit, and nothing else limits that line."""
        *ancestors, name = (QUEUE, *path)
        limits = self.limits.get(name)
        if limits.has_rate or any(self.limits.get(ancestor) != UNLIMITED for ancestor in ancestors):
            return False
        return 0 < limits.at_once <= slots and self._tree.line(name).running == {holder: limits.at_once}

    def _take_from(self, start: LinePath, holder: int, read_ahead: int) -> list[TakenEvent]:
        """Takes the next event below the end of the path ``start``, whose own limit is ignored. Returns none if it
        was cancelled, or if all lines of the chosen priority turn out to be closed. If a query is needed, it reads
        ``read_ahead`` lines at once."""
        name = leaf(start)
        line = self._tree.line(name)
        next_event = self._pop_next_event(name, line, _next_priority(line), read_ahead)
        if next_event is None:
            return []
        number, priority, subpath = next_event
        path = start + subpath
        self._tree.change_count(path, -1)
        events = []
        if self.limits.version and any(map(self._get_interval, (QUEUE, *path))):
            self._checks_existence = True
            self._events.load([number])
        if self._events.exists(number):
            self._record_start(holder, number, path)
            winner = None
            if self.rules.unique:
                winner = self._unique.start(number, path)
            returns = self._hand_over(holder, number, path, priority, winner)
            events.append(TakenEvent(number, returns, is_duplicate=False))
        else:
            self._forget(number, path)
        self._tree.offer_path(subpath)
        return events

    def _pop_next_event(
        self, name: str, line: Line, offered_priority: int, read_ahead: int
    ) -> tuple[int, int, LinePath] | None:
        """Removes the next event from a line or from the open lines below it.

        Returns the event's number, its priority, and its path from this line. The lines on that path have left their
        parents. Returns None as soon as the line has no entries of ``offered_priority`` left."""
        fifos = Fifos(self._tree.rows, name, line)
        while offered_priority in line.waiting:
            priority = _next_priority(line)
            self._look_ahead(fifos.front(priority), read_ahead)
            entry = fifos.pop(priority)
            if isinstance(entry, int):
                return entry, priority, ()
            child = self._tree.line(entry)
            child.offered.discard(priority)
            if not self._tree.is_open(entry, child):
                continue
            next_event = self._pop_next_event(entry, child, priority, read_ahead)
            if next_event is not None:
                number, event_priority, subpath = next_event
                return number, event_priority, (entry, *subpath)
        return None

    def _look_ahead(self, entries: list[Entry], read_ahead: int) -> None:
        """Reads what the next entries need from the broker, so that each does not take a query of its own."""
        if isinstance(entries[0], str):
            # Controls stay cached when other sessions change the lines, so it pays to read further ahead.
            if self.limits.version and self.limits.find_uncached([entries[0]]):
                self.limits.load(entry for entry in entries if isinstance(entry, str))
            if not self._tree.rows.has(entries[0]):
                self._tree.load(entry for entry in entries[:read_ahead] if isinstance(entry, str))
        elif self._checks_existence and not self._events.is_loaded(entries[0]):
            self._events.load(entry for entry in entries[:PAGE_SIZE] if isinstance(entry, int))

    def _record_start(self, holder: int, number: int, path: LinePath) -> None:
        """Counts an event as running in each of its lines, and against their rates unless it will not run."""
        cost = self._find_cost(number)
        for name in (QUEUE, *path):
            line = self._tree.line(name)
            line.running[holder] = line.running.get(holder, 0) + 1
            if cost is None:
                continue
            line.starts += 1
            limits = self.limits.get(name)
            if limits.cost_rate is not None:
                saved = limits.cost_rate.saved(line.next_start, line.next_cost)
                self._tree.count_cost(name, cost, started_at=advance_start(line.next_cost, self.now, 0.0, saved))
                line.last_start = number
            if limits.interval:
                line.next_start = advance_start(line.next_start, self.now, wait_after(limits.interval))
                line.interval = limits.interval
                line.last_start = number

    def _find_cost(self, number: int) -> float | None:
        """Returns what an event's start costs, or None if it uses no rate."""
        if self._checks_existence and self._events.has_expired(number, self.now):
            return None
        if self.rules.cost_rate is None:
            return 1.0
        return self.rules.cost_rate.cost_in(self._events.headers(number))

    def _get_interval(self, name: str) -> float:
        return self.limits.get(name).interval

    def _hand_over(
        self, holder: int, number: int, path: LinePath, priority: int, winner: UniqueWinner | None = None
    ) -> int:
        """Makes a session the holder of an event, and returns how often it was delivered without an outcome."""
        returns = self.head.returns.pop(number, 0)
        self.head.holders.add(holder)
        self.held_events(holder)[number] = HeldEvent(path, priority, returns, winner)
        return returns

    # Releasing

    def release(self, holder: int, numbers: Iterable[int]) -> None:
        """Forgets events of a session that have left the queue."""
        for number, event in self._remove_from_hand(holder, numbers):
            self._forget(number, event.path)
            self._tree.offer_path(event.path)

    def _forget(self, number: int, path: LinePath) -> None:
        self.head.inherited.discard(number)
        line = self._tree.line(leaf(path))
        if line.kept is not None and line.kept.number == number:
            line.kept = None

    def refund(self, holder: int, numbers: Iterable[int]) -> None:
        """Stops counting held events that have not run against the rates, unless a later start has followed."""
        hand = self.held_events(holder)
        for number in numbers:
            path = hand[number].path
            if path == (DUPLICATES,):
                continue
            for name in (QUEUE, *path):
                line = self._tree.line(name)
                if line.last_start == number:
                    line.next_start -= line.interval or self._get_interval(name)
                    line.next_cost -= line.cost_wait
                    line.last_cost = line.cost_wait = 0.0
                    line.last_start = 0

    def put_back(self, holder: int, number: int, returns: int | None = None, delay: float = 0.0) -> None:
        """Returns an event of a session to the front of its line, and closes that line for ``delay`` seconds, unless
        a later event of its unique key replaces it. ``returns`` replaces its count of deliveries without an
        outcome."""
        ((_, event),) = self._remove_from_hand(holder, [number])
        if returns is None:
            returns = event.returns
        if returns:
            self.head.returns[number] = returns
        if event.path == (DUPLICATES,):
            self._unique.discard(number)
            return
        name = leaf(event.path)
        priority: int | None = event.priority
        if event.kept is not None:
            priority = self._unique.take_back(event.kept, event.path, self.now + delay)
        else:
            self._unique.bring_forward(event.path, self.now + delay)
        if priority is not None:
            self._tree.fifos(name).put_back(priority, number)
            self._tree.change_count(event.path, 1)
            if delay > 0 and name[:1] in (ORDER, UNIQUE):  # A deploy may have removed its key.
                self._tree.await_retry(name, number, self.now + delay)
        self._tree.offer_path(event.path)

    def reconcile(self, holders: Collection[int], claims: Iterable[ClaimedEvent]) -> None:
        """Corrects the hands of sessions that may no longer report, by the broker's ``claims``."""
        claims_by_number = {claim.number: claim for claim in claims}
        for holder in holders:
            abandoned_events: dict[int, int | None] = {}  # Maps the events that nobody holds to their returns.
            for number in list(self.held_events(holder)):
                claim = claims_by_number.get(number)
                if claim is None:
                    abandoned_events[number] = None
                elif claim.holder is None:
                    abandoned_events[number] = claim.returns
                elif claim.holder != holder:
                    ((_, event),) = self._remove_from_hand(holder, [number])
                    self._adopt(claim, claim.holder, event.path, event.priority, event.kept)
            self._events.load(abandoned_events)
            for number, returns in abandoned_events.items():
                if self._events.exists(number):
                    delay = self._due_time(self._events.headers(number)) - self.now
                    self.put_back(holder, number, returns=returns, delay=delay)
                else:
                    self.release(holder, [number])

    # Building the lines again

    def inherit(self, claims: Iterable[ClaimedEvent], outdated_lines: Lines | None) -> None:
        """Tells new lines which events are held already. If they replace ``outdated_lines``, each key also keeps its
        hold and its wait for the rate, unless the options now name another key."""
        earlier_lines = None
        if outdated_lines is not None:
            earlier_lines = EarlierLines(self._source, outdated_lines._tree, self._tree)
            earlier_lines.copy_timers()
        for claim in sorted(claims, key=attrgetter("published")):
            if claim.holder is None:
                self.head.returns[claim.number] = claim.returns
            else:
                self._inherit_running(claim, claim.holder, earlier_lines)

    def _inherit_running(self, claim: ClaimedEvent, holder: int, earlier_lines: EarlierLines | None) -> None:
        path = self._attach_to_tenant(self.rules.path_of(claim.headers))
        winner = None
        uniqueness = self.rules.uniqueness_of(claim.headers)
        if uniqueness is not None:
            line = self._tree.line(leaf(path))
            line.kept = make_winner(claim, uniqueness, self.now)
            winner = self._unique.start(claim.number, path)
            if line.running:  # The earlier options have let several run. The newest of them owns the key.
                line.started = winner
        self._adopt(claim, holder, path, h.priority(claim.headers), winner)
        self.head.inherited.add(claim.number)
        for name in (QUEUE, *path):
            if not self._get_interval(name):
                continue
            if earlier_lines is None or not earlier_lines.had_rate(name):
                self._tree.rescale(name, last_start_at=self.now)  # The event may have started just now.

    def _adopt(
        self, claim: ClaimedEvent, holder: int, path: LinePath, priority: int, winner: UniqueWinner | None
    ) -> None:
        """Counts an event that a session holds already as running, without using up a rate."""
        self.head.returns[claim.number] = claim.returns
        self._hand_over(holder, claim.number, path, priority, winner)
        for line in self._counting_lines(path):
            line.running[holder] = line.running.get(holder, 0) + 1

    def _remove_from_hand(self, holder: int, numbers: Iterable[int]) -> list[tuple[int, HeldEvent]]:
        """Stops counting these events of a session as running, and returns them with their numbers."""
        hand = self.held_events(holder)
        released_events = [(number, hand.pop(number)) for number in numbers]
        self._tree.load(chain.from_iterable(event.path for _, event in released_events))
        for _, event in released_events:
            for line in self._counting_lines(event.path):
                line.running[holder] -= 1
                if not line.running[holder]:
                    del line.running[holder]
        return released_events

    def _counting_lines(self, path: LinePath) -> list[Line]:
        """Returns the lines in which an event counts as running."""
        if path == (DUPLICATES,):
            return []
        return [self._tree.line(name) for name in (QUEUE, *path)]


def _next_priority(line: Line) -> int:
    """Returns the highest priority that has entries. Each fifth start of the line goes to the lower ones."""
    priorities = sorted(line.waiting)
    start = line.starts + 1
    while len(priorities) > 1 and start % (IN_A_ROW + 1) == 0:
        priorities.pop()
        start //= IN_A_ROW + 1
    return priorities[-1]
