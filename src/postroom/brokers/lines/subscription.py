"""A session's subscription to a queue whose events wait in lines (``brokers/lines/lines.py``).

Publishers only insert events. Any session files new events into the lines, releases those that it has settled, and
takes further ones, all in one atomic *round*. The lines are derived from the events, so they are built again whenever
they cannot be trusted.

A *foreign* session consumes the queue without the lines: one of release 0.4, or one whose code has no keys for this
queue. It has the right of way, and the lines are built again when it has left.
"""

import math
import random
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from itertools import chain
from typing import Final, TypeVar

from msgspec import Struct, field, structs

from postroom.base.policy.controls import Control
from postroom.base.policy.key_rules import KeyRules, LimitedLines
from postroom.base.policy.report import KeyBacklog
from postroom.base.wire.message import Headers
from postroom.brokers.session import Delivery, KeyDemand

from .backlog import describe_backlog
from .controls import LineLimits
from .events import Arrival, ClaimedEvent, TakenEvent
from .lines import Lines
from .rows import Head, RowChange, decode_head
from .tree import DUPLICATES

E = TypeVar("E", Arrival, ClaimedEvent)

FILING_BATCH_SIZE: Final = 2000
BODIES_BATCH_SIZE: Final = 100
MAX_FILING_WAIT: Final = 1.0
"""Seconds for which a queue with ``unique_by`` starts nothing while a burst is filed, which may have duplicates."""
MAX_DELAY: Final = 0.05
"""Seconds for which a session with enough to do postpones a round, so that it covers more events."""
LATE_TIMER: Final = 0.25
"""Seconds that a session leaves a timer to the session that has set it."""
RECONCILE_INTERVAL: Final = 0.5
STOPPING_POLL_INTERVAL: Final = 0.1
"""Seconds between the rounds of a stopping session that files events. No publisher wakes such a session."""
MAX_LAST_ROUNDS: Final = 20
"""How often a closing session tries to store its retries and holds."""
URGENT_AFTER_CONFLICTS: Final = 2
"""The number of conflicts in a row after which a session asks the others to let its round finish."""
CONFLICT_BACKOFF: Final = 0.002
"""Seconds that each conflict adds to the longest wait before the next try."""
MAX_FOLLOWERS: Final = 250
MAX_DUPLICATES: Final = 250
FIRST_BATCH_SIZE: Final = 100
MAX_BATCH_SIZE: Final = 1000
MAX_BATCH_BYTES: Final = 16 * 2**20
CLOCK_SET_BACK: Final = 60.0
"""Seconds by which the broker's clock must have been set back for the timers to be discarded."""


class RoundConflict(Exception):
    """Another session has changed the lines during this round, or has reserved them."""


class RoundStart(Struct, frozen=True):
    """The state of the queue at the beginning of a round. ``now`` is the broker's time."""

    now: float
    version: int | None
    head: bytes | None
    """The stored head. It may be left out if the session knows this version."""
    subscribers: frozenset[int]
    """The sessions that consume the queue through its lines."""
    is_paused: bool
    has_foreign: bool = False
    """Whether a session consumes the queue without the lines."""
    holders: frozenset[int] = frozenset()
    """Other sessions that hold events, if they can take them unnoticed."""
    controls_version: int = 0
    """The highest version among the queue's controls."""


class LineStore(ABC):
    """A broker's storage of one queue's lines, for the session ``holder``. It implements ``RowSource`` and
    ``ControlSource``. Any method may raise RoundConflict, or the errors of the broker's driver."""

    holder: int
    retry_check = 3.0
    """Seconds between a line's checks of whether the retry that it awaits has been cancelled or made due."""
    reconcile_interval = RECONCILE_INTERVAL
    """The least seconds between two calls of ``claims`` for sessions that may no longer report."""

    def transaction(self) -> AbstractContextManager[object]:
        """Returns the context in which a round runs."""
        return nullcontext()

    @abstractmethod
    def begin(self, known_version: int | None, is_urgent: bool) -> RoundStart:
        """Begins a round. With ``is_urgent``, earlier ones have failed, and other sessions should let it finish."""

    @abstractmethod
    def read(self, keys: Collection[str]) -> Mapping[str, bytes]: ...

    @abstractmethod
    def timers(self, since: float, limit: int) -> list[tuple[str, float]]: ...

    @abstractmethod
    def existing(self, numbers: Collection[int]) -> Mapping[int, Headers]: ...

    @abstractmethod
    def controls(self, keys: Collection[str]) -> Sequence[Control]: ...

    @abstractmethod
    def changed_controls(self, after: int, limit: int) -> Sequence[Control]: ...

    @abstractmethod
    def bodies(self, numbers: Collection[int]) -> Mapping[int, bytes]:
        """Returns the bodies of those events that still exist."""

    @abstractmethod
    def claims(self) -> list[ClaimedEvent]:
        """Returns the queue's events that sessions hold, or have left behind."""

    @abstractmethod
    def arrivals(self, cursor: dict[str, bytes], limit: int) -> tuple[list[Arrival], bool]:
        """Returns about ``limit`` events that are not filed yet, and whether there may be more. Advances the cursor,
        which is empty for new lines."""

    @abstractmethod
    def commit(
        self, rows: Sequence[RowChange], replaces_all: bool, taken: Sequence[TakenEvent]
    ) -> tuple[int | None, dict[int, Delivery]]:
        """Stores the rows, and claims the events. Returns the new version, and the deliveries of the events that
        still exist, by number. If there are events to claim, ``rows`` has at least the head."""

    @abstractmethod
    def discard(self) -> None:
        """Makes the next round build the lines again."""

    def withdraw(self) -> None:  # noqa: B027 - optional
        """Lets foreign sessions take events, because this one holds none and takes none. Called after the
        transaction."""

    @abstractmethod
    def wake_others(self) -> None:
        """Makes the other subscribers begin a round. Called after the transaction."""


class LinesState(Struct, frozen=True):
    version: int | None
    subscribers: frozenset[int]


class RoundOutcome(Struct):
    """What the last round of a session has left behind."""

    state: LinesState | None = None
    controls_version: int = 0
    backlog: KeyBacklog = field(default_factory=KeyBacklog)
    runnable_count: int = 0
    has_idle_peer: bool = False
    has_room: bool = True
    """Whether the session could take more events."""
    has_more: bool = False
    """Whether there is work for the next round."""
    is_owed: bool = False
    """Whether an event is left that this session could start."""
    timer: float = math.inf
    """The broker's time at which the clock alone may let an event start."""


class HeldEvents:
    """The events that the session ``holder`` holds, and what has become of them since its last round."""

    def __init__(self, holder: int, recall: Callable[[set[Delivery]], None]) -> None:
        self._holder = holder
        self._recall = recall
        self.deliveries: dict[int, Delivery] = {}
        self.skips_cancelled = False
        # The next round stores these four.
        self.deleted_numbers: set[int] = set()
        self.retry_delays: dict[int, float] = {}
        self.hold_seconds: dict[str, float] = {}
        self._unstarted_numbers: set[int] = set()  # These events were released without using their rate.

    def forget(self, numbers: Iterable[int]) -> None:
        for number in numbers:
            delivery = self.deliveries.pop(number, None)
            if delivery is not None and delivery.is_unstarted:
                self._unstarted_numbers.add(number)

    def release(self, lines: Lines) -> None:
        """Takes the events that the session no longer holds out of its hand."""
        holder = self._holder
        released_numbers = lines.held_events(holder).keys() - self.deliveries.keys()
        lines.refund(holder, released_numbers & self._unstarted_numbers)
        lines.release(holder, released_numbers & self.deleted_numbers)
        for number in released_numbers - self.deleted_numbers:
            if number in self.retry_delays:
                lines.put_back(holder, number, returns=0, delay=self.retry_delays[number])
            else:
                lines.put_back(holder, number)

    def owns_unique_key(self, lines: Lines) -> bool:
        """Returns whether the session holds an event with ``keep="first"``. Its duplicates are recognised only if
        they are filed before it ends."""
        for delivery in self.deliveries.values():
            uniqueness = lines.rules.uniqueness_of(delivery.message.headers)
            if uniqueness is not None and uniqueness.keep == "first":
                return True
        return False

    def announce_limits(
        self, limits: Mapping[int, LimitedLines | None], new_deliveries: Mapping[int, Delivery]
    ) -> None:
        """Gives the deliveries their limits, and recalls those that the session has received under others."""
        outdated_deliveries = set()
        for number, limited_lines in limits.items():
            if number in new_deliveries:
                new_deliveries[number].limits = limited_lines
            elif number in self.deliveries and self.deliveries[number].limits != limited_lines:
                self.deliveries[number].limits = limited_lines
                outdated_deliveries.add(self.deliveries[number])
        if outdated_deliveries:
            self._recall(outdated_deliveries)

    def record_round(self, taken: Sequence[TakenEvent], deliveries: Mapping[int, Delivery]) -> None:
        self._unstarted_numbers.clear()
        self.hold_seconds.clear()
        self.deliveries.update(deliveries)
        self.retry_delays.clear()
        self.deleted_numbers = {event.number for event in taken} - deliveries.keys()  # These were cancelled.
        if self.deleted_numbers:
            self.skips_cancelled = True
        elif deliveries:
            self.skips_cancelled = False


class Filer:
    """Files a queue's new events into its lines, a batch in each round."""

    def __init__(self, store: LineStore) -> None:
        self._store = store
        self.has_arrivals = True
        self._burst_began: float | None = None

    def file(self, lines: Lines) -> bool:
        """Files a batch, and returns whether more may be left."""
        arrivals, has_more = self._store.arrivals(lines.cursor(), FILING_BATCH_SIZE)
        lines.add_arrivals(self.add_missing_keys(arrivals, lines.rules))
        if not has_more:
            self._burst_began = None
        elif self._burst_began is None:
            self._burst_began = time.monotonic()
        return has_more

    def is_burst_recent(self) -> bool:
        return time.monotonic() < (self._burst_began or 0.0) + MAX_FILING_WAIT

    def add_missing_keys(self, events: list[E], rules: KeyRules) -> list[E]:
        """Reads missing keys from the payloads, so that a new option also applies to the existing backlog."""
        incomplete_events = {event.number: event for event in events if rules.lacks_keys(event.headers)}
        if not incomplete_events:
            return events
        numbers = list(incomplete_events)
        for offset in range(0, len(numbers), BODIES_BATCH_SIZE):
            bodies = self._store.bodies(numbers[offset : offset + BODIES_BATCH_SIZE])
            for number, body in bodies.items():
                event = incomplete_events[number]
                incomplete_events[number] = structs.replace(event, headers=rules.with_keys(event.headers, body))
        return [incomplete_events.get(event.number, event) for event in events]


class LinesCache:
    """Keeps ``lines`` and their stored ``version`` from one round to the next, and loads or builds them again."""

    def __init__(self, store: LineStore, filer: Filer, rules: KeyRules, *, is_stopping: bool) -> None:
        self.lines: Lines | None = None
        self.version: int | None = None
        self._store = store
        self._filer = filer
        self._rules = rules
        self._is_stopping = is_stopping
        self._limits = LineLimits(store, rules, version=0)

    def change(self, rules: KeyRules, *, is_stopping: bool) -> None:
        if rules != self._rules or is_stopping != self._is_stopping:
            self.lines = None
        self._rules = rules
        self._is_stopping = is_stopping

    def open(self, start: RoundStart, cached_lines: Lines | None) -> Lines | None:
        """Returns the current lines, which are built again if necessary, or None if this session must step aside."""
        if start.has_foreign:
            return None
        lines = self._load(start, cached_lines)
        if lines is None or start.now < lines.head.saved_at - CLOCK_SET_BACK:
            return self._rebuild(start, outdated_lines=None)
        # While the code of two deploys runs, the newest subscriber's rules decide which lines there are.
        if self._store.holder == max(start.subscribers, default=None):
            rules = self._rules
            if rules.total is not None and lines.head.rules == structs.replace(rules, total=None):
                lines.head.rules = rules  # Release 0.6 drops the total whenever it saves the head.
            if lines.head.rules != rules:
                return self._rebuild(start, outdated_lines=lines)
        if not start.holders.issubset(lines.head.holders):  # A session has taken events without the lines.
            return self._rebuild(start, outdated_lines=lines)
        lines.begin(start.now)
        return lines

    def _load(self, start: RoundStart, cached_lines: Lines | None) -> Lines | None:
        """Returns the cached lines if they are current, or else the stored ones. Returns None if there are none."""
        # A session that has kept taking events has missed no deletion of controls, so it can keep the unchanged ones.
        if cached_lines is not None and not self._is_stopping and self._limits.version < start.controls_version:
            self._limits.advance_to(start.controls_version)
        if cached_lines is None or start.version != self.version:
            head = decode_head(start.head)
        elif cached_lines.limits.version != start.controls_version:
            head = cached_lines.head
        else:
            return cached_lines
        if head is None:
            return None
        # A stopping session must follow the rules of those that take events, which may be newer than its own.
        rules = head.rules if self._is_stopping else self._rules
        return self._make_lines(rules, head, start)

    def _rebuild(self, start: RoundStart, outdated_lines: Lines | None) -> Lines | None:
        """Returns new lines that know the events which sessions hold. Returns None if this one is no subscriber."""
        if self._store.holder not in start.subscribers:
            return None
        lines = self._make_lines(self._rules, None, start)
        lines.begin(start.now)
        lines.inherit(self._filer.add_missing_keys(self._store.claims(), self._rules), outdated_lines)
        self._filer.has_arrivals = True
        return lines

    def _make_lines(self, rules: KeyRules, head: Head | None, start: RoundStart) -> Lines:
        if self._limits.rules != rules or self._limits.version != start.controls_version:
            self._limits = LineLimits(self._store, rules, start.controls_version)
        return Lines(self._store, self._limits, head, self._store.retry_check)


class BatchSize:
    """The most events that one round takes. It doubles while rounds reach it, unless the events are too large."""

    size = FIRST_BATCH_SIZE

    def halve(self) -> bool:
        if self.size == 1:
            return False
        self.size //= 2
        return True

    def adjust(self, event_count: int, byte_count: int) -> None:
        if byte_count > MAX_BATCH_BYTES:
            self.halve()
        elif event_count >= self.size:
            self.size = min(MAX_BATCH_SIZE, 2 * self.size)


class KeyedSubscription:
    """Runs the rounds of one session for one queue. Call ``run`` when the monotonic time ``due`` has come. With a
    ``prefetch`` of 0, the session is stopping, and takes no events. A round calls ``recall`` with the held events
    whose limits a control has changed."""

    def __init__(
        self, store: LineStore, prefetch: int, demand: KeyDemand, recall: Callable[[set[Delivery]], None]
    ) -> None:
        self.store = store
        self.prefetch = prefetch
        self.demand = demand
        self.due = 0.0
        self.last_round = RoundOutcome()
        self._held = HeldEvents(store.holder, recall)
        self._filer = Filer(store)
        self._cache = LinesCache(store, self._filer, demand.rules, is_stopping=not prefetch)
        self._batch = BatchSize()
        self._conflicts = 0
        self._reconciled_at = -math.inf
        self._has_set_timer = False

    @property
    def is_drained(self) -> bool:
        """Whether the last round has left no event waiting or held."""
        lines = self._cache.lines
        return lines is not None and not self.last_round.backlog.waiting and not lines.head.holders

    # The session calls these methods after the broker has stored the change.

    def change(self, prefetch: int, demand: KeyDemand) -> None:
        """Changes how many events the session asks for, and under which rules."""
        self._cache.change(demand.rules, is_stopping=not prefetch)
        self.prefetch = prefetch
        self.demand = demand
        self.request_round()

    def request_round(self, delay: float = 0.0) -> None:
        """Asks for a round within ``delay`` seconds."""
        self.due = min(self.due, time.monotonic() + delay)

    def on_arrived(self) -> None:
        """Reports that the queue may have new events."""
        self._filer.has_arrivals = True
        if self.last_round.has_room or self.last_round.has_idle_peer:
            self.request_round()
        else:
            self.request_round(MAX_DELAY)

    def on_adopted(self, deliveries: Mapping[int, Delivery]) -> None:
        """Reports events that the session has taken over from its predecessor."""
        self._held.deliveries.update(deliveries)
        self.request_round()

    def on_deleted(self, numbers: Collection[int]) -> None:
        """Reports events that the session has acknowledged, buried or replaced by a copy."""
        self._held.forget(numbers)
        self._held.deleted_numbers.update(numbers)
        if self.due <= time.monotonic():
            return
        if self._is_running_low():
            self.request_round()
        else:
            self.request_round(MAX_DELAY)

    def on_returned(self, numbers: Collection[int]) -> None:
        """Reports events that the session has given back."""
        self._held.forget(numbers)
        self.request_round()

    def on_retried(self, number: int, delay: float) -> None:
        """Reports an event that is retried in place in ``delay`` seconds."""
        self._held.retry_delays[number] = delay
        self.on_returned([number])

    def hold(self, line: str, seconds: float) -> None:
        """Closes the line of a key for so many seconds, in the next round. See ``KeyRules.held_line``."""
        self._held.hold_seconds[line] = max(seconds, self._held.hold_seconds.get(line, 0.0))
        self.request_round()

    def halve_batch(self) -> bool:
        """Takes fewer events in a round, because they were too large. Returns False if it takes only one already."""
        return self._batch.halve()

    def _is_running_low(self) -> bool:
        """Returns whether the session has used up half of the events that it has fetched ahead of its slots."""
        lines = self._cache.lines
        if lines is None or not self._held.deliveries or not lines.is_hand_cached(self.store.holder):
            return True
        runnable_count = lines.runnable_count(self.store.holder, without=self._held.deleted_numbers)
        has_fewer = runnable_count < self.last_round.runnable_count
        return has_fewer and 2 * runnable_count <= self.demand.slots + self.prefetch

    # A round

    def run(self) -> list[Delivery]:
        """Runs a round, and returns the events that it has taken. Raises the errors of the broker's driver; the round
        is then still due."""
        lines = self._cache.lines
        self._cache.lines = None  # The cached lines are valid again only after a commit.
        known_version = None if lines is None else self._cache.version
        try:
            with self.store.transaction():
                start = self.store.begin(known_version, is_urgent=self._conflicts >= URGENT_AFTER_CONFLICTS)
                lines = self._cache.open(start, lines)
                if start.has_foreign:
                    self.store.discard()
                if lines is not None:
                    self._release(lines, start)
                    is_filing = self._file_arrivals(lines, start)
                    taken = self._take(lines, start, is_filing=is_filing)
                    limits = self._collect_limits(lines, taken)
                    is_new = lines.is_new
                    rows = lines.changes(has_taken_events=bool(taken))
                    version, deliveries = self.store.commit(rows, replaces_all=is_new, taken=taken)
        except RoundConflict:
            self._conflicts += 1
            max_backoff = min(MAX_DELAY, CONFLICT_BACKOFF * self._conflicts)
            self.due = time.monotonic() + random.uniform(0.0, max_backoff)
            return []
        self.last_round.controls_version = start.controls_version
        has_timer_passed = self.last_round.timer <= start.now
        self._conflicts = 0
        self.due = math.inf
        self.last_round.timer = math.inf
        self.last_round.has_more = False
        if lines is None:
            self._step_aside(start)
            return []
        if rows:
            self._has_set_timer = True
        elif version != self._cache.version:
            self._has_set_timer = False
        self._cache.lines = lines
        self._cache.version = version
        self._filer.has_arrivals = is_filing
        self.last_round.state = LinesState(version, start.subscribers)
        self._held.announce_limits(limits, deliveries)
        self._record_round(taken, deliveries)
        self._schedule_next_round(lines, start, has_changed=bool(rows) or has_timer_passed)
        return [deliveries[event.number] for event in taken if event.number in deliveries]

    def finish(self) -> None:
        """Runs the last round of a session whose prefetch is 0, which stores its retries and holds."""
        max_rounds = 1
        if self._held.retry_delays or self._held.hold_seconds:
            max_rounds = MAX_LAST_ROUNDS
        for _ in range(max_rounds):
            self.run()
            if not self._conflicts:
                return
            time.sleep(max(0.0, self.due - time.monotonic()))

    def _step_aside(self, start: RoundStart) -> None:
        """Ends a round in which this session could not use the lines."""
        self.last_round.state = LinesState(start.version, start.subscribers)
        self.last_round.is_owed = False
        self.last_round.has_room = False
        self.last_round.backlog = KeyBacklog()
        if start.has_foreign and self.prefetch:
            self.request_round(RECONCILE_INTERVAL)
        if not self._held.deliveries:
            self.store.withdraw()

    def _release(self, lines: Lines, start: RoundStart) -> None:
        """Releases the events that this session no longer holds, and those of sessions that have left."""
        holder = self.store.holder
        lines.wake()
        lines.apply_controls()
        for line, seconds in self._held.hold_seconds.items():
            lines.hold(line, seconds)
        absent_holders = lines.head.holders - start.subscribers - {holder}
        if absent_holders and self._should_reconcile(start):
            lines.reconcile(absent_holders, self.store.claims())
            self._reconciled_at = start.now
        self._held.release(lines)

    def _should_reconcile(self, start: RoundStart) -> bool:
        """Returns whether the subscribers have changed, or the store's ``reconcile_interval`` has passed."""
        if self.last_round.state is None:
            return True
        if self.last_round.state.subscribers != start.subscribers:
            return True
        is_recent = self._reconciled_at <= start.now < self._reconciled_at + self.store.reconcile_interval
        return not is_recent

    def _file_arrivals(self, lines: Lines, start: RoundStart) -> bool:
        """Files new events, and returns whether more may be left."""
        if self.prefetch:
            should_file = self._filer.has_arrivals
        else:
            should_file = not start.subscribers and self._held.owns_unique_key(lines)
        if not should_file:
            return self._filer.has_arrivals
        return self._filer.file(lines)

    def _take(self, lines: Lines, start: RoundStart, *, is_filing: bool) -> list[TakenEvent]:
        """Takes the events that this session has room for, and records whether it is left with a free slot."""
        holder = self.store.holder
        demand = self.demand
        head = lines.head
        head.idle &= start.subscribers
        if not self.prefetch or start.is_paused or holder not in start.subscribers:
            head.idle.discard(holder)
            return []
        waits_for_filing = is_filing and self._filer.is_burst_recent()
        taken: list[TakenEvent] = []
        if not (demand.rules.unique and waits_for_filing):
            max_events = min(self._room(lines), self._batch.size)
            taken = lines.take(holder, max_events, skips_cancelled=self._held.skips_cancelled)
        if taken and demand.followers and not lines.is_startable:
            max_followers = min(self._room_for_followers(lines), self._batch.size - len(taken))
            taken += lines.take_followers(
                holder, list(taken), slots=demand.slots, per_slot=demand.followers, max_events=max(0, max_followers)
            )
        if head.duplicates:
            held_duplicates = [event for event in lines.held_events(holder).values() if event.path == (DUPLICATES,)]
            taken += lines.take_duplicates(holder, min(MAX_DUPLICATES - len(held_duplicates), self._batch.size))
        if lines.runnable_count(holder) < min(demand.slots, self.prefetch):
            head.idle.add(holder)
        else:
            head.idle.discard(holder)
        return taken

    def _room(self, lines: Lines) -> int:
        """Returns how many more events this session may take. It fetches none ahead that an idle one could start."""
        holder = self.store.holder
        capacity = self.prefetch
        if lines.head.idle - {holder}:
            capacity = min(self.demand.slots, self.prefetch)
        return max(0, capacity - lines.runnable_count(holder))

    def _room_for_followers(self, lines: Lines) -> int:
        """Returns how many more events ``Lines.take_followers`` may hand to this session. It can be negative."""
        held_count = len(lines.held_events(self.store.holder))
        follower_count = held_count - lines.runnable_count(self.store.holder)
        room = min(MAX_FOLLOWERS, self.demand.slots * self.demand.followers) - follower_count
        if self.demand.is_strict:
            return min(room, self.prefetch - held_count)
        return room

    def _collect_limits(self, lines: Lines, taken: Sequence[TakenEvent]) -> dict[int, LimitedLines | None]:
        """Returns the limits of the events that this round has taken, and of all held ones if a control has changed.
        It also caches the limits of the hand, which are needed between two rounds."""
        if not lines.limits.version and lines.rules.total is None:
            return {}
        hand = lines.held_events(self.store.holder)
        lines.limits.load(chain.from_iterable(event.path for event in hand.values()))
        if lines.limits.version == self.last_round.controls_version:
            numbers = [event.number for event in taken]
        else:
            numbers = list(hand)
        return {number: lines.limited_lines(hand[number].path) for number in numbers}

    def _record_round(self, taken: Sequence[TakenEvent], deliveries: Mapping[int, Delivery]) -> None:
        """Records the result of a committed round."""
        self._held.record_round(taken, deliveries)
        for event in taken:
            if event.is_duplicate and event.number in deliveries:
                deliveries[event.number].is_duplicate = True
                deliveries[event.number].replaced_by = event.replaced_by
        for delivery in deliveries.values():
            message = delivery.message
            if self.demand.rules.lacks_keys(message.headers):  # The consumer counts by the same keys.
                message.headers = self.demand.rules.with_keys(message.headers, message.body)
        self._batch.adjust(len(taken), sum(len(delivery.message.body) for delivery in deliveries.values()))

    def _schedule_next_round(self, lines: Lines, start: RoundStart, *, has_changed: bool) -> None:
        """Sets the time of the next round, and wakes idle sessions if this one leaves work behind."""
        holder = self.store.holder
        outcome = self.last_round
        is_taking = self.prefetch > 0 and not start.is_paused and holder in start.subscribers
        outcome.runnable_count = lines.runnable_count(holder)
        outcome.has_idle_peer = bool(lines.head.idle - {holder})
        outcome.has_room = is_taking and self._room(lines) > 0
        outcome.is_owed = outcome.has_room and lines.is_startable
        outcome.backlog = describe_backlog(lines)
        must_file = self._filer.has_arrivals and self.prefetch > 0
        must_release = bool(self._held.deleted_numbers)
        outcome.has_more = outcome.is_owed or must_release or must_file or lines.has_unapplied_controls
        if outcome.has_more:
            self.request_round()
        if is_taking:
            outcome.timer = lines.next_timer
            delay = outcome.timer - start.now
            if not self._has_set_timer:
                delay += LATE_TIMER
            self.request_round(delay)
        absent_holders = lines.head.holders - start.subscribers - {holder}
        if absent_holders and self.prefetch:
            self.request_round(RECONCILE_INTERVAL)
        if not self.prefetch and self._held.owns_unique_key(lines):
            self.request_round(RECONCILE_INTERVAL if start.subscribers else STOPPING_POLL_INTERVAL)
        if has_changed and lines.is_startable and not outcome.has_room and outcome.has_idle_peer:
            self.store.wake_others()
        if not self.prefetch and not self._held.deliveries:
            self.store.withdraw()
