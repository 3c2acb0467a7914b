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
"""A flow is overdue if it has waited this many times as long as usual, and longer than ``MIN_FLOW_WAIT``."""
MIN_WAITS: Final = 10
"""The number of finished waits that say what is usual."""
MIN_FLOWS: Final = 3
SINGLE_FLOW_WAIT: Final = 3600.0
"""Fewer than ``MIN_FLOWS`` overdue flows are a problem only after this time."""


def is_old_pause(pause_age: float | None, waiting_count: int, oldest_age: float | None) -> bool:
    """Returns whether a pause has lasted too long, or has held up events for too long.

    ``oldest_age`` is the age of the oldest waiting event. Either age is None if it is unknown.
    """
    if pause_age is not None and pause_age > IDLE_PAUSE:
        return True
    known_ages = [age for age in (pause_age, oldest_age) if age is not None]
    return waiting_count > 0 and min(known_ages, default=0.0) > BLOCKING_PAUSE


def usual_wait(durations: Sequence[float]) -> float | None:
    """Returns the 90th percentile of the durations of finished waits, or None if there are too few."""
    if len(durations) < MIN_WAITS:
        return None
    rank = len(durations) * 9 // 10
    return sorted(durations)[rank - 1]


def overdue_waits(ages: Sequence[float], usual: float) -> list[float]:
    """Returns the ages of the waits that last far longer than ``usual``. Returns an empty list if there are fewer
    than ``MIN_FLOWS`` of them and none exceeds ``SINGLE_FLOW_WAIT``."""
    threshold = max(MIN_FLOW_WAIT, OVERDUE_FACTOR * usual)
    overdue_ages = [age for age in ages if age > threshold]
    if len(overdue_ages) >= MIN_FLOWS or max(overdue_ages, default=0.0) > SINGLE_FLOW_WAIT:
        return overdue_ages
    return []
