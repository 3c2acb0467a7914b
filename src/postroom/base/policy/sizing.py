"""Decides how many jobs ``postroom worker`` runs at a time, and in how many processes.

A queue whose slots are all in use asks for more. CPU time, memory and database connections are each divided fairly
among the queues that ask, according to what one running job of each has been measured to use.
"""

import math
from collections.abc import Mapping
from typing import Final

from msgspec import Struct

from .report import Bottleneck

MAX_THREADS: Final = 64
"""How many plain jobs a pool runs at a time, at most."""
MAX_TASKS: Final = 256
"""How many async jobs of one queue it runs at a time, at most."""
GROWTH: Final = 4
"""The factor by which one decision may raise a queue's slots. The next decision has measured the new jobs."""
BUSY_SHARE: Final = 0.9
"""The share of a core that the jobs in one process should use. The GIL allows at most one core."""
MEMORY_SHARE: Final = 0.75
"""The share of the available memory that jobs may use."""
ASSUMED_MEMORY: Final = 500_000_000
"""The bytes that a job is assumed to need until one of its queue has finished."""
FIRST_SLOTS: Final = 8
"""The slots of a queue until one of its jobs has finished. They rise by one for each second of that wait."""
ASSUMED_CONNECTIONS: Final = 15
"""How many jobs may use a database at a time if its server cannot be asked. SQLAlchemy's default pool has as many."""
CONNECTIONS_RESERVE: Final = 0.3
"""The share of a server's connections that is left to web requests."""
CONNECTIONS_STEP: Final = 8
"""A pool takes one in so many of the spare connections at a time, because other pools see the same ones."""
FAILURE_WINDOW: Final = 20
"""How many outcomes are judged together."""
FAILURE_MARGIN: Final = 0.2
"""By how much the share of failures must exceed the usual one before concurrency is suspected."""


class Demand(Struct, kw_only=True):
    """What is known about one queue. A queue that does not ``adapt`` keeps its size, and only uses resources."""

    adapts: bool = True
    is_async: bool = False
    slots: int = 1
    running: int = 0
    startable: int = 0
    """The events that the consumer holds, and that could run now if they had a slot."""
    recent_peak: int = 0
    has_backlog: bool = False
    """Whether all its slots have been in use in the last second."""
    unproven_for: float | None = None
    """For how many seconds its jobs have run without one finishing, or None once one has."""
    cpu: float = 1.0
    """The cores that one running job uses."""
    memory: float = 0.0
    uses_database: bool = False
    failure_limit: int | None = None


class Resources(Struct, kw_only=True):
    """What a pool may use. None means that there is no known limit."""

    cores: int
    memory: float | None = None
    """The bytes that are available, plus those that running jobs use."""
    connections: int | None = None
    """How many jobs may use the database at a time."""
    database_bottleneck: Bottleneck = Bottleneck.CONNECTIONS
    plain_pool: int | None = None
    async_pool: int | None = None
    """The sizes of the connection pools in each process."""


class Size(Struct, frozen=True):
    """A queue may run ``total`` jobs at a time, and ``each`` in one process, because of the ``bottleneck``."""

    total: int
    each: int
    bottleneck: Bottleneck


def sizes(demands: Mapping[str, Demand], resources: Resources) -> dict[str, Size]:
    """Returns the size of each queue that adapts. It is at least 1, so no queue can shut out another."""
    wanted = {name: _wanted(demand) for name, demand in demands.items()}

    def allowed(budget: float | None, costs: dict[str, float]) -> dict[str, float]:
        """Returns how many slots each queue can pay for with its fair share of the budget."""
        if budget is None:
            return dict.fromkeys(demands, math.inf)
        fixed = sum(cost * demands[name].running for name, cost in costs.items() if not demands[name].adapts)
        claims = [cost * wanted[name][0] for name, cost in costs.items() if demands[name].adapts]
        share = fair_share(budget - fixed, claims)
        return {name: share / costs[name] if costs.get(name) else math.inf for name in demands}

    connected = {name: 1.0 for name, demand in demands.items() if demand.uses_database}
    by_cpu = allowed(BUSY_SHARE * resources.cores, {name: demand.cpu for name, demand in demands.items()})
    memory = None if resources.memory is None else MEMORY_SHARE * resources.memory
    by_memory = allowed(memory, {name: _memory_of(demand) for name, demand in demands.items()})
    by_server = allowed(resources.connections, connected)
    by_plain_pool = allowed(resources.plain_pool, {name: 1.0 for name in connected if not demands[name].is_async})
    by_async_pool = allowed(resources.async_pool, {name: 1.0 for name in connected if demands[name].is_async})

    found = {}
    for name, demand in demands.items():
        if not demand.adapts:
            continue
        each_by_cpu = _whole(by_cpu[name] / resources.cores + 0.5)
        each_by_pool = _whole(min(by_plain_pool[name], by_async_pool[name]))
        limits = [
            wanted[name],
            (each_by_cpu * resources.cores, Bottleneck.CORES),
            (each_by_pool * resources.cores, Bottleneck.CONNECTION_POOL),
            (_whole(by_server[name]), resources.database_bottleneck),
            (_whole(by_memory[name]), Bottleneck.MEMORY),
        ]
        total, bottleneck = min(limits, key=lambda limit: limit[0])
        total = max(1, min(total, demand.slots * GROWTH))
        found[name] = Size(total, min(total, each_by_cpu, each_by_pool), bottleneck)
    return found


def _wanted(demand: Demand) -> tuple[int, Bottleneck]:
    """Returns the slots that a queue would like if resources were unlimited, and why it wants no more."""
    ceiling = MAX_TASKS if demand.is_async else MAX_THREADS
    limits = [(ceiling if demand.has_backlog else min(ceiling, 2 * demand.recent_peak), Bottleneck.CEILING)]
    if demand.unproven_for is not None:
        limits.append((FIRST_SLOTS + int(demand.unproven_for), Bottleneck.STARTING))
    if demand.failure_limit is not None:
        limits.append((demand.failure_limit, Bottleneck.FAILURES))
    return min(limits, key=lambda limit: limit[0])


def _memory_of(demand: Demand) -> float:
    is_unknown = demand.adapts and demand.unproven_for is not None
    return max(demand.memory, ASSUMED_MEMORY) if is_unknown else demand.memory


def _whole(slots: float) -> int:
    return max(1, int(min(slots, MAX_TASKS) + 1e-9))


def fair_share(budget: float, claims: list[float]) -> float:
    """Returns the most that one claim gets if the budget is divided by max-min fairness: small claims are met, and
    the others share the rest equally. If all are met, it is the largest claim plus what is left."""
    left = max(0.0, budget)
    for met, claim in enumerate(sorted(claims)):
        if claim * (len(claims) - met) > left:
            return left / (len(claims) - met)
        left -= claim
    return left + max(claims, default=0.0)


def processes(demands: Mapping[str, Demand], sizes: Mapping[str, Size], cores: int) -> int:
    """Returns how many processes the events in hand could use. ``sizes`` includes the queues that do not adapt."""
    active = {name: min(sizes[name].total, demand.running + demand.startable) for name, demand in demands.items()}
    load = sum(active[name] * demand.cpu for name, demand in demands.items())
    for_queues = (math.ceil(active[name] / sizes[name].each) for name in demands)
    return max(1, min(cores, math.ceil(load / BUSY_SHARE)), *for_queues)


def connection_budget(running: int, limit: int, free: int) -> int:
    """Returns how many jobs may use a server that has ``free`` of its ``limit`` connections left while ``running``
    jobs use it. A limit of 0 means that it has refused a connection."""
    if not limit:
        return running * 3 // 4
    spare = free - CONNECTIONS_RESERVE * limit
    return running + math.ceil(spare / CONNECTIONS_STEP) if spare > 0 else running + math.floor(spare / 2)


class FailureLimit(Struct):
    """Limits a queue's slots if its jobs fail more often side by side than alone, as under a partner's rate limit.
    The limit is halved while they do, and rises slowly while they do not. ``slots`` is None if there is no limit."""

    slots: int | None = None
    _usual: float = 0.0  # the share of failures that concurrency does not explain
    _suspicious: float = 0.0  # the share that has led to the latest cut
    _cut_at: float = -math.inf
    _outcomes: int = 0
    _failures: int = 0

    def add(self, started: float, now: float, outcomes: int, failures: int, slots: int) -> None:
        """Counts the outcomes of jobs that began at the time ``started``. The queue has ``slots`` now."""
        if started < self._cut_at:
            return
        self._outcomes += outcomes
        self._failures += failures
        if self._outcomes < FAILURE_WINDOW:
            return
        share = self._failures / self._outcomes
        self._outcomes = self._failures = 0
        if slots == 1:
            self._usual = share
            self.slots = None if share > self._suspicious - FAILURE_MARGIN else 2
        elif share > self._usual + FAILURE_MARGIN:
            self._suspicious = share
            self.cut(now, slots)
        else:
            self._usual = min(self._usual, (self._usual + share) / 2)
            if self.slots is not None:
                self.slots = self.slots + max(1, self.slots // 4) if self.slots < MAX_TASKS else None

    def cut(self, now: float, slots: int) -> None:
        """Halves the limit, because of failures or a crash while so many jobs ran."""
        self.slots, self._cut_at = max(1, slots // 2), now
        self._outcomes = self._failures = 0
