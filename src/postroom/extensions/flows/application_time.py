"""Measures how long an attempt runs the application's code, by which a worker chooses the concurrency of flows.

The rest of an attempt mostly waits for commits that all flows of the process share. With more flows at a time, each
waits longer, but a commit stores more. So that wait is no sign of an overloaded service.
"""

import time

from postroom.base.wire.steps import StepReport
from postroom.extend import broker


class ApplicationTime:
    """A stopwatch, which is running at first."""

    def __init__(self) -> None:
        self._seconds = 0.0
        self._started_at: float | None = time.monotonic()

    def resume(self) -> None:
        if self._started_at is None:
            self._started_at = time.monotonic()

    def pause(self) -> None:
        if self._started_at is not None:
            self._seconds += time.monotonic() - self._started_at
            self._started_at = None

    def stop(self, report: StepReport | None) -> None:
        """Reports the time, unless the checkpoints are in the application's database, where flows share no commit."""
        self.pause()
        if report is not None and broker().results is not None:
            report.application_seconds = self._seconds
