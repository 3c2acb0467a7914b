"""The size of a pool of executors, and how much of it each queue may use."""

from collections.abc import Sequence

from msgspec import Struct, structs

from postroom.base.policy.report import Bottleneck
from postroom.base.policy.sizing import MAX_TASKS, MAX_THREADS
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
    each queue gets as many threads as it has declared.

    If the pool ``adapts``, it begins with one executor, both numbers are ceilings, and ``threads`` is for all its
    executors together. With ``only_jobs``, a worker that is no job and declares no size runs one event at a time."""

    processes: int
    threads: int | None = None
    adapts: bool = False
    only_jobs: bool = False

    @classmethod
    def adapting(cls, queues: Sequence[QueueDeclaration], cores: int) -> "PoolSize":
        """Returns the ceilings of a pool that sizes itself. Queues with a size of their own get that in addition."""
        fixed = [PoolSize(queue.processes or 1).bounds(queue) for queue in queues if not is_elastic(queue)]
        processes = max([cores, *(bounds.executors for bounds in fixed)])
        return cls(processes, MAX_THREADS + sum(bounds.total for bounds in fixed), adapts=True, only_jobs=True)

    @property
    def capacity(self) -> int:
        """The threads that the queues compete for."""
        return (self.threads or 0) * (1 if self.adapts else self.processes)

    def bounds(self, queue: QueueDeclaration) -> Bounds:
        """Returns how many of the queue's events may run at a time in a pool of this size, and in how many executors.
        In a shared pool, a queue that declares no size may use all of it."""
        each, executors = queue.concurrency or 1, min(queue.processes or 1, self.processes)
        if self.adapts and is_elastic(queue):
            ceiling = MAX_TASKS if queue.kind.is_async else MAX_THREADS
            return Bounds(self.processes, min(ceiling, queue.recycle_events or ceiling), ceiling)
        if self.threads is None or self.adapts:
            return Bounds(executors, each, each * executors)
        declared = not self.leaves_open(queue)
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

    def leaves_open(self, queue: QueueDeclaration) -> bool:
        """Returns whether the queue may use all of a shared pool of this size."""
        if queue.concurrency is not None or queue.processes is not None or queue.runs_serially:
            return False
        return queue.is_job or queue.policy.process_pool or not self.only_jobs

    def bottleneck(self, queue: QueueDeclaration) -> Bottleneck:
        """Returns what limits the queue's concurrency in a pool of this size, before anything has been measured."""
        if self.adapts:
            return Bottleneck.STARTING if is_elastic(queue) else Bottleneck.DECLARED
        if self.threads is not None:
            return Bottleneck.POOL if self.leaves_open(queue) else Bottleneck.DECLARED
        return Bottleneck.PROCESS_QUEUE if is_elastic(queue) and not self.only_jobs else Bottleneck.DECLARED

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
            return structs.replace(self, processes=processes)
        # Async workers use no threads, but the pool's number of them is their default concurrency.
        return structs.replace(self, processes=processes, threads=self.threads * self.processes // processes)


def shared_size(flags: PoolFlags) -> PoolSize | None:
    """Returns the size that the command's flags give to the pool that all queues share, or None if they give none."""
    processes = flags.processes or flags.concurrency
    if not (processes or flags.threads):
        return None
    return PoolSize(processes or flags.cores, flags.threads or 1, only_jobs=flags.adapts)


def is_elastic(queue: QueueDeclaration) -> bool:
    """Returns whether ``postroom worker`` chooses the queue's concurrency: it is a job that leaves that open."""
    is_declared = queue.concurrency is not None or queue.processes is not None
    return queue.is_job and not is_declared and not queue.runs_serially
