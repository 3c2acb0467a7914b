"""The size of a pool of ``postroom worker``, which follows its jobs.

A queue gets a slot if three things allow it:

1. Its own limit, which ``base/policy/concurrency.py`` raises for as long as that does not slow its jobs down.
2. The budgets of ``base/policy/budgets.py``, which all queues share.
3. An executor whose jobs are fit ``Company`` for it. If there is none, the pool starts one.
"""

import math
import time
from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from operator import attrgetter, itemgetter
from typing import Final

from postroom.base.databases.connections import ConnectionPool
from postroom.base.policy import budgets
from postroom.base.policy.budgets import Budget, Claim
from postroom.base.policy.job_priority import reserve_delay
from postroom.base.policy.report import Bottleneck
from postroom.base.system import container
from postroom.base.wire import headers as h
from postroom.core.consumer.processes.executor_process import ExecutorProcess
from postroom.core.consumer.queue_state import QueueState
from postroom.core.executor.protocol import ConnectionCount, Done, Failed, QueueDeclaration
from postroom.core.queues.options import HandlerKind

from .executor_load import BUSY_SHARE, ExecutorLoad
from .profile import Charge, Company, QueueProfile
from .resources import Resources
from .size import Bounds, Place, PoolSize, declared_bounds, is_elastic, mark_preferred
from .usage import Usage

ACTIVE_SECONDS: Final = 10.0
"""How long a queue keeps its slots after it has last used one."""
SHRINK_SECONDS: Final = 1.0
"""How long a queue keeps slots that it can no longer expect, because each change is a request to the broker."""
IDLE_SECONDS: Final = 60.0
"""After so many seconds, a process that was not needed is released."""
PATIENCE: Final = 0.5
"""How long a queue without a slot waits for a new process, before it takes a slot beside unfit company. After as long
a wait for the budgets, it may book room in them."""
MAX_BOOKING: Final = 3.0
MEASURING_SHARE: Final = 0.03
MAX_PAUSE: Final = 0.5
"""With many busy queues, measurements pause so that they take only that share of a core, up to so many seconds."""
MIN_CORES: Final = 0.1
"""Jobs that use less of a core are not charged for it."""


class AdaptiveSize(PoolSize):
    """Begins with one executor. Jobs that declare no size get as many slots as help them. Other queues keep the size
    that they declare, and are charged to the same budgets."""

    threads: int
    yields_after = 3.0  # with many queues, a turn takes seconds to come in every worker
    is_adaptive = True

    def __init__(self, queues: Sequence[QueueDeclaration], resources: Resources) -> None:
        super().__init__(1, is_worker=True)
        self._resources = resources
        self._cores = resources.cores
        declared = [self.ceiling(queue).total for queue in queues if not is_elastic(queue)]
        self.threads = int(budgets.THREADS.urgent) + sum(total for total in declared if total > 1)
        self._most_threads = budgets.most_threads(container.max_threads())
        self._thread_budget = Budget(Bottleneck.THREADS, self._most_threads)
        self._task_budget = Budget(Bottleneck.THREADS, budgets.TASKS)
        self._process_budget = Budget(Bottleneck.PROCESSES, budgets.process_limits(self._cores))
        self._core_budget = Budget(Bottleneck.CORES, budgets.core_limits(self._cores, 0), is_shareable=True)
        self._known: dict[str, QueueState] = {}  # including queues that have moved to another pool
        self._profiles: dict[str, QueueProfile] = {}
        self._active: dict[str, QueueProfile] = {}
        self._loads: dict[ExecutorProcess, ExecutorLoad] = {}
        self._with_old_code: set[str] = set()
        self._shrinking_since: dict[str, float] = {}
        self._measured_at = time.monotonic()
        self._measure_at = 0.0  # the earliest time of the next measurement
        self._needed_at = time.monotonic()  # when all processes were last needed
        self._short_since = math.inf  # since when the pool has lacked an executor
        self._grown_at = math.inf  # when it asked for the executors that are starting
        self._start_seconds = 0.0  # how long an executor takes to start
        self._process_size = 0  # the bytes of an executor without jobs
        self._booked: QueueProfile | None = None
        self._booked_at = 0.0

    # What follows from the declarations

    def ceiling(self, queue: QueueDeclaration) -> Bounds:
        if not is_elastic(queue):
            return declared_bounds(queue, queue.processes or 1)
        total = queue.max_concurrency or self._resources.max_concurrency
        per_executor = min(total, queue.recycle_events or total) if queue.thread_safe else 1
        return Bounds(self._cores, per_executor, total)

    def first_bottleneck(self, queue: QueueDeclaration) -> Bottleneck:
        return Bottleneck.STARTING if is_elastic(queue) else Bottleneck.DECLARED

    def at_once(self, queues: Sequence[QueueDeclaration], pool: ConnectionPool) -> int:
        """Counts only the queues that declare several slots. The others stay within the pool by themselves."""
        declared = [queue for queue in queues if not is_elastic(queue) and self.ceiling(queue).total > 1]
        return super().at_once(declared, pool)

    def serve(self, queues: Sequence[QueueState], members: Sequence[ExecutorProcess]) -> None:
        super().serve(queues, members)
        for queue in queues:
            self._known[queue.name] = queue
            if is_elastic(queue.declaration):
                queue.capacity.slots = 1
                queue.capacity.has_reserve = True
        self._active = {name: profile for name, profile in self._active.items() if name in self._ceilings}

    # What the dispatcher asks

    def count_slots(self) -> None:
        for executor, load in self._loads.items():
            load.update(executor.workload.slots, self._profile)
        if self._booked is not None and self._booked.held:
            self._cancel_booking()

    def bounds(self, queue: QueueState) -> Bounds:
        profile = self._profile(queue.name)
        ceiling = profile.ceiling
        per_executor = 1 if profile.company >= Company.ALONE else ceiling.per_executor
        if not profile.adapts:
            return Bounds(ceiling.executors, per_executor, ceiling.total)
        total = min(profile.cap[0], profile.rule.slots(time.monotonic()))
        if queue.declaration.max_concurrency is not None:
            # It also holds through a reload. The first adjustment counts the jobs that still run the old code.
            room = ceiling.total - queue.capacity.with_old_code if self._measure_at else 0
            total = max(0, min(total, room))
        return Bounds(ceiling.executors, per_executor, total)

    def held(self, queue: QueueState) -> int:
        profile = self._profiles.get(queue.name)
        return 0 if profile is None else profile.held

    def competes(self, queue: QueueState) -> bool:
        return is_elastic(queue.declaration) or self._ceilings[queue.name].total == 1

    def free_for(self, queue: QueueState) -> int:
        profile = self._profile(queue.name)
        room = profile.room(Claim.GROWTH)
        if self.has_room_for(queue):
            return int(max(1, min(room, profile.ceiling.total)))
        return int(min(0, max(room, 1 - profile.held)))  # no queue gives up its last slot

    def has_room_for(self, queue: QueueState) -> bool:
        profile = self._profile(queue.name)
        if profile.held:
            claim = Claim.GROWTH
        elif queue.declaration.dedicated:
            return True
        elif not profile.may_use_reserve:
            claim = Claim.GROWTH
        else:
            claim = Claim.LONG if profile.is_long else Claim.FIRST
        if profile.fits(claim):
            return True
        return _next_is_urgent(queue) and profile.fits(Claim.URGENT) and not self._runs_urgent_job(queue)

    def _runs_urgent_job(self, queue: QueueState) -> bool:
        deliveries = (event.delivery for executor in self._loads for event in executor.workload.events.values())
        return any(delivery.queue == queue.name and h.urgent(delivery.message.headers) for delivery in deliveries)

    def recent_time(self, queue: QueueState) -> float:
        return self._profile(queue.name).recent_time(time.monotonic())

    def places(self, queue: QueueState) -> list[Place]:
        profile = self._profile(queue.name)
        loads = self._open_loads(profile)
        places = self._fit_places(profile, loads)
        if any(place.free for place in places) or not self._is_impatient(profile):
            return places
        unfit = [load for load in loads if load.company not in (None, Company.EXCLUSIVE)]
        fit = {place.executor for place in places}
        return places + [self._place_in(load, profile) for load in unfit if load.executor not in fit]

    def _open_loads(self, profile: QueueProfile) -> list[ExecutorLoad]:
        """Returns the executors that the queue may use, whatever runs there now."""
        loads = [load for load in self._loads.values() if load.executor.accepts_events]
        if profile.company is not Company.EXCLUSIVE:
            loads = [load for load in loads if not load.is_reserved]
        if self._must_return(profile):
            return [load for load in loads if load.has_model(profile)]
        return loads

    def _must_return(self, profile: QueueProfile) -> bool:
        """Returns whether the queue's next job must run where its model is, because there is room for it, or no
        memory for another copy."""
        if not profile.model_memory:
            return False
        homes = [load for load in self._loads.values() if load.executor.accepts_events and load.has_model(profile)]
        if profile.company is not Company.EXCLUSIVE:
            homes = [load for load in homes if not load.is_reserved]
        tolerable = (None,) if profile.company is Company.EXCLUSIVE else (None, Company.WAITING)
        has_room = any(load.company in tolerable and profile.queue.name not in load.slots for load in homes)
        if has_room and (profile.company >= Company.ALONE or not profile.held):
            return True
        loading = sum(profile.queue.name in load.slots and load not in homes for load in self._loads.values())
        room = self._resources.available_memory * budgets.MEMORY_SHARES.growth
        return bool(homes) and (1 + loading) * profile.model_memory > room

    def _fit_places(self, profile: QueueProfile, loads: list[ExecutorLoad]) -> list[Place]:
        """Returns the executors whose jobs are fit company for the queue, and the empty ones that it may occupy."""
        empty = [load for load in loads if load.company is None]
        if profile.company >= Company.ALONE:
            own = [load for load in loads if load.slots.keys() == {profile.queue.name}]
            # These jobs take the last executors and the others the first, so that each keeps its kind of work.
            places = [Place(load.executor, 1, (load.executor.index,)) for load in empty]
            return places + [Place(load.executor, 0, (0,)) for load in own]
        fit = [load for load in loads if load.company is profile.company]
        if self._may_spread(profile, fit):
            fit += empty
        return [self._place_in(load, profile) for load in fit]

    def _may_spread(self, profile: QueueProfile, fit: list[ExecutorLoad]) -> bool:
        """Returns whether jobs that share executors may occupy one more than those that are ``fit`` for them."""
        if len(fit) < self._cores or profile.is_exempt:
            return True
        # Busy queues may hold all connections of these executors' pools.
        return not profile.held and len(fit) == self._cores and not any(load.room_by_pools(profile) for load in fit)

    def _place_in(self, load: ExecutorLoad, profile: QueueProfile) -> Place:
        """Returns a place that is preferred if the GIL has room, then if the executor is in use, so that others stay
        empty, and then if it is little used."""
        free: float = max(0, profile.ceiling.per_executor - load.slots.get(profile.queue.name, 0))
        by_cpu = load.room_by_cpu(profile)
        if not profile.is_exempt:
            least = 0 if profile.held else 1
            free = min(free, load.room_by_pools(profile), max(by_cpu, least))
        usage = load.cpu if load.slots else load.executor.index
        return Place(load.executor, int(free), (by_cpu > 0, bool(load.slots), -usage))

    def _is_impatient(self, profile: QueueProfile) -> bool:
        """Returns whether the queue should stop waiting for a process with fit company."""
        if profile.company is Company.EXCLUSIVE:
            return False
        if self._must_return(profile):
            return True
        if profile.held and not profile.is_exempt:
            return False
        if profile.process_cap[0] <= len(self._loads) or _next_is_urgent(profile.queue):
            return True
        return time.monotonic() - self._short_since > PATIENCE

    def is_exclusive(self, queue: QueueState) -> bool:
        return queue.capacity.needs_own_process or not queue.declaration.thread_safe

    # What the pool reports

    @property
    def needs_checks(self) -> bool:
        return bool(self._active) or self.processes > 1 or bool(self._with_old_code)

    def isolate(self, queue: QueueState) -> bool:
        if queue.declaration.kind is not HandlerKind.FUNCTION:
            return False
        queue.capacity.needs_own_process = True
        self._revise_terms([self._profile(queue.name)], time.monotonic())
        return True

    def became_ready(self, executor: ExecutorProcess, pools: Sequence[ConnectionPool]) -> None:
        self._loads[executor] = ExecutorLoad(executor, pools)
        self._short_since = math.inf
        if self._grown_at < math.inf:
            self._start_seconds = time.monotonic() - self._grown_at
            self._grown_at = math.inf
        self._resources.became_ready(executor)

    def used_database(self, queue: QueueState) -> None:
        self._profile(queue.name).has_connected = True

    def counted(self, count: ConnectionCount) -> None:
        self._resources.counted(count)

    def finished(self, queue: QueueState, outcome: Done | Failed) -> None:
        if queue.name in self._ceilings:
            self._profile(queue.name).finished(outcome)

    def died(self, executor: ExecutorProcess) -> None:
        """Makes the queues that had several jobs in a crashed executor start over, because it may have run out of
        memory."""
        load = self._loads.pop(executor, None)
        if load is None:
            return
        crashed = [] if executor.killed else [name for name, slots in load.slots.items() if slots > 1]
        for profile in map(self._profile, crashed):
            profile.rule.fall_back(time.monotonic())
            profile.proven_slots = 0.0
            profile.proven_seconds = 0.0
        load.update({}, self._profile)

    def stop(self) -> None:
        for load in self._loads.values():
            job_sizes = {name: self._resources.job_size(self._profile(name)) for name in load.slots}
            self._resources.old_jobs.add(load.executor, load.meter.baseline, job_sizes)
            load.update({}, self._profile)
        self._loads.clear()
        self._cancel_booking()
        self._resources.forget(self)

    def _profile(self, name: str) -> QueueProfile:
        """Returns the queue's profile, which is active from now on if this pool serves the queue."""
        profile = self._active.get(name)
        if profile is not None:
            return profile
        profile = self._profiles.get(name)
        if profile is None:
            queue = self._known[name]
            profile = self._profiles[name] = QueueProfile(queue, self.ceiling(queue.declaration))
            self._set_terms(profile, time.monotonic())
        if name in self._ceilings:
            profile.active_at = time.monotonic()
            self._active[name] = profile
        return profile

    # Ten times a second

    def adjust(self, lag: float, with_old_code: Mapping[str, int]) -> list[QueueState]:
        now = time.monotonic()
        self.count_slots()
        threads = self._thread_budget
        threads.limits = budgets.thread_limits(
            self._most_threads, threads.limits, threads.used, threads.used_by_long, lag
        )
        if now >= self._measure_at:
            cpu_time = time.thread_time()
            self._measure(now)
            self._revise_terms(list(self._active.values()), now)
            self._measure_at = now + min(MAX_PAUSE, (time.thread_time() - cpu_time) / MEASURING_SHARE)
        self._core_budget.limits = budgets.core_limits(self._cores, self._core_budget.used_by_long)
        busy = [profile for profile in self._active.values() if profile.held or profile.queue.waiting]
        self._delay_outranked(busy)
        self._book(now)
        if counter := next((executor for executor in self._loads if executor.accepts_events), None):
            self._resources.count_connections(counter, busy)
        self._reserve_models(busy)
        self._set_processes(now, busy)
        changed = self._assign_slots(busy, now)
        return changed + self._count_old_code(with_old_code)

    def _count_old_code(self, with_old_code: Mapping[str, int]) -> list[QueueState]:
        """Tells the queues how many of their events other pools hold, and returns those where that has changed."""
        changed = []
        names = sorted(name for name in self._with_old_code.union(with_old_code) if name in self._ceilings)
        for name in names:
            queue = self._known[name]
            old = with_old_code.get(name, 0)
            if old != queue.capacity.with_old_code and queue.capacity.has_reserve:
                queue.capacity.with_old_code = old
                changed.append(queue)
        self._with_old_code = {name for name in names if self._known[name].capacity.with_old_code}
        return changed

    def _measure(self, now: float) -> None:
        interval = min(1.0, now - self._measured_at)
        self._measured_at = now
        usages: defaultdict[str, Usage] = defaultdict(Usage)
        negligible = self._resources.small_memory / 10
        small = {name for name, each in self._active.items() if each.has_ended and each.most_memory < negligible}
        for load in self._loads.values():
            load.meter.measure(usages, small)
        for name, profile in self._active.items():
            profile.measured(now, interval, usages[name])
        loads = self._loads.values()
        self._process_size = max((load.meter.resting_size for load in loads), default=0)
        used_memory = sum(load.meter.used_memory for load in loads)
        self._resources.measure(self, used_memory, kept_connections=sum(sum(load.kept_connections) for load in loads))
        self._resources.check_memory(self._active.values())

    def _revise_terms(self, profiles: list[QueueProfile], now: float) -> None:
        """Refunds all slots, updates what those of these queues cost, and charges them again."""
        for load in self._loads.values():
            load.update({}, self._profile)
        for profile in profiles:
            self._set_terms(profile, now)
        self.count_slots()

    def _set_terms(self, profile: QueueProfile, now: float) -> None:
        profile.classify(now, self.is_exclusive(profile.queue))
        profile.uses_database = self._resources.uses_database(profile)
        kept = max((load.meter.kept_by(profile.queue.name) for load in self._loads.values()), default=0)
        profile.model_memory = kept if kept >= self._resources.small_memory else 0
        profile.process_cap = self._process_cap(profile)
        profile.charges = self._resources.charges(profile)
        cores = profile.child_cores
        if profile.company >= Company.ALONE:
            cores += profile.cpu
            profile.charges.append(Charge(self._process_budget, 1))
        else:
            profile.charges.append(Charge(self._task_budget if profile.is_async else self._thread_budget, 1))
        if cores >= MIN_CORES:
            profile.charges.append(Charge(self._core_budget, cores))
        profile.cap = min(self._resources.caps(profile) + self._caps(profile), key=itemgetter(0))

    def _caps(self, profile: QueueProfile) -> list[tuple[int, Bottleneck]]:
        """Returns how many jobs of the queue the pool's processes could hold, for each reason."""
        if not profile.is_measured:
            return [(1, Bottleneck.STARTING)]
        if profile.company >= Company.ALONE:
            return [profile.process_cap]
        processes, bottleneck = min((self._cores, Bottleneck.CORES), profile.process_cap, key=itemgetter(0))
        caps = [(profile.ceiling.total, Bottleneck.CEILING)]
        if profile.cpu:
            caps.append((max(1, int(BUSY_SHARE / profile.cpu + 1e-6)) * processes, bottleneck))
        connections = min((load.capacity(profile) for load in self._loads.values()), default=math.inf)
        if connections < math.inf:
            caps.append((int(connections) * processes, Bottleneck.CONNECTION_POOL))
        return caps

    def _delay_outranked(self, busy: list[QueueProfile]) -> None:
        """Rations the reserve for the queues whose priority is below that of a queue which a budget holds back."""
        preferred = [profile for profile in busy if profile.queue.capacity.is_preferred and profile.queue.waiting]
        held_back = [profile for profile in preferred if not profile.fits(Claim.GROWTH)]
        highest = max((profile.queue.declaration.priority for profile in held_back), default=-math.inf)
        outranked = [profile for profile in busy if profile.queue.declaration.priority < highest]
        for profile in self._active.values():
            profile.reserve_delay = 0.0
        for profile in outranked:
            profile.reserve_delay = reserve_delay(profile.queue.timing.mean or 0.0, len(outranked))

    def _book(self, now: float) -> None:
        """Books room in the budgets for the queue that has waited longest without a slot. A booking may hold up other
        queues, so the next one gets its turn after ``MAX_BOOKING``."""
        for profile in self._active.values():
            is_waiting = bool(profile.queue.waiting) and not profile.held and not profile.is_exempt
            if not is_waiting or not profile.may_use_reserve or self.has_room_for(profile.queue):
                profile.passed_over_since = math.inf
            else:
                profile.passed_over_since = min(profile.passed_over_since, now)
        if self._booked is not None:
            if self._booked.passed_over_since < self._booked_at and now - self._booked_at < MAX_BOOKING:
                return
            self._cancel_booking()
        longest = min(self._active.values(), key=attrgetter("passed_over_since"), default=None)
        if longest is not None and now - longest.passed_over_since > PATIENCE:
            longest.book()
            self._booked = longest
            self._booked_at = now

    def _cancel_booking(self) -> None:
        if self._booked is not None:
            self._booked.cancel_booking()
            self._booked.passed_over_since = math.inf
            self._booked = None

    def _reserve_models(self, busy: list[QueueProfile]) -> None:
        """Keeps other jobs out of the executors to which a job must return that is not thread-safe."""
        exclusive = [
            profile for profile in busy if profile.company is Company.EXCLUSIVE and self._must_return(profile)
        ]
        for load in self._loads.values():
            load.is_reserved = any(map(load.has_model, exclusive))

    def _wanted_processes(self, profile: QueueProfile, in_use: list[ExecutorLoad]) -> int:
        queue = profile.queue
        startable = min(len(queue.waiting), 1) if queue.gate.delays_starts or queue.is_batch else len(queue.waiting)
        startable = min(startable, self.bounds(queue).total - profile.held)
        if startable > 0 and not profile.is_exempt:
            startable = min(startable, self.free_for(queue))
        if startable <= 0 or self._must_return(profile):
            return 0
        if profile.company >= Company.ALONE:
            return startable
        fit = [load for load in in_use if load.company is profile.company and not load.is_reserved]
        if any(self._place_in(load, profile).free for load in fit):
            return 0
        return int(self._may_spread(profile, fit))

    def _set_processes(self, now: float, busy: list[QueueProfile]) -> None:
        """Asks for the executors that are in use, plus those that the most demanding queue could fill and afford."""
        in_use = [load for load in self._loads.values() if load.executor.accepts_events and load.company is not None]
        needed = max(1, len(in_use))
        required = needed  # by the queues that have declared their size, or cannot share a process
        for profile in busy:
            wanted = min(len(in_use) + self._wanted_processes(profile, in_use), profile.process_cap[0])
            needed = max(needed, wanted)
            if profile.is_exempt or profile.company is Company.EXCLUSIVE:
                required = max(required, wanted)
        able = sum(executor.accepts_events for executor in self._members)
        self._short_since = min(self._short_since, now) if needed > able else math.inf
        if needed < self.processes:
            if now - self._needed_at > IDLE_SECONDS:
                self.processes = needed
            return
        self._needed_at = now
        if self._start_seconds > PATIENCE and now - self._short_since < self._start_seconds:
            # A brief peak would be over before a further import has ended.
            needed = max(required, min(needed, self._cores + 1))
        if needed > self.processes and able >= self.processes:  # The memory of a starting process is not known yet.
            self.processes = needed
            self._grown_at = now

    def _process_cap(self, profile: QueueProfile) -> tuple[int, Bottleneck]:
        """Returns how many executors the pool can afford for this queue, and why no more. A job that is not
        thread-safe always gets a second one, because it would otherwise shut out all other jobs, or they it."""
        further = self._resources.available_memory / max(1, 2 * self._process_size + profile.model_memory)
        bottleneck = Bottleneck.MEMORY
        connections = max((load.least_connections for load in self._loads.values()), default=0)
        is_charged = profile.uses_database and connections and not profile.is_exempt
        if is_charged and self._resources.spare_connections / connections < further:
            further = self._resources.spare_connections / connections
            bottleneck = Bottleneck.CONNECTIONS
        has_exclusive_jobs = any(
            load.company is Company.EXCLUSIVE or load.is_reserved for load in self._loads.values()
        )
        least = 2 if has_exclusive_jobs or profile.company is Company.EXCLUSIVE else 1
        return max(least, self.processes + int(min(max(0, further), profile.ceiling.total))), bottleneck

    def _assign_slots(self, busy: list[QueueProfile], now: float) -> list[QueueState]:
        """Gives each active queue the slots that it can expect, and returns those whose capacity has changed."""
        users = Counter(charge.budget for profile in busy for charge in profile.charges)
        for profile in busy:
            profile.active_at = now
        changed = mark_preferred([profile.queue for profile in busy if self.competes(profile.queue)])
        for name, profile in list(self._active.items()):
            queue = profile.queue
            is_at_rest = now - profile.active_at > ACTIVE_SECONDS
            if is_at_rest:
                del self._active[name]
            if not profile.adapts:
                continue
            slots, bottleneck = self._expected_slots(profile, users)
            if is_at_rest:
                slots = 1
            elif slots < queue.capacity.slots and now - self._shrinking_since.setdefault(name, now) < SHRINK_SECONDS:
                continue
            self._shrinking_since.pop(name, None)
            queue.capacity.bottleneck = bottleneck
            if slots != queue.capacity.slots:
                queue.capacity.slots = slots
                changed.append(queue)
        return changed

    def _expected_slots(self, profile: QueueProfile, users: Counter[Budget]) -> tuple[int, Bottleneck]:
        """Returns the slots that the queue can expect, and why no more. In each budget, these are the slots that it
        holds plus its part of the free ones, or its fair share if that is more."""
        slots, bottleneck = profile.limit()
        for charge in profile.charges:
            budget = charge.budget
            queues = max(1, users[budget])
            free = budget.room(charge.cost, Claim.GROWTH)
            if free == math.inf:
                continue
            expected = max(profile.held, charge.exempt) + math.ceil(free / queues)
            expected = max(1, expected, charge.exempt + int(budget.fair_share(charge.cost, queues)))
            if expected < slots:
                slots = expected
                bottleneck = budget.bottleneck
        return slots, bottleneck


def _next_is_urgent(queue: QueueState) -> bool:
    return bool(queue.waiting) and h.urgent(queue.waiting[0].delivery.message.headers)
