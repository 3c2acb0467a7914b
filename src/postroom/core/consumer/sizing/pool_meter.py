"""Measures all executors of an adaptive pool."""

import time
from collections import defaultdict
from collections.abc import Mapping
from typing import Final

from postroom.core.consumer.processes.executor_process import ExecutorProcess

from .executor_load import ExecutorLoad
from .profile import QueueProfiles
from .resources import Resources
from .usage import Usage

MEASURING_SHARE: Final = 0.03
"""The share of a core that measuring may take. With many busy queues, the measurements pause to stay within it."""
MAX_PAUSE: Final = 0.5
"""The longest such pause, in seconds."""


class PoolMeter:
    """Reports what the running jobs use to their queues' profiles and to the worker's resources."""

    def __init__(
        self, loads: Mapping[ExecutorProcess, ExecutorLoad], profiles: QueueProfiles, resources: Resources
    ) -> None:
        self.process_size = 0
        """The bytes of an executor without jobs."""
        self.due_at = 0.0
        """The earliest time of the next measurement."""
        self._loads = loads
        self._profiles = profiles
        self._resources = resources
        self._measured_at = time.monotonic()

    def measure(self, now: float) -> None:
        interval = min(1.0, now - self._measured_at)
        self._measured_at = now
        usages: defaultdict[str, Usage] = defaultdict(Usage)
        negligible_memory = self._resources.small_memory / 10
        small_queues = {
            name
            for name, profile in self._profiles.active.items()
            if profile.measurements.has_ended and profile.measurements.most_memory < negligible_memory
        }
        for load in self._loads.values():
            load.meter.measure(usages, small_queues)
        for name, profile in self._profiles.active.items():
            profile.record_usage(now, interval, usages[name])
        loads = self._loads.values()
        self.process_size = max((load.meter.resting_size for load in loads), default=0)
        used_memory = sum(load.meter.used_memory for load in loads)
        self._resources.measure(self, used_memory, kept_connections=sum(sum(load.kept_connections) for load in loads))
        self._resources.check_memory(self._profiles.active.values())

    def schedule_next(self, now: float, cpu_seconds: float) -> None:
        """Pauses in proportion to the ``cpu_seconds`` that it took to make and apply the latest measurement."""
        self.due_at = now + min(MAX_PAUSE, cpu_seconds / MEASURING_SHARE)

    def find_model_memory(self, queue_name: str) -> int:
        """Returns the most bytes that the queue's jobs have left in an executor, or 0 if they are few."""
        kept_memory = max((load.meter.kept_by(queue_name) for load in self._loads.values()), default=0)
        if kept_memory < self._resources.small_memory:
            return 0
        return kept_memory

    def stop(self) -> None:
        self._resources.forget(self)
