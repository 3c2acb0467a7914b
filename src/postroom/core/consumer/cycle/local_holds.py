"""Times the holds that the broker does not store, and that therefore only this consumer knows."""

import asyncio
from collections.abc import Callable
from functools import partial

from postroom.core.consumer.queue_state import QueueState
from postroom.core.consumer.timers import Timers


class LocalHolds:
    """Knows for how long each key of each queue is held. It calls ``on_end`` with the queue and the key when a hold
    ends. ``queues`` always has the queues with a hold."""

    def __init__(self, on_end: Callable[[QueueState, str], None]) -> None:
        self._on_end = on_end
        self._timers: dict[QueueState, Timers] = {}  # Each timer is named by its key.
        self.queues = self._timers.keys()

    def hold(self, queue: QueueState, key: str, seconds: float) -> None:
        """Holds the key for ``seconds``, unless it is already held for longer."""
        if seconds > self.seconds_left(queue, key):
            timers = self._timers.setdefault(queue, Timers())
            timers.cancel(key)
            timers.at(key, seconds, partial(self._end, queue, key))

    def is_held(self, queue: QueueState, key: str) -> bool:
        return queue in self._timers and key in self._timers[queue]

    def seconds_left(self, queue: QueueState, key: str) -> float:
        if not self.is_held(queue, key):
            return 0.0
        return max(0.0, self._timers[queue][key].when() - asyncio.get_running_loop().time())

    def _end(self, queue: QueueState, key: str) -> None:
        if not self._timers[queue]:
            del self._timers[queue]
        self._on_end(queue, key)
