"""The interface of a queue's recovery. The package ``recoveries`` has the implementations."""

# ruff: noqa: B027 - a recovery that doubts no event has none to examine

import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence

from postroom.base.system.background_tasks import BackgroundTasks
from postroom.core.executor.protocol import Failed, Work

from .processes.executor_process import ExecutorProcess
from .state.in_flight import InFlightEvent

NotSent = Callable[[ExecutorProcess, Work], None]
"""Takes back the events that were assigned to an executor, but must not start."""


class Recovery(ABC):
    """Decides what becomes of an event whose executor or consumer may have died while it ran."""

    isolates_suspects: bool
    """Whether the events that were running in a dead executor go to the quarantine."""

    def __init__(self, tasks: BackgroundTasks) -> None:
        self._tasks = tasks
        self._unsent_count = 0  # how many messages to executors wait until their starts are recorded
        self.undecided: dict[InFlightEvent, float] = {}
        """The events that may still run in another consumer, with the monotonic time of their last sign of life."""

    # Arrivals

    def note_outage(self) -> None:
        """Notes that the broker was unavailable, which explains the redeliveries until the first new event."""

    def note_broker_timeout(self) -> None:
        """Notes that the queue's events run longer than the broker allows, which explains all their redeliveries."""

    def is_in_doubt(self, event: InFlightEvent) -> bool:
        """Returns whether a new event must go to ``examine`` before anything else happens to it."""
        return False

    def examine(self, events: list[InFlightEvent]) -> None:
        """Takes over these events, which may have started in another consumer."""

    def divert(self, event: InFlightEvent) -> bool:
        """Takes over an event that is being admitted, if it may have caused a crash. Returns whether it did."""
        return False

    # Events that may still run in another consumer

    def add_undecided(self, events: list[InFlightEvent]) -> None:
        self.undecided.update(dict.fromkeys(events, time.monotonic()))

    def note_sign_of_life(self, event: InFlightEvent) -> None:
        self.undecided[event] = time.monotonic()

    def note_decided(self, event: InFlightEvent) -> None:
        del self.undecided[event]

    # Starts

    @abstractmethod
    def events_ahead(self, slots: int) -> int:
        """Returns how many events may wait in an executor that runs ``slots`` of them at a time."""

    def send(self, executor: ExecutorProcess, events: list[InFlightEvent], work: Work, not_sent: NotSent) -> None:
        """Records the starts of these events in the background, and then sends their ``work`` to the executor. Calls
        ``not_sent`` instead if they may not start, or if the executor is stopping by then."""
        self._unsent_count += 1
        self._tasks.start(self._send(executor, events, work, not_sent))

    async def _send(
        self, executor: ExecutorProcess, events: list[InFlightEvent], work: Work, not_sent: NotSent
    ) -> None:
        may_start = executor.status is None and await self.record_starts(events)
        self._unsent_count -= 1
        if executor.status is not None:  # The executor has died, and its events have been taken back.
            return
        if may_start and not executor.stopping:
            executor.send(work)
        else:
            not_sent(executor, work)

    @abstractmethod
    async def record_starts(self, events: Sequence[InFlightEvent]) -> bool:
        """Records that these events start, and returns whether they may. ``send`` does this itself."""

    # Endings

    def must_record_ending(self, failed: Failed | None) -> bool:
        """Returns whether only the consumer can tell the extensions of an event that ends with this outcome, or with
        none."""
        return False

    def withdraw(self, predicate: Callable[[InFlightEvent], bool]) -> list[InFlightEvent]:
        """Removes and returns the undecided events that ``predicate`` selects."""
        events = [event for event in self.undecided if predicate(event)]
        for event in events:
            del self.undecided[event]
        return events
