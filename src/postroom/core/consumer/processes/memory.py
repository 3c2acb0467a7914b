"""Measures the memory of a consumer's executors."""

import asyncio
import time
from collections import Counter
from typing import Final

from postroom.base.policy.memory_leaks import INTERVAL, MemoryTrend
from postroom.base.policy.report import ExecutorReport
from postroom.base.system.process_usage import resident

from .executor_process import ExecutorProcess
from .executors import Executors

LONG_EVENT: Final = 30.0  # seconds of run time from which an event may be collecting data that it will free
GLIMPSE_INTERVAL: Final = 0.05  # seconds between two looks at an executor whose memory rises
MIN_SLEEP: Final = 0.01  # seconds; if the next sample is due sooner, it is taken at once


class _MemoryWatcher:
    """Follows the memory of one executor. ``suspects`` names the queues that may be causing its growth."""

    def __init__(self, executor: ExecutorProcess) -> None:
        self.first_seen_at = time.monotonic()
        self.trend = MemoryTrend()
        self.suspects: list[str] = []
        self._executor = executor
        self._event_count_at_sample = 0
        # These two are from the latest sample or glimpse.
        self._size = 0
        self._finished_events: Counter[str] = Counter()

    def sample(self) -> None:
        """Adds the executor's size to the trend, unless a long event is running and no other has finished."""
        workload = self._executor.workload
        event_count = workload.finished_counts.total()
        has_finished_events = event_count != self._event_count_at_sample
        self._event_count_at_sample = event_count
        self._size = resident(self._executor.pid) or 0
        self._finished_events = workload.finished_counts.copy()
        if has_finished_events or all(slot.seconds < LONG_EVENT for slot in workload.busy()):
            self.trend.add(time.monotonic(), self._size)
            self.suspects = self.trend.suspects() if self.trend.growth else []

    def glimpse(self) -> None:
        """Attributes the growth since the latest measurement to the queues whose events have run meanwhile."""
        workload = self._executor.workload
        size = resident(self._executor.pid) or self._size
        recent_events = workload.finished_counts - self._finished_events
        recent_events.update(slot.queue.name for slot in workload.busy())
        self.trend.glimpse(size - self._size, recent_events)
        self._size = size
        self._finished_events = workload.finished_counts.copy()


class ExecutorMemory:
    """Watches the memory of all executors, so that the consumer can report leaks."""

    def __init__(self, executors: Executors) -> None:
        self._executors = executors
        self._watchers: dict[ExecutorProcess, _MemoryWatcher] = {}

    async def run(self) -> None:
        """Samples the size of each executor until it is cancelled."""
        while True:
            self._watchers = {executor: self._get_or_create_watcher(executor) for executor in self._executors.all}
            for executor, watcher in self._watchers.items():
                if executor.ready:
                    watcher.sample()
            await self._wait_for_next_sample()

    def _get_or_create_watcher(self, executor: ExecutorProcess) -> _MemoryWatcher:
        return self._watchers.get(executor) or _MemoryWatcher(executor)

    async def _wait_for_next_sample(self) -> None:
        """Sleeps until the next sample is due. Meanwhile it often measures the executors whose memory rises."""
        growing_executors = [executor for executor, watcher in self._watchers.items() if watcher.trend.is_rising]
        deadline = time.monotonic() + INTERVAL
        while True:
            remaining_seconds = deadline - time.monotonic()
            if remaining_seconds <= MIN_SLEEP:
                return
            await asyncio.sleep(GLIMPSE_INTERVAL if growing_executors else remaining_seconds)
            for executor in growing_executors:
                if executor.status is None:
                    self._watchers[executor].glimpse()

    def reports(self) -> dict[ExecutorProcess, ExecutorReport]:
        """Returns the uptime and the memory of each executor."""
        now = time.monotonic()
        reports = {}
        for executor in self._executors.all:
            watcher = self._get_or_create_watcher(executor)
            growth = 0.0 if executor.workload.is_recycled else watcher.trend.growth
            uptime = max(0.0, now - watcher.first_seen_at)
            reports[executor] = ExecutorReport(executor.pid, uptime, resident(executor.pid), growth, watcher.suspects)
        return reports
