"""The size of a pool that follows its jobs.

A queue gets a slot if three things allow it:

1. Its own limit, which ``base/policy/concurrency.py`` raises for as long as that does not slow its jobs down.
2. The budgets of ``base/policy/budgets.py``, which all queues share.
3. An executor whose jobs are of its ``WorkloadClass``. If there is none, the pool starts one.
"""

import time
from collections.abc import Mapping, Sequence

from postroom.base.databases.connections import ConnectionPool
from postroom.base.policy.budgets import SlotPurpose
from postroom.base.wire import headers as h
from postroom.core.consumer.planning.plan import ConcurrencyBounds, PoolPlan
from postroom.core.consumer.processes.executor_process import ExecutorProcess
from postroom.core.consumer.queue_state import QueueState
from postroom.core.executor.protocol import ConnectionCount, Done, Failed, QueueDeclaration
from postroom.core.queues.options import HandlerKind

from .caps import PoolCaps
from .executor_choice import ExecutorChooser
from .executor_load import ExecutorLoad
from .forecast import SlotForecast
from .pool_budgets import PoolBudgets
from .pool_meter import PoolMeter
from .profile import QueueProfile, QueueProfiles
from .reserve import Bookings, ReserveDelays
from .resources import Resources
from .scaling import ProcessScaler
from .size import ExecutorCandidate, PoolSize, mark_preferred
from .workload_class import WorkloadClass


class AdaptiveSize(PoolSize):
    """Sizes a pool by measuring its jobs, beginning with one executor.

    Jobs that declare no size get as many slots as help them. Other queues keep the size that they declare, and are
    charged to the same budgets.
    """

    yields_after = 3.0  # with many queues, a turn takes seconds to come in every worker

    def __init__(self, plan: PoolPlan, resources: Resources) -> None:
        super().__init__(plan)
        self._resources = resources
        self._loads: dict[ExecutorProcess, ExecutorLoad] = {}  # Only this class adds and removes executors.
        self._profiles = QueueProfiles(self._create_profile)
        self._meter = PoolMeter(self._loads, self._profiles, resources)
        self._budgets = PoolBudgets(resources.cores)
        self._reserve_delays = ReserveDelays()
        self._bookings = Bookings()
        self._forecast = SlotForecast(self._profiles)
        self._chooser = ExecutorChooser(self._loads, resources)
        self._scaler = ProcessScaler(self._loads, self._chooser, resources.cores)
        self._has_adjusted = False

    # What follows from the plan

    def _is_elastic(self, name: str) -> bool:
        return self.plan.queues[name].is_elastic

    def may_exhaust(self, queue: QueueDeclaration, pool: ConnectionPool) -> bool:
        """Only a queue that declares several slots may. The others stay within the pool by themselves."""
        is_sized = not self._is_elastic(queue.name) and self.ceiling(queue).total > 1
        return is_sized and super().may_exhaust(queue, pool)

    def serve(self, queues: Sequence[QueueState], members: Sequence[ExecutorProcess]) -> None:
        super().serve(queues, members)
        self._profiles.serve(queues)

    # What the dispatcher asks

    def count_slots(self) -> None:
        for executor, load in self._loads.items():
            load.update(executor.workload.slots, self._profiles.activate)
        self._bookings.cancel_if_served()

    def bounds(self, queue: QueueState) -> ConcurrencyBounds:
        profile = self._profiles.activate(queue.name)
        ceiling = profile.ceiling
        per_executor = 1 if profile.workload_class >= WorkloadClass.ALONE else ceiling.per_executor
        if not profile.is_elastic:
            return ConcurrencyBounds(ceiling.executors, per_executor, ceiling.total)
        total = min(profile.cap.limit, profile.concurrency.slots(time.monotonic()))
        if queue.declaration.max_concurrency is not None:
            # It also holds through a reload. The first adjustment counts the jobs that still run the old code.
            if self._has_adjusted:
                total = max(0, min(total, ceiling.total - queue.capacity.with_old_code))
            else:
                total = 0
        return ConcurrencyBounds(ceiling.executors, per_executor, total)

    def count_held_slots(self, queue: QueueState) -> int:
        profile = self._profiles.all.get(queue.name)
        return 0 if profile is None else profile.account.held_slots

    def competes(self, queue: QueueState) -> bool:
        return self._is_elastic(queue.name) or self._ceilings[queue.name].total == 1

    def count_free_slots(self, queue: QueueState) -> int:
        profile = self._profiles.activate(queue.name)
        room = profile.account.room(SlotPurpose.GROWTH)
        if self.has_room_for(queue):
            return int(max(1, min(room, profile.ceiling.total)))
        return int(min(0, max(room, 1 - profile.account.held_slots)))  # no queue gives up its last slot

    def has_room_for(self, queue: QueueState) -> bool:
        profile = self._profiles.activate(queue.name)
        if profile.account.held_slots:
            purpose = SlotPurpose.GROWTH
        elif queue.declaration.dedicated or queue.declaration.policy.is_scheduler:
            return True
        elif not self._reserve_delays.may_use_reserve(profile):
            purpose = SlotPurpose.GROWTH
        else:
            purpose = SlotPurpose.LONG if profile.account.is_long else SlotPurpose.FIRST
        if profile.account.fits(purpose):
            return True
        return (
            queue.waiting.is_next_urgent
            and profile.account.fits(SlotPurpose.URGENT)
            and not self._runs_urgent_job(queue)
        )

    def makes_room(self, queue: QueueState, slots: int, other: QueueState) -> bool:
        account = self._profiles.activate(queue.name).account
        slots = min(slots, account.held_slots)
        account.hold(-slots)
        has_room = self.has_room_for(other)
        account.hold(slots)
        return has_room

    def _runs_urgent_job(self, queue: QueueState) -> bool:
        for executor in self._loads:
            for event in executor.workload.events.values():
                if event.delivery.queue == queue.name and h.urgent(event.delivery.message.headers):
                    return True
        return False

    def recent_time(self, queue: QueueState) -> float:
        return self._profiles.activate(queue.name).recent_time(time.monotonic())

    def find_candidates(self, queue: QueueState) -> list[ExecutorCandidate]:
        profile = self._profiles.activate(queue.name)
        return self._chooser.find_candidates(profile, self._scaler.shortage_since)

    def is_exclusive(self, queue: QueueState) -> bool:
        return queue.capacity.needs_own_process or self.plan.queues[queue.name].is_exclusive

    # What the pool reports

    @property
    def needs_checks(self) -> bool:
        return bool(self._profiles.active) or self.processes > 1 or bool(self._forecast.queues_with_old_code)

    def isolate(self, queue: QueueState) -> bool:
        if queue.declaration.kind is not HandlerKind.FUNCTION:
            return False
        queue.capacity.note_not_thread_safe()
        self._recharge_slots([self._profiles.activate(queue.name)], time.monotonic())
        return True

    def note_ready(self, executor: ExecutorProcess, pools: Sequence[ConnectionPool]) -> None:
        self._loads[executor] = ExecutorLoad(executor, pools)
        self._scaler.record_ready_executor()
        self._resources.note_ready(executor)

    def note_database_use(self, queue: QueueState) -> None:
        self._profiles.activate(queue.name).measurements.note_database_use()

    def record_connection_count(self, count: ConnectionCount) -> None:
        self._resources.record_connection_count(count)

    def record_outcome(self, queue: QueueState, outcome: Done | Failed) -> None:
        if queue.name in self._ceilings:
            self._profiles.activate(queue.name).record_outcome(outcome)

    def note_exit(self, executor: ExecutorProcess) -> None:
        """Makes the queues that had several jobs in a crashed executor start over, because it may have run out of
        memory."""
        load = self._loads.pop(executor, None)
        if load is None:
            return
        for name, slots in load.slots.items():
            if slots > 1 and not executor.killed:
                profile = self._profiles.activate(name)
                profile.concurrency.fall_back(time.monotonic())
                profile.measurements.forget_proof()
        load.update({}, self._profiles.activate)

    def stop(self) -> None:
        for load in self._loads.values():
            job_sizes = {name: self._resources.job_size(self._profiles.activate(name)) for name in load.slots}
            self._resources.old_jobs.add(load.executor, load.meter.baseline, job_sizes)
            load.update({}, self._profiles.activate)
        self._loads.clear()
        self._bookings.cancel()
        self._meter.stop()

    # Ten times a second

    def adjust(self, lag: float, old_job_counts: Mapping[str, int]) -> list[QueueState]:
        self._has_adjusted = True
        now = time.monotonic()
        self.count_slots()
        self._budgets.update_thread_limits(lag)
        if now >= self._meter.due_at:
            cpu_time = time.thread_time()
            self._meter.measure(now)
            self._recharge_slots(list(self._profiles.active.values()), now)
            self._meter.schedule_next(now, cpu_seconds=time.thread_time() - cpu_time)
        self._budgets.update_core_limits()

        busy_profiles = self._profiles.mark_busy(now)
        self._reserve_delays.update(busy_profiles)
        self._update_booking(now)
        ready_executor = next((executor for executor in self._loads if executor.accepts_events), None)
        if ready_executor is not None:
            self._resources.count_connections(ready_executor, busy_profiles)

        self._chooser.reserve_warm_executors(busy_profiles)
        startable_jobs = {profile: self._count_startable_jobs(profile) for profile in busy_profiles}
        ready_count = sum(1 for executor in self._members if executor.accepts_events)
        self.processes = self._scaler.choose_count(
            now, startable_jobs, current_count=self.processes, ready_count=ready_count
        )

        changed_queues = mark_preferred([profile.queue for profile in busy_profiles if self.competes(profile.queue)])
        changed_queues += self._forecast.assign_slots(busy_profiles, now)
        changed_queues += self._forecast.count_old_code(old_job_counts)
        self._profiles.deactivate_idle(now)
        return changed_queues

    def _update_booking(self, now: float) -> None:
        """Notes which queues wait for their first slot, and has room booked for the one that has waited longest."""
        profiles = self._profiles.active.values()
        for profile in profiles:
            if self._needs_booking(profile):
                profile.account.keep_waiting(now)
            else:
                profile.account.stop_waiting()
        self._bookings.update([profile.account for profile in profiles], now)

    def _needs_booking(self, profile: QueueProfile) -> bool:
        """Returns whether the budgets refuse the queue its first slot. A queue keeps its booking when it has got
        room, because its job may still have to wait for a process."""
        if not profile.queue.waiting or profile.account.held_slots or profile.is_exempt:
            return False
        if not self._reserve_delays.may_use_reserve(profile):
            return False
        return self._bookings.is_booked(profile.account) or not self.has_room_for(profile.queue)

    def _count_startable_jobs(self, profile: QueueProfile) -> int:
        """Returns how many waiting jobs of the queue could start if there were executors for them."""
        queue = profile.queue
        jobs = min(len(queue.waiting), self.bounds(queue).total - profile.account.held_slots)
        if queue.gate.delays_starts or queue.is_batch:
            jobs = min(jobs, 1)
        if jobs > 0 and not profile.is_exempt:
            jobs = min(jobs, self.count_free_slots(queue))
        return jobs

    # What a queue's slots cost

    def _create_profile(self, queue: QueueState) -> QueueProfile:
        profile = QueueProfile(queue, self.plan.queues[queue.name])
        self._update_costs_and_caps([profile], time.monotonic())
        return profile

    def _recharge_slots(self, profiles: list[QueueProfile], now: float) -> None:
        """Refunds all slots, updates what those of these queues cost, and charges them again."""
        for load in self._loads.values():
            load.update({}, self._profiles.activate)
        self._update_costs_and_caps(profiles, now)
        self.count_slots()

    def _update_costs_and_caps(self, profiles: list[QueueProfile], now: float) -> None:
        caps = PoolCaps(
            self._loads.values(), self._resources, processes=self.processes, process_size=self._meter.process_size
        )
        for profile in profiles:
            profile.classify(
                now,
                is_exclusive=self.is_exclusive(profile.queue),
                uses_database=self._resources.uses_database(profile),
                model_memory=self._meter.find_model_memory(profile.queue.name),
            )
            profile.change_charges(self._resources.charges(profile) + self._budgets.charges(profile))
            process_cap = caps.find_process_cap(profile)
            profile.limit_to(processes=process_cap, slots=caps.find_slot_cap(profile, process_cap))
