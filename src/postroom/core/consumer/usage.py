"""Measures the CPU time and the memory that the running events of each queue use in one executor."""

import time
from collections import Counter, defaultdict
from typing import Final

from msgspec import Struct

from postroom.base.system import process_usage

from .blocked_loop import MAX_LATE
from .executor_process import ExecutorProcess
from .workload import Busy

ASSUMED_CPU: Final = 0.11
"""The share of a core that a job is assumed to use where it cannot be measured. It allows 8 jobs in a process."""
SATURATED: Final = 0.95
SATURATED_FACTOR: Final = 1.5
"""Jobs that together keep a process busy wait for the GIL, so each needs more CPU time than it gets."""


class Usage(Struct):
    """The ``running`` events of a queue in an executor, since the previous measurement. They have occupied their
    slots for ``seconds`` in total, and wanted a core for ``cpu_seconds``."""

    running: int = 0
    seconds: float = 0.0
    cpu_seconds: float = 0.0


class UsageMeter:
    """Create it when the executor is ready. ``idle_memory`` is its size at that time, in bytes."""

    def __init__(self, executor: ExecutorProcess) -> None:
        self.idle_memory = process_usage.resident(executor.pid) or 0
        self._executor = executor
        self._peak = process_usage.peak_resident(executor.pid) or 0
        self._measured_at = time.monotonic()
        self._demand: dict[int, float] = {}  # by thread
        self._occupied: set[int] = set()  # the slots that were in use at the previous measurement

    def memory(self) -> tuple[int, int]:
        """Returns by how many bytes the executor has grown: at present, and at most since the previous call."""
        size = process_usage.resident(self._executor.pid) or 0
        previous_peak, self._peak = self._peak, process_usage.peak_resident(self._executor.pid) or 0
        most = self._peak if self._peak > previous_peak else size
        return max(0, size - self.idle_memory), max(0, most - self.idle_memory)

    def cpu(self) -> dict[str, Usage]:
        """Returns the usage of each queue that has running events."""
        now = time.monotonic()
        interval, self._measured_at = now - self._measured_at, now
        workload = self._executor.workload
        running = workload.busy()
        threads = [workload.scoreboard.thread(busy.slot) for busy in running]
        demand = {thread: self._demand_of(thread, interval) for thread in dict.fromkeys(threads)}
        sharing = Counter(threads)  # async events have one thread
        usages: defaultdict[str, Usage] = defaultdict(Usage)
        for busy, thread in zip(running, threads, strict=True):
            seconds = interval if busy.slot in self._occupied else min(interval, max(0.0, busy.seconds))
            usage = usages[busy.queue.name]
            usage.running += 1
            usage.seconds += seconds
            usage.cpu_seconds += self._cpu_seconds(busy, seconds, demand[thread], sharing[thread])
        self._occupied = {busy.slot for busy in running}
        if sum(usage.cpu_seconds for usage in usages.values()) >= SATURATED * interval:
            for usage in usages.values():
                usage.cpu_seconds *= SATURATED_FACTOR
        return usages

    def _demand_of(self, thread: int, interval: float) -> float | None:
        """Returns the seconds for which the thread has wanted a core since it was last measured. One that waits for
        a subprocess counts as computing, because the subprocess may be."""
        pid = self._executor.pid
        if (total := process_usage.thread_demand(pid, thread)) is None:
            return None
        previous, self._demand[thread] = self._demand.get(thread, 0.0), total
        return interval if process_usage.has_children(pid, thread) else total - previous

    def _cpu_seconds(self, busy: Busy, seconds: float, demand: float | None, sharing: int) -> float:
        if busy.queue.kind.is_async and self._executor.workload.loop_lag > MAX_LATE:
            return seconds / sharing  # a blocked loop is as unavailable as a busy one
        if demand is None:
            return 0.0 if busy.queue.kind.is_async else ASSUMED_CPU * seconds
        return min(seconds, demand / sharing)
