"""Separates the queues that turn out not to fit into a shared executor: those that need the main thread, and those
that block the shared event loop."""

import logging
from collections import defaultdict
from collections.abc import Mapping

from postroom.base.text.advice import own_executor, own_process
from postroom.core.consumer.planning.plan import Move, MoveReason
from postroom.core.consumer.processes.blocked_loop import BlockedLoopDetector
from postroom.core.consumer.processes.executor_process import ExecutorProcess
from postroom.core.consumer.processes.workload import BusySlot
from postroom.core.consumer.queue_state import QueueState

from .members import Pool, PoolMembers

log = logging.getLogger("postroom")


class QueueSeparator:
    """Separates the queues of one pool."""

    def __init__(self, pool: Pool, members: PoolMembers, queues: Mapping[str, QueueState]) -> None:
        self._pool = pool
        self._members = members
        self._queues = queues
        self._loop_detectors: defaultdict[ExecutorProcess, BlockedLoopDetector] = defaultdict(BlockedLoopDetector)

    def isolate(self, executor: ExecutorProcess, name: str) -> None:
        """Has each further event of the queue run alone in a process, on its main thread. The executors in which the
        queue has run are replaced, because it may have left objects there that belong to another thread."""
        if name not in self._pool.names or self._pool.stopping:
            return
        queue = self._queues[name]
        if self._pool.size.is_exclusive(queue):
            return
        is_isolated = self._pool.size.isolate(queue)
        if not is_isolated:
            has_moved = self._pool.leave_shared_threads([name])
            if not has_moved:
                executor.end()  # It is the pool's only queue, so it will have the next executor to itself.
            return
        log.warning(
            "%s is not thread-safe, so each of its jobs gets a process to itself%s",
            name,
            own_process([queue.declaration.traits]),
        )
        for member in list(self._members.executors):
            if member.workload.finished_counts[name] or member.workload.load.get(name):
                self._members.replace_now(member)

    def check_loop(self, executor: ExecutorProcess) -> None:
        """Separates the executor's async queues if one of them has blocked their event loop. A pool whose size the
        command has given is never split."""
        if not executor.shares_threads or executor.is_quarantine or not self._pool.size.plan.splits_blocked_loops:
            return
        workload = executor.workload
        if not any(workload.queues[name].kind.is_async for name in workload.slots):
            return
        busy_slots = self._loop_detectors[executor].check(executor)
        if busy_slots:
            self._leave_blocked_loop(executor, busy_slots)

    def _leave_blocked_loop(self, executor: ExecutorProcess, busy_slots: list[BusySlot]) -> None:
        """Gives the queue of each running event its own executor, and replaces the executor whose shared event
        loop was blocked. The running events go on. If they are of several queues, their timeouts count as no
        attempt."""
        pool = self._pool
        names = sorted({slot.queue.name for slot in busy_slots})
        if len(names) > 1:
            executor.workload.excuse_timeouts()
        if not executor.accepts_events or not pool.serving:
            return
        async_queues = [queue for queue in pool.declarations if queue.kind.is_async]
        if len(async_queues) <= 1:
            return
        log.warning(
            "the event loop that async queues share was blocked while %s ran, so each queue named here gets a "
            "process of its own. Move blocking calls into asyncio.to_thread%s",
            ", ".join(names),
            own_executor(queue.traits for queue in async_queues if queue.name in names),
        )
        own_names = [name for name in names if name in pool.names]
        leaving_names = own_names[: len(pool.declarations) - 1]  # The pool keeps at least one queue.
        for name in leaving_names:
            self._queues[name].leave_blocked(executor)
        pool.move_queues(dict.fromkeys(leaving_names, Move(MoveReason.BLOCKS_LOOP)))
        self._members.replace_now(executor)

    def forget(self, executor: ExecutorProcess) -> None:
        """Forgets an executor that has ended."""
        self._loop_detectors.pop(executor, None)
        for queue in self._queues.values():
            queue.forget_blocked(executor)
