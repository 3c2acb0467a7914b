"""Takes unstarted events away from the executors, because their queue or their key is paused or held."""

from collections.abc import Callable

from postroom.core.consumer.processes.executors import Executors
from postroom.core.consumer.state.in_flight import InFlightEvent, InFlightState


class Recalls:
    """Asks executors to give events back, and recognises these when they arrive. ``executors`` is None if handlers
    run in this process."""

    def __init__(self, executors: Executors | None) -> None:
        self._executors = executors
        self._events: set[InFlightEvent] = set()

    def recall(self, queue: str, predicate: Callable[[InFlightEvent], bool]) -> None:
        """Asks for the selected events that have not started. The handlers of the others are told that they may be
        paused, so that a flow checks before its next step."""
        if self._executors is None:
            return
        self._executors.warn_of_pause(queue, predicate)
        self._events = {event for event in self._events if event.state is InFlightState.RUNNING}
        self._events.update(self._executors.recall_unstarted(queue, predicate))

    def take(self, event: InFlightEvent) -> bool:
        """Forgets an event that an executor has given back, and returns whether it was recalled."""
        was_recalled = event in self._events
        self._events.discard(event)
        return was_recalled
