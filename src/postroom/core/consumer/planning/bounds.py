"""Calculates how many events of each queue may run at a time, for each way of sizing a pool."""

from collections.abc import Sequence

from postroom.base.policy import budgets
from postroom.base.policy.report import Bottleneck
from postroom.base.policy.startup import PoolFlags
from postroom.core.executor.protocol import QueueDeclaration
from postroom.core.queues.options import HandlerKind

from .plan import ConcurrencyBounds, MoveReason, PoolPlan, PoolReason, QueuePlan, Sizing

PlacedQueue = tuple[QueueDeclaration, PoolReason | MoveReason]
"""A queue, and why it is in its pool."""


def plan_declared_pool(group: Sequence[PlacedQueue], *, processes: int) -> PoolPlan:
    """Plans a pool in which each queue gets the size that it declares."""
    plans = {}
    for queue, reason in group:
        plans[queue.name] = QueuePlan(queue, reason, _get_declared_bounds(queue, processes), Bottleneck.DECLARED)
    return PoolPlan(queues=plans, sizing=Sizing.DECLARED, processes=processes)


def plan_adaptive_pool(group: Sequence[PlacedQueue], flags: PoolFlags) -> PoolPlan:
    """Plans a pool that measures the jobs without a size, and gives the other queues what they declare."""
    plans = {}
    threads = int(budgets.THREADS.urgent)
    for queue, reason in group:
        is_elastic = leaves_size_open(queue)
        if is_elastic:
            bounds = _get_elastic_bounds(queue, flags)
            bottleneck = Bottleneck.STARTING
        else:
            bounds = _get_declared_bounds(queue, queue.processes or 1)
            bottleneck = Bottleneck.DECLARED
            if bounds.total > 1:  # It gets its threads whatever the budget says.
                threads += bounds.total
        plans[queue.name] = QueuePlan(
            queue,
            reason,
            bounds,
            bottleneck,
            is_elastic=is_elastic,
            is_exclusive=not queue.thread_safe,
            has_one_executor=_grows_in_one_executor(queue),
        )
    return PoolPlan(
        queues=plans,
        sizing=Sizing.ADAPTIVE,
        processes=1,
        threads=threads,
        may_grow=True,
        offers_main_thread=True,
        reports_database_use=True,
    )


def plan_fixed_pool(group: Sequence[PlacedQueue], *, processes: int, threads: int) -> PoolPlan:
    """Plans a pool whose queues share so many processes, with so many threads in each."""
    plans = {}
    for queue, reason in group:
        fills_pool = _fills_pool(queue)
        has_one_executor = _grows_in_one_executor(queue)
        if has_one_executor:
            share = ConcurrencyBounds(executors=1, per_executor=threads, total=threads)
        else:
            share = _get_share(queue, processes, threads, fills_pool=fills_pool)
        limit = queue.max_concurrency or share.total
        bounds = ConcurrencyBounds(
            executors=min(share.executors, limit),
            per_executor=min(share.per_executor, limit),
            total=min(share.total, limit),
        )
        if bounds.total == queue.max_concurrency:
            bottleneck = Bottleneck.CEILING
        elif fills_pool or has_one_executor:
            bottleneck = Bottleneck.POOL
        else:
            bottleneck = Bottleneck.DECLARED
        plans[queue.name] = QueuePlan(queue, reason, bounds, bottleneck, has_one_executor=has_one_executor)
    return PoolPlan(
        queues=plans,
        sizing=Sizing.FIXED,
        processes=processes,
        threads=threads,
        shared_slots=processes * threads,
        splits_blocked_loops=False,
    )


def plan_fitted_pool(group: Sequence[PlacedQueue], *, processes: int, threads: int) -> PoolPlan:
    """Plans a fixed pool without those of the processes that its queues could never use."""
    usable_threads = 0
    usable_loops = 0
    for plan in plan_fixed_pool(group, processes=processes, threads=threads).queues.values():
        if plan.declaration.kind.is_async:
            usable_loops = max(usable_loops, plan.bounds.executors)
        else:
            usable_threads += plan.bounds.total
    usable_processes = min(processes, max(usable_threads, usable_loops))
    if not usable_threads:
        # Async handlers use no threads, but the pool's number of them is their default concurrency.
        threads = processes * threads // usable_processes
    return plan_fixed_pool(group, processes=usable_processes, threads=threads)


def leaves_size_open(queue: QueueDeclaration) -> bool:
    """Returns whether the worker may choose how many of the queue's events run at a time."""
    return (queue.declared_by.is_job and not _has_size(queue)) or _grows_in_one_executor(queue)


def _grows_in_one_executor(queue: QueueDeclaration) -> bool:
    """Returns whether the queue has a handler of ``assign_queue`` with ``max_concurrency``."""
    return queue.max_concurrency is not None and not queue.declared_by.is_job and not _has_size(queue)


def _has_size(queue: QueueDeclaration) -> bool:
    return queue.concurrency is not None or queue.processes is not None or queue.runs_serially


def _fills_pool(queue: QueueDeclaration) -> bool:
    """Returns whether the queue may use the whole of a fixed pool."""
    if _has_size(queue):
        return False
    return queue.declared_by.is_job or queue.policy.requested_pool is not None


def _get_declared_bounds(queue: QueueDeclaration, processes: int) -> ConcurrencyBounds:
    """Returns the bounds that the queue declares, within so many processes."""
    per_executor = queue.concurrency or 1
    executors = min(queue.processes or 1, processes)
    return ConcurrencyBounds(executors, per_executor, per_executor * executors)


def _get_elastic_bounds(queue: QueueDeclaration, flags: PoolFlags) -> ConcurrencyBounds:
    total = queue.max_concurrency or flags.max_concurrency
    if not queue.thread_safe:
        return ConcurrencyBounds(executors=flags.cores, per_executor=1, total=total)
    per_executor = min(total, queue.recycle_events or total)
    executors = 1 if _grows_in_one_executor(queue) else flags.cores
    return ConcurrencyBounds(executors=executors, per_executor=per_executor, total=total)


def _get_share(queue: QueueDeclaration, processes: int, threads: int, *, fills_pool: bool) -> ConcurrencyBounds:
    """Returns the part of a fixed pool that the queue may use, apart from its ``max_concurrency``."""
    declared_bounds = _get_declared_bounds(queue, processes)
    if queue.kind.is_async:  # It needs no threads.
        if not fills_pool or queue.kind.is_batch:
            return declared_bounds
        slots = processes * threads
        return ConcurrencyBounds(declared_bounds.executors, slots, slots * declared_bounds.executors)
    if not fills_pool:
        per_executor = declared_bounds.per_executor
        total = per_executor * (queue.processes or 1)
    elif queue.kind is HandlerKind.FUNCTION:
        per_executor = threads
        total = threads * processes
    else:  # Each executor has one instance of a class, which need not be thread-safe.
        per_executor = 1
        total = processes
    # A recycled executor lives until its events are done, so each of them would otherwise cost a process.
    per_executor = min(per_executor, threads, queue.recycle_events or per_executor)
    return ConcurrencyBounds(
        executors=min(total, processes), per_executor=per_executor, total=min(total, per_executor * processes)
    )
