"""Throttles periodic work, such as deleting old rows, to once an hour."""

import time
from collections.abc import Callable
from typing import Final

HOUR: Final = 3600.0


def hourly(act: Callable[[], None]) -> Callable[[], None]:
    """Returns a function for a worker to call with each event. It calls ``act`` the first time, and then only if an
    hour has passed."""
    due = float("-inf")

    def act_if_due() -> None:
        nonlocal due
        if time.monotonic() >= due:
            due = time.monotonic() + HOUR
            act()

    return act_if_due
