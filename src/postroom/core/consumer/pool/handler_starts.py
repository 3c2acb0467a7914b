"""Follows the starts of a pool's handlers: logs slow ones, and reports or moves the queues of those that fail."""

import asyncio
import logging
from collections.abc import Mapping
from functools import partial
from typing import Final, Protocol

from postroom.base.text.advice import OWN_EXECUTOR, advise
from postroom.core.consumer.planning.plan import Move, MoveReason
from postroom.core.consumer.processes.executor_process import ExecutorProcess
from postroom.core.consumer.queue_selection import abbreviate_names
from postroom.core.consumer.queue_state import QueueState
from postroom.core.consumer.timers import Timers
from postroom.core.executor.protocol import HandlersFailed, QueueDeclaration

log = logging.getLogger("postroom")

SLOW_START: Final = 10.0  # seconds after which a handler that is still starting is logged


class PoolForStarts(Protocol):
    """The part of ``ExecutorPool`` that ``HandlerStarts`` uses."""

    declarations: list[QueueDeclaration]
    serving: bool
    stopping: bool

    @property
    def names(self) -> list[str]: ...
    def must_keep(self, name: str) -> bool: ...
    def serve_in(self, executor: ExecutorProcess) -> None: ...
    def give_away(self, moves: dict[str, Move]) -> None: ...
    def leave_shared_threads(self, names: list[str]) -> bool: ...


class HandlerStarts:
    """The starts of the handlers in a pool's executors. The future ``first`` resolves when the first start has
    succeeded or failed, with the error of each queue that failed."""

    def __init__(self, pool: PoolForStarts, queues: Mapping[str, QueueState]) -> None:
        self.first: asyncio.Future[dict[str, str]] = asyncio.get_running_loop().create_future()
        self._pool = pool
        self._queues = queues
        self._timers = Timers()

    def starting(self, executor: ExecutorProcess, name: str) -> None:
        """Notes that the handler of the queue ``name`` is starting, or that none is if ``name`` is empty."""
        executor.starting = name
        timer = f"slow start {executor.pid}"
        self._timers.cancel(timer)
        if name:
            self._timers.at(timer, SLOW_START, partial(self._starts_slowly, executor))

    def _starts_slowly(self, executor: ExecutorProcess) -> None:
        """Logs the handler that is still starting. The other queues are not moved, because those of their handlers
        that have started may hold a port or a lock."""
        if self._pool.stopping or executor.stopping or executor.status is not None:
            return
        text = f"the handler of {executor.starting} is still starting after {SLOW_START:g} s"
        others = [name for name in self._pool.names if name != executor.starting]
        if not others or executor.is_quarantine or executor.starting not in self._pool.names:
            log.warning("%s", text)
        else:
            kinds = [queue.declared_by for queue in self._pool.declarations if queue.name == executor.starting]
            log.warning("%s, and holds up %s%s", text, abbreviate_names(others), advise(OWN_EXECUTOR, kinds))

    def died(self, executor: ExecutorProcess, reason: str) -> None:
        """Treats the death as an error of the handler that was starting, or of all handlers if none was."""
        name = executor.starting
        if not name or self._pool.must_keep(name):
            self.failed(dict.fromkeys(self._pool.names, reason))
        elif name in self._pool.names:  # Otherwise the queue has already moved.
            if executor.is_quarantine or len(self._pool.names) == 1:
                self.failed({name: reason})
            else:
                self._pool.give_away({name: Move(MoveReason.CANNOT_START, reason)})

    def unable(self, executor: ExecutorProcess, message: HandlersFailed) -> None:
        """Moves the queues whose handlers cannot start to other pools, and has the executor serve the rest. Ends the
        executor if no queue remains, or if it is the quarantine executor."""
        reasons = {name: reason for name, reason in message.reasons.items() if name in self._pool.names}
        misplaced = [name for name in reasons if name in message.may_need_main_thread]
        if not executor.is_quarantine and len(reasons) != len(self._pool.names):
            moves = {name: Move(MoveReason.CANNOT_START, error) for name, error in reasons.items()}
            for name in misplaced:
                moves[name] = Move(MoveReason.NEEDS_MAIN_THREAD)
            self._pool.give_away(moves)
            self._pool.serve_in(executor)
            return
        executor.end()
        # Handlers that need the main thread can start in their own executor. The last one keeps this pool.
        if misplaced and executor.shared and not executor.is_quarantine:
            has_moved = self._pool.leave_shared_threads(misplaced)
            if has_moved:
                return
        self.failed(reasons)

    def succeeded(self) -> None:
        if not self.first.done():
            self.first.set_result({})

    def failed(self, reasons: dict[str, str]) -> None:
        """Records why the handlers of these queues cannot start, and logs each new reason. Resolves ``first``
        with the reasons if it is pending."""
        if not self.first.done():
            self.first.set_result(reasons)
        if not self._pool.serving:
            return
        names_by_new_reason: dict[str, list[str]] = {}
        for name, reason in reasons.items():
            queue = self._queues[name]
            if reason != queue.cannot_start:
                queue.cannot_start = reason
                names_by_new_reason.setdefault(reason, []).append(name)
        for reason, names in names_by_new_reason.items():
            log.error("%s cannot start; Postroom keeps trying. The reason:\n%s", ", ".join(names), reason.strip())
