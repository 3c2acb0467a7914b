"""What the jobs in one executor of an adaptive pool occupy there, and which others fit beside them."""

import math
from collections import Counter
from collections.abc import Callable, Sequence
from typing import Final

from postroom.base.databases.connections import ConnectionPool
from postroom.core.consumer.processes.executor_process import ExecutorProcess

from .profile import QueueProfile
from .usage import UsageMeter
from .workload_class import WorkloadClass

BUSY_SHARE: Final = 0.9
"""The share of a core that the jobs in one process should use. The GIL allows at most one core."""


class ExecutorLoad:
    """The slots that queues hold in one executor, which has these ``pools`` of database connections."""

    def __init__(self, executor: ExecutorProcess, pools: Sequence[ConnectionPool]) -> None:
        self.executor = executor
        self.meter = UsageMeter(executor)
        self.slots: dict[str, int] = {}
        self.is_reserved = False
        """Whether a job that is not thread-safe needs this executor, because its model is here."""
        self.cpu = 0.0
        self.workload_class: WorkloadClass | None = None
        """That of its most demanding queue, or None if it is empty."""
        self._slots_by_class: Counter[WorkloadClass] = Counter()
        self._pools = pools
        self._connections = [0] * len(pools)
        self.kept_connections = [pool.min_size for pool in pools]
        """How many connections each pool keeps open, whether or not jobs are running."""
        self.least_connections = sum(max(1, pool.min_size) for pool in pools)
        """How many another process would keep."""

    def update(self, slots: dict[str, int], profile_of: Callable[[str], QueueProfile]) -> None:
        """Charges the executor and the budgets for these slots instead of the previous ones."""
        if slots == self.slots:
            return
        for name in sorted({name for name, _ in slots.items() ^ self.slots.items()}):
            self._add(profile_of(name), slots.get(name, 0) - self.slots.get(name, 0))
        self.slots = slots.copy()
        self.workload_class = max(+self._slots_by_class, default=None)

    def _add(self, profile: QueueProfile, slots: int) -> None:
        profile.account.hold(slots)
        self.cpu += slots * profile.cpu
        self._slots_by_class[profile.workload_class] += slots
        for index, pool in enumerate(self._pools):
            if _uses(profile, pool):
                self._connections[index] += slots
                kept = min(pool.max_idle, self._connections[index])
                self.kept_connections[index] = max(self.kept_connections[index], kept)

    def has_model(self, profile: QueueProfile) -> bool:
        """Returns whether the queue's jobs have loaded their model here."""
        name = profile.queue.name
        if not profile.model_memory:
            return False
        is_in_backlog = name in self.slots and self.executor.workload.done[name] > 0
        return is_in_backlog or 2 * self.meter.kept_by(name) > profile.model_memory

    def room_by_cpu(self, profile: QueueProfile) -> float:
        """Returns how many more jobs of the queue fit before they would wait for the GIL. One always fits alone."""
        if not profile.cpu:
            return math.inf
        room = math.floor((BUSY_SHARE - self.cpu) / profile.cpu + 1e-6)
        return max(room, 0 if self.slots else 1)

    def room_by_pools(self, profile: QueueProfile) -> float:
        """Returns for how many more jobs of the queue the application's pools have connections."""
        room = math.inf
        for pool, used in zip(self._pools, self._connections, strict=True):
            if _uses(profile, pool):
                room = min(room, pool.enough_for - used)
        return max(0, room)

    def capacity(self, profile: QueueProfile) -> float:
        """Returns how many jobs of the queue the pools could serve if no other used them."""
        return min((pool.enough_for for pool in self._pools if _uses(profile, pool)), default=math.inf)


def _uses(profile: QueueProfile, pool: ConnectionPool) -> bool:
    return profile.uses_database and (pool.for_async if profile.is_async else pool.for_plain)
