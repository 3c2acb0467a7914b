"""The memory and the database connections of a worker, which all its adaptive pools share."""

import logging
import math
import time
from collections import deque
from typing import Final

from postroom.base.databases.connections import DatabaseKind
from postroom.base.formatting import counted
from postroom.base.policy import budgets
from postroom.base.policy.budgets import Budget, Limits
from postroom.base.policy.report import Bottleneck
from postroom.base.policy.startup import PoolFlags
from postroom.base.system import container
from postroom.core.consumer.executor_process import ExecutorProcess
from postroom.core.executor.protocol import ConnectionCount, CountConnections

from .profile import Charge, QueueProfile

log = logging.getLogger("postroom")

MEMORY_WINDOW: Final = 1.0
"""The lowest measurement of so many seconds counts, because what is used and what is free are not read together."""
FULL_COUNT_INTERVAL: Final = 0.5
"""Seconds between two questions to the database while its connections hold a queue back."""
COUNT_INTERVAL: Final = 5.0
"""Seconds between two questions while several jobs use the database."""
COUNT_LIFETIME: Final = 20.0
"""Seconds after which an answer no longer holds."""


class Resources:
    """The budgets for memory and connections. ``available_memory`` is the bytes that were free at the latest
    measurement, or None if the system does not tell."""

    def __init__(self, flags: PoolFlags) -> None:
        self.cores = flags.cores
        self.max_concurrency = flags.max_concurrency
        self.available_memory: int | None = None
        self._memory = Budget(Bottleneck.MEMORY)
        self._unproven = Budget(Bottleneck.UNPROVEN)
        self._connections = Budget(Bottleneck.CONNECTIONS)
        self._flags = flags
        self._database = DatabaseKind.NONE
        self._capacity = math.inf  # the available bytes, plus those that running jobs use
        self._capacities: deque[tuple[float, float]] = deque()  # with the times of their measurements
        self._used_memory: dict[object, float] = {}  # by pool
        self._asks_server = False
        self._counter: ExecutorProcess | None = None  # the executor that is asking the server
        self._counted_at = -math.inf
        self._is_logged = False

    def use_database(self, database: DatabaseKind) -> None:
        """Sets the budget for the connections to the application's database."""
        if database is self._database and self._flags.connections is None:
            return
        self._database = database
        self._asks_server = False
        if self._flags.connections is not None:
            self._connections.limits = budgets.given_limits(self._flags.connections)
            if database is DatabaseKind.NONE:
                self._database = DatabaseKind.UNBOUND
        elif database is DatabaseKind.POSTGRESQL:
            self._connections.limits = budgets.FEW_CONNECTIONS
            self._asks_server = True
        elif database in (DatabaseKind.OTHER, DatabaseKind.UNBOUND):
            self._connections.limits = budgets.ASSUMED_CONNECTIONS
        else:
            self._connections.limits = budgets.UNLIMITED

    def became_ready(self, executor: ExecutorProcess) -> None:
        """Logs what the worker has found, as soon as an executor can ask the database."""
        if self._is_logged:
            return
        self._measure_capacity(time.monotonic())
        if self._asks_server:
            self._ask(executor)
        elif self._flags.connections is not None:
            self._log(f"database connections for {counted(self._flags.connections, 'job')}")
        elif self._connections.limits is budgets.ASSUMED_CONNECTIONS:
            self._log(f"a database of unknown size, which about {budgets.ASSUMED_CONNECTIONS.growth} jobs may use")
        else:
            self._log("no connection limit")

    def _log(self, connections: str) -> None:
        if self._is_logged:
            return
        self._is_logged = True
        memory = "unknown memory" if self.available_memory is None else f"{self._capacity / 1e6:,.0f} MB free"
        text = "this worker has %s, %s and %s"
        log.info(text, counted(self.cores, "core"), memory, connections)

    # What a job costs

    def uses_database(self, profile: QueueProfile) -> bool:
        """Returns whether the queue's jobs use the database, or still may. On SQLite only writing counts."""
        if self._database is DatabaseKind.NONE:
            return False
        return self._database is DatabaseKind.UNBOUND or profile.has_connected or profile.proven_slots < 1

    def charges(self, profile: QueueProfile) -> list[Charge]:
        charges = []
        if profile.uses_database:
            is_unlikely = profile.has_run_without_database and self._database is not DatabaseKind.UNBOUND
            charges.append(Charge(self._connections, 1, exempt=1 if is_unlikely else 0))
        if self._capacity == math.inf:
            return charges
        memory = profile.memory
        if not (profile.has_ended or profile.is_long):
            memory = max(memory, min(budgets.FIRST_JOB_MEMORY, self._capacity / 10))
        if memory >= budgets.NEGLIGIBLE_MEMORY:
            # However large a job is, it can run when no other does.
            charges.append(Charge(self._memory, min(memory, self._memory_for_growth)))
        if profile.adapts:
            charges.append(Charge(self._unproven, 1, exempt=1 + int(profile.proven_slots)))
        return charges

    def caps(self, profile: QueueProfile) -> list[tuple[int, Bottleneck]]:
        """Returns the limits that hold for the queue whatever the others do."""
        caps = []
        if self._database is DatabaseKind.SQLITE and profile.uses_database and self._flags.connections is None:
            caps.append((1, Bottleneck.SQLITE if profile.has_connected else Bottleneck.STARTING))
        if self._capacity < math.inf and profile.most_memory >= budgets.NEGLIGIBLE_MEMORY:
            caps.append((max(1, int(self._memory_for_growth / profile.most_memory)), Bottleneck.MEMORY))
        return caps

    # Memory

    @property
    def _memory_for_growth(self) -> float:
        return self._capacity * budgets.MEMORY_SHARES.growth

    def measure_memory(self, pool: object, used: float) -> None:
        """Measures the memory that is available to jobs. Those of ``pool`` use so many bytes at present."""
        self._used_memory[pool] = used
        self._measure_capacity(time.monotonic())

    def _measure_capacity(self, now: float) -> None:
        self.available_memory = container.available_memory(limit=self._flags.memory)
        if self.available_memory is None:
            return
        self._capacities.append((now, self.available_memory + sum(self._used_memory.values())))
        while now - self._capacities[0][0] > MEMORY_WINDOW:
            self._capacities.popleft()
        self._capacity = max(budgets.MIN_MEMORY, min(capacity for _, capacity in self._capacities))
        self._memory.limits = budgets.MEMORY_SHARES.times(self._capacity)
        unproven = max(0.0, self._memory_for_growth - self._memory.used) // budgets.UNPROVEN_MEMORY
        self._unproven.limits = Limits(unproven, unproven, unproven, unproven)

    def forget(self, pool: object) -> None:
        self._used_memory.pop(pool, None)

    # Connections

    def count_connections(self, executor: ExecutorProcess) -> None:
        """Has the executor ask the server for its free connections, if jobs may need more or must use fewer."""
        if not self._asks_server:
            return
        age = time.monotonic() - self._counted_at
        budget = self._connections
        if age > COUNT_LIFETIME:
            budget.limits = budgets.FEW_CONNECTIONS
        if budget.used >= budget.limits.growth:
            is_due = age >= FULL_COUNT_INTERVAL
        else:
            is_due = budget.used > 0 and age >= COUNT_INTERVAL
        if is_due:
            self._ask(executor)

    def _ask(self, executor: ExecutorProcess) -> None:
        if self._counter is None or not self._counter.accepts_events or self._counter.status is not None:
            self._counter = executor
            executor.send(CountConnections())

    def counted(self, count: ConnectionCount) -> None:
        self._counter = None
        self._counted_at = time.monotonic()
        if not self._asks_server:
            return
        if count.is_pooled:
            self._asks_server = False
            self._connections.limits = budgets.POOLER_CONNECTIONS
            self._log(f"a connection pooler, which about {budgets.POOLER_CONNECTIONS.growth} jobs may use")
            return
        budget = self._connections
        budget.limits = budgets.server_limits(round(budget.used), round(budget.used_by_long), count.limit, count.free)
        if count.limit:
            self._log(f"{count.free} free connections of PostgreSQL's {count.limit}")
        else:
            self._log("no answer from PostgreSQL yet")
