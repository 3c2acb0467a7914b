"""What the jobs in one executor of an adaptive pool occupy there, and which others fit beside them."""

import math
from collections import Counter
from collections.abc import Callable, Sequence
from typing import Final

from postroom.base.databases.connections import ConnectionPool
from postroom.base.policy.budgets import ROUNDING_TOLERANCE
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
        """The class of its most demanding queue, or None if it is empty."""
        self._slots_by_class: Counter[WorkloadClass] = Counter()
        self._pools = pools
        self._connections = [0] * len(pools)
        self.kept_connections = [pool.min_size for pool in pools]
        """How many connections each pool keeps open, whether or not jobs are running."""
        self.least_connections = sum(max(1, pool.min_size) for pool in pools)
        """How many connections another process would keep open."""

    def update(self, slots: dict[str, int], get_profile: Callable[[str], QueueProfile]) -> None:
        """Charges the executor and the budgets for these slots instead of the previous ones."""
        if slots == self.slots:
            return
        changed_names = {name for name, _ in slots.items() ^ self.slots.items()}
        for name in sorted(changed_names):
            self._add_slots(get_profile(name), slots.get(name, 0) - self.slots.get(name, 0))
        self.slots = slots.copy()
        present_classes = +self._slots_by_class  # The unary plus drops the counts that are zero.
        self.workload_class = max(present_classes, default=None)

    def _add_slots(self, profile: QueueProfile, slots: int) -> None:
        profile.account.hold(slots)
        self.cpu += slots * profile.cpu
        self._slots_by_class[profile.workload_class] += slots
        for index, pool in enumerate(self._pools):
            if _uses_pool(profile, pool):
                self._connections[index] += slots
                idle_connections = min(pool.max_idle, self._connections[index])
                self.kept_connections[index] = max(self.kept_connections[index], idle_connections)

    def reserve_for(self, profiles: list[QueueProfile]) -> None:
        """Keeps other jobs out of this executor if it has the model of one of these queues, and otherwise lets them
        in again."""
        self.is_reserved = any(map(self.has_model, profiles))

    def has_model(self, profile: QueueProfile) -> bool:
        """Returns whether the queue's jobs have loaded their model here."""
        name = profile.queue.name
        if not profile.model_memory:
            return False
        is_in_backlog = name in self.slots and self.executor.workload.finished_counts[name] > 0
        return is_in_backlog or 2 * self.meter.kept_by(name) > profile.model_memory

    def room_by_cpu(self, profile: QueueProfile) -> float:
        """Returns how many more jobs of the queue fit before they would wait for the GIL. One always fits alone."""
        if not profile.cpu:
            return math.inf
        room = math.floor((BUSY_SHARE - self.cpu) / profile.cpu + ROUNDING_TOLERANCE)
        minimum = 0 if self.slots else 1
        return max(room, minimum)

    def room_by_pools(self, profile: QueueProfile) -> float:
        """Returns for how many more jobs of the queue the application's pools have connections."""
        room = math.inf
        for pool, used_connections in zip(self._pools, self._connections, strict=True):
            if _uses_pool(profile, pool):
                room = min(room, pool.enough_for - used_connections)
        return max(0, room)

    def capacity(self, profile: QueueProfile) -> float:
        """Returns how many jobs of the queue the pools could serve if no other used them."""
        return min((pool.enough_for for pool in self._pools if _uses_pool(profile, pool)), default=math.inf)


def _uses_pool(profile: QueueProfile, pool: ConnectionPool) -> bool:
    if not profile.uses_database:
        return False
    if profile.is_async:
        return pool.for_async
    return pool.for_plain
