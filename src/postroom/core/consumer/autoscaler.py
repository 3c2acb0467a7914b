"""Measures a pool of ``postroom worker``, and gives it the size that ``base/policy/sizing.py`` chooses."""

import math
import time
from collections import Counter, deque
from collections.abc import Sequence
from typing import Final

from postroom.base.databases.connections import ConnectionPool, DatabaseKind
from postroom.base.policy import sizing
from postroom.base.policy.report import Bottleneck
from postroom.base.policy.sizing import Demand, FailureLimit, Resources, Size
from postroom.base.policy.verdict import FailureKind
from postroom.base.system import container
from postroom.core.executor.protocol import ConnectionCount, CountConnections, Done, Failed

from .executor_process import ExecutorProcess
from .pool_size import PoolSize, is_elastic
from .queue_state import QueueState
from .usage import Usage, UsageMeter

BACKLOG_SECONDS: Final = 1.0  # for which a queue has a backlog after all its slots were in use
PEAK_SECONDS: Final = 10.0  # for which a queue keeps the slots that it has used
IDLE_SECONDS: Final = 60.0  # after which a process that was not needed is released
TINY_JOB: Final = 0.0005  # seconds; a shorter job waits for nothing, however idle the consumer leaves its thread
COUNT_INTERVAL: Final = 0.5  # seconds between two questions to the database while its connections hold a queue back
COUNT_LIFETIME: Final = 10.0  # seconds after which the answer is renewed in any case


class QueueProfile:
    """What has been measured of one queue. ``demand`` is what the policy reads."""

    def __init__(self, queue: QueueState, database: DatabaseKind) -> None:
        declaration = queue.declaration
        self.demand = Demand(adapts=is_elastic(declaration), is_async=declaration.kind.is_async, unproven_for=0.0)
        self.failure_limit = FailureLimit()
        self.has_connected = database is DatabaseKind.UNBOUND
        self._queue = queue
        self._may_connect = database is not DatabaseKind.NONE
        self._seconds = self._cpu_seconds = 0.0  # decaying sums
        self._saturated_at = -math.inf
        self._peaks: deque[tuple[float, int]] = deque()  # times and numbers of running events, the largest first

    def update(self, now: float, interval: float, usage: Usage, memory: float) -> None:
        """Takes a measurement. ``memory`` is the most that one running event may have used."""
        queue, demand = self._queue, self.demand
        demand.running = usage.running
        has_keys = queue.order is not None or queue.throttling is not None
        demand.startable = min(len(queue.waiting), 1) if has_keys else len(queue.waiting)
        if usage.running >= demand.slots:
            self._saturated_at = now
        demand.has_backlog = now - self._saturated_at < BACKLOG_SECONDS
        demand.recent_peak = self._recent_peak(now, usage.running)
        demand.uses_database = self.has_connected or (self._may_connect and demand.unproven_for is not None)
        demand.failure_limit = self.failure_limit.slots
        if not usage.running:
            return
        if demand.unproven_for is not None:
            demand.unproven_for += interval
        # The averages span several events, because one may first wait and then compute.
        mean = queue.timing.tally.mean
        kept = math.exp(-interval / max(2.0, 2 * (mean or 0.0)))
        self._seconds = self._seconds * kept + usage.seconds
        self._cpu_seconds = self._cpu_seconds * kept + usage.cpu_seconds
        is_tiny = mean is not None and mean < TINY_JOB and not demand.is_async
        demand.cpu = 1.0 if is_tiny or not self._seconds else min(1.0, self._cpu_seconds / self._seconds)
        demand.memory = max(memory, demand.memory * kept**0.2)

    def _recent_peak(self, now: float, running: int) -> int:
        peaks = self._peaks
        while peaks and peaks[-1][1] <= running:
            peaks.pop()
        peaks.append((now, running))
        while now - peaks[0][0] > PEAK_SECONDS:
            peaks.popleft()
        return peaks[0][1]


class Autoscaler:
    """``members`` are the pool's executors. The pool reports what they tell it, and calls ``resize`` periodically.
    ``processes`` is how many executors it should have."""

    def __init__(self, size: PoolSize, members: list[ExecutorProcess], database: DatabaseKind) -> None:
        self.processes = 1
        self._size = size
        self._members = members
        self._database = database
        self._resources = Resources(cores=size.processes)
        if database is DatabaseKind.SQLITE:
            self._resources.database_bottleneck = Bottleneck.SQLITE
        self._meters: dict[ExecutorProcess, UsageMeter] = {}
        self._profiles: dict[str, QueueProfile] = {}
        self._measured_at = self._needed_at = time.monotonic()
        self._connection_budget = 0
        self._counted_at = -math.inf
        self._counter: ExecutorProcess | None = None  # the executor that is asking the database

    @property
    def is_at_rest(self) -> bool:
        """Whether the pool has its smallest size, so that nothing changes before the next event."""
        return self.processes == 1 and not any(profile.demand.recent_peak for profile in self._profiles.values())

    # What the executors report

    def became_ready(self, executor: ExecutorProcess, pools: Sequence[ConnectionPool]) -> None:
        self._meters[executor] = UsageMeter(executor)
        self._resources.plain_pool = min((pool.enough_for for pool in pools if pool.for_plain), default=None)
        self._resources.async_pool = min((pool.enough_for for pool in pools if pool.for_async), default=None)

    def used_database(self, queue: QueueState) -> None:
        self._profile(queue).has_connected = True

    def finished(self, queue: QueueState, outcome: Done | Failed) -> None:
        profile, now, events = self._profile(queue), time.monotonic(), len(outcome.places)
        has_failed = isinstance(outcome, Failed) and outcome.kind in (FailureKind.FAILED, FailureKind.RETRY)
        if isinstance(outcome, Done) or has_failed:
            profile.demand.unproven_for = None
            concurrency = min(profile.demand.slots, max(1, profile.demand.recent_peak))
            profile.failure_limit.add(now - outcome.seconds, now, events, int(has_failed), concurrency)

    def died(self, executor: ExecutorProcess) -> None:
        """Halves the queues that had several events in an executor that has crashed, perhaps for lack of memory."""
        self._meters.pop(executor, None)
        if executor.killed:
            return
        for name, running in Counter(slot[0].delivery.queue for slot in executor.workload.running()).items():
            if running > 1 and (profile := self._profiles.get(name)) is not None:
                profile.failure_limit.cut(time.monotonic(), profile.demand.running)

    def counted(self, count: ConnectionCount) -> None:
        running = sum(profile.demand.running for profile in self._profiles.values() if profile.demand.uses_database)
        self._connection_budget = sizing.connection_budget(running, count.limit, count.free)
        self._counted_at, self._counter = time.monotonic(), None

    def _profile(self, queue: QueueState) -> QueueProfile:
        if queue.name not in self._profiles:
            self._profiles[queue.name] = QueueProfile(queue, self._database)
        return self._profiles[queue.name]

    # Deciding

    def resize(self, queues: Sequence[QueueState]) -> dict[str, Size]:
        """Measures the pool, updates ``processes``, and returns the size of each queue that adapts."""
        now = time.monotonic()
        available = container.available_memory()
        used = self._measure(queues, now)
        demands = {queue.name: self._profile(queue).demand for queue in queues}
        self._resources.memory = None if available is None else available + used
        self._resources.connections = self._connections(now)
        sizes = sizing.sizes(demands, self._resources)
        for name, size in sizes.items():
            demands[name].slots = size.total
        self._count_connections(now, demands, sizes)
        ceilings = {queue.name: self._size.bounds(queue.declaration) for queue in queues}
        fixed = {name: Size(bounds.total, bounds.each, Bottleneck.DECLARED) for name, bounds in ceilings.items()}
        self._set_processes(now, sizing.processes(demands, fixed | sizes, self._size.processes), available)
        return sizes

    def _measure(self, queues: Sequence[QueueState], now: float) -> int:
        """Updates the queues' profiles, and returns the bytes that running events use."""
        interval, self._measured_at = min(1.0, now - self._measured_at), now
        totals = {queue.name: Usage() for queue in queues}
        memory = dict.fromkeys(totals, 0.0)
        used = 0
        for meter in self._meters.values():
            present, most = meter.memory()
            used += present
            for name, usage in meter.cpu().items():
                if (total := totals.get(name)) is not None:
                    total.running += usage.running
                    total.seconds += usage.seconds
                    total.cpu_seconds += usage.cpu_seconds
                    # Any queue that runs there may have used all of it.
                    memory[name] = max(memory[name], most / usage.running)
        for queue in queues:
            self._profile(queue).update(now, interval, totals[queue.name], memory[queue.name])
        return used

    def _connections(self, now: float) -> int | None:
        match self._database:
            case DatabaseKind.NONE:
                return None
            case DatabaseKind.SQLITE:
                return 1
            case DatabaseKind.POSTGRESQL:
                return self._connection_budget if now - self._counted_at < 2 * COUNT_LIFETIME else 0
        return sizing.ASSUMED_CONNECTIONS

    def _count_connections(self, now: float, demands: dict[str, Demand], sizes: dict[str, Size]) -> None:
        """Has an executor ask the database for its free connections, if a queue may need more of them."""
        if self._database is not DatabaseKind.POSTGRESQL or (self._counter is not None and self._counter.able):
            return
        asking = [name for name in sizes if demands[name].uses_database and demands[name].running]
        is_urgent = any(sizes[name].bottleneck is Bottleneck.CONNECTIONS for name in asking)
        if asking and now - self._counted_at >= (COUNT_INTERVAL if is_urgent else COUNT_LIFETIME):
            self._counter = next((executor for executor in self._members if executor.able), None)
            if self._counter is not None:
                self._counter.send(CountConnections())

    def _set_processes(self, now: float, needed: int, available: int | None) -> None:
        if needed >= self.processes:
            self._needed_at = now
            size = max((meter.idle_memory for meter in self._meters.values()), default=0)
            is_starting = sum(executor.able for executor in self._members) < self.processes
            affordable = needed if available is None or not size else available // (2 * size)
            if not is_starting:
                self.processes = min(needed, self.processes + affordable)
        elif now - self._needed_at > IDLE_SECONDS:
            self.processes = needed
