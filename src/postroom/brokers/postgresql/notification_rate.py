"""Decides when a session polls instead of listening.

A NOTIFY wakes the server process of every listening session, so its cost grows with the number of consumers. While
notifications are frequent, polling is cheaper. It also delays events little if many sessions take turns at it."""

from typing import Final

FLOOD_SIZE: Final = 50
FLOOD_WINDOW: Final = 0.5
"""A flood is ``FLOOD_SIZE`` notifications within this many seconds. At that rate, listening costs the server a
little more than polling."""
MIN_SESSIONS: Final = 8
"""A session keeps listening if one of its queues has fewer subscribers than this."""
POLLING_PERIOD: Final = 5.0
"""Seconds after which a session listens again, which is the only way to learn whether the flood has ended."""


class NotificationRate:
    """Counts a session's notifications. All times are by ``time.monotonic``."""

    def __init__(self) -> None:
        self._count = 0
        self._queues_with_few: set[str] = set()
        self._window_ends = self._lasts_until = 0.0

    def add(self, now: float, notifications: int) -> None:
        if now >= self._window_ends:
            self._count = 0
            self._window_ends = now + FLOOD_WINDOW
        self._count += notifications
        if self._count >= FLOOD_SIZE:
            self._lasts_until = now + POLLING_PERIOD

    def count_subscribers(self, queue: str, sessions: int | None) -> None:
        """Notes how many sessions subscribe to a queue, or with None that this one does not."""
        if sessions is not None and sessions < MIN_SESSIONS:
            self._queues_with_few.add(queue)
        else:
            self._queues_with_few.discard(queue)

    def prefers_polling(self, now: float) -> bool:
        """Returns whether the session should not listen."""
        return now < self._lasts_until and not self._queues_with_few
