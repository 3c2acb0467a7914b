"""The size of a pool whose queues share a fixed number of processes and threads."""

import math
from collections.abc import Mapping, Sequence

from postroom.core.consumer.planning.plan import PoolPlan
from postroom.core.consumer.processes.executor_process import ExecutorProcess
from postroom.core.consumer.queue_state import QueueState

from .size import ExecutorCandidate, PoolSize, mark_preferred, rate_for_spreading


class FixedSize(PoolSize):
    """Divides a fixed number of threads among a pool's queues.

    Each slot of a synchronous handler takes one thread of an executor. Queues with long events never take the pool's
    last free thread.
    """

    def __init__(self, plan: PoolPlan) -> None:
        super().__init__(plan)
        assert plan.threads is not None
        self._threads = plan.threads
        self._capacity = plan.processes * plan.threads
        self._competing_queues: dict[str, QueueState] = {}
        self._free_threads = self._capacity

    def serve(self, queues: Sequence[QueueState], members: Sequence[ExecutorProcess]) -> None:
        super().serve(queues, members)
        self._competing_queues = {queue.name: queue for queue in queues if not queue.declaration.kind.is_async}

    def count_slots(self) -> None:
        # The threads of an executor that is being replaced count against the pool.
        self._free_threads = self._capacity - sum(map(self._count_busy_threads, self._members))

    def competes(self, queue: QueueState) -> bool:
        return queue.name in self._competing_queues

    def count_free_slots(self, queue: QueueState) -> int:
        if self._free_threads <= 0:
            return 0
        if self._capacity == 1 or not queue.has_long_events:
            return self._free_threads
        if all(other.has_long_events for other in self._competing_queues.values()):
            return self._free_threads
        long_slots = 0
        for executor in self._members:
            for name, slots in executor.workload.slots.items():
                if name in self._competing_queues and self._competing_queues[name].has_long_events:
                    long_slots += slots
        return max(0, min(self._free_threads, self._capacity - 1 - long_slots))

    def find_candidates(self, queue: QueueState) -> list[ExecutorCandidate]:
        if not self.competes(queue):  # async handlers stay together
            return super().find_candidates(queue)[: self.bounds(queue).executors]
        candidates = []
        for executor in self._members:
            if executor.accepts_events:
                free_threads = self._threads - self._count_busy_threads(executor)
                candidates.append(rate_for_spreading(executor, queue, free_threads))
        return candidates

    def adjust(self, lag: float, old_job_counts: Mapping[str, int]) -> list[QueueState]:
        """Gives each busy queue the slots that it can expect: those that it holds plus the free ones, or its fair
        share if that is more."""
        self.count_slots()
        busy_queues = [
            queue for queue in self._competing_queues.values() if queue.waiting or self.count_held_slots(queue)
        ]
        for queue in busy_queues:
            fair_share = math.ceil(self._capacity / len(busy_queues))
            expected_slots = max(self.count_held_slots(queue) + self._free_threads, fair_share)
            queue.capacity.resize(min(self.bounds(queue).total, expected_slots), queue.capacity.bottleneck)
        mark_preferred(busy_queues)
        return busy_queues

    def _count_busy_threads(self, executor: ExecutorProcess) -> int:
        return sum([slots for name, slots in executor.workload.slots.items() if name in self._competing_queues])
