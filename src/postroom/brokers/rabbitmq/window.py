"""Keeps count of how many events a subscription may get from one RabbitMQ queue.

The prefetch of an AMQP consumer is fixed when it subscribes. A cancelled consumer keeps its deliveries, and a new one
gets its whole prefetch beside them. So a new consumer gets only the room that is left. That room grows again as the
older deliveries are settled, and a further consumer or a successor then takes it up.
"""

from collections.abc import Iterable
from typing import Final

MAX_CONSUMERS: Final = 128  # active at a time; each costs a request when the window is closed
MEMORY_SECONDS: Final = 10.0  # for which a consumer is remembered after it has ended


class Window:
    """The AMQP consumers of one subscription on one RabbitMQ queue, and their unsettled deliveries. Times are in
    seconds, by the loop's clock.

    Attributes:
        prefetches: The prefetch of each active consumer, by its tag.
        size: The sum of these.
        received: The consumer of each unsettled delivery, by the delivery's tag, if that consumer is active.
    """

    def __init__(self, queue: str) -> None:
        self.queue = queue
        self.prefetches: dict[bytes, int] = {}
        self.size = 0
        self.received: dict[int, bytes] = {}
        self._left_over: dict[int, bytes] = {}  # like ``received``, for the cancelled consumers
        self._last_seen: dict[bytes, float] = {}  # when each cancelled consumer last had a delivery

    @property
    def in_hand(self) -> int:
        return len(self.received) + len(self._left_over)

    @property
    def capacity(self) -> int:
        """How many events are in hand once RabbitMQ has delivered all that it may."""
        return self.size + len(self._left_over)

    def is_whole(self, prefetch: int) -> bool:
        """Returns whether a single consumer has this prefetch."""
        return self.size == prefetch and len(self.prefetches) == 1

    def is_too_small(self, prefetch: int, slots: int) -> bool:
        """Returns whether the capacity must grow towards ``prefetch``. It may stay at half of that if no slot stays
        idle. Without that tolerance, a backlog would have consumers replace each other without end."""
        capacity = self.capacity
        return capacity < prefetch and (capacity < slots or 2 * capacity < prefetch)

    def add_consumer(self, consumer: bytes, prefetch: int) -> None:
        self.prefetches[consumer] = prefetch
        self.size += prefetch

    def remove_consumer(self, consumer: bytes, now: float) -> None:
        """Notes that RabbitMQ has confirmed the cancellation of a consumer."""
        self.size -= self.prefetches.pop(consumer)
        for tag in [tag for tag, receiver in self.received.items() if receiver == consumer]:
            self._left_over[tag] = self.received.pop(tag)
        self._last_seen = {other: at for other, at in self._last_seen.items() if at > now - MEMORY_SECONDS}
        self._last_seen[consumer] = now

    def settle(self, tags: Iterable[int], now: float) -> None:
        """Forgets these deliveries. Ignores the tags of other windows."""
        for tag in tags:
            if self.received.pop(tag, None) is None and tag in self._left_over:
                self._last_seen[self._left_over.pop(tag)] = now

    def count_consumers(self, since: float) -> int:
        """Returns how many of the consumers RabbitMQ has counted at some time ``since`` then. A quorum queue counts a
        cancelled one until its deliveries are settled."""
        cancelled = set(self._left_over.values())
        cancelled.update(consumer for consumer, at in self._last_seen.items() if at >= since)
        return len(self.prefetches) + len(cancelled)
