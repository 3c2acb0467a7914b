"""Chooses the executors in which the jobs of a queue may start."""

import time
from collections.abc import Mapping
from typing import Final, NamedTuple

from postroom.base.policy import budgets
from postroom.core.consumer.processes.executor_process import ExecutorProcess

from .executor_load import ExecutorLoad
from .profile import QueueProfile
from .resources import Resources
from .size import ExecutorCandidate
from .workload_class import WorkloadClass

MAX_PROCESS_WAIT: Final = 0.5
"""The seconds for which a queue without a slot waits for a new process, before it takes one beside unsuited jobs."""


class _Preference(NamedTuple):
    """Ranks an executor. One that is in use comes first, so that the others stay empty."""

    has_cpu_room: bool = False
    is_in_use: bool = False
    tie_breaker: float = 0.0


class ExecutorChooser:
    """Keeps jobs of one ``WorkloadClass`` together. An executor is *warm* for a queue if it has loaded the queue's
    model, which is any large amount of memory that its jobs leave behind."""

    def __init__(self, loads: Mapping[ExecutorProcess, ExecutorLoad], resources: Resources) -> None:
        self._loads = loads
        self._resources = resources
        self._cores = resources.cores

    def find_candidates(self, profile: QueueProfile, shortage_since: float) -> list[ExecutorCandidate]:
        """Returns the executors that accept the queue's jobs. The pool has lacked one since ``shortage_since``."""
        loads = self._find_usable_loads(profile)
        if self.needs_warm_executor(profile):
            loads = [load for load in loads if load.has_model(profile)]
        candidates = self._find_matching_candidates(profile, loads)
        if any(candidate.free_slots for candidate in candidates) or not self._may_mix_classes(
            profile, shortage_since
        ):
            return candidates
        matching_executors = {candidate.executor for candidate in candidates}
        for load in loads:
            if load.workload_class not in (None, WorkloadClass.EXCLUSIVE) and load.executor not in matching_executors:
                candidates.append(self._rate_executor(load, profile))
        return candidates

    def count_missing_executors(self, profile: QueueProfile, jobs: int, occupied_loads: list[ExecutorLoad]) -> int:
        """Returns how many executors the queue needs besides the occupied ones, to start so many more ``jobs``."""
        if jobs <= 0 or self.needs_warm_executor(profile):
            return 0
        if profile.has_one_executor and profile.account.held_slots:
            return 0
        if profile.workload_class >= WorkloadClass.ALONE:
            return jobs
        matching_loads = [
            load for load in occupied_loads if load.workload_class is profile.workload_class and not load.is_reserved
        ]
        if any(self._rate_executor(load, profile).free_slots for load in matching_loads):
            return 0
        if self._may_spread(profile, matching_loads):
            return 1
        return 0

    def reserve_warm_executors(self, busy_profiles: list[QueueProfile]) -> None:
        """Keeps other jobs out of the warm executors that an exclusive queue needs."""
        exclusive_profiles = [
            profile
            for profile in busy_profiles
            if profile.workload_class is WorkloadClass.EXCLUSIVE and self.needs_warm_executor(profile)
        ]
        for load in self._loads.values():
            load.reserve_for(exclusive_profiles)

    def needs_warm_executor(self, profile: QueueProfile) -> bool:
        """Returns whether the queue's next job must run where its model is, because there is room for it, or no
        memory for another copy."""
        if not profile.model_memory:
            return False
        warm_loads = [load for load in self._find_usable_loads(profile) if load.has_model(profile)]
        tolerated_classes: list[WorkloadClass | None] = [None]  # An empty executor has no class.
        if profile.workload_class is not WorkloadClass.EXCLUSIVE:
            tolerated_classes.append(WorkloadClass.WAITING)
        has_room = any(
            load.workload_class in tolerated_classes and profile.queue.name not in load.slots for load in warm_loads
        )
        if has_room and (profile.workload_class >= WorkloadClass.ALONE or not profile.account.held_slots):
            return True
        cold_loads = [load for load in self._loads.values() if load not in warm_loads]
        pending_copies = sum(1 for load in cold_loads if profile.queue.name in load.slots)
        room = self._resources.available_memory * budgets.MEMORY_SHARES.growth
        return bool(warm_loads) and (1 + pending_copies) * profile.model_memory > room

    def _find_usable_loads(self, profile: QueueProfile) -> list[ExecutorLoad]:
        """Returns the executors that the queue may use, whatever runs there now."""
        loads = [load for load in self._loads.values() if load.executor.accepts_events]
        if profile.workload_class is not WorkloadClass.EXCLUSIVE:
            loads = [load for load in loads if not load.is_reserved]
        return loads

    def _find_matching_candidates(self, profile: QueueProfile, loads: list[ExecutorLoad]) -> list[ExecutorCandidate]:
        """Returns the executors whose jobs are of the queue's class, and the empty ones that it may occupy."""
        empty_loads = [load for load in loads if load.workload_class is None]
        if profile.workload_class >= WorkloadClass.ALONE:
            own_loads = [load for load in loads if load.slots.keys() == {profile.queue.name}]
            # These jobs take the last executors and the others the first, so that each keeps its kind of work.
            candidates = [
                ExecutorCandidate(
                    load.executor, free_slots=1, preference=_Preference(tie_breaker=load.executor.index)
                )
                for load in empty_loads
            ]
            return candidates + [
                ExecutorCandidate(load.executor, free_slots=0, preference=_Preference()) for load in own_loads
            ]
        matching_loads = [load for load in loads if load.workload_class is profile.workload_class]
        if self._may_spread(profile, matching_loads):
            matching_loads += empty_loads
        return [self._rate_executor(load, profile) for load in matching_loads]

    def _may_spread(self, profile: QueueProfile, matching_loads: list[ExecutorLoad]) -> bool:
        """Returns whether jobs that share executors may occupy one more than those that run their class."""
        if len(matching_loads) < self._cores or profile.is_exempt:
            return True
        # Busy queues may hold all connections of these executors' pools.
        return (
            not profile.account.held_slots
            and len(matching_loads) == self._cores
            and not any(load.room_by_pools(profile) for load in matching_loads)
        )

    def _rate_executor(self, load: ExecutorLoad, profile: QueueProfile) -> ExecutorCandidate:
        """Returns a candidate. A tie goes to the busy executor with the least CPU load, or the first empty one."""
        free_slots: float = max(0, profile.ceiling.per_executor - load.slots.get(profile.queue.name, 0))
        cpu_room = load.room_by_cpu(profile)
        if not profile.is_exempt:
            minimum = 0 if profile.account.held_slots else 1
            free_slots = min(free_slots, load.room_by_pools(profile), max(cpu_room, minimum))
        if load.slots:
            preference = _Preference(has_cpu_room=cpu_room > 0, is_in_use=True, tie_breaker=-load.cpu)
        else:
            preference = _Preference(has_cpu_room=cpu_room > 0, tie_breaker=-load.executor.index)
        return ExecutorCandidate(load.executor, int(free_slots), preference)

    def _may_mix_classes(self, profile: QueueProfile, shortage_since: float) -> bool:
        """Returns whether the queue should stop waiting for a process with jobs of its own class."""
        if profile.workload_class is WorkloadClass.EXCLUSIVE:
            return False
        if self.needs_warm_executor(profile):
            return True
        if profile.account.held_slots and not profile.is_exempt:
            return False
        if profile.process_cap.limit <= len(self._loads) or profile.queue.waiting.is_next_urgent:
            return True
        return time.monotonic() - shortage_since > MAX_PROCESS_WAIT
