"""The status badges that queues and workers share."""

from typing import Final

from msgspec import Struct

BUSY_RATE: Final = 0.1
"""The events per second from which a queue or a consumer counts as active, also between two events."""


class StatusBadge(Struct, frozen=True):
    """The status of a queue or a worker in a word or two. ``level`` is the CSS class that gives it its colour."""

    level: str
    label: str


ACTIVE: Final = StatusBadge("running", "active")
IDLE: Final = StatusBadge("neutral", "idle")
