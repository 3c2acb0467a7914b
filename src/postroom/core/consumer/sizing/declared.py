"""The size of a pool in which each queue gets what it declares."""

from postroom.base.policy.report import Bottleneck
from postroom.core.executor.protocol import QueueDeclaration

from .size import Bounds, PoolSize, declared_bounds, is_elastic


class DeclaredSize(PoolSize):
    """Each queue has its ``concurrency`` in each of its ``processes``, whatever the other queues do."""

    def ceiling(self, queue: QueueDeclaration) -> Bounds:
        return declared_bounds(queue, self.processes)

    def first_bottleneck(self, queue: QueueDeclaration) -> Bottleneck:
        if is_elastic(queue) and not self.is_worker:
            return Bottleneck.PROCESS_QUEUE
        return Bottleneck.DECLARED
