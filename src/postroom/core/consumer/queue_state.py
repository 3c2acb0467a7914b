"""A consumer's local state for one queue: the waiting events, their order, and the prefetch."""

import time
from collections.abc import Callable, Iterable
from functools import partial
from itertools import chain
from typing import Final

from postroom.base.policy import prefetch
from postroom.base.policy.failures import Failures, Origin
from postroom.base.policy.report import Bottleneck
from postroom.base.wire import headers as h
from postroom.brokers.session import KeyDemand
from postroom.core.executor.protocol import QueueDeclaration
from postroom.core.queues.assign import DEFAULT_TIMEOUT

from .active_queues import ActiveQueues
from .executor_process import ExecutorProcess
from .in_flight import InFlightEvent
from .key_order import KeyOrder
from .rate_limits import RateLimits
from .suspects import Suspects
from .timing import Timing
from .waiting_events import WaitingEvents

MAX_RETRYING: Final = 1000  # ordered events that may await a retry, in addition to the prefetch
MAX_PREFETCH_WITH_SUSPECTS: Final = 20
LONG_EVENT: Final = 5.0  # seconds of mean run time from which a queue's events are long


WithExecutors = Callable[["QueueState"], tuple[Iterable[InFlightEvent], Iterable[InFlightEvent]]]
"""Returns the events of a queue that executors have, and those of them that have not started."""


class QueueState:
    """The local state of one queue. It outlives executors: a reload replaces only ``declaration``. The consumer
    ``origin`` has served it from the monotonic time ``since``.

    A redelivered event may have killed its previous consumer. Two flags rule that out: ``after_outage`` is set from a
    broker outage until the first new event, and ``outlasts`` if events run longer than the broker allows.
    """

    def __init__(
        self,
        declaration: QueueDeclaration,
        active: "ActiveQueues[QueueState]",
        origin: Origin,
        since: float,
        order: KeyOrder | None = None,
        has_lines: bool = False,
    ) -> None:
        self.active = active
        self.declaration = declaration
        self.has_lines = has_lines  # the broker decides which events may start
        self.demand: KeyDemand | None = None  # of the subscription
        self.name = declaration.name
        self.waiting = WaitingEvents(partial(active.add_with_waiting, self))
        self.suspects = Suspects()
        self.timing = Timing(since)
        self.orphans: dict[InFlightEvent, float] = {}  # with the monotonic time of their last sign of life
        self.executors = 0  # 0 while none can start
        self.unserved_since = self.timing.tally.began  # when it last had executors
        self.active_since = since  # when it was last added to ``active``
        self.slots = 1  # how many of its events, or batches, can run at a time
        self.has_reserve = False  # an urgent event may start even if all these slots are in use
        self.needs_own_process = False  # an event has shown that it is not thread-safe
        self.with_old_code = 0  # its events in executors that a reload has replaced, if they are to take no slot
        self.former: ExecutorProcess | None = None  # the blocked executor that it has left; its events there count
        self.feed: Callable[[], None] = lambda: None
        self.run_alone: Callable[[InFlightEvent], None] = self._run_normally
        self.cannot_start = ""  # why no executor can start, as last logged
        self.prefetch: int | None = None  # None while unsubscribed
        self.order = order  # only with ``order_by``
        self.throttling = None if declaration.throttle is None else RateLimits(declaration.throttle)
        self.bottleneck = Bottleneck.DECLARED
        self.paused = False
        self.after_outage = False
        self.outlasts = False
        self.failures = Failures(origin)
        self.emptied: float | None = None  # the monotonic time at which the queue was last found empty

    def attach(self, feed: Callable[[], None], run_alone: Callable[[InFlightEvent], None] | None = None) -> None:
        """Sets the callbacks that run the queue's events, which change at a reload. ``feed`` starts waiting events.
        ``run_alone`` receives suspects; without it they run like any other event."""
        self.feed, self.run_alone = feed, run_alone or self._run_normally

    def _run_normally(self, suspect: InFlightEvent) -> None:
        self.suspects.forget(suspect)
        self.add(suspect)
        self.feed()

    @property
    def is_batch(self) -> bool:
        return self.declaration.kind.is_batch

    @property
    def skips_ticks(self) -> bool:
        """Whether the queue has a schedule whose times are skipped while it is blocked. A batch collects them all."""
        schedule = self.declaration.schedule
        return schedule is not None and schedule.missed != "all" and not self.is_batch

    @property
    def has_long_events(self) -> bool:
        """Whether the queue's events average ``LONG_EVENT`` or more, or have a time limit above the default, or none.
        Always false for a queue with ``process_pool``."""
        if self.declaration.policy.process_pool:  # it may use the whole pool
            return False
        timeout = self.declaration.timeout
        long_limit = self.timing.had_long_limit or timeout is None or timeout > DEFAULT_TIMEOUT
        return long_limit or (self.timing.tally.mean or 0.0) >= LONG_EVENT

    def order_of(self, event: InFlightEvent) -> KeyOrder | None:
        """Returns the queue's ``KeyOrder``, or None if the queue is unordered or the event has no key."""
        return self.order if h.KEY in event.delivery.message.headers else None

    def is_exclusive(self, event: InFlightEvent) -> bool:
        """Returns whether ``order_by`` or ``limit`` forbids other consumers to run the event's key while it runs."""
        rules = self.declaration.keys
        if rules is None or not rules.is_exclusive:
            return False
        return self.order_of(event) is not None or rules.throttle is not None or bool(rules.unique)

    def retries_in_lines(self, event: InFlightEvent) -> bool:
        """Returns whether the broker keeps the event first in its line while it awaits a retry."""
        rules = self.declaration.keys
        return self.has_lines and rules is not None and rules.retries_in_place(event.delivery.message.headers)

    # The events that wait

    def add(self, event: InFlightEvent) -> None:
        headers = event.delivery.message.headers
        has_own_limit = h.TIMEOUT in headers or h.HARD_TIMEOUT in headers
        if has_own_limit and (h.time_limits(headers, None)[0] or 0.0) > DEFAULT_TIMEOUT:
            self.timing.had_long_limit = True
        self.waiting.add(event)

    def add_suspects(self, group: list[InFlightEvent]) -> None:
        """Has these events run together in isolation, before all others."""
        self.suspects.groups.appendleft(group)
        self.active.add_with_suspects(self)

    def expect_suspect(self) -> None:
        self.suspects.is_expected = True
        self.active.add_with_suspects(self)

    def next(self, most: int, with_executors: WithExecutors) -> tuple[list[InFlightEvent], float | None]:
        """Removes and returns the next events for an executor with room for ``most``: only one if the queue has
        limits, and a batch for a batch worker. If none may start yet, the second value is the seconds until it is
        worth trying again, or None if running events must finish first."""
        if self.throttling is not None:
            running, unstarted = with_executors(self)
            # Suspects count as running, so that there will be room for them.
            event = self.throttling.start_next(self.waiting, chain(running, *self.suspects.groups), unstarted)
            if event is None:
                return [], self.throttling.due_in(self.waiting)
            self.waiting.take_out_of_turn(event)
            return [event], None
        if self.is_batch:
            most = self.declaration.batch_size
            due = self.waiting.since + self.declaration.batch_seconds - time.monotonic()
            if len(self.waiting) < most and due > 0:
                return [], due
        return self.waiting.take(most), None

    def withdraw(self, which: Callable[[InFlightEvent], bool] = lambda _: True) -> list[InFlightEvent]:
        """Removes and returns the events that ``which`` selects and that have not started. With ``order_by``, it must
        select all events of a key or none."""
        gone = self.suspects.withdraw(which) + self.waiting.withdraw(which)
        gone += [event for event in self.orphans if which(event)]
        self.orphans = {event: seen for event, seen in self.orphans.items() if not which(event)}
        return gone if self.order is None else self.order.withdraw(gone, which)

    def withdraw_saved_up(self, started: InFlightEvent) -> list[InFlightEvent]:
        """Removes and returns the waiting events that would exceed the rate of all consumers after this start."""
        if self.throttling is None or not self.has_lines:
            return []
        saved_up = self.throttling.saved_up(started, self.waiting)
        return self.withdraw(saved_up.__contains__) if saved_up else []

    def remove(self, event: InFlightEvent) -> None:
        """Removes the event from wherever it waits."""
        if self.order is not None:
            self.order.remove(event)
        self.waiting.discard(event)
        self.suspects.withdraw(lambda suspect: suspect is event)

    def clear(self) -> None:
        self.waiting.withdraw(lambda _: True)
        self.suspects.groups.clear()
        self.orphans.clear()
        if self.order is not None:
            self.order.clear()

    def excess(self, most: int) -> list[InFlightEvent]:
        """Removes and returns the waiting events beyond the first ``most``, with the later events of their ordered
        keys. Without lines, a queue with keys returns none, because no other consumer may run them."""
        if len(self.waiting) <= most or (self.declaration.keys is not None and not self.has_lines):
            return []
        events = self.waiting.take_beyond(most)
        leaders = set(events)
        return events if self.order is None else self.order.withdraw(events, leaders.__contains__)

    # Prefetch

    def room(self, load: int, slots: int) -> int:
        """Returns how many more events to send to an executor that holds ``load`` events of this queue, and runs
        ``slots`` of them at a time."""
        if self.is_batch:
            size = self.declaration.batch_size
            # A second batch is sent ahead only if batches are so short that waiting for the next one would matter.
            ahead = size if self.timing.mean is not None and self.timing.mean * size < prefetch.AHEAD_SECONDS else 0
            return size if load <= ahead else 0
        # What is sent ahead would count as running for the limits, and a later tick could not replace it.
        if self.throttling is not None or self.skips_ticks:
            return slots - load
        if self.declaration.policy.records_starts:
            most = slots + prefetch.recorded_ahead(self.timing.mean, slots, self.timing.note_seconds)
        else:
            most = slots + prefetch.ahead(self.timing.mean, slots)
        # Refill when half is gone, so that events travel together.
        return most - load if load <= most - (most - slots) // 2 - 1 else 0

    @property
    def urgent_beyond(self) -> int:
        """How many urgent events to fetch beyond the prefetch: one for each slot, if other events wait locally, and
        otherwise one if the pool has a reserve for it."""
        slots = self.slots * (self.declaration.batch_size if self.is_batch else 1)
        return slots if (self.prefetch or 0) > slots else int(self.has_reserve)

    def wanted_demand(self) -> KeyDemand | None:
        """Returns how to take the queue's events from the broker, or None if it has no keys."""
        declared = self.declaration
        if declared.keys is None:
            return None
        if self.suspects.are_recent:
            return KeyDemand(declared.keys, self.slots)
        if declared.prefetch is not None:
            return KeyDemand(declared.keys, self.slots, declared.prefetch, is_strict=True)
        followers = prefetch.followers(self.timing.mean)
        known = 0 if self.demand is None else self.demand.followers
        return KeyDemand(declared.keys, self.slots, known if known // 2 < followers < 2 * known else followers)

    def wanted(self) -> int:
        """Returns the prefetch to request from the broker."""
        declared, slots = self.declaration, self.slots
        # An ordered event that awaits a retry is unacknowledged, and must not keep other keys from being delivered.
        retrying = 0 if self.order is None else min(len(self.order.retrying), MAX_RETRYING)
        if declared.prefetch is not None:
            wanted = declared.prefetch + retrying
        elif self.has_lines:
            # What waits here is ahead of other tenants and priorities, and would use up a rate before it starts.
            has_rate = declared.throttle is not None and declared.throttle.interval > 0
            ahead = 0 if has_rate else min(prefetch.MAX_HELD, 2 * prefetch.ahead(self.timing.mean, slots))
            wanted = slots + ahead + len(self.orphans)
        elif self.throttling is not None:
            wanted = self.throttling.prefetch(slots)
        elif self.is_batch:
            wanted = min(20_000, declared.batch_size * (slots + 1))
        elif self.order is not None:
            # A consumer that holds an event holds its key. So hold few, and leave keys for others.
            wanted = slots + prefetch.ahead(self.timing.mean) + retrying
        else:
            wanted = prefetch.held(self.timing.mean, slots) + len(self.orphans)
        wanted += self.with_old_code
        return min(wanted, MAX_PREFETCH_WITH_SUSPECTS) if self.suspects.are_recent else wanted
