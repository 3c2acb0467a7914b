"""Limits how often the events with a certain name start in this consumer, without holding up other events."""

from typing import Final

MAX_BURST: Final = 1.0  # seconds; RabbitMQ rounds delays up, so the postponed events of one second return together
MAX_DELAY: Final = 86400.0


class TaskRates:
    """Gives each event that comes too early a time at which it returns from the broker. All times are monotonic."""

    def __init__(self) -> None:
        self._next_start: dict[str, float] = {}
        self._next_return: dict[str, float] = {}

    def delay(self, name: str, interval: float, was_postponed: bool, now: float) -> float:
        """Returns the seconds by which an event must be postponed. With 0 it may start, and is counted."""
        start = max(now, self._next_start.get(name, now))
        turn = max(start, self._next_return.get(name, now))
        if turn <= now or (was_postponed and start <= now + MAX_BURST):
            self._next_start[name] = start + interval
            return 0.0
        self._next_return[name] = min(turn + interval, now + MAX_DELAY)
        return turn - now
