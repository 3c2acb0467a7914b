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
from typing import Final, TypeVar

from msgspec import Struct, structs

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
    """What a session finds at the beginning of a round. ``now`` is the broker's time."""

    now: float
    version: int | None
    head: bytes | None
    """The stored head. It may be left out if the session knows this version."""
    subscribers: frozenset[int]
    """The sessions that consume the queue through its lines."""
    is_paused: bool
    has_foreign: bool = False
    holders: frozenset[int] = frozenset()
    """Other sessions that hold events, if they can take them unnoticed."""
    controls_version: int = 0
    """The highest version among the queue's controls."""


class LineStore(ABC):
    """A broker's storage of one queue's lines, for the session ``holder``. It implements ``RowSource`` and
    ``ControlSource``. Any method may raise Conflict, or the errors of the broker's driver."""

    holder: int
    retry_check = 3.0
    """See ``Lines``."""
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
    def timers(self, since: float, most: int) -> list[tuple[str, float]]: ...

    @abstractmethod
    def existing(self, numbers: Collection[int]) -> Mapping[int, Headers]: ...

    @abstractmethod
    def controls(self, keys: Collection[str]) -> Sequence[Control]: ...

    @abstractmethod
    def changed_controls(self, after: int, most: int) -> Sequence[Control]: ...

    @abstractmethod
    def bodies(self, numbers: Collection[int]) -> Mapping[int, bytes]:
        """Returns the bodies of those events that still exist."""

    @abstractmethod
    def claims(self) -> list[ClaimedEvent]:
        """Returns the queue's events that sessions hold, or have left behind."""

    @abstractmethod
    def arrivals(self, cursor: dict[str, bytes], most: int) -> tuple[list[Arrival], bool]:
        """Returns about ``most`` events that are not filed yet, and whether there may be more. Advances the cursor,
        which is empty for new lines."""

    @abstractmethod
    def commit(
        self, rows: Sequence[RowChange], replaces_all: bool, taken: Sequence[TakenEvent]
    ) -> tuple[int | None, dict[int, Delivery]]:
        """Stores the rows, and claims the events. Returns the new version, and the deliveries of the events that
        still exist, by number."""

    @abstractmethod
    def discard(self) -> None:
        """Makes the next round build the lines again."""

    def withdraw(self) -> None:  # noqa: B027 - optional
        """Lets foreign sessions take events, because this one holds none and takes none. Called after the
        transaction."""

    @abstractmethod
    def wake_others(self) -> None:
        """Makes the other subscribers begin a round. Called after the transaction."""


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
        self.backlog = KeyBacklog()
        self.has_room = True
        self.has_more = False
        """Whether the last round has left work for the next one."""
        self.is_owed = False
        """Whether the last round has left an event behind that this session could start."""
        self.timer = math.inf
        """The broker's time at which the clock alone may let an event start."""
        self.last_state: tuple[int | None, frozenset[int]] | None = None
        """The version and the subscribers after the last round."""
        self.controls_version = 0
        """The version of the controls in the last round."""
        self._recall = recall
        self._limits = LineLimits(store, demand.rules, version=0)
        self._lines: Lines | None = None
        self._version: int | None = None
        self._held: dict[int, Delivery] = {}
        self._deleted: set[int] = set()
        self._retries: dict[int, float] = {}
        self._holds: dict[str, float] = {}
        self._unstarted: set[int] = set()  # the events that the session has let go without using their rate
        self._load = 0
        self._batch_size = FIRST_BATCH_SIZE
        self._conflicts = 0
        self._has_arrivals = True
        self._has_cancelled = False
        self._is_shared_with_idle = False
        self._filing_since: float | None = None
        self._reconciled_at = -math.inf
        self._has_set_timer = False

    @property
    def is_drained(self) -> bool:
        """Whether the last round has left no event waiting or held."""
        return self._lines is not None and not self.backlog.waiting and not self._lines.head.holders

    # What the session reports, once the broker has stored it

    def change(self, prefetch: int, demand: KeyDemand) -> None:
        if demand.rules != self.demand.rules or bool(prefetch) != bool(self.prefetch):
            self._lines = None
        self.prefetch, self.demand = prefetch, demand
        self.request_round()

    def request_round(self, delay: float = 0.0) -> None:
        """Asks for a round within ``delay`` seconds."""
        self.due = min(self.due, time.monotonic() + delay)

    def on_arrived(self) -> None:
        """Reports that the queue may have new events."""
        self._has_arrivals = True
        self.request_round(0.0 if self.has_room or self._is_shared_with_idle else MAX_DELAY)

    def on_adopted(self, deliveries: Mapping[int, Delivery]) -> None:
        """Reports events that the session has taken over from its predecessor."""
        self._held.update(deliveries)
        self.request_round()

    def on_deleted(self, numbers: Collection[int]) -> None:
        """Reports events that the session has acknowledged, buried or replaced by a copy."""
        self._let_go(numbers)
        self._deleted.update(numbers)
        if self.due > time.monotonic():
            self.request_round(0.0 if self._is_running_low() else MAX_DELAY)

    def on_returned(self, numbers: Collection[int]) -> None:
        """Reports events that the session has given back."""
        self._let_go(numbers)
        self.request_round()

    def on_retried(self, number: int, delay: float) -> None:
        """Reports an event that is retried in place in ``delay`` seconds."""
        self._retries[number] = delay
        self.on_returned([number])

    def hold(self, line: str, seconds: float) -> None:
        """Closes the line of a key for so many seconds, in the next round. See ``KeyRules.held_line``."""
        self._holds[line] = max(seconds, self._holds.get(line, 0.0))
        self.request_round()

    def halve_batch(self) -> bool:
        """Takes fewer events in a round, because they were too large. Returns False if it takes only one already."""
        was_larger, self._batch_size = self._batch_size > 1, max(1, self._batch_size // 2)
        return was_larger

    def _let_go(self, numbers: Iterable[int]) -> None:
        for number in numbers:
            delivery = self._held.pop(number, None)
            if delivery is not None and delivery.is_unstarted:
                self._unstarted.add(number)

    def _is_running_low(self) -> bool:
        if self._lines is None or not self._held or not self._lines.knows_hand(self.store.holder):
            return True
        load = self._lines.runnable_count(self.store.holder, without=self._deleted)
        return load < self._load and 2 * load <= self.demand.slots + self.prefetch

    # A round

    def run(self) -> list[Delivery]:
        """Runs a round, and returns the events that it has taken. Raises the errors of the broker's driver; the round
        is then still due."""
        lines, self._lines = self._lines, None  # they are valid again only after a commit
        try:
            with self.store.transaction():
                standing = self.store.begin(None if lines is None else self._version, self._conflicts >= 2)
                lines = self._open(standing, lines)
                if standing.has_foreign:
                    self.store.discard()
                if lines is not None:
                    self._release(lines, standing)
                    is_filing = self._file(lines, standing)
                    taken = self._take(lines, standing, is_filing)
                    limits = self._changed_limits(lines, taken)
                    is_new, rows = lines.is_new, lines.changes()
                    version, deliveries = self.store.commit(rows, is_new, taken)
        except RoundConflict:
            self._conflicts += 1
            self.due = time.monotonic() + random.uniform(0.0, min(MAX_DELAY, 0.002 * self._conflicts))
            return []
        self.controls_version = standing.controls_version
        has_timer_passed = self.timer <= standing.now
        self._conflicts, self.due, self.timer, self.has_more = 0, math.inf, math.inf, False
        if lines is None:
            self.last_state = standing.version, standing.subscribers
            self.is_owed, self.has_room, self.backlog = False, False, KeyBacklog()
            if standing.has_foreign and self.prefetch:
                self.request_round(RECONCILE_INTERVAL)
            if not self._held:
                self.store.withdraw()
            return []
        self._has_set_timer = bool(rows) or (self._has_set_timer and version == self._version)
        self._lines, self._version, self._has_arrivals = lines, version, is_filing
        self.last_state = version, standing.subscribers
        self._announce_limits(limits, deliveries)
        self._received(taken, deliveries)
        self._plan(lines, standing, has_changed=bool(rows) or has_timer_passed)
        return [deliveries[event.number] for event in taken if event.number in deliveries]

    def finish(self) -> None:
        """Runs the last round of a session whose prefetch is 0, which stores its retries and holds."""
        for _ in range(MAX_LAST_ROUNDS if self._retries or self._holds else 1):
            self.run()
            if not self._conflicts:
                return
            time.sleep(max(0.0, self.due - time.monotonic()))

    def _open(self, standing: RoundStart, cached: Lines | None) -> Lines | None:
        """Returns the current lines, which are built again if necessary, or None if this session must step aside."""
        rules, holder = self.demand.rules, self.store.holder
        if standing.has_foreign:
            return None
        lines = cached if standing.version == self._version else None
        head = decode_head(standing.head) if lines is None else lines.head
        if head is not None and (lines is None or lines.limits.version != standing.controls_version):
            # A stopping session must follow the rules of those that take events, which may be newer than its own.
            lines = self._new_lines(rules if self.prefetch else head.rules, head, standing)
        outdated = None
        if lines is not None:
            # While the code of two deploys runs, the newest subscriber's rules decide which lines there are.
            is_newest = holder == max(standing.subscribers, default=None)
            if is_newest and rules.total is not None and lines.head.rules == structs.replace(rules, total=None):
                lines.head.rules = rules  # Release 0.6 drops the total whenever it saves the head.
            has_other_rules = is_newest and lines.head.rules != rules
            has_strangers = not standing.holders <= lines.head.holders
            if standing.now < lines.head.saved_at - CLOCK_SET_BACK:
                lines = None
            elif has_other_rules or has_strangers:
                outdated = lines
                lines = None
        if lines is None and holder not in standing.subscribers:
            return None
        lines = lines or self._new_lines(rules, None, standing)
        lines.begin(standing.now)
        if lines.is_new:
            lines.inherit(self._with_keys(self.store.claims(), rules), outdated)
            self._has_arrivals = True
        return lines

    def _new_lines(self, rules: KeyRules, head: Head | None, standing: RoundStart) -> Lines:
        if (self._limits.rules, self._limits.version) != (rules, standing.controls_version):
            self._limits = LineLimits(self.store, rules, standing.controls_version)
        return Lines(self.store, self._limits, head, self.store.retry_check)

    def _release(self, lines: Lines, standing: RoundStart) -> None:
        """Releases the events that this session no longer holds, and those of sessions that have left."""
        holder = self.store.holder
        lines.wake()
        lines.apply_controls()
        for line, seconds in self._holds.items():
            lines.hold(line, seconds)
        absent = lines.head.holders - standing.subscribers - {holder}
        has_news = self.last_state is None or self.last_state[1] != standing.subscribers
        if absent and (
            has_news or not self._reconciled_at <= standing.now < self._reconciled_at + self.store.reconcile_interval
        ):
            lines.reconcile(absent, self.store.claims())
            self._reconciled_at = standing.now
        gone = lines.held_events(holder).keys() - self._held.keys()
        lines.refund(holder, gone & self._unstarted)
        lines.release(holder, gone & self._deleted)
        for number in gone - self._deleted:
            if number in self._retries:
                lines.put_back(holder, number, returns=0, delay=self._retries[number])
            else:
                lines.put_back(holder, number)

    def _file(self, lines: Lines, standing: RoundStart) -> bool:
        """Files new events, and returns whether more may be left."""
        if self.prefetch:
            should_file = self._has_arrivals
        else:
            should_file = not standing.subscribers and self._owns_unique_key(lines)
        if not should_file:
            return self._has_arrivals
        arrivals, has_more = self.store.arrivals(lines.cursor(), FILING_BATCH_SIZE)
        lines.add_arrivals(self._with_keys(arrivals, lines.rules))
        if not has_more:
            self._filing_since = None
        elif self._filing_since is None:
            self._filing_since = time.monotonic()
        return has_more

    def _owns_unique_key(self, lines: Lines) -> bool:
        """Returns whether the session holds an event with ``keep="first"``. Its duplicates are recognised only if
        they are filed before it ends."""
        options = (lines.rules.uniqueness_of(delivery.message.headers) for delivery in self._held.values())
        return any(uniqueness is not None and uniqueness.keep == "first" for uniqueness in options)

    def _with_keys(self, events: list[E], rules: KeyRules) -> list[E]:
        """Reads missing keys from the payloads, so that a new option also applies to the existing backlog."""
        lacking = {event.number: event for event in events if rules.lacks_keys(event.headers)}
        numbers = list(lacking)
        for start in range(0, len(numbers), BODIES_BATCH_SIZE):
            for number, body in self.store.bodies(numbers[start : start + BODIES_BATCH_SIZE]).items():
                event = lacking[number]
                lacking[number] = structs.replace(event, headers=rules.with_keys(event.headers, body))
        return [lacking.get(event.number, event) for event in events] if lacking else events

    def _take(self, lines: Lines, standing: RoundStart, is_filing: bool) -> list[TakenEvent]:
        """Takes the events that this session has room for, and records whether it is left with a free slot."""
        holder, demand, head = self.store.holder, self.demand, lines.head
        head.idle &= standing.subscribers
        if not self.prefetch or standing.is_paused or holder not in standing.subscribers:
            head.idle.discard(holder)
            return []
        waits_for_filing = is_filing and time.monotonic() < (self._filing_since or 0.0) + MAX_FILING_WAIT
        taken: list[TakenEvent] = []
        if not (demand.rules.unique and waits_for_filing):
            taken = lines.take(holder, min(self._room(lines), self._batch_size), self._has_cancelled)
        if taken and demand.followers and not lines.is_startable:
            most = min(self._room_for_followers(lines), self._batch_size - len(taken))
            taken += lines.take_followers(holder, list(taken), demand.slots, demand.followers, max(0, most))
        if head.duplicates:
            held = sum(event.path == (DUPLICATES,) for event in lines.held_events(holder).values())
            taken += lines.take_duplicates(holder, min(MAX_DUPLICATES - held, self._batch_size))
        if lines.runnable_count(holder) < min(demand.slots, self.prefetch):
            head.idle.add(holder)
        else:
            head.idle.discard(holder)
        return taken

    def _room(self, lines: Lines) -> int:
        """Returns how many more events this session may take. It fetches none ahead that an idle one could start."""
        holder = self.store.holder
        most = min(self.demand.slots, self.prefetch) if lines.head.idle - {holder} else self.prefetch
        return max(0, most - lines.runnable_count(holder))

    def _room_for_followers(self, lines: Lines) -> int:
        held, demand = len(lines.held_events(self.store.holder)), self.demand
        room = min(MAX_FOLLOWERS, demand.slots * demand.followers) - (held - lines.runnable_count(self.store.holder))
        return min(room, self.prefetch - held) if demand.is_strict else room

    def _changed_limits(self, lines: Lines, taken: Sequence[TakenEvent]) -> dict[int, LimitedLines | None]:
        """Returns the limits of the events that this round has taken, and of all held ones if a control has changed.
        It also caches the limits of the hand, which are needed between two rounds."""
        if not lines.limits.version and lines.rules.total is None:
            return {}
        hand = lines.held_events(self.store.holder)
        lines.limits.load(name for event in hand.values() for name in event.path)
        numbers = [event.number for event in taken] if lines.limits.version == self.controls_version else list(hand)
        return {number: lines.limited_lines(hand[number].path) for number in numbers}

    def _announce_limits(self, limits: Mapping[int, LimitedLines | None], new: Mapping[int, Delivery]) -> None:
        """Gives the deliveries their limits, and recalls those that the session has received under others."""
        outdated = set()
        for number, limited_lines in limits.items():
            if number in new:
                new[number].limits = limited_lines
            elif number in self._held and self._held[number].limits != limited_lines:
                self._held[number].limits = limited_lines
                outdated.add(self._held[number])
        if outdated:
            self._recall(outdated)

    def _received(self, taken: Sequence[TakenEvent], deliveries: Mapping[int, Delivery]) -> None:
        """Records the result of a committed round."""
        self._unstarted.clear()
        self._holds.clear()
        self._held.update(deliveries)
        self._retries.clear()
        self._deleted = {event.number for event in taken} - deliveries.keys()  # they were cancelled
        self._has_cancelled = bool(self._deleted) or (self._has_cancelled and not deliveries)
        for event in taken:
            if event.is_duplicate and event.number in deliveries:
                deliveries[event.number].is_duplicate = True
                deliveries[event.number].replaced_by = event.replaced_by
        for message in (delivery.message for delivery in deliveries.values()):
            if self.demand.rules.lacks_keys(message.headers):  # The consumer counts by the same keys.
                message.headers = self.demand.rules.with_keys(message.headers, message.body)
        if sum(len(delivery.message.body) for delivery in deliveries.values()) > MAX_BATCH_BYTES:
            self.halve_batch()
        elif len(taken) >= self._batch_size:
            self._batch_size = min(MAX_BATCH_SIZE, 2 * self._batch_size)

    def _plan(self, lines: Lines, standing: RoundStart, has_changed: bool) -> None:
        """Sets the time of the next round, and wakes idle sessions if this one leaves work behind."""
        holder = self.store.holder
        is_taking = self.prefetch > 0 and not standing.is_paused and holder in standing.subscribers
        self._load = lines.runnable_count(holder)
        self._is_shared_with_idle = bool(lines.head.idle - {holder})
        self.has_room = is_taking and self._room(lines) > 0
        self.is_owed = self.has_room and lines.is_startable
        self.backlog = describe_backlog(lines)
        self.has_more = self.is_owed or bool(self._deleted) or (self._has_arrivals and self.prefetch > 0)
        self.has_more |= lines.has_unapplied_controls
        if self.has_more:
            self.request_round()
        if is_taking:
            self.timer = lines.next_timer
            self.request_round(self.timer - standing.now + (0.0 if self._has_set_timer else LATE_TIMER))
        if lines.head.holders - standing.subscribers - {holder} and self.prefetch:
            self.request_round(RECONCILE_INTERVAL)
        if not self.prefetch and self._owns_unique_key(lines):
            self.request_round(RECONCILE_INTERVAL if standing.subscribers else STOPPING_POLL_INTERVAL)
        if has_changed and lines.is_startable and not self.has_room and self._is_shared_with_idle:
            self.store.wake_others()
        if not self.prefetch and not self._held:
            self.store.withdraw()
