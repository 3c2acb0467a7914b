"""Decides when an adaptive pool starts and releases executors."""

import math
import time
from collections.abc import Mapping
from typing import Final

from postroom.core.consumer.processes.executor_process import ExecutorProcess

from .executor_choice import MAX_PROCESS_WAIT, ExecutorChooser
from .executor_load import ExecutorLoad
from .profile import QueueProfile
from .workload_class import WorkloadClass

IDLE_SECONDS: Final = 60.0
"""After so many seconds, a process that was not needed is released."""


class ProcessScaler:
    """Asks for the executors that are in use, plus those that the most demanding queue could fill and afford."""

    def __init__(self, loads: Mapping[ExecutorProcess, ExecutorLoad], chooser: ExecutorChooser, cores: int) -> None:
        self.shortage_since = math.inf
        """Since when the pool has lacked an executor."""
        self._loads = loads
        self._chooser = chooser
        self._cores = cores
        self._needed_at = time.monotonic()  # when all processes were last needed
        self._grown_at = math.inf  # when it asked for the executors that are starting
        self._start_seconds = 0.0  # how long an executor takes to start

    def record_ready_executor(self) -> None:
        self.shortage_since = math.inf
        if self._grown_at < math.inf:
            self._start_seconds = time.monotonic() - self._grown_at
            self._grown_at = math.inf

    def choose_count(
        self, now: float, startable_jobs: Mapping[QueueProfile, int], *, current_count: int, ready_count: int
    ) -> int:
        """Returns how many executors the pool should have. At present, ``ready_count`` of them accept events."""
        target_count, required_count = self._count_demand(startable_jobs)
        if target_count > ready_count:
            self.shortage_since = min(self.shortage_since, now)
        else:
            self.shortage_since = math.inf
        if target_count < current_count:
            if now - self._needed_at > IDLE_SECONDS:
                return target_count
            return current_count
        self._needed_at = now
        if self._start_seconds > MAX_PROCESS_WAIT and now - self.shortage_since < self._start_seconds:
            # A brief peak would be over before a further import has ended.
            target_count = max(required_count, min(target_count, self._cores + 1))
        # Growth waits for starting processes, because their memory is not known yet.
        if target_count > current_count and ready_count >= current_count:
            self._grown_at = now
            return target_count
        return current_count

    def _count_demand(self, startable_jobs: Mapping[QueueProfile, int]) -> tuple[int, int]:
        """Returns how many executors the queues could use, and how many of them are required by queues that have
        declared their size or cannot share a process."""
        occupied_loads = [
            load for load in self._loads.values() if load.executor.accepts_events and load.workload_class is not None
        ]
        target_count = max(1, len(occupied_loads))
        required_count = target_count
        for profile, jobs in startable_jobs.items():
            missing_count = self._chooser.count_missing_executors(profile, jobs, occupied_loads)
            count = min(len(occupied_loads) + missing_count, profile.process_cap.limit)
            target_count = max(target_count, count)
            if profile.is_exempt or profile.workload_class is WorkloadClass.EXCLUSIVE:
                required_count = max(required_count, count)
        return target_count, required_count
