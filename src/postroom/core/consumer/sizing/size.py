"""The base class that decides how many executors a pool has, and how many slots each queue gets in them."""

import logging
from collections.abc import Mapping, Sequence

from msgspec import Struct

from postroom.base.databases.connections import ConnectionPool
from postroom.base.policy.prefetch import HELD_SECONDS
from postroom.core.consumer.planning.plan import ConcurrencyBounds, PoolPlan
from postroom.core.consumer.processes.executor_process import ExecutorProcess
from postroom.core.consumer.queue_selection import abbreviate_names
from postroom.core.consumer.queue_state import QueueState
from postroom.core.executor.protocol import ConnectionCount, Done, Failed, QueueDeclaration

log = logging.getLogger("postroom")


class ExecutorCandidate(Struct, frozen=True):
    """An executor that accepts events of a queue, and has ``free_slots`` for it. New slots go to the one with
    the highest ``preference``."""

    executor: ExecutorProcess
    free_slots: int
    preference: tuple[float, ...]


class PoolSize:
    """The size of one pool, which should have so many ``processes`` at present. It keeps the ``capacity`` of its
    queues up to date.

    This class gives each queue the bounds of the ``plan``, whatever the other queues do. Its subclasses make the
    queues compete."""

    yields_after = HELD_SECONDS
    """The seconds for which a queue's events wait for a slot, before the queue is left to other consumers."""

    def __init__(self, plan: PoolPlan) -> None:
        self.plan = plan
        self.processes = plan.processes
        self._members: Sequence[ExecutorProcess] = ()
        self._ceilings: dict[str, ConcurrencyBounds] = {}

    # What follows from the plan

    def ceiling(self, queue: QueueDeclaration) -> ConcurrencyBounds:
        """Returns the most events of the queue that can ever run at a time in this pool."""
        return self.plan.queues[queue.name].bounds

    def check_connection_pools(self, pools: list[ConnectionPool], queues: Sequence[QueueDeclaration]) -> None:
        """Warns about each pool of database connections that is too small for the events of these queues that one
        executor runs at once."""
        for pool in pools:
            users = [queue for queue in queues if self.may_exhaust(queue, pool)]
            job_count = self._count_jobs_in_executor(users)
            if job_count > pool.enough_for:
                text = "one process runs up to %d jobs of %s at a time, but %s, or run fewer jobs in a process"
                log.warning(text, job_count, abbreviate_names([queue.name for queue in users]), pool.shortage)

    def may_exhaust(self, queue: QueueDeclaration, pool: ConnectionPool) -> bool:
        """Returns whether the queue's events use this connection pool, and start however few connections it has."""
        return pool.for_async if queue.kind.is_async else pool.for_plain

    def _count_jobs_in_executor(self, queues: Sequence[QueueDeclaration]) -> int:
        """Returns how many events of these queues one executor may run at a time."""
        threads = sum(self.ceiling(queue).per_executor for queue in queues if not queue.kind.is_async)
        tasks = sum(self.ceiling(queue).per_executor for queue in queues if queue.kind.is_async)
        if self.plan.threads:
            threads = min(threads, self.plan.threads)
        return threads + tasks

    def serve(self, queues: Sequence[QueueState], members: Sequence[ExecutorProcess]) -> None:
        """Gives these queues their first slots. ``members`` is the pool's own list of its executors."""
        self._members = members
        self._ceilings = {queue.name: self.ceiling(queue.declaration) for queue in queues}
        for queue in queues:
            plan = self.plan.queues[queue.name]
            if plan.is_elastic:  # It begins small, and grows with what its jobs show.
                queue.capacity.start_over(1, plan.bottleneck, has_reserve=True)
            else:
                queue.capacity.start_over(plan.bounds.total, plan.bottleneck)

    # What the dispatcher asks

    def count_slots(self) -> None:
        """Takes note of the slots that queues have taken or given up. The answers below may be stale without it."""

    def bounds(self, queue: QueueState) -> ConcurrencyBounds:
        """Returns how many events of the queue may run at present, if other queues leave room for them."""
        return self._ceilings[queue.name]

    def count_held_slots(self, queue: QueueState) -> int:
        """Returns how many slots the queue holds in the pool."""
        return sum([executor.workload.slots.get(queue.name, 0) for executor in self._members])

    def competes(self, queue: QueueState) -> bool:
        """Returns whether the queue takes turns with others for its slots."""
        return False

    def count_free_slots(self, queue: QueueState) -> int:
        """Returns how many more slots the other queues leave to one that ``competes``. If it is negative, the queue
        gives up so many as their events end."""
        return self._ceilings[queue.name].total

    def has_room_for(self, queue: QueueState) -> bool:
        """Returns whether ``count_free_slots`` is positive. The dispatcher asks this for each waiting queue, many
        times a second."""
        return self.count_free_slots(queue) > 0

    def makes_room(self, queue: QueueState, slots: int, other: QueueState) -> bool:
        """Returns whether another queue, which has no room, would get some if this one gave up so many slots."""
        return self.competes(queue)

    def recent_time(self, queue: QueueState) -> float:
        """Returns the queue's recent run time, if that decides its turn. The dispatcher's own account of time is
        fair only among queues that compete for the same thing."""
        return 0.0

    def find_candidates(self, queue: QueueState) -> list[ExecutorCandidate]:
        """Returns the executors that accept events of the queue."""
        per_executor = self._ceilings[queue.name].per_executor
        return [
            rate_for_spreading(executor, queue, per_executor) for executor in self._members if executor.accepts_events
        ]

    def is_exclusive(self, queue: QueueState) -> bool:
        """Returns whether the queue's events never share their executor with another, although it has threads."""
        return False

    # What the pool reports

    @property
    def needs_checks(self) -> bool:
        """Whether ``adjust`` must be called even while no executor has events."""
        return False

    def adjust(self, lag: float, old_job_counts: Mapping[str, int]) -> list[QueueState]:
        """Updates ``processes`` and the slots of the queues, and returns the queues whose prefetch may have to
        change. The pool calls it ten times a second, and this call is late by ``lag`` seconds. ``old_job_counts``
        counts the events in other pools' executors by their queues."""
        return []

    def isolate(self, queue: QueueState) -> bool:
        """Makes the queue exclusive from now on. Returns False if that takes a pool of its own."""
        return False

    def note_ready(self, executor: ExecutorProcess, pools: Sequence[ConnectionPool]) -> None:
        """Notes that a member accepts events, and has these pools of database connections."""

    def note_database_use(self, queue: QueueState) -> None:
        """Notes that an event of the queue has used the application's database."""

    def record_connection_count(self, count: ConnectionCount) -> None:
        """Notes a member's answer to ``CountConnections``."""

    def record_outcome(self, queue: QueueState, outcome: Done | Failed) -> None:
        """Notes the outcome of events."""

    def note_exit(self, executor: ExecutorProcess) -> None:
        """Notes that a member has ended. Its events have not been taken back yet."""

    def stop(self) -> None:
        """Notes that the pool takes no more events with this size."""


def rate_for_spreading(executor: ExecutorProcess, queue: QueueState, free_slots: int) -> ExecutorCandidate:
    """Returns a candidate that ranks high if it has few slots of the queue, then many free ones, then few events."""
    workload = executor.workload
    held_slots = workload.slots.get(queue.name, 0)
    preference = (-held_slots, free_slots, -workload.load[queue.name])
    return ExecutorCandidate(executor, free_slots, preference)


def mark_preferred(busy_queues: Sequence[QueueState]) -> list[QueueState]:
    """Marks those of the competing queues that have a higher priority than another, and returns the queues
    whose mark has changed."""
    lowest_priority = min((queue.declaration.priority for queue in busy_queues), default=0)
    changed_queues = []
    for queue in busy_queues:
        is_preferred = queue.declaration.priority > lowest_priority
        if is_preferred != queue.capacity.is_preferred:
            queue.capacity.note_rivals(have_lower_priority=is_preferred)
            changed_queues.append(queue)
    return changed_queues
