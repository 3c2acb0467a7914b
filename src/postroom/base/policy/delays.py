"""Decides when a pause, a schedule or the wait of a flow has lasted too long. All times are in seconds."""

from collections.abc import Sequence
from typing import Final

SCHEDULE_LATE: Final = 120.0
"""How long a schedule may be overdue. A deploy takes less."""
BLOCKING_PAUSE: Final = 180.0
"""How long a pause may hold up events."""
IDLE_PAUSE: Final = 3600.0
"""How long a queue may be paused while nothing waits."""
MIN_FLOW_WAIT: Final = 120.0
OVERDUE_FACTOR: Final = 10.0
MIN_WAITS: Final = 10
"""The number of finished waits that say what is usual."""
MIN_FLOWS: Final = 3
SINGLE_FLOW_WAIT: Final = 3600.0
"""Fewer than ``MIN_FLOWS`` overdue flows are a problem only after this time."""


def is_old_pause(paused: float | None, waiting: int, oldest: float | None) -> bool:
    """Returns whether a pause has lasted longer than ``IDLE_PAUSE``, or has held up events for longer than
    ``BLOCKING_PAUSE``. ``paused`` is its age, and ``oldest`` that of the oldest of the ``waiting`` events. Each is
    None if it is unknown."""
    ages = [age for age in (paused, oldest) if age is not None]
    return (paused or 0.0) > IDLE_PAUSE or (waiting > 0 and min(ages, default=0.0) > BLOCKING_PAUSE)


def usual_wait(finished: Sequence[float]) -> float | None:
    """Returns the 90th percentile of the ``finished`` waits' durations, or None if there are too few."""
    return sorted(finished)[len(finished) * 9 // 10 - 1] if len(finished) >= MIN_WAITS else None


def overdue_waits(ages: Sequence[float], usual: float) -> list[float]:
    """Returns the ages of the waits that last far longer than ``usual``. Returns an empty list if there are fewer
    than ``MIN_FLOWS`` of them and none exceeds ``SINGLE_FLOW_WAIT``."""
    overdue = [age for age in ages if age > max(MIN_FLOW_WAIT, OVERDUE_FACTOR * usual)]
    return overdue if len(overdue) >= MIN_FLOWS or max(overdue, default=0.0) > SINGLE_FLOW_WAIT else []
