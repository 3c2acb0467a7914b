"""The CPU time, memory and database use that the jobs of one queue have shown."""

import math
from typing import Final

from postroom.base.policy import budgets
from postroom.base.policy.concurrency import SHARED_COMMIT_SECONDS
from postroom.core.consumer.queue_state import QueueState
from postroom.core.executor.protocol import Done, Failed

from .usage import ASSUMED_CPU, OBSERVATION, Usage

TINY_JOB: Final = 0.0005
"""A job that takes fewer seconds waits for nothing, however idle the consumer leaves its thread."""
BACKLOG_RATE: Final = 50
"""The jobs a second from which a queue counts as having a backlog, even if none waits."""
BACKLOG_SECONDS: Final = 1.0
"""How long a queue counts as having a backlog after it was last seen with one."""
MIN_AVERAGING_SECONDS: Final = 2.0
"""The shortest time over which the CPU usage is averaged."""
MEMORY_DECAY_RATE: Final = 0.2
"""How quickly the measured memory is forgotten, relative to the CPU usage."""
BRIEF_FLOW: Final = 0.1
"""Seconds up to which a running flow is assumed to be like those that have ended."""
SHARED_COMMIT_CPU: Final = 0.028
"""The share of a core that a flow counts for if it does little but wait for shared commits, so that 32 fill a
process. A few such flows keep a core as busy as many do, and get much less done, because each commit stores less.
"""
APPLICATION_WEIGHT: Final = 0.05
"""The weight of one attempt in the moving average of the time in the application's code."""


class JobMeasurements:
    """Combines the samples of a queue's running jobs with the outcomes of those that have ended."""

    def __init__(self, queue: QueueState) -> None:
        self._queue = queue
        self._is_async = queue.declaration.kind.is_async
        self.has_ended = False
        """Whether any of its jobs has ended."""
        self.has_connected = False
        """Whether any of its jobs has used the application's database."""
        self.has_lock_conflicts = queue.declaration.once
        """Whether its jobs cannot overlap on SQLite. One that runs ``once`` holds the lock from start to end."""
        self.observed_count = 0
        """How many of its running jobs are *observed*: they have run so long that their measurements count."""
        self.was_observed = False
        """Whether any of its jobs has been observed."""
        self.proven_slots = 0.0
        """How many jobs at a time are known to fit into memory, judging by those that have ended."""
        self.proven_seconds = 0.0
        """The total run time of the jobs that were observed and have succeeded."""
        # These three are maxima that decay. Only an executor's total can be measured, so each assumes something.
        self.memory = 0.0
        """The bytes of one job, if all jobs in its executor need the same."""
        self.most_memory = 0.0
        """The bytes of one job, if those of other queues need none."""
        self.growth = 0.0
        """The bytes of one job, if no other job in its executor needs any yet."""
        self._freed_memory = 0.0  # by the latest observed job that has ended
        self._longest_run_time = 0.0  # the run time of the oldest running job
        self._application_seconds: float | None = None  # a moving average of what flows have reported
        self._backlog_at = -math.inf
        self._ended_since_measured = 0
        self._elapsed = 0.0  # this and the next three are decaying sums of a ``Usage``
        self._seconds = 0.0
        self._cpu_seconds = 0.0
        self._child_cpu_seconds = 0.0

    def record_usage(self, now: float, interval: float, usage: Usage) -> None:
        """Takes a measurement of the last ``interval`` seconds."""
        self._longest_run_time = usage.longest_run_time
        self.observed_count = usage.observed_count
        self.was_observed |= usage.observed_count > 0
        # Short jobs do not wait here, because they are sent ahead.
        if (usage.seconds and self._queue.waiting) or self._ended_since_measured >= BACKLOG_RATE * interval:
            self._backlog_at = now
        self._ended_since_measured = 0
        # The averages span several jobs, because one may first wait and then compute.
        mean_run_time = self._queue.timing.tally.mean or 0.0
        decay = math.exp(-interval / max(MIN_AVERAGING_SECONDS, 2 * mean_run_time))
        if usage.running_count:
            memory_decay = decay**MEMORY_DECAY_RATE
            self.memory = max(usage.memory, self.memory * memory_decay)
            self.most_memory = max(usage.most_memory, self.most_memory * memory_decay)
            self.growth = max(usage.growth, self.growth * memory_decay)
        if usage.freed_memory is not None:
            # Two jobs in a row must agree, because a neighbour may have freed its memory at the same moment.
            self.memory = max(self.memory, min(usage.freed_memory, self._freed_memory))
            self._freed_memory = usage.freed_memory
        if usage.seconds:
            self._elapsed = self._elapsed * decay + usage.elapsed
            self._seconds = self._seconds * decay + usage.seconds
            self._cpu_seconds = self._cpu_seconds * decay + usage.cpu_seconds
            self._child_cpu_seconds = self._child_cpu_seconds * decay + usage.child_cpu_seconds

    def record_outcome(self, outcome: Done | Failed, held_slots: int) -> None:
        """Counts jobs that have ended while the queue held so many slots."""
        if isinstance(outcome, Failed) and held_slots > 1 and outcome.is_lock_conflict:
            self.has_lock_conflicts = True
        jobs = len(outcome.places)
        self.has_ended = True
        self._ended_since_measured += jobs
        self.proven_slots = budgets.proven_slots(self.proven_slots, outcome.seconds, held_slots)
        if isinstance(outcome, Done) and outcome.seconds / jobs >= OBSERVATION:
            self.proven_seconds += outcome.seconds
        if outcome.steps is not None and (seconds := outcome.steps.application_seconds) is not None:
            average = seconds if self._application_seconds is None else self._application_seconds
            self._application_seconds = average + APPLICATION_WEIGHT * (seconds - average)

    def note_database_use(self) -> None:
        self.has_connected = True

    def forget_proof(self) -> None:
        """Discards the evidence that several jobs fit into memory together."""
        self.proven_slots = 0.0
        self.proven_seconds = 0.0

    @property
    def is_measured(self) -> bool:
        """Whether it is known if the jobs compute, or they end too quickly for that to matter."""
        return self.has_ended or self._seconds > 0

    @property
    def may_allocate_soon(self) -> bool:
        """Whether no job has ended, and none has run so long that it may never end."""
        return not self.has_ended and self._longest_run_time < budgets.FIRST_JOB_SECONDS

    @property
    def has_run_without_database(self) -> bool:
        """Whether no job has used the database, although one has ended, or an executor would have said so by now."""
        if self.has_connected:
            return False
        if self.has_ended:
            return True
        return self.was_observed and not self._is_async

    @property
    def run_time(self) -> float:
        """The mean seconds of a job, or those of the oldest running job if that is more."""
        return max(self._queue.timing.tally.mean or 0.0, self._longest_run_time)

    @property
    def cpu_share(self) -> float:
        """The share of a core that one running job uses. For a brief flow, only its own code counts in full."""
        seconds = self._application_seconds
        if seconds is None or self._longest_run_time >= BRIEF_FLOW:
            return self._measured_cpu_share
        application_share = seconds / (seconds + SHARED_COMMIT_SECONDS)
        return min(self._measured_cpu_share, max(application_share, SHARED_COMMIT_CPU))

    @property
    def _measured_cpu_share(self) -> float:
        if self.has_ended and self.run_time < TINY_JOB and not self._is_async:
            return 1.0
        if not self._seconds:
            return ASSUMED_CPU
        return min(1.0, self._cpu_seconds / self._seconds)

    @property
    def cpu_seconds_per_job(self) -> float:
        if not self.has_ended:  # The first job may have most of its work before it.
            return self.run_time * self.cpu_share
        if not self._elapsed:
            return 0.0
        return self.run_time * self._cpu_seconds / self._elapsed

    @property
    def child_cores(self) -> float:
        """The cores that the child processes of one job use."""
        if not self._seconds:
            return 0.0
        return self._child_cpu_seconds / self._seconds

    def has_backlog(self, now: float) -> bool:
        return now - self._backlog_at < BACKLOG_SECONDS
