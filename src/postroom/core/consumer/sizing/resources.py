"""The memory, open files and database connections of a worker, which all its adaptive pools share."""

import logging
import math
import time
from collections import deque
from collections.abc import Iterable
from typing import Final

from postroom.base.databases.connections import DatabaseKind
from postroom.base.formatting import pluralize
from postroom.base.policy import budgets
from postroom.base.policy.budgets import Budget, BudgetLimits
from postroom.base.policy.report import Bottleneck
from postroom.base.policy.startup import PoolFlags
from postroom.base.system import container
from postroom.core.consumer.processes.executor_process import ExecutorProcess
from postroom.core.executor.protocol import ConnectionCount, CountConnections

from .account import Charge
from .old_jobs import OldJobs
from .profile import Cap, QueueProfile
from .usage import OBSERVATION
from .workload_class import WorkloadClass

log = logging.getLogger("postroom")

MEMORY_WINDOW: Final = 1.0
"""The lowest measurement of so many seconds counts, because what is used and what is free are not read together."""
WARNING_INTERVAL: Final = 60.0
"""The least seconds between two warnings that jobs exceed the memory budget."""
FULL_COUNT_INTERVAL: Final = 0.5
"""Seconds between two questions to the database while its connections hold a queue back."""
COUNT_INTERVAL: Final = 5.0
"""Seconds between two questions while several jobs use the database."""
COUNT_LIFETIME: Final = 20.0
"""Seconds after which an answer no longer holds."""


class Resources:
    """``available_memory`` is the bytes that were free at the latest measurement. It is infinite if the system does
    not tell."""

    def __init__(self, flags: PoolFlags) -> None:
        self.cores = flags.cores
        self.available_memory = math.inf
        self._memory = Budget(Bottleneck.MEMORY)
        self.old_jobs = OldJobs(self._memory)
        self._unproven = Budget(Bottleneck.UNPROVEN)
        self._connections = Budget(Bottleneck.CONNECTIONS)
        self._files = Budget(Bottleneck.OPEN_FILES)
        if flags.open_files is not None:
            self._files.limits = budgets.fixed_limits(flags.open_files // budgets.FILES_PER_JOB)
        self._flags = flags
        self._database = DatabaseKind.NONE
        self._capacity = math.inf  # the available bytes, plus those that running jobs use
        self._capacities: deque[tuple[float, float]] = deque()  # with the times of their measurements
        self._used_memory: dict[object, float] = {}  # by pool
        self._kept_connections: dict[object, int] = {}  # by pool
        self._most_kept = math.inf
        self._count = ConnectionCount(0, 0)  # the latest answer
        self._counter: ExecutorProcess | None = None  # the executor that is asking the server
        self._counted_at = -math.inf
        self._is_logged = False
        self._warned_at = -math.inf

    def use_database(self, database: DatabaseKind) -> None:
        """Sets the budget for the connections to the application's database."""
        if database is self._database and self._flags.connections is None:
            return
        given = self._flags.connections
        self._database = DatabaseKind.UNBOUND if given and database is DatabaseKind.NONE else database
        is_guess = database is DatabaseKind.UNBOUND and not given
        self._connections.bottleneck = Bottleneck.UNBOUND if is_guess else Bottleneck.CONNECTIONS
        if given or database in (DatabaseKind.OTHER, DatabaseKind.UNBOUND):
            self._most_kept = given or budgets.ASSUMED_CONNECTIONS
            self._connections.limits = budgets.fixed_limits(given or budgets.ASSUMED_CONNECTIONS)
        elif database is DatabaseKind.POSTGRESQL:
            self._connections.limits = budgets.FEW_CONNECTIONS
        else:
            self._connections.limits = budgets.UNLIMITED

    def _asks(self, database: DatabaseKind) -> bool:
        """Returns whether the application has this database, and no flag replaces its answers."""
        return self._database is database and self._flags.connections is None

    def became_ready(self, executor: ExecutorProcess) -> None:
        """Logs what the worker has found, as soon as an executor can ask the database."""
        if self._is_logged:
            return
        self._measure_capacity(time.monotonic())
        if self._asks(DatabaseKind.POSTGRESQL):
            self._ask(executor)
        elif self._flags.connections is not None:
            self._log(f"database connections for {pluralize(self._flags.connections, 'job')}")
        elif self._connections.limits is not budgets.UNLIMITED:
            self._log(f"a database of unknown size, which up to {budgets.ASSUMED_CONNECTIONS} jobs may use")
        else:
            self._log("no connection limit")

    def _log(self, connections: str) -> None:
        if self._is_logged:
            return
        self._is_logged = True
        memory = "unknown memory" if self._capacity == math.inf else f"{self._capacity / 1e6:,.0f} MB free"
        text = "this worker has %s, %s and %s"
        log.info(text, pluralize(self.cores, "core"), memory, connections)

    # What a job costs

    def uses_database(self, profile: QueueProfile) -> bool:
        """Returns whether the queue's jobs use the database, or still may. On SQLite only writing counts."""
        if self._database is DatabaseKind.NONE:
            return False
        return (
            self._database is DatabaseKind.UNBOUND
            or profile.measurements.has_connected
            or profile.measurements.proven_slots < 1
        )

    def charges(self, profile: QueueProfile) -> list[Charge]:
        charges = []
        if profile.uses_database:
            is_unlikely = profile.measurements.has_run_without_database and self._database is not DatabaseKind.UNBOUND
            charges.append(Charge(self._connections, 1, exempt=1 if is_unlikely else 0))
        if profile.workload_class < WorkloadClass.ALONE and self._flags.open_files is not None:
            charges.append(Charge(self._files, 1))
        if self._capacity == math.inf:
            return charges
        memory = self.job_size(profile)
        if profile.measurements.may_allocate_soon:
            memory = max(memory, self.small_memory)
        if memory >= budgets.NEGLIGIBLE_MEMORY:
            charges.append(Charge(self._memory, memory))
        if profile.is_elastic:
            proven = int(profile.measurements.proven_slots)
            if profile.measurements.growth < self.small_memory:
                proven = max(
                    proven,
                    budgets.slots_of_small_jobs(profile.measurements.proven_seconds, profile.measurements.observed),
                )
            charges.append(Charge(self._unproven, 1, exempt=1 + proven))
        return charges

    def caps(self, profile: QueueProfile) -> list[Cap]:
        """Returns the limits that hold for the queue whatever the others do."""
        caps = []
        if self._asks(DatabaseKind.SQLITE) and profile.uses_database:
            # Writers take turns, but a slow job that does not hold the lock is not waited for.
            is_unlocked = self._count.free and time.monotonic() - self._counted_at < 2 * FULL_COUNT_INTERVAL
            slow_jobs = (
                profile.measurements.observed if is_unlocked and not profile.measurements.has_lock_conflicts else 0
            )
            caps.append(
                Cap(1 + slow_jobs, Bottleneck.SQLITE if profile.measurements.has_connected else Bottleneck.STARTING)
            )
        if self._capacity < math.inf and profile.measurements.most_memory >= budgets.NEGLIGIBLE_MEMORY:
            caps.append(
                Cap(max(1, int(self._memory_for_growth / profile.measurements.most_memory)), Bottleneck.MEMORY)
            )
        return caps

    # Memory

    def job_size(self, profile: QueueProfile) -> float:
        """Returns the bytes that a job of the queue has been seen to need, if need be before the latest reload."""
        memory = profile.measurements.memory
        if not profile.measurements.has_ended:
            memory = max(memory, self.old_jobs.job_sizes.get(profile.queue.name, 0.0))
        return min(memory, self._memory_for_growth)  # However large a job is, it can run when no other does.

    @property
    def small_memory(self) -> float:
        return min(budgets.SMALL_MEMORY, self._capacity / 10)

    @property
    def _memory_for_growth(self) -> float:
        return self._capacity * budgets.MEMORY_SHARES.growth

    def measure(self, pool: object, used_memory: float, kept_connections: int) -> None:
        """Notes what the executors of ``pool`` use, and measures the memory that is available to jobs."""
        self._used_memory[pool] = used_memory
        self._kept_connections[pool] = kept_connections
        self._measure_capacity(time.monotonic())

    def _measure_capacity(self, now: float) -> None:
        self._used_memory[self.old_jobs] = self.old_jobs.measure()
        available = container.available_memory(limit=self._flags.memory)
        if available is None:
            return
        self.available_memory = available
        self._capacities.append((now, self.available_memory + sum(self._used_memory.values())))
        while now - self._capacities[0][0] > MEMORY_WINDOW:
            self._capacities.popleft()
        self._capacity = max(budgets.MIN_MEMORY, min(capacity for _, capacity in self._capacities))
        self._memory.limits = budgets.MEMORY_SHARES.times(self._capacity)
        unproven = max(0.0, self._memory_for_growth - self._memory.used) // budgets.UNPROVEN_MEMORY
        self._unproven.limits = BudgetLimits(unproven, unproven, unproven, unproven)

    def check_memory(self, profiles: Iterable[QueueProfile]) -> None:
        """Warns if the running jobs use more than the budget with its reserve, and names the largest queue."""
        used = sum(self._used_memory.values())
        budget = (used + self.available_memory) * budgets.MEMORY_SHARES.urgent
        now = time.monotonic()
        if used <= max(budget, budgets.MIN_MEMORY) or now - self._warned_at < WARNING_INTERVAL:
            return
        largest = max(profiles, key=lambda profile: profile.account.held * profile.measurements.memory, default=None)
        if largest is None or largest.account.held * largest.measurements.memory < budgets.MIN_MEMORY:
            return  # The memory is in another pool, which gives the warning.
        self._warned_at = now
        advice = "give the worker more memory, or correct it with --memory"
        if largest.account.held > 1 and largest.is_elastic:
            advice = f"set max_concurrency= for that queue, {advice}"
        elif largest.account.held > 1:
            advice = f"lower concurrency= or processes= for that queue, {advice}"
        log.warning(
            "jobs exceed the memory budget: they use %.0f MB and leave %.0f MB free, probably due to %s of %s: %s",
            used / 1e6,
            max(0, self.available_memory) / 1e6,
            pluralize(largest.account.held, "job"),
            largest.queue.name,
            advice,
        )

    def forget(self, pool: object) -> None:
        self._used_memory.pop(pool, None)
        self._kept_connections.pop(pool, None)
        self._measure_capacity(time.monotonic())

    # Connections

    @property
    def spare_connections(self) -> float:
        """How many more connections the pools of the worker's processes may keep open."""
        return self._most_kept - sum(self._kept_connections.values())

    def count_connections(self, executor: ExecutorProcess, busy: list[QueueProfile]) -> None:
        """Has the executor ask the database, if the ``busy`` queues may need more connections or must use fewer."""
        age = time.monotonic() - self._counted_at
        budget = self._connections
        interval = math.inf
        if self._asks(DatabaseKind.SQLITE):
            if any(
                profile.measurements.observed and profile.uses_database and profile.is_elastic for profile in busy
            ):
                interval = FULL_COUNT_INTERVAL
        elif self._count.is_pooled:
            if budget.used_by_long >= budget.limits.growth:
                interval = OBSERVATION
            else:
                budget.limits = budgets.POOLER_CONNECTIONS
        elif self._asks(DatabaseKind.POSTGRESQL):
            if age > COUNT_LIFETIME:
                budget.limits = budgets.FEW_CONNECTIONS
            if budget.used > 0:
                interval = FULL_COUNT_INTERVAL if budget.used >= budget.limits.growth else COUNT_INTERVAL
        if age > interval:
            self._ask(executor)

    def _ask(self, executor: ExecutorProcess) -> None:
        if self._counter is None or not self._counter.accepts_events or self._counter.status is not None:
            self._counter = executor
            executor.send(CountConnections())

    def counted(self, count: ConnectionCount) -> None:
        self._counter = None
        self._counted_at = time.monotonic()
        self._count = count
        if not self._asks(DatabaseKind.POSTGRESQL):
            return
        budget = self._connections
        if count.is_pooled:
            budget.limits = budgets.pooler_limits(round(budget.used_by_long) if count.limit else 0, count.busy)
            self._log(f"a connection pooler, which about {budgets.POOLER_CONNECTIONS.long} jobs may use")
            return
        budget.limits = budgets.server_limits(round(budget.used), round(budget.used_by_long), count.limit, count.free)
        if count.limit:
            share = budgets.CONNECTION_SHARES.first * count.limit
            of_others = count.limit - count.free - sum(self._kept_connections.values())
            self._most_kept = share - max(0, of_others)
            self._log(f"{count.free} free connections of PostgreSQL's {count.limit}")
        else:
            self._log("no answer from PostgreSQL yet")
