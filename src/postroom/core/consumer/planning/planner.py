"""Decides which queues share a pool, and how each pool is sized."""

from collections import defaultdict
from collections.abc import Collection, Sequence
from enum import IntEnum, auto

from postroom.base.policy.startup import PoolFlags
from postroom.core.executor.protocol import QueueDeclaration
from postroom.core.queues.options import HandlerKind

from .bounds import (
    PlacedQueue,
    leaves_size_open,
    plan_adaptive_pool,
    plan_declared_pool,
    plan_fitted_pool,
    plan_fixed_pool,
)
from .plan import MoveReason, PoolPlan, PoolReason


class PoolKind(IntEnum):
    """The kinds of pools, in the order in which they start. Only ``OWN`` exists more than once in a plan."""

    REQUESTED = auto()
    SHARED = auto()
    SINGLE_THREADED = auto()
    OWN = auto()


def plan_queues(
    queues: Sequence[QueueDeclaration], flags: PoolFlags, *, need_main_thread: Collection[str] = ()
) -> list[PoolPlan]:
    """Returns the pools of a consumer that serves these queues, in the order in which they start.
    ``need_main_thread`` names the queues that have already been moved for that reason."""
    mixes_events = _fixed_pool_mixes_events(queues, flags)
    groups: defaultdict[PoolKind, list[PlacedQueue]] = defaultdict(list)
    reason: PoolReason | MoveReason
    for queue in queues:
        if queue.policy.requested_pool is not None and not _has_fixed_size(flags):
            kind = PoolKind.REQUESTED
            reason = PoolReason.REQUESTED
        elif queue.name in need_main_thread:
            kind = PoolKind.OWN
            reason = MoveReason.NEEDS_MAIN_THREAD
        else:
            kind, reason = _place(queue, is_only=len(queues) == 1, mixes_events=mixes_events)
        groups[kind].append((queue, reason))

    schedulers: list[PlacedQueue] = []
    for kind, group in groups.items():
        if kind is not PoolKind.OWN and _may_starve_schedulers(group, flags):
            schedulers += [(queue, PoolReason.SCHEDULER) for queue, _reason in group if queue.policy.is_scheduler]
            groups[kind] = [(queue, reason) for queue, reason in group if not queue.policy.is_scheduler]

    pools = []
    for kind in sorted(groups):
        if kind is PoolKind.OWN:
            for queue, reason in groups[kind]:
                pools.append(_plan_own_pool(queue, reason, flags))
        else:
            pools.append(_plan_shared_pool(groups[kind], flags))
    if schedulers:
        pools.append(plan_fixed_pool(schedulers, processes=1, threads=1))
    return pools


def plan_move(queues: Sequence[QueueDeclaration], reason: MoveReason, flags: PoolFlags) -> list[PoolPlan]:
    """Returns the new pools for queues that leave one pool. Only those that cannot start stay together."""
    if queues and reason is MoveReason.CANNOT_START:
        return [_plan_shared_pool([(queue, reason) for queue in queues], flags)]
    return [_plan_own_pool(queue, reason, flags) for queue in queues]


def plan_inline(queues: Sequence[QueueDeclaration]) -> PoolPlan:
    """Returns the plan of a consumer that runs the handlers in its own process."""
    return plan_declared_pool([(queue, PoolReason.DEFAULT) for queue in queues], processes=1)


def _has_fixed_size(flags: PoolFlags) -> bool:
    return bool(flags.processes or flags.concurrency or flags.threads)


def _fixed_pool_mixes_events(queues: Sequence[QueueDeclaration], flags: PoolFlags) -> bool:
    """Returns whether the flags give a pool in which one executor may run several events at a time."""
    if not _has_fixed_size(flags):
        return False
    threads = _get_requested_threads(queues) or flags.threads or 1
    return threads > 1 or any(queue.kind.is_async for queue in queues)


def _get_requested_threads(queues: Sequence[QueueDeclaration]) -> int:
    """Returns the most threads that the policy of any of these queues requests, or 0."""
    requests = [queue.policy.requested_pool for queue in queues]
    return max((request.threads or 0 for request in requests if request is not None), default=0)


def _place(queue: QueueDeclaration, *, is_only: bool, mixes_events: bool) -> tuple[PoolKind, PoolReason]:
    """Returns the kind of pool that the queue's options call for, and why."""
    if queue.dedicated and not is_only:
        return PoolKind.OWN, PoolReason.DEDICATED
    if queue.thread_safe:
        return PoolKind.SHARED, PoolReason.DEFAULT
    if queue.kind is not HandlerKind.FUNCTION:  # It may have a thread or an event loop of its own.
        return PoolKind.OWN, PoolReason.NOT_THREAD_SAFE
    if mixes_events:
        return PoolKind.SINGLE_THREADED, PoolReason.NOT_THREAD_SAFE
    return PoolKind.SHARED, PoolReason.DEFAULT  # That pool runs each of its events alone in an executor.


def _may_starve_schedulers(group: Sequence[PlacedQueue], flags: PoolFlags) -> bool:
    """Returns whether the group has a scheduler, and its other queues could take all the threads of their pool.

    The schedulers then get a process. A spare thread would not do: an executor accepts no events while it is being
    recycled, and the tasks of a single-threaded one may rely on being alone in it."""
    if not any(queue.policy.is_scheduler for queue, _reason in group):
        return False
    pool = _plan_shared_pool(group, flags)
    if pool.shared_slots is None:
        return False
    usable_threads = 0
    for plan in pool.queues.values():
        if not plan.declaration.policy.is_scheduler and not plan.declaration.kind.is_async:
            usable_threads += plan.bounds.total
    return usable_threads >= pool.shared_slots


def _plan_shared_pool(group: Sequence[PlacedQueue], flags: PoolFlags) -> PoolPlan:
    queues = [queue for queue, _reason in group]
    requested_threads = _get_requested_threads(queues)
    if requested_threads:
        return plan_fixed_pool(group, processes=1, threads=requested_threads)
    if _has_fixed_size(flags):
        processes = flags.processes or flags.concurrency or flags.cores
        threads = flags.threads or 1
        if not any(queue.thread_safe for queue in queues):
            threads = 1
        return plan_fitted_pool(group, processes=processes, threads=threads)
    requests = [queue.policy.requested_pool for queue in queues if queue.policy.requested_pool is not None]
    if requests:
        processes = max(request.processes or flags.cores for request in requests)
        return plan_fixed_pool(group, processes=processes, threads=1)
    return plan_adaptive_pool(group, flags)


def _plan_own_pool(queue: QueueDeclaration, reason: PoolReason | MoveReason, flags: PoolFlags) -> PoolPlan:
    group = [(queue, reason)]
    # Under a fixed size, only a dedicated queue has asked for processes beside it.
    may_grow = queue.dedicated or not _has_fixed_size(flags)
    if may_grow and leaves_size_open(queue) and reason is not MoveReason.NEEDS_MAIN_THREAD:
        return plan_adaptive_pool(group, flags)
    return plan_declared_pool(group, processes=queue.processes or 1)
