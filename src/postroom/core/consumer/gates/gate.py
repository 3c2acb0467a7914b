"""The open gate, which also defines what the consumer may ask of any gate."""

import time
from collections.abc import Callable, Iterable, Sequence
from typing import Final, Protocol

from postroom.base.policy import prefetch
from postroom.base.policy.report import HeldLines, KeyBacklog, KeyShare, LimitReport
from postroom.base.wire import headers as h
from postroom.brokers.session import KeyDemand
from postroom.core.consumer.state.capacity import Capacity
from postroom.core.consumer.state.in_flight import InFlightEvent
from postroom.core.consumer.state.suspects import Suspects
from postroom.core.consumer.state.timing import Timing
from postroom.core.consumer.state.waiting_events import WaitingEvents
from postroom.core.executor.protocol import QueueDeclaration

from .task_rates import TaskRates

MAX_BATCH_PREFETCH: Final = 20_000

FindExecutorEvents = Callable[[str], tuple[Iterable[InFlightEvent], Iterable[InFlightEvent]]]
"""Given a queue's name, returns its events that executors have, and those of them that have not started."""


class GatedQueue(Protocol):
    """The part of a ``QueueState`` that its gate uses."""

    name: str
    declaration: QueueDeclaration
    waiting: WaitingEvents
    suspects: Suspects
    timing: Timing
    capacity: Capacity

    def add(self, event: InFlightEvent) -> None: ...
    @property
    def held_suspects(self) -> int: ...


class Gate:
    """Decides which of a queue's events may start. This base class lets all start, in the order of delivery.

    A gate calls ``on_turn`` with an event as soon as no earlier event keeps it from being admitted. All gates of a
    consumer share its ``task_rates``.
    """

    delays_starts = False
    """Whether an event may have to wait although a slot is free."""
    sends_ahead = True
    """Whether an executor may get more events than it can run at a time."""
    fills_slots_first = False
    """Whether no event is sent ahead while a slot is free. Limits may let only a few start, and these must not end
    up behind each other."""
    has_rate = False
    """Whether each start delays later ones."""
    owns_keys = False
    """Whether no other consumer can run the events of a key while this one holds any of them."""
    returns_in_place = False
    """Whether an event that is returned to the broker regains its position there."""
    needs_exact_prefetch = False
    """Whether the broker must learn of every change of the prefetch, however small."""

    def __init__(self, queue: GatedQueue, task_rates: TaskRates, on_turn: Callable[[InFlightEvent], None]) -> None:
        self._announced_demand: KeyDemand | None = None  # what the subscription has last asked of the broker
        self._queue = queue
        self._task_rates = task_rates
        self._on_turn = on_turn

    def can_change(self, declaration: QueueDeclaration) -> bool:
        """Returns whether the gate can take the options of a reload. Otherwise the queue is drained and gets a
        new gate, because events that already run cannot be put in order or in lines."""
        return declaration.keys is None

    def change(self, declaration: QueueDeclaration) -> None:
        """Applies the options of a reload."""

    # Arrivals

    def receive(self, event: InFlightEvent) -> None:
        """Takes a delivered event, and calls ``on_turn`` with it now or later."""
        self._on_turn(event)

    def start_delay(self, event: InFlightEvent) -> float:
        """Returns the seconds by which the rate limit of its Celery task postpones an event that is being admitted.
        An answer of 0 counts as its start."""
        intervals = self._queue.declaration.policy.start_intervals
        if not intervals:
            return 0.0
        message = event.delivery.message
        name = h.text(message.headers, h.NAME)
        if name not in intervals:
            return 0.0
        return self._task_rates.delay(name, intervals[name], message, time.monotonic())

    def add(self, event: InFlightEvent) -> InFlightEvent | None:
        """Has an admitted event wait for an executor. Returns the event that is now a duplicate, if there is one."""
        self._queue.add(event)
        return None

    def take_postponed(self) -> list[tuple[InFlightEvent, float]]:
        """Removes and returns the waiting events that should rather wait in the broker, each with its delay."""
        return []

    # Starts

    def take(self, max_events: int, executor_events: FindExecutorEvents) -> tuple[list[InFlightEvent], float | None]:
        """Removes and returns the next events for an executor with room for ``max_events``, or a batch for a batch
        handler. If none may start yet, the second value is the seconds until it is worth trying again, or None if
        running events must finish first."""
        waiting = self._queue.waiting
        declaration = self._queue.declaration
        if declaration.kind.is_batch:
            max_events = declaration.batch_size
            due_in = waiting.since + declaration.batch_seconds - time.monotonic()
            if len(waiting) < max_events and due_in > 0:
                return [], due_in
        return waiting.take(max_events), None

    def needs_free_slot(self) -> bool:
        """Returns whether the next event must not be sent ahead, because it has to start on time."""
        return False

    def find_rate_surplus(self, started_events: list[InFlightEvent]) -> set[InFlightEvent] | None:
        """Returns the waiting events that would exceed the rate of all consumers after these starts, if any."""
        return None

    def has_room_for(self, suspects: Sequence[InFlightEvent], executor_events: Iterable[InFlightEvent]) -> bool:
        """Returns whether these suspects may start in isolation, beside the events that executors hold."""
        return True

    def find_blocking(
        self, candidates: list[InFlightEvent], executor_events: Iterable[InFlightEvent]
    ) -> list[InFlightEvent]:
        """Returns those of the running ``candidates`` whose end would let a waiting event start: at most one for each
        such event, the earliest in the list."""
        return candidates[: len(self._queue.waiting)]

    def find_startable(self, executor_events: Iterable[InFlightEvent]) -> list[InFlightEvent]:
        """Returns the waiting events that the queue's limit and rate would let start beside those that executors
        hold. Returns none for a queue without such limits."""
        return []

    def started_alone(self, suspect: InFlightEvent) -> None:
        """Counts the start of a suspect, which has not passed ``take``."""

    def is_exclusive(self, event: InFlightEvent) -> bool:
        """Returns whether other consumers must not run the event's key while it runs."""
        return False

    # Retries and endings

    def keeps_place(self, event: InFlightEvent) -> bool:
        """Returns whether later events wait for this one. It is then never replaced by a copy behind them."""
        return False

    def retries_in_broker(self, event: InFlightEvent) -> bool:
        """Returns whether the broker keeps the event first among those of its key while it awaits a retry."""
        return False

    def delay_here(self, event: InFlightEvent, seconds: float) -> bool:
        """Gives an event another turn in ``seconds``, if it keeps its place. Returns whether it does."""
        return False

    def withdraw_followers(self, event: InFlightEvent) -> list[InFlightEvent]:
        """Removes and returns the events that wait behind this one."""
        return []

    def note_finished(self, events: Iterable[InFlightEvent]) -> None:
        """Lets the events run that have waited for these, which the broker has deleted or replaced."""

    def note_returned(self, event: InFlightEvent) -> None:
        """Forgets an event that goes back to the broker, without letting the next one of its key run."""

    # Taking events out

    def withdraw(
        self, admitted_events: list[InFlightEvent], predicate: Callable[[InFlightEvent], bool]
    ) -> list[InFlightEvent]:
        """Returns ``admitted_events``, the admitted events that ``predicate`` has selected, together with the
        selected events that the gate still holds. It forgets them all."""
        return admitted_events

    def remove(self, event: InFlightEvent) -> None:
        """Takes out an unstarted event that is about to be settled."""

    def clear(self) -> None:
        """Forgets all events, because the broker will redeliver them."""

    # Prefetch

    def prefetch(self, undecided_count: int) -> int:
        """Returns the prefetch for a queue that declares none. Its recovery holds ``undecided_count`` events."""
        queue = self._queue
        if queue.declaration.kind.is_batch:
            return min(MAX_BATCH_PREFETCH, queue.declaration.batch_size * (queue.capacity.slots + 1))
        event_count = prefetch.prefetch_count(queue.timing.mean, queue.capacity.slots)
        return max(event_count, queue.capacity.least_prefetch) + undecided_count

    def room_for_retries(self) -> int:
        """Returns how many events to fetch in addition, because as many await a retry in this consumer."""
        return 0

    def target_demand(self) -> KeyDemand | None:
        """Returns how to take the queue's events from the broker, or None if it has no keys."""
        return None

    def must_announce(self, demand: KeyDemand) -> bool:
        """Returns whether the broker must learn of this demand, even if the prefetch stays."""
        return False

    def note_announced(self, demand: KeyDemand | None) -> None:
        self._announced_demand = demand

    def may_have_surplus(self, target: int, current: int) -> bool:
        """Returns whether to offer events to other consumers when the prefetch changes from ``current`` to
        ``target``."""
        return True

    # Reports

    def has_postponed(self) -> bool:
        """Returns whether events from ``take_postponed`` have yet to come back."""
        return False

    def awaits_retries_below(self, prefetch: int) -> bool:
        """Returns whether events await a retry in this consumer, and the gate holds fewer than ``prefetch``."""
        return False

    def report_limits(self, backlog: KeyBacklog | None) -> LimitReport | None:
        """Returns the state of the queue's limit and rate, if it has any."""
        return None

    def report_held(self) -> HeldLines:
        """Counts the events that wait here for their ordering key, unless the broker counts them as waiting."""
        return HeldLines()

    def find_busiest_key(self, backlog: KeyBacklog | None) -> KeyShare | None:
        """Returns the key with the most waiting events."""
        return None
