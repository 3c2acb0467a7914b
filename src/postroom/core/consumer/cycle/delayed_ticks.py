"""Remembers the events of schedules that this consumer has delayed, because RabbitMQ cannot look them up."""

import time
from typing import Final

from postroom.base.wire.tick_ids import is_tick_id

RETURN_TIME: Final = 1.0  # seconds that a due event may need to get back into its queue
MIN_PRUNED: Final = 100


class DelayedTicks:
    def __init__(self) -> None:
        self._back_at: dict[tuple[str, str], float] = {}  # by queue and id
        self._prune_at = MIN_PRUNED

    def add(self, queue: str, event_id: str, delay: float) -> None:
        if not is_tick_id(event_id):
            return
        now = time.monotonic()
        self._back_at[queue, event_id] = now + delay + RETURN_TIME
        if len(self._back_at) > self._prune_at:
            self._back_at = {key: back_at for key, back_at in self._back_at.items() if back_at > now}
            self._prune_at = MIN_PRUNED + 2 * len(self._back_at)

    def ids_in(self, queue: str) -> list[str]:
        now = time.monotonic()
        return [event_id for (name, event_id), back_at in self._back_at.items() if name == queue and back_at > now]
