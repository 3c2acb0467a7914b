"""How long the items of a flow's parallel steps have taken. Only the history knows when each has started."""

from collections import defaultdict
from typing import Final

from msgspec import Struct

from postroom.brokers.base import Broker
from postroom.core.history.store import store_of
from postroom.errors import PostroomError

MAX_ATTEMPTS: Final = 2000
"""How many of the latest attempts of a flow's items are read."""


class ItemTime(Struct, frozen=True):
    """The queue of an item, the start of its first attempt and the end of its latest one, and whether that failed."""

    queue: str
    started: float
    ended: float
    has_failed: bool

    @property
    def seconds(self) -> float:
        return self.ended - self.started


def read_item_times(broker: Broker, flow_id: str) -> dict[str, ItemTime]:
    """Returns the times of the events that a flow has published, by their ids, as far as the history has them."""
    try:
        attempts = store_of(broker).find(parent=flow_id, limit=MAX_ATTEMPTS)
    except PostroomError:  # The steps are shown without these times.
        return {}
    attempts_by_id = defaultdict(list)
    for attempt in attempts:
        if attempt.seconds is not None:
            attempts_by_id[attempt.id].append(attempt)
    times = {}
    for item_id, own_attempts in attempts_by_id.items():
        latest = own_attempts[0]
        has_failed = latest.outcome != "consumed"
        times[item_id] = ItemTime(latest.queue, own_attempts[-1].started, latest.ended, has_failed=has_failed)
    return times


def read_attempt_times(broker: Broker, queue: str, flow_id: str) -> list[ItemTime]:
    """Returns the times of a flow's own attempts, oldest first, as far as the history has them."""
    try:
        attempts = store_of(broker).find(id=flow_id, queues=[queue], limit=MAX_ATTEMPTS)
    except PostroomError:  # The steps are shown without these times.
        return []
    return [ItemTime(queue, each.started, each.ended, each.outcome != "consumed") for each in reversed(attempts)]
