"""Says which of a consumer's queues have work, so that its loops skip the others."""

import time
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from .queue_state import QueueState


class ActiveQueues:
    """The queues that have had events or changes recently. A consumer may serve a thousand queues, most of which are
    empty. A queue adds itself, and ``Status`` removes it when it has nothing to report."""

    def __init__(self) -> None:
        self._queues: dict[str, QueueState] = {}
        self._with_waiting: dict[str, QueueState] = {}
        self._with_suspects: dict[str, QueueState] = {}

    def add(self, queue: "QueueState") -> None:
        if queue.name not in self._queues:
            self._queues[queue.name] = queue
            queue.active_since = time.monotonic()

    def add_with_waiting(self, queue: "QueueState") -> None:
        self.add(queue)
        self._with_waiting[queue.name] = queue

    def add_with_suspects(self, queue: "QueueState") -> None:
        self.add(queue)
        self._with_suspects[queue.name] = queue

    def remove(self, queue: "QueueState") -> None:
        del self._queues[queue.name]

    def __contains__(self, queue: "QueueState") -> bool:
        return queue.name in self._queues

    def all(self) -> "list[QueueState]":
        return list(self._queues.values())

    def with_waiting(self) -> "list[QueueState]":
        """Returns the queues whose events wait for an executor."""
        self._with_waiting = {name: queue for name, queue in self._with_waiting.items() if queue.waiting}
        return list(self._with_waiting.values())

    def with_suspects(self) -> "list[QueueState]":
        """Returns the queues whose suspects wait for the quarantine, or are about to."""
        self._with_suspects = {name: queue for name, queue in self._with_suspects.items() if queue.suspects.any}
        return list(self._with_suspects.values())
