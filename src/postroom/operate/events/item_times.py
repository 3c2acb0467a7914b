"""How long the items of a flow's parallel steps have taken. Only the history knows when each has started."""

from collections import defaultdict
from itertools import pairwise
from typing import Final

from msgspec import Struct

from postroom.brokers.base import Broker
from postroom.core.history.attempt import RecordedAttempt
from postroom.core.history.store import store_of
from postroom.errors import PostroomError

MAX_ATTEMPTS: Final = 2000
"""How many of the latest attempts of a flow's items are read."""


class ItemTime(Struct, frozen=True):
    """The queue of an item, the start of its first attempt and the end of its latest one, and whether that failed.
    ``seconds`` leaves out the waits for a retry or a requeue, but not the sleeps and waits of a child flow."""

    queue: str
    started: float
    ended: float
    has_failed: bool
    seconds: float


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
    return {item_id: _time_of(own_attempts[::-1]) for item_id, own_attempts in attempts_by_id.items()}


def read_attempt_times(broker: Broker, queue: str, flow_id: str) -> list[ItemTime]:
    """Returns the times of a flow's own attempts, oldest first, as far as the history has them."""
    try:
        attempts = store_of(broker).find(id=flow_id, queues=[queue], limit=MAX_ATTEMPTS)
    except PostroomError:  # The steps are shown without these times.
        return []
    return [_time_of([attempt]) for attempt in reversed(attempts)]


def _time_of(attempts: list[RecordedAttempt]) -> ItemTime:
    """Returns the time of these attempts of one event, given oldest first."""
    seconds = sum(attempt.seconds or 0.0 for attempt in attempts)
    for earlier, later in pairwise(attempts):
        if earlier.outcome == "consumed":  # A flow has begun to wait.
            seconds += max(0.0, later.started - earlier.ended)
    latest = attempts[-1]
    has_failed = latest.outcome != "consumed"
    return ItemTime(latest.queue, attempts[0].started, latest.ended, has_failed=has_failed, seconds=seconds)
