"""A consumer's local state for one queue: the waiting events, its gate, its recovery, and the prefetch."""

from collections.abc import Callable
from functools import partial
from typing import Final, Protocol

from msgspec import Struct

from postroom.base.policy import prefetch
from postroom.base.policy.failures import FailureTracker, Origin
from postroom.base.wire import headers as h
from postroom.core.executor.protocol import QueueDeclaration
from postroom.core.queues.options import DEFAULT_TIMEOUT

from .gates.gate import Gate
from .processes.executor_process import ExecutorProcess
from .recovery import Recovery
from .state.active_queues import ActiveQueues
from .state.capacity import Capacity
from .state.in_flight import InFlightEvent
from .state.suspects import Suspects
from .state.timing import Timing
from .state.waiting_events import WaitingEvents

MAX_EXTRA_MARKED: Final = 256  # marked suspects that may wait in addition to the prefetch
LONG_EVENT: Final = 5.0  # seconds of mean run time from which a queue's events are long


class Subscription(Struct, kw_only=True):
    """What the consumer takes from the broker for one queue. Only ``Subscriptions`` changes it."""

    is_open: bool = False
    prefetch: int = 0
    is_dropped: bool = False  # A reload has removed the queue, or moved it to other workers.
    is_draining: bool = False  # It takes no events, because a reload needs those in flight to end first.
    paused: bool = False  # The broker has reported a pause or a hold.
    executors: int = 0  # how many executors can serve the queue; 0 while none can start
    unserved_since: float  # the monotonic time at which it last had executors


class ServingPool(Protocol):
    """What runs a queue's events: an ``ExecutorPool``, which a reload replaces, or an ``InlineConsumer``."""

    def feed(self) -> None:
        """Starts the waiting events for which there is room."""

    def count_free_slots(self, queue: QueueState) -> int:
        """Returns how many more events of the queue could start now, if its limits allowed that."""

    def isolate(self, suspect: InFlightEvent) -> bool:
        """Takes over a suspect to run it alone. Returns False if there is no separate process for that."""

    def running_suspects(self, queue: QueueState) -> list[InFlightEvent]:
        """Returns the queue's events that run in isolation."""


class QueueState:
    """What one consumer knows about one queue, including the events that wait for an executor.

    The state outlives executors. A reload replaces its ``declaration``, and if necessary its ``gate`` and its
    ``recovery``. ``origin`` identifies the consumer, and ``since`` is the monotonic time at which that began to serve
    the queue.
    """

    def __init__(
        self,
        declaration: QueueDeclaration,
        active: ActiveQueues[QueueState],
        origin: Origin,
        since: float,
        create_gate: Callable[[QueueState], Gate],
        create_recovery: Callable[[QueueState], Recovery],
    ) -> None:
        self.active = active
        self.declaration = declaration
        self.name = declaration.name
        self.waiting = WaitingEvents(partial(active.add_with_waiting, self))
        self.suspects = Suspects()
        self.timing = Timing(since)
        self.subscription = Subscription(unserved_since=since)
        self.capacity = Capacity()
        self.pool: ServingPool | None = None
        self.blocked_executor: ExecutorProcess | None = None
        """The executor that it has left because of a blocked event loop. Its events there still use its slots."""
        self.start_error = ""  # why no executor can start, as last logged
        self.failures = FailureTracker(origin)
        self._had_long_limit = False  # An event has come with a long time limit of its own.
        self.gate = create_gate(self)
        self.recovery = create_recovery(self)

    # Reloads

    def redeclare(self, declaration: QueueDeclaration) -> None:
        self.declaration = declaration

    def resume_with(self, gate: Gate, recovery: Recovery) -> None:
        """Takes the gate and the recovery for a new declaration. No event of the queue may be in flight."""
        self.gate = gate
        self.recovery = recovery

    # Where its events run

    def join(self, pool: ServingPool) -> None:
        self.pool = pool

    def leave_blocked(self, executor: ExecutorProcess) -> None:
        self.blocked_executor = executor

    def forget_blocked(self, executor: ExecutorProcess) -> None:
        """Forgets an executor that has exited, if it is the ``blocked_executor``."""
        if self.blocked_executor is executor:
            self.blocked_executor = None

    def note_start_error(self, reason: str) -> None:
        self.start_error = reason

    def note_started(self) -> None:
        """Notes that the queue's handler has started in an executor."""
        self.start_error = ""

    def feed(self) -> None:
        """Starts the waiting events for which the queue's pool has room."""
        if self.pool is not None:
            self.pool.feed()

    def run_alone(self, suspect: InFlightEvent) -> None:
        """Passes a suspect to the queue's pool. If that cannot isolate it, it runs like any other event."""
        if self.pool is not None and self.pool.isolate(suspect):
            return
        self.suspects.forget(suspect)
        self.add(suspect)
        self.feed()

    # What kind of queue it is

    @property
    def is_subscribed(self) -> bool:
        return self.subscription.is_open

    @property
    def is_batch(self) -> bool:
        return self.declaration.kind.is_batch

    @property
    def events_per_slot(self) -> int:
        return self.declaration.batch_size if self.is_batch else 1

    @property
    def skips_ticks(self) -> bool:
        """Whether the queue has a schedule whose times are skipped while it is blocked. A batch collects them all."""
        schedule = self.declaration.schedule
        return schedule is not None and schedule.missed != "all" and not self.is_batch

    @property
    def has_long_events(self) -> bool:
        """Whether the queue's events average ``LONG_EVENT`` or more, or have a time limit above the default, or none.
        Always false for a queue with ``may_take_last_thread``."""
        if self.declaration.policy.may_take_last_thread:
            return False
        timeout = self.declaration.timeout
        has_long_limit = self._had_long_limit or timeout is None or timeout > DEFAULT_TIMEOUT
        return has_long_limit or (self.timing.tally.mean or 0.0) >= LONG_EVENT

    # The events that wait

    def add(self, event: InFlightEvent) -> None:
        """Adds an event to those that wait for an executor."""
        headers = event.delivery.message.headers
        if h.TIMEOUT in headers or h.HARD_TIMEOUT in headers:
            soft_limit = h.time_limits(headers, None)[0]
            if soft_limit is not None and soft_limit > DEFAULT_TIMEOUT:
                self._had_long_limit = True
        self.waiting.add(event)

    def add_suspects(self, group: list[InFlightEvent]) -> None:
        """Has these events run together in isolation, before all others."""
        self.suspects.add_group(group)
        self.active.add_with_suspects(self)

    def add_marked(self, suspect: InFlightEvent) -> None:
        """Has an event that the broker has delivered as a suspect wait for its turn in isolation."""
        self.suspects.add_marked(suspect)
        self.active.add_with_suspects(self)

    def withdraw(self, predicate: Callable[[InFlightEvent], bool] = lambda _: True) -> list[InFlightEvent]:
        """Removes and returns the events that ``predicate`` selects and that have not started. With ``order_by``, it
        must select all events of a key or none."""
        events = self.suspects.withdraw(predicate) + self.waiting.withdraw(predicate)
        events += self.recovery.withdraw(predicate)
        return self.gate.withdraw(events, predicate)

    def remove(self, event: InFlightEvent) -> None:
        """Removes the event from wherever it waits."""
        self.gate.remove(event)
        self.waiting.discard(event)
        self.suspects.withdraw(lambda suspect: suspect is event)

    def clear(self) -> None:
        self.waiting.withdraw(lambda _: True)
        self.suspects.withdraw(lambda _: True)
        self.recovery.withdraw(lambda _: True)
        self.gate.clear()

    def take_excess(self, max_events: int) -> list[InFlightEvent]:
        """Removes and returns the waiting events beyond the first ``max_events``, with the later events of their
        ordered keys. Returns none if no other consumer may run them."""
        if len(self.waiting) <= max_events or self.gate.owns_keys:
            return []
        events = self.waiting.take_beyond(max_events)
        return self.gate.withdraw(events, set(events).__contains__)

    # Prefetch

    @property
    def held_suspects(self) -> int:
        """How many events wait or run in isolation. The prefetch grows by as many."""
        if self.pool is None:
            return 0
        running = self.pool.running_suspects(self)
        if not running and not self.suspects.are_pending:
            return 0
        return len(running) + sum(map(len, self.suspects.groups)) + min(len(self.suspects.marked), MAX_EXTRA_MARKED)

    def room(self, load: int, slots: int) -> int:
        """Returns how many more events to send to an executor that holds ``load`` events of this queue, and runs
        ``slots`` of them at a time."""
        if self.is_batch:
            size = self.declaration.batch_size
            # A second batch is sent ahead only if batches are so short that waiting for the next one would matter.
            is_short = self.timing.mean is not None and self.timing.mean * size < prefetch.AHEAD_SECONDS
            max_load = size if is_short else 0
            if load > max_load:
                return 0
            return size
        # A later tick could not replace one that was sent ahead.
        if not self.gate.sends_ahead or self.gate.needs_free_slot() or self.skips_ticks:
            return slots - load
        events_ahead = self.recovery.events_ahead(slots)
        room = slots + events_ahead - load
        # The executor is refilled only when half of its waiting events are gone, so that events travel together.
        if room <= events_ahead // 2:
            return 0
        return room

    @property
    def extra_urgent_prefetch(self) -> int:
        """How many urgent events to fetch beyond the prefetch: one for each slot, if other events wait locally, and
        otherwise one if the pool has a reserve for it."""
        slots = self.capacity.slots * self.events_per_slot
        if self.subscription.prefetch > slots:
            return slots
        return 1 if self.capacity.has_reserve else 0

    def target_prefetch(self) -> int:
        """Returns the prefetch to request from the broker."""
        if self.declaration.prefetch is None:
            target = self.gate.prefetch(len(self.recovery.undecided))
        else:
            target = self.declaration.prefetch + self.gate.room_for_retries()
        target += self.capacity.with_old_code
        if self.declaration.prefetch is None:
            target += self.held_suspects
        return target
