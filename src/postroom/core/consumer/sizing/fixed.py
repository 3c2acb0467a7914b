"""The size of a pool whose queues share a fixed number of processes and threads."""

import math
from collections.abc import Mapping, Sequence

from postroom.core.consumer.planning.plan import PoolPlan
from postroom.core.consumer.processes.executor_process import ExecutorProcess
from postroom.core.consumer.queue_state import QueueState

from .size import ExecutorCandidate, PoolSize, mark_preferred, spread


class FixedSize(PoolSize):
    """Each slot of a synchronous handler takes one of the ``threads`` of an executor. Queues with long events
    never take the pool's last free thread."""

    def __init__(self, plan: PoolPlan) -> None:
        super().__init__(plan)
        assert plan.threads is not None
        self._threads = plan.threads
        self._capacity = plan.processes * plan.threads
        self._competing: dict[str, QueueState] = {}
        self._free = self._capacity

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
        return [spread(executor, queue, self._threads - self._busy_threads(executor)) for executor in able]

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
