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


class _WatchedExecutor:
    """An executor, with its memory over time. ``began`` is when it was first seen."""

    def __init__(self, executor: ExecutorProcess) -> None:
        self.began = time.monotonic()
        self.trend = MemoryTrend()
        self.suspects: list[str] = []
        self._executor = executor
        self._sampled = 0  # the number of finished events at the latest sample
        self._size, self._done = 0, Counter[str]()  # at the latest look

    def sample(self) -> None:
        executor = self._executor
        before, self._sampled = self._sampled, executor.workload.done.total()
        self._size, self._done = resident(executor.pid) or 0, executor.workload.done.copy()
        if before != self._sampled or all(busy.seconds < LONG_EVENT for busy in executor.workload.busy()):
            self.trend.add(time.monotonic(), self._size)
            self.suspects = self.trend.suspects() if self.trend.growth else []

    def glimpse(self) -> None:
        executor = self._executor
        size = resident(executor.pid) or self._size
        active = executor.workload.done - self._done + Counter(busy.queue.name for busy in executor.workload.busy())
        self.trend.glimpse(size - self._size, active)
        self._size, self._done = size, executor.workload.done.copy()


class ExecutorMemory:
    def __init__(self, executors: Executors) -> None:
        self._executors = executors
        self._watched: dict[ExecutorProcess, _WatchedExecutor] = {}

    async def run(self) -> None:
        """Samples the size of each executor until it is cancelled."""
        while True:
            self._watched = {each: self._watched.get(each) or _WatchedExecutor(each) for each in self._executors.all}
            for executor, watched in self._watched.items():
                if executor.ready:
                    watched.sample()
            rising = {executor: watched for executor, watched in self._watched.items() if watched.trend.is_rising}
            until = time.monotonic() + INTERVAL
            while (left := until - time.monotonic()) > 0.01:
                await asyncio.sleep(GLIMPSE_INTERVAL if rising else left)
                for executor, watched in rising.items():
                    if executor.status is None:
                        watched.glimpse()

    def reports(self) -> dict[ExecutorProcess, ExecutorReport]:
        """Returns the uptime and the memory of each executor."""
        now = time.monotonic()
        found = {}
        for executor in self._executors.all:
            watched = self._watched.get(executor) or _WatchedExecutor(executor)
            growth = 0.0 if executor.workload.is_recycled else watched.trend.growth
            up = max(0.0, now - watched.began)
            found[executor] = ExecutorReport(executor.pid, up, resident(executor.pid), growth, watched.suspects)
        return found
