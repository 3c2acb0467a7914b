"""The size of a pool whose queues share a fixed number of processes and threads."""

import math
from collections.abc import Mapping, Sequence

from postroom.base.policy.report import Bottleneck
from postroom.core.consumer.processes.executor_process import ExecutorProcess
from postroom.core.consumer.queue_state import QueueState
from postroom.core.executor.protocol import QueueDeclaration
from postroom.core.queues.options import HandlerKind

from .size import Bounds, ExecutorCandidate, PoolSize, declared_bounds, declares_size, mark_preferred, spread


class FixedSize(PoolSize):
    """Each slot of a synchronous handler takes one of the ``threads`` of an executor. A queue that declares no size
    may use the whole pool, but queues with long events never take its last free thread.

    Under ``postroom worker``, a handler that is no job and declares no size runs one event at a time."""

    threads: int
    splits_blocked_loops = False

    def __init__(self, processes: int, threads: int, is_worker: bool) -> None:
        super().__init__(processes, is_worker)
        self.threads = threads
        self._capacity = processes * threads
        self._competing: dict[str, QueueState] = {}
        self._free = self._capacity

    def fitted(self, queues: Sequence[QueueDeclaration]) -> "FixedSize":
        """Returns a size like this one, without the processes that these queues could never use."""
        usable = sum(self.ceiling(queue).total for queue in queues if not queue.kind.is_async)
        loops = max((self.ceiling(queue).executors for queue in queues if queue.kind.is_async), default=0)
        processes = min(self.processes, max(usable, loops))
        if usable:
            return FixedSize(processes, self.threads, self.is_worker)
        # Async handlers use no threads, but the pool's number of them is their default concurrency.
        return FixedSize(processes, self._capacity // processes, self.is_worker)

    def ceiling(self, queue: QueueDeclaration) -> Bounds:
        bounds = self._share_of_pool(queue)
        most = queue.max_concurrency or bounds.total
        return Bounds(min(bounds.executors, most), min(bounds.per_executor, most), min(bounds.total, most))

    def _share_of_pool(self, queue: QueueDeclaration) -> Bounds:
        declared = declared_bounds(queue, self.processes)
        is_open = self._leaves_open(queue)
        if queue.kind.is_async:  # it needs no threads
            if not is_open or queue.kind.is_batch:
                return declared
            return Bounds(declared.executors, self._capacity, self._capacity * declared.executors)
        if is_open:
            # Each executor has one instance of a class, which need not be thread-safe.
            per_executor = self.threads if queue.kind == HandlerKind.FUNCTION else 1
            total = per_executor * self.processes
        else:
            per_executor = declared.per_executor
            total = per_executor * (queue.processes or 1)
        # A recycled executor lives until its events are done, so each of them would otherwise cost a process.
        per_executor = min(per_executor, self.threads, queue.recycle_events or per_executor)
        return Bounds(min(total, self.processes), per_executor, min(total, per_executor * self.processes))

    def first_bottleneck(self, queue: QueueDeclaration) -> Bottleneck:
        if self.ceiling(queue).total == queue.max_concurrency:
            return Bottleneck.CEILING
        return Bottleneck.POOL if self._leaves_open(queue) else Bottleneck.DECLARED

    def _leaves_open(self, queue: QueueDeclaration) -> bool:
        if declares_size(queue) or queue.runs_serially:
            return False
        return queue.is_job or queue.policy.process_pool or not self.is_worker

    def serve(self, queues: Sequence[QueueState], members: Sequence[ExecutorProcess]) -> None:
        super().serve(queues, members)
        self._competing = {queue.name: queue for queue in queues if not queue.declaration.kind.is_async}

    def count_slots(self) -> None:
        # The threads of an executor that is being replaced count against the pool.
        self._free = self._capacity - sum(map(self._busy_threads, self._members))

    def competes(self, queue: QueueState) -> bool:
        return queue.name in self._competing

    def free_for(self, queue: QueueState) -> int:
        if self._free <= 0:
            return 0
        if self._capacity == 1 or not queue.has_long_events:
            return self._free
        if all(other.has_long_events for other in self._competing.values()):
            return self._free
        held_by_long = sum(
            slots
            for executor in self._members
            for name, slots in executor.workload.slots.items()
            if name in self._competing and self._competing[name].has_long_events
        )
        return max(0, min(self._free, self._capacity - 1 - held_by_long))

    def places(self, queue: QueueState) -> list[ExecutorCandidate]:
        if not self.competes(queue):  # async handlers stay together
            return super().places(queue)[: self.bounds(queue).executors]
        able = [executor for executor in self._members if executor.accepts_events]
        return [spread(executor, queue, self.threads - self._busy_threads(executor)) for executor in able]

    def adjust(self, lag: float, with_old_code: Mapping[str, int]) -> list[QueueState]:
        """Gives each busy queue the slots that it can expect: those that it holds plus the free ones, or its fair
        share if that is more."""
        self.count_slots()
        busy = [queue for queue in self._competing.values() if queue.waiting or self.held(queue)]
        for queue in busy:
            fair_share = math.ceil(self._capacity / len(busy))
            expected = max(self.held(queue) + self._free, fair_share)
            queue.capacity.slots = min(self.bounds(queue).total, expected)
        mark_preferred(busy)
        return busy

    def _busy_threads(self, executor: ExecutorProcess) -> int:
        return sum([slots for name, slots in executor.workload.slots.items() if name in self._competing])
