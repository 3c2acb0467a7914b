"""The gates of queues with keyed options. Both keep ``order_by`` with a ``KeyOrder``, and ``limit`` and ``rate`` with
``RateLimits``. They differ in how much the broker has decided before it delivers an event."""

import time
from collections.abc import Callable, Iterable, Sequence
from itertools import chain
from typing import Final

from postroom.base.policy import prefetch
from postroom.base.policy.key_rules import TENANT, Throttle
from postroom.base.policy.rates import START_TOLERANCE
from postroom.base.policy.report import HeldLines, KeyBacklog, KeyShare, LimitReport, most_frequent_key
from postroom.base.wire import headers as h
from postroom.brokers.base import Broker
from postroom.brokers.session import KeyDemand
from postroom.core.consumer.state.in_flight import InFlightEvent
from postroom.core.executor.protocol import QueueDeclaration

from .gate import FindExecutorEvents, Gate, GatedQueue
from .key_order import KeyOrder
from .rate_limits import RateLimits, report_of
from .task_rates import TaskRates

MAX_RETRYING: Final = 1000  # ordered events that may await a retry, in addition to the prefetch
RATE_EXPIRY: Final = 10.0  # seconds after its next start was due, from which a run-time rate counts as removed


class Gates:
    """Creates the gates of one consumer's queues, and owns what they share. Each gate calls ``on_turn``."""

    def __init__(self, broker: Broker, on_turn: Callable[[InFlightEvent], None]) -> None:
        self._broker = broker
        self._on_turn = on_turn
        self._task_rates = TaskRates()

    def for_queue(self, queue: GatedQueue, on_retrying: Callable[[], None]) -> Gate:
        """Returns the gate that fits the queue's options and the abilities of the broker."""
        if queue.declaration.keys is None:
            return Gate(queue, self._task_rates, self._on_turn)
        if self._broker.keeps_lines:
            return BrokerLines(queue, self._task_rates, self._on_turn, on_retrying)
        return LocalKeys(queue, self._task_rates, self._on_turn, on_retrying)


class KeyedGate(Gate):
    """Enforces the order and the limits among the events that this consumer holds. It calls ``on_retrying`` when the
    number of events that await a retry here changes."""

    def __init__(
        self,
        queue: GatedQueue,
        task_rates: TaskRates,
        on_turn: Callable[[InFlightEvent], None],
        on_retrying: Callable[[], None],
    ) -> None:
        super().__init__(queue, task_rates, on_turn)
        self._order = KeyOrder(on_turn, on_retrying) if queue.declaration.ordered else None
        self._limits: RateLimits | None = None
        self._has_run_time_rate = False
        self._rate_expires_at = 0.0
        self.change(queue.declaration)

    def can_change(self, declaration: QueueDeclaration) -> bool:
        return declaration.keys is not None and declaration.ordered == (self._order is not None)

    def change(self, declaration: QueueDeclaration) -> None:
        self._declaration = declaration  # While the queue drains, its own declaration is for the next gate.
        throttle = declaration.throttle
        if throttle is None and self._has_run_time_rate:
            throttle = Throttle()
        if throttle is None:
            self._limits = None
        elif self._limits is None:
            self._limits = RateLimits(throttle, follows_broker=not self.owns_keys)
        else:
            self._limits.change(throttle)
        self.delays_starts = self._order is not None or throttle is not None
        self.fills_slots_first = throttle is not None
        self.has_rate = self._has_run_time_rate or (declaration.keys is not None and declaration.keys.has_rate)

    def _find_order(self, event: InFlightEvent) -> KeyOrder | None:
        """Returns the order that the event must keep, or None if the queue is unordered or the event has no key."""
        return self._order if h.KEY in event.delivery.message.headers else None

    # Arrivals

    def receive(self, event: InFlightEvent) -> None:
        if self._order is None:
            self._on_turn(event)
        else:
            self._order.receive(event)

    # Starts

    def take(self, max_events: int, executor_events: FindExecutorEvents) -> tuple[list[InFlightEvent], float | None]:
        """Removes and returns the next events that may start. One that is sent ahead counts as running."""
        if self._limits is None:
            return super().take(max_events, executor_events)
        queue = self._queue
        running, unstarted = executor_events(queue.name)
        # Suspects count as running, so that there will be room for them.
        events = self._limits.start_next(queue.waiting, chain(running, *queue.suspects.groups), unstarted, max_events)
        if not events:
            return [], self._limits.due_in(queue.waiting)
        for event in events:
            queue.waiting.take_out_of_turn(event)
        return events, None

    def needs_free_slot(self) -> bool:
        return self.has_rate and self._limits is not None and self._limits.starts_singly(self._queue.waiting)

    def has_room_for(self, suspects: Sequence[InFlightEvent], executor_events: Iterable[InFlightEvent]) -> bool:
        if self._limits is None:
            return True
        (suspect,) = suspects  # A queue with limits has no batches.
        return self._limits.has_room(suspect, executor_events)

    def find_blocking(
        self, candidates: list[InFlightEvent], executor_events: Iterable[InFlightEvent]
    ) -> list[InFlightEvent]:
        if self._limits is None:
            return super().find_blocking(candidates, executor_events)
        return self._limits.find_blocking(candidates, self._queue.waiting, executor_events)

    def find_startable(self, executor_events: Iterable[InFlightEvent]) -> list[InFlightEvent]:
        if self._limits is None:
            return []
        return self._limits.find_startable(self._queue.waiting, executor_events)

    def started_alone(self, suspect: InFlightEvent) -> None:
        if self._limits is not None:
            self._limits.count_start(suspect)

    def is_exclusive(self, event: InFlightEvent) -> bool:
        rules = self._declaration.keys
        if rules is None or not rules.is_exclusive:
            return False
        return self.keeps_place(event) or rules.throttle is not None or bool(rules.unique)

    # Retries and endings

    def keeps_place(self, event: InFlightEvent) -> bool:
        return self._find_order(event) is not None

    def delay_here(self, event: InFlightEvent, seconds: float) -> bool:
        order = self._find_order(event)
        if order is None:
            return False
        order.delay(event, seconds)
        return True

    def withdraw_followers(self, event: InFlightEvent) -> list[InFlightEvent]:
        order = self._find_order(event)
        if order is None:
            return []
        return order.withdraw([], lambda leader: leader is event)

    def note_finished(self, events: Iterable[InFlightEvent]) -> None:
        if self._order is not None:
            for event in events:
                self._order.finish(event)

    def note_returned(self, event: InFlightEvent) -> None:
        if self._order is not None:
            self._order.remove_head(event)

    # Taking events out

    def withdraw(
        self, admitted_events: list[InFlightEvent], predicate: Callable[[InFlightEvent], bool]
    ) -> list[InFlightEvent]:
        if self._order is None:
            return admitted_events
        return self._order.withdraw(admitted_events, predicate)

    def remove(self, event: InFlightEvent) -> None:
        if self._order is not None:
            self._order.remove(event)

    def clear(self) -> None:
        if self._order is not None:
            self._order.clear()

    # Prefetch

    def room_for_retries(self) -> int:
        # An event that awaits a retry is unacknowledged, and must not keep other keys from being delivered.
        if self._order is None:
            return 0
        return min(len(self._order.retrying), MAX_RETRYING)

    def target_demand(self) -> KeyDemand | None:
        queue = self._queue
        rules = queue.declaration.keys
        if rules is None:
            return None
        slots = queue.capacity.least_prefetch + queue.held_suspects
        if queue.declaration.prefetch is not None:
            return KeyDemand(rules, queue.capacity.slots, queue.declaration.prefetch, is_strict=True)
        followers = prefetch.follower_count(queue.timing.mean)
        announced_followers = 0 if self._announced_demand is None else self._announced_demand.followers
        # A small change is not worth a request to the broker.
        if announced_followers // 2 < followers < 2 * announced_followers:
            followers = announced_followers
        return KeyDemand(rules, slots, followers)

    # Reports

    def has_postponed(self) -> bool:
        return self._limits is not None and self._limits.postponed_count > 0

    def awaits_retries_below(self, prefetch: int) -> bool:
        if self._order is None or not self._order.retrying:
            return False
        return self._order.count_by_key().total() < prefetch

    def report_limits(self, backlog: KeyBacklog | None) -> LimitReport | None:
        if self._limits is None:
            return None
        return self._limits.report_limits(self._queue.waiting)

    def find_busiest_key(self, backlog: KeyBacklog | None) -> KeyShare | None:
        if backlog is not None and backlog.open_keys and backlog.open_keys[0].key:
            top_key = backlog.open_keys[0]
            total = max(top_key.waiting, backlog.waiting - backlog.paused)
            return KeyShare(top_key.key, top_key.waiting, total)
        if self._limits is not None:
            return most_frequent_key(self._limits.count_by_key(self._queue.waiting))
        if self._order is not None:
            return most_frequent_key(self._order.count_by_key())
        return None


class BrokerLines(KeyedGate):
    """The gate for a broker that keeps a line for each key, and so enforces the order and the limits itself.

    Such a broker delivers the events that may start, and a few *followers* behind each. This gate makes the followers
    wait for their turn. Limited events may wait in an executor, because the broker has counted them already, and are
    recalled if their limits change.
    """

    returns_in_place = True

    def receive(self, event: InFlightEvent) -> None:
        """Takes a delivered event, from whose limits it learns of the rates that are set at run time."""
        if self._has_run_time_rate or (event.delivery.limits is not None and not self.has_rate):
            self._follow_run_time_rate(event)
        super().receive(event)

    def _follow_run_time_rate(self, event: InFlightEvent) -> None:
        """Begins to pace the starts if the event has a rate, and stops when no event has had one for a while. A
        single event without a rate proves nothing, because the rate may be that of another key."""
        now = time.monotonic()
        interval = _longest_interval(event)
        if interval:
            self._rate_expires_at = max(self._rate_expires_at, now + interval + RATE_EXPIRY)
            if not self._has_run_time_rate:
                self._has_run_time_rate = True
                self.change(self._declaration)
        elif self._has_run_time_rate and now >= self._rate_expires_at:
            self._stop_pacing(event)

    def _stop_pacing(self, new_event: InFlightEvent) -> None:
        """Returns to the declared limits, unless an event with a rate still waits here."""
        events = [new_event, *self._queue.waiting]
        if self._order is not None:
            events.extend(self._order.events())
        if any(map(_longest_interval, events)):
            self._rate_expires_at = time.monotonic() + RATE_EXPIRY
            return
        self._has_run_time_rate = False
        self.change(self._declaration)
        for event in events:
            event.use_rate()  # Without a rate, their starts will not do this.

    def find_rate_surplus(self, started_events: list[InFlightEvent]) -> set[InFlightEvent] | None:
        if self._limits is None:
            return None
        return self._limits.find_rate_surplus(started_events, self._queue.waiting)

    def retries_in_broker(self, event: InFlightEvent) -> bool:
        rules = self._declaration.keys
        return rules is not None and rules.retries_in_place(event.delivery.message.headers)

    def prefetch(self, undecided_count: int) -> int:
        queue = self._queue
        # Events that wait here are ahead of other tenants and priorities, and use up a rate before they start. So
        # with a rate, the consumer fetches only those ahead that will still start on time.
        if self.has_rate:
            events_ahead = prefetch.ahead_count(queue.timing.mean, queue.capacity.slots, START_TOLERANCE)
        else:
            events_ahead = min(prefetch.MAX_HELD, 2 * prefetch.ahead_count(queue.timing.mean, queue.capacity.slots))
        return queue.capacity.least_prefetch + events_ahead + undecided_count

    def report_limits(self, backlog: KeyBacklog | None) -> LimitReport | None:
        """Returns the limits in force under which the backlog takes longest: the queue's, or those of a busy key."""
        declared_limits = super().report_limits(backlog)
        rules = self._declaration.keys
        if backlog is None or backlog.total is None or rules is None:
            return declared_limits
        mean_cost = 0.0 if self._limits is None else self._limits.mean_cost
        candidates = [report_of(backlog.total, mean_cost)]
        is_by_key = declared_limits is not None and declared_limits.most is not None
        for key in backlog.open_keys:
            # The keys of order_by and unique_by run one event at a time, which is not reported as a limit.
            if key.limits is not None and (is_by_key or rules.key_level == TENANT or key.limits.has_rate):
                candidates.append(report_of(key.limits, mean_cost, most=key.waiting, key=key.key))
        if declared_limits is not None and is_by_key and not backlog.open_keys:
            candidates.append(declared_limits)
        event_count = max(0, backlog.waiting - backlog.blocked)
        mean_seconds = self._queue.timing.mean or 0.0
        key_means = self._queue.timing.key_means
        candidates = [limits for limits in candidates if limits.at_once or limits.longest_interval]
        return max(
            candidates, key=lambda limits: limits.least_time(event_count, mean_seconds, key_means), default=None
        )

    def must_announce(self, demand: KeyDemand) -> bool:
        return demand != self._announced_demand

    def may_have_surplus(self, target: int, current: int) -> bool:
        return target <= current // 2  # Followers exceed the prefetch anyway.


class LocalKeys(KeyedGate):
    """The gate for RabbitMQ, which delivers all events of a key to one consumer. This gate alone decides when they
    start."""

    owns_keys = True

    def change(self, declaration: QueueDeclaration) -> None:
        super().change(declaration)
        self.needs_exact_prefetch = self._order is not None
        throttle = declaration.throttle
        self.sends_ahead = throttle is None or (self.has_rate and not throttle.unique)

    def add(self, event: InFlightEvent) -> InFlightEvent | None:
        if self._limits is not None and self._limits.throttle.unique:
            return self._queue.waiting.add_unique(event)
        return super().add(event)

    def take_postponed(self) -> list[tuple[InFlightEvent, float]]:
        if self._limits is None:
            return []
        queue = self._queue
        postponements = self._limits.choose_postponements(
            queue.waiting, queue.timing.mean, queue.capacity.slots, queue.waiting.since
        )
        for event, _ in postponements:
            queue.waiting.discard(event)
        return postponements

    def prefetch(self, undecided_count: int) -> int:
        queue = self._queue
        if self._limits is not None:
            return self._limits.prefetch(queue.capacity.slots)
        if self._order is not None:
            # A consumer that holds an event holds its key. So hold few, and leave keys for others.
            return queue.capacity.least_prefetch + prefetch.ahead_count(queue.timing.mean) + self.room_for_retries()
        return super().prefetch(undecided_count)

    def report_held(self) -> HeldLines:
        if self._order is None:
            return HeldLines()
        lengths = self._order.count_by_key()
        retrying_keys = [h.key(event.delivery.message.headers) or "" for event in self._order.retrying]
        return HeldLines(
            followers=lengths.total() - len(lengths),
            retrying=len(retrying_keys),
            behind_retries=sum(lengths[key] - 1 for key in retrying_keys),
        )


def _longest_interval(event: InFlightEvent) -> float:
    """Returns the seconds between two starts under the slowest rate that the broker has given the event, or 0."""
    interval = 0.0
    for _, limits in event.delivery.limits or ():
        interval = max(interval, limits.interval)
    return interval
