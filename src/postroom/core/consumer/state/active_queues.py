"""Says which of a consumer's queues have work, so that its loops skip the others."""

import time
from collections.abc import Callable
from typing import Protocol

from .suspects import Suspects
from .waiting_events import WaitingEvents


class LocalQueue(Protocol):
    """The part of a ``QueueState`` that says whether it has work."""

    name: str
    waiting: WaitingEvents
    suspects: Suspects


class ActiveQueues[Q: LocalQueue]:
    """The queues that have had events or changes recently. A consumer may serve a thousand queues, most of which are
    empty. ``StatusReporter`` removes a queue when it has found it empty."""

    def __init__(self) -> None:
        self._listeners: list[Callable[[Q], None]] = []
        self._queues: dict[str, Q] = {}
        self._activated_at: dict[str, float] = {}
        self._with_waiting: dict[str, Q] = {}
        self._with_suspects: dict[str, Q] = {}

    def listen(self, on_activation: Callable[[Q], None]) -> None:
        """Calls ``on_activation`` with each queue that becomes active from now on."""
        self._listeners.append(on_activation)

    def add(self, queue: Q) -> None:
        if queue.name not in self._queues:
            self._queues[queue.name] = queue
            self._activated_at[queue.name] = time.monotonic()
            for on_activation in self._listeners:
                on_activation(queue)

    def add_with_waiting(self, queue: Q) -> None:
        self.add(queue)
        self._with_waiting[queue.name] = queue

    def add_with_suspects(self, queue: Q) -> None:
        self.add(queue)
        self._with_suspects[queue.name] = queue

    def remove(self, queue: Q) -> None:
        del self._queues[queue.name]

    def since(self, queue: Q) -> float:
        """Returns the monotonic time at which an active queue has become active."""
        return self._activated_at[queue.name]

    def all(self) -> list[Q]:
        return list(self._queues.values())

    def with_waiting(self) -> list[Q]:
        """Returns the queues whose events wait for an executor."""
        self._with_waiting = {name: queue for name, queue in self._with_waiting.items() if queue.waiting}
        return list(self._with_waiting.values())

    def with_suspects(self) -> list[Q]:
        """Returns the queues whose suspects wait for the quarantine, or are about to."""
        self._with_suspects = {
            name: queue for name, queue in self._with_suspects.items() if queue.suspects.are_pending
        }
        return list(self._with_suspects.values())
