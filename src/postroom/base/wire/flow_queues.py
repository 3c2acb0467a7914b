"""The names of the two queues that accompany the queue of a flow."""

from typing import Final

STEPS_SUFFIX: Final = ".steps"
"""Appended to the name of a flow's queue to name the queue of its parallel steps."""
SIGNALS_SUFFIX: Final = ".signals"
"""Appended to the name of a flow's queue to name the queue of its notifications, timeouts and cancellations."""
