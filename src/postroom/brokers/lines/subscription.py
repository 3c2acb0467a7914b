"""A session's subscription to a queue whose events wait in lines (``brokers/lines/lines.py``).

Publishers only insert events. Any session files new events into the lines, releases those that it has settled, and
takes further ones, all in one atomic *round*. The lines are derived from the events, so they are built again whenever
they cannot be trusted.

A *foreign* session consumes the queue without the lines, because its code has no keys for this queue. It has the
right of way, and the lines are built again when it has left.
"""

import math
import random
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from itertools import chain
from typing import Final

from msgspec import Struct, field

from postroom.base.policy.key_rules import LimitedLines
from postroom.base.policy.report import KeyBacklog
from postroom.brokers.session import Delivery, KeyDemand

from .backlog import describe_backlog
from .cache import LinesCache
from .events import TakenEvent
from .filing import Filer
from .held_events import HeldEvents
from .lines import START_TICK, Lines
from .store import RECONCILE_INTERVAL, LineStore, RoundConflict, RoundStart
from .tree import DUPLICATES

MAX_DELAY: Final = 0.05
"""Seconds for which a session with enough to do postpones a round, so that it covers more events."""
LATE_TIMER: Final = 0.25
"""Seconds that a session leaves a timer to the session that has set it."""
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
    is_paced: bool = False
    """Whether the session has room, and only waits for the next tick of a high rate."""
    timer: float = math.inf
    """The broker's time at which the clock alone may let an event start."""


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
        self._batch_size = FIRST_BATCH_SIZE  # the most events that one round takes
        self._conflicts = 0
        self._reconciled_at = -math.inf
        self._has_set_timer = False
        self._began_at = 0.0  # the monotonic time at which the last round has read the broker's clock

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
        now = time.monotonic()
        if self.due <= now:
            return
        if self.last_round.is_paced and self.due <= now + START_TICK:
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
        if self._batch_size == 1:
            return False
        self._batch_size //= 2
        return True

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
                self._began_at = time.monotonic()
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
            max_events = min(self._room(lines), self._batch_size)
            taken = lines.take(holder, max_events, skips_cancelled=self._held.skips_cancelled)
        if taken and demand.followers and not lines.is_startable:
            max_followers = min(self._room_for_followers(lines), self._batch_size - len(taken))
            taken += lines.take_followers(
                holder, list(taken), slots=demand.slots, per_slot=demand.followers, max_events=max(0, max_followers)
            )
        if head.duplicates:
            held_duplicates = [event for event in lines.held_events(holder).values() if event.path == (DUPLICATES,)]
            taken += lines.take_duplicates(holder, min(MAX_DUPLICATES - len(held_duplicates), self._batch_size))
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
        if sum(len(delivery.message.body) for delivery in deliveries.values()) > MAX_BATCH_BYTES:
            self.halve_batch()
        elif len(taken) >= self._batch_size:
            self._batch_size = min(MAX_BATCH_SIZE, 2 * self._batch_size)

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
        outcome.is_paced = outcome.has_room and lines.next_timer < start.now + START_TICK
        if is_taking:
            outcome.timer = lines.next_timer
            # The round has taken time, which must not add to the lateness of the next start.
            delay = max(START_TICK, outcome.timer - start.now) - (time.monotonic() - self._began_at)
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
