"""The most executors and slots that a queue could use if it had the worker to itself."""

import math
from collections.abc import Collection
from operator import attrgetter

from postroom.base.policy.budgets import ROUNDING_TOLERANCE
from postroom.base.policy.report import Bottleneck

from .executor_load import BUSY_SHARE, ExecutorLoad
from .profile import Cap, QueueProfile
from .resources import Resources
from .workload_class import WorkloadClass


class PoolCaps:
    """Computes caps from a snapshot of a pool, which has so many ``processes`` of ``process_size`` bytes each."""

    def __init__(
        self, loads: Collection[ExecutorLoad], resources: Resources, *, processes: int, process_size: int
    ) -> None:
        self._loads = loads
        self._resources = resources
        self._processes = processes
        self._process_size = process_size
        self._has_exclusive_jobs = any(
            load.workload_class is WorkloadClass.EXCLUSIVE or load.is_reserved for load in loads
        )
        self._room_by_connections = math.inf  # in further executors
        connections_per_process = max((load.least_connections for load in loads), default=0)
        if connections_per_process:
            self._room_by_connections = resources.spare_connections / connections_per_process

    def find_process_cap(self, profile: QueueProfile) -> Cap:
        """Returns how many executors the pool can afford for this queue, and why no more. A job that is not
        thread-safe always gets a second one, because it and the other jobs would otherwise shut each other out."""
        room = self._resources.available_memory / max(1, 2 * self._process_size + profile.model_memory)
        bottleneck = Bottleneck.MEMORY
        is_charged = profile.uses_database and not profile.is_exempt
        if is_charged and self._room_by_connections < room:
            room = self._room_by_connections
            bottleneck = Bottleneck.CONNECTIONS
        minimum = 1
        if self._has_exclusive_jobs or profile.workload_class is WorkloadClass.EXCLUSIVE:
            minimum = 2
        further_processes = int(min(max(0, room), profile.ceiling.total))
        return Cap(max(minimum, self._processes + further_processes), bottleneck)

    def find_slot_cap(self, profile: QueueProfile, process_cap: Cap) -> Cap:
        """Returns the lowest cap on the queue's slots, if the pool can afford ``process_cap`` executors for it."""
        caps = self._resources.caps(profile) + self._list_slot_caps(profile, process_cap)
        return min(caps, key=attrgetter("limit"))

    def _list_slot_caps(self, profile: QueueProfile, process_cap: Cap) -> list[Cap]:
        """Returns how many jobs of the queue the pool's processes could hold, for each reason."""
        if not profile.measurements.is_measured:
            return [Cap(1, Bottleneck.STARTING)]
        if profile.workload_class >= WorkloadClass.ALONE:
            return [process_cap]
        cores = 1 if profile.has_one_executor else self._resources.cores
        process_cap = min(Cap(cores, Bottleneck.CORES), process_cap, key=attrgetter("limit"))
        caps = [Cap(profile.ceiling.total, Bottleneck.CEILING)]
        if profile.cpu:
            jobs_per_process = max(1, int(BUSY_SHARE / profile.cpu + ROUNDING_TOLERANCE))
            caps.append(Cap(jobs_per_process * process_cap.limit, process_cap.bottleneck))
        connections = min((load.capacity(profile) for load in self._loads), default=math.inf)
        if connections < math.inf:
            caps.append(Cap(int(connections) * process_cap.limit, Bottleneck.CONNECTION_POOL))
        return caps
