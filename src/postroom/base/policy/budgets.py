"""The budgets within which ``postroom worker`` runs jobs, whatever the number of its queues.

Each running job is charged to a budget with what the jobs of its queue have been measured to use. Most of a budget is
open to all queues. The rest is a reserve for queues that hold no slot, so that a busy or hanging queue shuts out no
other. Queues with long jobs cannot take all of the reserve, and its last part is for urgent jobs.
"""

import math
from enum import IntEnum
from typing import Final, NamedTuple

from .concurrency import BASE
from .report import Bottleneck

LAG_DECREASE: Final = 0.75
LAG_RECOVERY: Final = 1.1
"""The factors by which the limits for plain jobs change while the worker lags, and while it does not."""
ROUNDING_TOLERANCE: Final = 1e-6
"""This is added before a quotient is rounded down, so that a floating-point error does not cost a slot."""


class SlotPurpose(IntEnum):
    """Why a queue asks for a slot. It is the index of the limit that applies."""

    GROWTH = 0
    """The queue holds a slot already."""
    LONG = 1
    """It holds none, and its jobs take long."""
    FIRST = 2
    """It holds none, and its jobs are not known to take long."""
    URGENT = 3
    """Its next job is urgent, and no other urgent job of it is running."""


class BudgetLimits(NamedTuple):
    """How much of a resource may be in use for each ``SlotPurpose``. ``long`` counts only queues with long jobs."""

    growth: float
    long: float
    first: float
    urgent: float

    def times(self, factor: float) -> BudgetLimits:
        return BudgetLimits(*(limit * factor for limit in self))


UNLIMITED: Final = BudgetLimits(math.inf, math.inf, math.inf, math.inf)
THREADS: Final = BudgetLimits(320, 352, 376, 384)
"""The limits for plain jobs. Several queues at the default ceiling leave others room to grow."""
TASKS: Final = BudgetLimits(1024, 1088, 1136, 1152)
"""The limits for async jobs."""
MAX_LAG: Final = 0.15
"""A worker whose timers are later than so many seconds cannot keep up with its jobs."""
FILES_PER_JOB: Final = 16
"""How many of a process's open files each job is charged."""
OPEN_FILES: Final = int(THREADS.urgent + TASKS.urgent) * FILES_PER_JOB
"""The number of open files that is enough for all the jobs that these budgets allow."""

MEMORY_SHARES: Final = BudgetLimits(0.7, 0.8, 0.85, 0.9)
"""The shares of the available memory that jobs may use."""
MIN_MEMORY: Final = 10_000_000
"""The bytes that count as available in any case, so that one job can run."""
NEGLIGIBLE_MEMORY: Final = 1_000_000
"""Jobs that need fewer bytes are not charged for them."""
SMALL_MEMORY: Final = 100_000_000
"""Up to so many bytes, and a tenth of the memory, count as small. A queue's first jobs are charged as much."""
FIRST_JOB_SECONDS: Final = 60.0
"""That charge ends after so many seconds, so that first jobs which never end do not shut out other queues."""
UNPROVEN_MEMORY: Final = 500_000_000
"""The bytes that must be free for each job beyond those that its queue's earlier jobs vouch for."""
PROOF_SECONDS: Final = 1.0
PROOF_FACTOR: Final = 4
"""When a queue's running jobs have ended, the memory of so many times as many counts as known."""
SLOTS_PER_PROOF: Final = PROOF_FACTOR - 1

CONNECTION_SHARES: Final = BudgetLimits(0.6, 0.66, 0.7, 0.75)
"""The shares of a server's connections that may be in use, including those of all other clients."""
CONNECTIONS_STEP: Final = 8
"""A worker takes one in so many of the spare connections at a time, because other workers see the same ones."""
FEW_CONNECTIONS: Final = BudgetLimits(1, 2, 3, 4)
"""The connections that a worker may use before it has asked the server, or while others use more than their share."""
LAST_CONNECTIONS: Final = BudgetLimits(1, 1, 1, 2)
"""The connections that a worker may use in any case."""
SHORT_JOBS_SHARE: Final = 0.22
URGENT_JOBS_SHARE: Final = 0.15
"""While a larger share of the connections is free, a short or an urgent job gets one beside all long jobs."""
POOLER_CONNECTIONS: Final = BudgetLimits(4, 5, 6, 7)
"""A pooler does not tell its size. Three workers stay below the 20 connections of PgBouncer's default."""
ASSUMED_CONNECTIONS: Final = 15
"""The connections assumed for a server that cannot be asked. SQLAlchemy's default pool has as many."""


class Booking(NamedTuple):
    """An ``amount`` that is kept free for the next job of a ``queue``."""

    queue: str
    amount: float
    is_long: bool


class Budget:
    """What the running jobs are charged for one resource. If the resource ``is_shareable``, as cores are, a job may
    start as long as any of it is left."""

    def __init__(self, bottleneck: Bottleneck, limits: BudgetLimits = UNLIMITED, is_shareable: bool = False) -> None:
        self.bottleneck = bottleneck
        self.limits = limits
        self.used = 0.0
        self.used_by_long = 0.0
        self._is_shareable = is_shareable
        self._booking: Booking | None = None

    def charge(self, amount: float, is_long: bool) -> None:
        """Adds to what is used. A negative amount is a refund."""
        self.used += amount
        if is_long:
            self.used_by_long += amount

    def book(self, booking: Booking) -> None:
        """Keeps room for a job that would otherwise never find it, because it is large or needs several budgets at
        once, and other jobs take each bit that becomes free. A budget has one booking at a time."""
        self._booking = booking

    def cancel_booking(self, queue: str) -> None:
        if self._booking is not None and self._booking.queue == queue:
            self._booking = None

    def room(self, cost: float, purpose: SlotPurpose, queue: str = "") -> float:
        """Returns for how many more jobs of this cost the queue has room. It is negative if too many are
        running."""
        usage = self.used
        if self._booking is not None:
            usage += self._booked_amount(self._booking, purpose, queue)
        if purpose is SlotPurpose.LONG:
            free_amount = min(self.limits.long - self.used_by_long, self.limits.first - usage)
        else:
            free_amount = self.limits[purpose] - usage
        return self._count_fitting_jobs(free_amount, cost)

    def _booked_amount(self, booking: Booking, purpose: SlotPurpose, queue: str) -> float:
        """Returns how much of the booking a request of this queue and purpose must leave free."""
        if booking.queue == queue or purpose is SlotPurpose.URGENT:
            return 0.0
        waits_for_long_jobs = booking.is_long and self.used_by_long + booking.amount > self.limits.long
        if waits_for_long_jobs and purpose is SlotPurpose.FIRST:
            return 0.0
        return booking.amount

    def fair_share(self, cost: float, queues: int) -> float:
        """Returns how many jobs of this cost a queue gets if so many queues share the budget equally."""
        return self._count_fitting_jobs(self.limits.growth / queues, cost)

    def _count_fitting_jobs(self, amount: float, cost: float) -> float:
        if amount == math.inf:
            return math.inf
        if self._is_shareable:
            return math.ceil(amount / cost - ROUNDING_TOLERANCE)
        return math.floor(amount / cost + ROUNDING_TOLERANCE)


def max_thread_limits(allowed: int | None) -> BudgetLimits:
    """Returns the highest limits for plain jobs, if the system allows so many threads and processes. Half of these
    are left to the jobs' subprocesses and to other programs."""
    if allowed is None or allowed / 2 >= THREADS.urgent:
        return THREADS
    return THREADS.times(max(2 * BASE, allowed / 2) / THREADS.urgent)


def thread_limits(
    max_limits: BudgetLimits, previous: BudgetLimits, running: float, running_long: float, lag: float
) -> BudgetLimits:
    """Returns the limits for plain jobs, after the worker's timer has been late by ``lag`` seconds.

    On a machine that is too busy for the worker itself, further jobs only delay all others, urgent ones too. So the
    limits fall by a quarter then, and otherwise rise by a tenth. Long jobs keep no worker busy, so they do not count.
    """
    if lag > MAX_LAG:
        running_short = min(previous.growth, running) - running_long
        growth = running_long + max(BASE, running_short * LAG_DECREASE)
    else:
        growth = max(running_long + BASE, previous.growth * LAG_RECOVERY)
    if growth >= max_limits.growth:
        return max_limits
    return max_limits.times(growth / max_limits.growth)._replace(urgent=max_limits.urgent)


def core_limits(cores: int, used_by_long: float) -> BudgetLimits:
    """Returns the limits for the cores that jobs keep busy. The reserve exceeds the cores, which slows all jobs down.
    So it is open only as far as long jobs occupy them. Short ones take turns instead."""
    growth = cores - 0.25  # a job that computes is measured at a little under one core
    reserve = max(1, cores // 2)
    first = growth + min(reserve + 1, used_by_long)
    return BudgetLimits(growth, growth + reserve, first, first + 1)


def process_limits(cores: int) -> BudgetLimits:
    """Returns the limits for the jobs that have a process to themselves."""
    growth = max(BASE, 2 * cores)
    return BudgetLimits(growth, growth + 2, growth + 3, growth + 4)


def server_limits(running: int, running_long: int, limit: int, free: int) -> BudgetLimits:
    """Returns how many jobs may use a server that has ``free`` of its ``limit`` connections left while ``running``
    jobs use it, of which ``running_long`` are long. A limit of 0 means that it has refused a connection."""
    if not limit:
        return BudgetLimits(*(max(minimum, running * 3 // 4) for minimum in LAST_CONNECTIONS))
    min_limits = _min_connections(running_long, free / limit)
    limits = []
    for share, minimum in zip(CONNECTION_SHARES, min_limits, strict=True):
        spare_connections = share * limit - (limit - free)
        change = _connection_step(spare_connections)
        # Some of the running jobs may not have connected yet, so the spare connections alone are no bound.
        maximum = math.floor(share * limit)
        limits.append(max(minimum, min(running + change, maximum)))
    growth, long, first, urgent = limits
    if running < first:  # rounding the steps must not close the reserve for urgent jobs
        urgent = max(urgent, first + 1)
    return BudgetLimits(growth, long, first, urgent)


def _connection_step(spare_connections: float) -> int:
    """Returns how many more connections a worker takes. A negative result gives back half of an excess."""
    if spare_connections >= 1:
        return math.ceil(spare_connections / CONNECTIONS_STEP)
    return math.floor(spare_connections / 2)


def _min_connections(running_long: int, free_share: float) -> BudgetLimits:
    """Returns the limits that a worker keeps even if other clients use more than their share of the connections.

    Jobs that hang do not give their connections back, so the reserve is added to the number of long jobs.
    """
    if free_share <= URGENT_JOBS_SHARE:
        return LAST_CONNECTIONS
    limits = FEW_CONNECTIONS._replace(urgent=max(FEW_CONNECTIONS.urgent, running_long + 2))
    if free_share <= SHORT_JOBS_SHARE:
        return limits
    return limits._replace(first=max(FEW_CONNECTIONS.first, running_long + 1))


def pooler_limits(running_long: int, busy: int) -> BudgetLimits:
    """Returns the limits behind a pooler, which has ``busy`` connections in a transaction. Further long jobs hold
    none while they wait, so the reserve lies on top of them. That is bounded, because session pooling keeps one."""
    waiting_jobs = min(BASE, max(0, running_long - busy))
    growth, *reserve = POOLER_CONNECTIONS
    return BudgetLimits(growth, *(limit + waiting_jobs for limit in reserve))


def fixed_limits(jobs: int) -> BudgetLimits:
    """Returns limits for so many jobs, including the reserve."""
    growth = max(1, jobs * 4 // 5)
    first = min(jobs, max(growth + 1, jobs - 1))
    return BudgetLimits(growth, math.ceil((growth + first) / 2), first, jobs)


def proven_slots(previous_slots: float, seconds: float, running: int) -> float:
    """Returns for how many slots a queue's memory counts as known, after one of its ``running`` jobs has ended.

    A job of ``PROOF_SECONDS`` proves ``SLOTS_PER_PROOF`` slots, and a quicker one a part of them, because it may have
    returned early. Jobs that ran one after the other prove no more than ``BASE`` slots."""
    new_slots = SLOTS_PER_PROOF * min(1.0, seconds / PROOF_SECONDS)
    return min(previous_slots + new_slots, max(BASE, PROOF_FACTOR * running))


def slots_of_small_jobs(proven_seconds: float, observed: int) -> int:
    """Returns for how many slots the memory of slow jobs counts as known, if they have all been small so far.

    The evidence is the ``proven_seconds`` of the jobs that have succeeded, because a running job may allocate later.
    The next jobs may be larger, so the slots open gradually: two for each running job that has been ``observed``."""
    return min(int(proven_seconds / PROOF_SECONDS), 2 * observed)
