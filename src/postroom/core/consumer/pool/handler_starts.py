"""Follows the starts of a pool's handlers: logs slow ones, and reports or moves the queues of those that fail."""

import asyncio
import logging
from collections.abc import Mapping
from functools import partial
from typing import Final
from weakref import WeakKeyDictionary

from postroom.base.text.advice import own_executor
from postroom.core.consumer.planning.plan import Move, MoveReason
from postroom.core.consumer.processes.executor_process import ExecutorProcess
from postroom.core.consumer.queue_selection import abbreviate_names
from postroom.core.consumer.queue_state import QueueState
from postroom.core.consumer.timers import Timers
from postroom.core.executor.protocol import HandlersFailed

from .members import Pool

log = logging.getLogger("postroom")

SLOW_START: Final = 10.0  # seconds after which a handler that is still starting is logged


class HandlerStarts:
    """Follows the starts of the handlers in a pool's executors. The future ``first_result`` resolves when the first
    start has succeeded or failed, with the error of each queue that failed."""

    def __init__(self, pool: Pool, queues: Mapping[str, QueueState]) -> None:
        self.first_result: asyncio.Future[dict[str, str]] = asyncio.get_running_loop().create_future()
        self._pool = pool
        self._queues = queues
        self._starting_queues: WeakKeyDictionary[ExecutorProcess, str] = WeakKeyDictionary()
        self._timers = Timers()

    def note_starting(self, executor: ExecutorProcess, name: str) -> None:
        """Notes that the handler of the queue ``name`` is starting, or that none is if ``name`` is empty."""
        self._starting_queues[executor] = name
        timer = f"slow start {executor.pid}"
        self._timers.cancel(timer)
        if name:
            self._timers.at(timer, SLOW_START, partial(self._log_slow_start, executor, name))

    def _log_slow_start(self, executor: ExecutorProcess, name: str) -> None:
        """Logs the handler that is still starting. The other queues are not moved, because those of their handlers
        that have started may hold a port or a lock."""
        if self._pool.stopping or executor.stopping or executor.status is not None:
            return
        text = (
            f"the startup code of {name} is still running after {SLOW_START:g} s, so the queue's jobs cannot start "
            "yet"
        )
        other_names = [other_name for other_name in self._pool.names if other_name != name]
        if not other_names or executor.is_quarantine or name not in self._pool.names:
            log.warning("%s", text)
        else:
            traits = [queue.traits for queue in self._pool.declarations if queue.name == name]
            log.warning("%s. It also holds up %s%s", text, abbreviate_names(other_names), own_executor(traits))

    def handle_exit(self, executor: ExecutorProcess, reason: str) -> None:
        """Handles an executor that has died while it started. That counts as an error of the handler that was
        starting, or of all handlers if none was."""
        name = self._starting_queues.get(executor, "")
        if not name or self._pool.must_keep(name):
            self.record_failures(dict.fromkeys(self._pool.names, reason))
        elif name in self._pool.names:  # Otherwise the queue has already moved.
            if executor.is_quarantine or len(self._pool.names) == 1:
                self.record_failures({name: reason})
            else:
                self._pool.move_queues({name: Move(MoveReason.CANNOT_START, reason)})

    def handle_handler_failures(self, executor: ExecutorProcess, message: HandlersFailed) -> None:
        """Moves the queues whose handlers cannot start to other pools, and has the executor serve the rest. Ends the
        executor if no queue remains, or if it is the quarantine executor."""
        reasons = {name: reason for name, reason in message.reasons.items() if name in self._pool.names}
        main_thread_names = [name for name in reasons if name in message.need_main_thread]
        if not executor.is_quarantine and len(reasons) != len(self._pool.names):
            moves = {name: Move(MoveReason.CANNOT_START, error) for name, error in reasons.items()}
            for name in main_thread_names:
                moves[name] = Move(MoveReason.NEEDS_MAIN_THREAD)
            self._pool.move_queues(moves)
            self._pool.serve_in(executor)
            return
        executor.end()
        # Handlers that need the main thread can start in their own executor. The last one keeps this pool.
        if main_thread_names and executor.shares_threads and not executor.is_quarantine:
            has_moved = self._pool.leave_shared_threads(main_thread_names)
            if has_moved:
                return
        self.record_failures(reasons)

    def record_success(self) -> None:
        if not self.first_result.done():
            self.first_result.set_result({})

    def record_failures(self, reasons: dict[str, str]) -> None:
        """Records why the handlers of these queues cannot start, and logs each new reason. Resolves ``first_result``
        with the reasons if it is pending."""
        if not self.first_result.done():
            self.first_result.set_result(reasons)
        if not self._pool.serving:
            return
        names_by_new_reason: dict[str, list[str]] = {}
        for name, reason in reasons.items():
            queue = self._queues[name]
            if reason != queue.start_error:
                queue.note_start_error(reason)
                names_by_new_reason.setdefault(reason, []).append(name)
        for reason, names in names_by_new_reason.items():
            log.error(
                "%s cannot start, so its jobs wait. Fix the error below. Postroom keeps trying. The reason:\n%s",
                ", ".join(names),
                reason.strip(),
            )
