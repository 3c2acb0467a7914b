"""Classifies jobs by their use of the CPU, which decides whether they can share a process."""

from enum import IntEnum
from typing import Final

from .measurements import JobMeasurements
from .usage import ASSUMED_CPU

COMPUTING_SHARE: Final = 0.5
"""A job computes if it uses a core for at least this share of its run time."""
LONG_COMPUTATION: Final = 0.03
"""The CPU seconds from which such a job gets a process to itself. Shorter ones would spend their time on turns."""


class WorkloadClass(IntEnum):
    """Which jobs share an executor with those of a queue."""

    WAITING = 0
    """They mostly wait, and run beside others that do."""
    BUSY = 1
    """They are short or declare threads, but a backlog of them occupies the GIL. They run beside others that do."""
    ALONE = 2
    """They compute, and run alone unless no process can be started."""
    EXCLUSIVE = 3
    """They are not thread-safe, and always run alone."""


def classify_jobs(
    measurements: JobMeasurements, now: float, *, is_exclusive: bool, declares_threads: bool
) -> tuple[WorkloadClass, float]:
    """Returns the class of a queue's jobs, and the share of a core that each is charged in its executor."""
    cpu_share = measurements.cpu_share
    if is_exclusive:
        return WorkloadClass.EXCLUSIVE, cpu_share
    if cpu_share < COMPUTING_SHARE:
        return WorkloadClass.WAITING, cpu_share
    if measurements.cpu_seconds_per_job >= LONG_COMPUTATION:
        if declares_threads:
            return WorkloadClass.BUSY, cpu_share
        return WorkloadClass.ALONE, cpu_share
    if measurements.has_backlog(now):
        return WorkloadClass.BUSY, cpu_share
    return WorkloadClass.WAITING, ASSUMED_CPU  # An occasional short job does not occupy the GIL.
