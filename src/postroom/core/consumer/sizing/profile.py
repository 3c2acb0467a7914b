"""What an adaptive pool knows about each of its queues."""

import math
import time
from collections.abc import Callable, Sequence
from typing import Final

from msgspec import Struct

from postroom.base.policy.concurrency import BASE, ConcurrencyLimit
from postroom.base.policy.report import Bottleneck
from postroom.base.policy.verdict import FailureKind
from postroom.core.consumer.planning.plan import QueuePlan
from postroom.core.consumer.queue_state import LONG_EVENT, QueueState
from postroom.core.executor.protocol import Done, Failed

from .account import BudgetAccount, Charge
from .measurements import JobMeasurements
from .usage import Usage
from .workload_class import WorkloadClass, classify_jobs

ACTIVE_SECONDS: Final = 10.0
"""How long a queue keeps its slots after it has last used one."""
TURN_MEMORY: Final = 5.0
"""The seconds in which the run time that counts against a queue's turn decays by the factor e."""


class Cap(Struct, frozen=True):
    """A limit on slots or executors, and the reason for it."""

    limit: int
    bottleneck: Bottleneck


class QueueProfile:
    """A queue's ``measurements``, its ``account`` with the budgets, and the limits that follow from them.

    Call ``classify`` and ``change_charges`` only while the account holds no slot, so that a refund equals its
    charge."""

    def __init__(self, queue: QueueState, plan: QueuePlan) -> None:
        self.queue = queue
        self.ceiling = plan.bounds
        """The most jobs that can ever run at a time."""
        self.is_async = queue.declaration.kind.is_async
        self.is_elastic = plan.is_elastic
        """Whether measurements choose its concurrency, because it declares none."""
        self.has_one_executor = plan.has_one_executor
        self.is_exempt = not self.is_elastic and plan.bounds.total > 1
        """Whether it has asked for several slots. It gets them whatever the budgets say."""
        self.concurrency = ConcurrencyLimit(plan.bounds.total)
        self.cap = Cap(1, Bottleneck.STARTING)
        """The most slots that it could use if it had the worker to itself, and why."""
        self.process_cap = Cap(1, Bottleneck.STARTING)
        """The most executors that the pool can afford for it, and why."""
        self.measurements = JobMeasurements(queue)
        self.account = BudgetAccount(queue.name)
        self.workload_class = WorkloadClass.WAITING
        self.cpu = 0.0
        """The share of a core, and so of the GIL, that one running job uses."""
        self.uses_database = False
        self.model_memory = 0
        """The bytes that its jobs leave in each process, unless they are few."""
        self.finished_at = 0.0
        """The monotonic time at which its latest job has ended."""
        self._active_at = time.monotonic()
        self._recent_time = 0.0

    def recent_time(self, now: float) -> float:
        """Returns the run time of the jobs that have ended, as a decaying sum."""
        return self._recent_time * math.exp((self.finished_at - now) / TURN_MEMORY)

    def note_activity(self, now: float) -> None:
        self._active_at = now

    def is_idle(self, now: float) -> bool:
        return now - self._active_at > ACTIVE_SECONDS

    def record_usage(self, now: float, interval: float, usage: Usage) -> None:
        """Takes a measurement of the last ``interval`` seconds."""
        self.measurements.record_usage(now, interval, usage)
        self.concurrency.tick(now, time.time(), self._count_demand(usage))

    def _count_demand(self, usage: Usage) -> int:
        """Returns how many jobs the limit counts as running. While unknown memory keeps the queue full, it may
        double, as it would in a larger worker. So the queue can catch up afterwards."""
        capacity = self.queue.capacity
        if capacity.bottleneck is Bottleneck.UNPROVEN and usage.running_count >= capacity.slots:
            return max(usage.running_count, 2 * BASE - 1)
        return usage.running_count

    def record_outcome(self, outcome: Done | Failed) -> None:
        """Counts the outcome of jobs. One that says nothing about their work, such as an expiry, only takes time."""
        now = time.monotonic()
        self._recent_time = self.recent_time(now) + outcome.seconds
        self.finished_at = now
        succeeded = isinstance(outcome, Done)
        if isinstance(outcome, Failed) and outcome.kind not in (FailureKind.FAILED, FailureKind.RETRY):
            return
        if isinstance(outcome, Failed) and outcome.is_paused:
            return
        self.measurements.record_outcome(outcome, self.account.held_slots)
        if self.is_elastic:
            jobs = len(outcome.places)
            if self.account.held_slots >= self.concurrency.slots(now):
                self.concurrency.filled()
            application_seconds = None if outcome.steps is None else outcome.steps.application_seconds
            self.concurrency.ended(
                now, outcome.seconds / jobs, jobs, succeeded=succeeded, application_seconds=application_seconds
            )

    def classify(self, now: float, *, is_exclusive: bool, uses_database: bool, model_memory: int) -> None:
        """Takes what the pool has found out about the jobs, and derives from the measurements how they use the
        CPU."""
        self.uses_database = uses_database
        self.model_memory = model_memory
        declares_threads = (self.has_one_executor or not self.is_elastic) and self.ceiling.per_executor > 1
        self.workload_class, self.cpu = classify_jobs(
            self.measurements, now, is_exclusive=is_exclusive, declares_threads=declares_threads
        )

    def change_charges(self, charges: list[Charge]) -> None:
        self.account.change_charges(charges, is_long=self.measurements.run_time >= LONG_EVENT)

    def limit_to(self, *, processes: Cap, slots: Cap) -> None:
        self.process_cap = processes
        self.cap = slots

    def current_cap(self) -> Cap:
        """Returns how many jobs may run if the other queues leave room for them, and why no more."""
        if not self.is_elastic:
            return Cap(self.ceiling.total, Bottleneck.DECLARED)
        if self.cap.limit < self.concurrency.limit:
            return self.cap
        return Cap(self.concurrency.limit, self.concurrency.bottleneck)


class QueueProfiles:
    """The profiles of a pool, by queue name. Each is created at its first use. Only the ``active`` ones are measured
    and adjusted, so that idle queues cost nothing."""

    def __init__(self, create_profile: Callable[[QueueState], QueueProfile]) -> None:
        self.all: dict[str, QueueProfile] = {}
        self.active: dict[str, QueueProfile] = {}
        self.served_queues: dict[str, QueueState] = {}
        self._known_queues: dict[str, QueueState] = {}  # including those that have moved to another pool
        self._create_profile = create_profile

    def serve(self, queues: Sequence[QueueState]) -> None:
        self.served_queues = {queue.name: queue for queue in queues}
        self._known_queues.update(self.served_queues)
        self.active = {name: profile for name, profile in self.active.items() if name in self.served_queues}

    def activate(self, name: str) -> QueueProfile:
        """Returns the queue's profile, which is active from now on if the pool serves the queue."""
        profile = self.active.get(name)
        if profile is not None:
            return profile
        if name not in self.all:
            self.all[name] = self._create_profile(self._known_queues[name])
        profile = self.all[name]
        if name in self.served_queues:
            profile.note_activity(time.monotonic())
            self.active[name] = profile
        return profile

    def mark_busy(self, now: float) -> list[QueueProfile]:
        """Returns the profiles of the queues with running or waiting jobs, and keeps them active."""
        busy_profiles = [
            profile for profile in self.active.values() if profile.account.held_slots or profile.queue.waiting
        ]
        for profile in busy_profiles:
            profile.note_activity(now)
        return busy_profiles

    def deactivate_idle(self, now: float) -> None:
        self.active = {name: profile for name, profile in self.active.items() if not profile.is_idle(now)}
