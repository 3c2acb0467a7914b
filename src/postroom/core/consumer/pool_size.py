"""The size of a pool of executors, and how much of it each queue may use."""

import math
import os
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path

from msgspec import Struct

from postroom.base.policy.startup import PoolFlags
from postroom.core.executor.protocol import QueueDeclaration
from postroom.core.queues.assign import WorkerKind


class Bounds(Struct, frozen=True):
    """How many events of a queue may run at a time: ``each`` in one executor, and ``total`` in the pool. It runs in
    at most ``executors`` of them. A batch counts as one event."""

    executors: int
    each: int
    total: int


class PoolSize(Struct, frozen=True):
    """A number of executors, and the ``threads`` in each that all synchronous workers share. If ``threads`` is None,
    each queue gets as many threads as it has declared."""

    processes: int
    threads: int | None = None

    def bounds(self, queue: QueueDeclaration) -> Bounds:
        """Returns how many of the queue's events may run at a time in a pool of this size, and in how many executors.
        In a shared pool, a queue that declares no size may use all of it."""
        each, executors = queue.concurrency or 1, min(queue.processes or 1, self.processes)
        if self.threads is None:
            return Bounds(executors, each, each * executors)
        declared = queue.concurrency is not None or queue.processes is not None
        if queue.kind.is_async:  # it needs no threads
            each = each if declared or queue.kind.is_batch else self.processes * self.threads
            return Bounds(executors, each, each * executors)
        if declared:
            total = each * (queue.processes or 1)
        else:
            # Each executor has one instance of a class, which need not be thread-safe.
            each = self.threads if queue.kind == WorkerKind.FUNCTION else 1
            total = each * self.processes
        # A recycled executor lives until its events are done, so each of them would otherwise cost a process.
        each = min(each, self.threads, queue.recycle_events or each)
        return Bounds(min(total, self.processes), each, min(total, each * self.processes))

    def at_once(self, queues: Sequence[QueueDeclaration], plain: bool, on_loop: bool) -> int:
        """Returns how many events of these queues one executor can run at a time. Synchronous workers count if
        ``plain`` is true, and async ones if ``on_loop`` is."""
        threads = sum(self.bounds(queue).each for queue in queues if plain and not queue.kind.is_async)
        tasks = sum(self.bounds(queue).each for queue in queues if on_loop and queue.kind.is_async)
        return min(threads, self.threads or threads) + tasks

    def fitted(self, queues: Sequence[QueueDeclaration]) -> "PoolSize":
        """Returns this size without the processes that these queues could never use."""
        usable = sum(self.bounds(queue).total for queue in queues if not queue.kind.is_async)
        loops = max((self.bounds(queue).executors for queue in queues if queue.kind.is_async), default=0)
        processes = min(self.processes, max(usable, loops))
        if usable or self.threads is None:
            return PoolSize(processes, self.threads)
        # Async workers use no threads, but the pool's number of them is their default concurrency.
        return PoolSize(processes, self.threads * self.processes // processes)


def shared_size(flags: PoolFlags) -> PoolSize | None:
    """Returns the size of the pool that all queues share, or None if the command asks for no such pool."""
    processes = flags.processes or flags.concurrency
    return PoolSize(processes or flags.cores, flags.threads or 1) if processes or flags.threads else None


def cores(root: Path = Path("/")) -> int:
    """Returns how many cores this process may use, considering its CPU affinity and its container's CPU quota."""
    usable = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1
    return min([usable, *(math.ceil(quota) for quota in _quotas(root))])


def _quotas(root: Path) -> Iterator[float]:
    """Yields the CPU quotas, in cores, of the process's control group and of those above it."""
    try:
        lines = (root / "proc/self/cgroup").read_text().splitlines()
    except OSError:
        return
    for _, controllers, group in (line.split(":", 2) for line in lines):
        if controllers and "cpu" not in controllers.split(","):
            continue
        # Version 2 of control groups names no controllers.
        top = root / "sys/fs/cgroup" / ("cpu" if controllers else "")
        names = ("cpu.cfs_quota_us", "cpu.cfs_period_us") if controllers else ("cpu.max",)
        path = Path(group.lstrip("/"))
        for folder in (path, *path.parents):
            with suppress(OSError, ValueError):  # no such file, or "max"
                quota, period = map(int, " ".join((top / folder / name).read_text() for name in names).split())
                if quota > 0:
                    yield quota / period
