"""What an adaptive pool has learned about the jobs of one queue."""

import math
import time
from enum import IntEnum
from typing import Final

from msgspec import Struct

from postroom.base.policy import budgets
from postroom.base.policy.budgets import Booking, Budget, Claim
from postroom.base.policy.concurrency import BASE, ConcurrencyLimit
from postroom.base.policy.report import Bottleneck
from postroom.base.policy.verdict import FailureKind
from postroom.core.consumer.queue_state import LONG_EVENT, QueueState
from postroom.core.executor.protocol import Done, Failed

from .size import Bounds, is_elastic
from .usage import ASSUMED_CPU, OBSERVATION, Usage

COMPUTING_SHARE: Final = 0.5
"""A job computes if it uses a core for at least this share of its run time."""
LONG_COMPUTATION: Final = 0.03
"""The CPU seconds from which such a job gets a process to itself. Shorter ones would spend their time on turns."""
TINY_JOB: Final = 0.0005
"""A job that takes fewer seconds waits for nothing, however idle the consumer leaves its thread."""
BACKLOG_RATE: Final = 50
"""The jobs a second from which a queue counts as having a backlog, even if none waits."""
BACKLOG_SECONDS: Final = 1.0
"""How long a queue counts as having a backlog after it was last seen with one."""
TURN_MEMORY: Final = 5.0
"""The seconds in which the run time that counts against a queue's turn decays by the factor e."""


class Company(IntEnum):
    """Which jobs share an executor with those of a queue."""

    WAITING = 0
    """They mostly wait, and run beside others that do."""
    BUSY = 1
    """They are short or declare threads, but a backlog of them occupies the GIL. They run beside others that do."""
    ALONE = 2
    """They compute, and run alone unless no process can be started."""
    EXCLUSIVE = 3
    """They are not thread-safe, and always run alone."""


class Charge(Struct, frozen=True):
    """Each slot of a queue, except for the first ``exempt`` ones, takes ``cost`` of a budget."""

    budget: Budget
    cost: float
    exempt: int = 0


class QueueProfile:
    """The measurements of one queue, and the slots that it holds in the budgets.

    ``company``, ``cpu``, ``is_long``, ``uses_database`` and ``charges`` are the terms on which it holds its slots.
    Change them only while ``held`` is 0, so that a refund equals its charge."""

    def __init__(self, queue: QueueState, ceiling: Bounds) -> None:
        self.queue = queue
        self.ceiling = ceiling
        self.is_async = queue.declaration.kind.is_async
        self.adapts = is_elastic(queue.declaration)
        self.is_exempt = not self.adapts and ceiling.total > 1
        """Whether it has asked for several slots. It gets them whatever the budgets say."""
        self.rule = ConcurrencyLimit(ceiling.total)
        self.cap = (1, Bottleneck.STARTING)
        """The most slots that it could use if it had the worker to itself, and why."""
        self.process_cap = (1, Bottleneck.STARTING)
        """The most executors that the pool can afford for it, and why."""
        self.held = 0
        self.active_at = time.monotonic()
        self.passed_over_since = math.inf
        """Since when its jobs have waited without a slot."""
        self.reserve_delay = 0.0
        """The seconds after each job for which it must not claim or book the reserve."""
        self._booked: list[Budget] = []

        self.company = Company.WAITING
        self.cpu = 0.0
        """The share of a core, and so of the GIL, that one running job uses."""
        self.is_long = False
        self.uses_database = False
        self.charges: list[Charge] = []

        self.has_ended = False
        self.has_connected = False
        self.has_lock_conflicts = queue.declaration.once
        """Whether its jobs cannot overlap on SQLite. One that runs ``once`` holds the lock from start to end."""
        self.observed = 0
        """How many of its running jobs have run for ``OBSERVATION``."""
        self.was_observed = False
        self.model_memory = 0
        """The bytes that its jobs leave in each process, unless they are few."""
        self.proven_slots = 0.0
        self.proven_seconds = 0.0
        """The total run time of the jobs that were observed and have succeeded."""
        self.child_cores = 0.0
        self.memory = 0.0
        self.most_memory = 0.0
        self.growth = 0.0
        """This and the two above are decaying maxima of a ``Usage``."""
        self._freed = 0.0  # by the latest observed job that has ended
        self._longest = 0.0  # the run time of the oldest running job
        self._recent_time = 0.0
        self._finished_at = 0.0
        self._backlog_at = -math.inf
        self._ended_since_measured = 0
        self._elapsed = 0.0  # this and the next three are decaying sums of a ``Usage``
        self._seconds = 0.0
        self._cpu_seconds = 0.0
        self._child_cpu_seconds = 0.0

    @property
    def is_measured(self) -> bool:
        """Whether it is known if the jobs compute, or they end too quickly for that to matter."""
        return self.has_ended or self._seconds > 0

    @property
    def may_allocate_soon(self) -> bool:
        """Whether no job has ended, and none has run so long that it may never end."""
        return not self.has_ended and self._longest < budgets.FIRST_JOB_SECONDS

    @property
    def may_use_reserve(self) -> bool:
        return not self.reserve_delay or time.monotonic() - self._finished_at >= self.reserve_delay

    def recent_time(self, now: float) -> float:
        """Returns the run time of the jobs that have ended, as a decaying sum."""
        return self._recent_time * math.exp((self._finished_at - now) / TURN_MEMORY)

    @property
    def has_run_without_database(self) -> bool:
        """Whether no job has used the database, although one has ended, or an executor would have said so by now."""
        return not self.has_connected and (self.has_ended or (self.was_observed and not self.is_async))

    # Measuring

    def measured(self, now: float, interval: float, usage: Usage) -> None:
        """Takes a measurement of the last ``interval`` seconds."""
        self._longest = usage.longest
        self.observed = usage.observed
        self.was_observed |= usage.observed > 0
        self.rule.tick(now, time.time(), self._demand(usage))
        # Short jobs do not wait here, because they are sent ahead.
        if (usage.seconds and self.queue.waiting) or self._ended_since_measured >= BACKLOG_RATE * interval:
            self._backlog_at = now
        self._ended_since_measured = 0
        # The averages span several jobs, because one may first wait and then compute.
        kept = math.exp(-interval / max(2.0, 2 * (self.queue.timing.tally.mean or 0.0)))
        if usage.running:
            self.memory = max(usage.memory, self.memory * kept**0.2)
            self.most_memory = max(usage.most_memory, self.most_memory * kept**0.2)
            self.growth = max(usage.growth, self.growth * kept**0.2)
        if usage.freed is not None:
            # Two jobs in a row must agree, because a neighbour may have freed its memory at the same moment.
            self.memory = max(self.memory, min(usage.freed, self._freed))
            self._freed = usage.freed
        if usage.seconds:
            self._elapsed = self._elapsed * kept + usage.elapsed
            self._seconds = self._seconds * kept + usage.seconds
            self._cpu_seconds = self._cpu_seconds * kept + usage.cpu_seconds
            self._child_cpu_seconds = self._child_cpu_seconds * kept + usage.child_cpu_seconds

    def _demand(self, usage: Usage) -> int:
        """Returns how many jobs the rule counts as running. While unknown memory keeps the queue full, its limit may
        double, as it would in a larger worker. So the queue can catch up afterwards."""
        capacity = self.queue.capacity
        if capacity.bottleneck is Bottleneck.UNPROVEN and usage.running >= capacity.slots:
            return max(usage.running, 2 * BASE - 1)
        return usage.running

    def finished(self, outcome: Done | Failed) -> None:
        """Counts the outcome of jobs. One that says nothing about their work, such as an expiry, only takes time."""
        now = time.monotonic()
        self._recent_time = self.recent_time(now) + outcome.seconds
        self._finished_at = now
        succeeded = isinstance(outcome, Done)
        if isinstance(outcome, Failed) and outcome.kind not in (FailureKind.FAILED, FailureKind.RETRY):
            return
        if isinstance(outcome, Failed) and self.held > 1 and "database is locked" in outcome.error:
            self.has_lock_conflicts = True
        jobs = len(outcome.places)
        self.has_ended = True
        self._ended_since_measured += jobs
        self.proven_slots = budgets.proven_slots(self.proven_slots, outcome.seconds, self.held)
        if succeeded and outcome.seconds / jobs >= OBSERVATION:
            self.proven_seconds += outcome.seconds
        if self.adapts:
            if self.held >= self.rule.slots(now):
                self.rule.filled()
            self.rule.ended(now, outcome.seconds / jobs, jobs, succeeded)

    def classify(self, now: float, is_exclusive: bool) -> None:
        """Derives ``company``, ``cpu``, ``child_cores`` and ``is_long`` from the measurements."""
        mean = self.queue.timing.tally.mean or 0.0
        seconds = max(mean, self._longest)
        self.is_long = seconds >= LONG_EVENT
        self.child_cores = self._child_cpu_seconds / self._seconds if self._seconds else 0.0
        self.cpu = self._cpu_share(seconds)
        computes = self.cpu >= COMPUTING_SHARE
        cpu_seconds = seconds * self._cpu_seconds / self._elapsed if self._elapsed else 0.0  # of one job
        if not self.has_ended:  # the first one may have most of its work before it
            cpu_seconds = seconds * self.cpu
        declares_threads = not self.adapts and self.ceiling.per_executor > 1
        if is_exclusive:
            self.company = Company.EXCLUSIVE
        elif computes and cpu_seconds >= LONG_COMPUTATION:
            self.company = Company.BUSY if declares_threads else Company.ALONE
        elif computes and now - self._backlog_at < BACKLOG_SECONDS:
            self.company = Company.BUSY
        else:
            self.company = Company.WAITING
            if computes:  # an occasional short job does not occupy the GIL
                self.cpu = ASSUMED_CPU

    def _cpu_share(self, seconds: float) -> float:
        if self.has_ended and seconds < TINY_JOB and not self.is_async:
            return 1.0
        if not self._seconds:
            return ASSUMED_CPU
        return min(1.0, self._cpu_seconds / self._seconds)

    # Its slots

    def limit(self) -> tuple[int, Bottleneck]:
        """Returns how many jobs may run if the other queues leave room for them, and why no more."""
        if not self.adapts:
            return self.ceiling.total, Bottleneck.DECLARED
        if self.cap[0] < self.rule.limit:
            return self.cap
        return self.rule.limit, self.rule.bottleneck

    def hold(self, slots: int) -> None:
        """Charges the budgets for so many more slots. A negative number refunds them."""
        before = self.held
        self.passed_over_since = math.inf
        self.held += slots
        for charge in self.charges:
            change = max(0, self.held - charge.exempt) - max(0, before - charge.exempt)
            charge.budget.charge(change * charge.cost, self.is_long)

    def room(self, claim: Claim) -> float:
        """Returns for how many more slots all budgets have room. It is negative if the queue holds too many."""
        return min((self._room_in(charge, claim) for charge in self.charges), default=math.inf)

    def fits(self, claim: Claim) -> bool:
        """Returns whether ``room`` is positive."""
        for index, charge in enumerate(self.charges):
            if self._room_in(charge, claim) <= 0:
                # This budget will probably refuse the next time too, so it is asked first.
                self.charges.insert(0, self.charges.pop(index))
                return False
        return True

    def _room_in(self, charge: Charge, claim: Claim) -> float:
        room = charge.budget.room(charge.cost, claim, self.queue.name)
        if charge.exempt:  # such a charge takes no slot back
            return max(0, charge.exempt - self.held) + max(0, room)
        return room

    def book(self) -> None:
        """Keeps room for the queue's first slot in all its budgets."""
        for charge in self.charges:
            if not charge.exempt:
                charge.budget.book(Booking(self.queue.name, charge.cost, self.is_long))
                self._booked.append(charge.budget)

    def cancel_booking(self) -> None:
        while self._booked:
            self._booked.pop().cancel_booking(self.queue.name)
