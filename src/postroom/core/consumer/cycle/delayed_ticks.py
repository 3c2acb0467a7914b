"""Remembers the events of schedules that this consumer has delayed, because RabbitMQ cannot look them up."""

import time
from typing import Final

from postroom.base.wire.tick_ids import is_tick_id

RETURN_TIME: Final = 1.0  # seconds that a due event may need to get back into its queue
MIN_PRUNE_THRESHOLD: Final = 100  # entries from which the outdated ones are removed


class DelayedTicks:
    """The delayed ticks, which are the events that schedules publish, with the times of their return."""

    def __init__(self) -> None:
        self._return_times: dict[tuple[str, str], float] = {}  # by queue and id
        self._prune_threshold = MIN_PRUNE_THRESHOLD

    def add(self, queue: str, event_id: str, delay: float) -> None:
        """Remembers that the event returns to its queue in ``delay`` seconds, if it is a tick."""
        if not is_tick_id(event_id):
            return
        now = time.monotonic()
        self._return_times[queue, event_id] = now + delay + RETURN_TIME
        if len(self._return_times) > self._prune_threshold:
            self._return_times = {
                key: return_time for key, return_time in self._return_times.items() if return_time > now
            }
            self._prune_threshold = MIN_PRUNE_THRESHOLD + 2 * len(self._return_times)

    def ids_in(self, queue: str) -> list[str]:
        """Returns the ids of the queue's ticks that are still delayed."""
        now = time.monotonic()
        return [
            event_id
            for (name, event_id), return_time in self._return_times.items()
            if name == queue and return_time > now
        ]
