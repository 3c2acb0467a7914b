"""Starts, retires and replaces the executors of one pool."""

import logging
import random
from collections.abc import Callable, Sequence
from itertools import count
from typing import Any, Protocol

from postroom.base.policy.retry import restart_delay
from postroom.core.consumer.planning.plan import Move
from postroom.core.consumer.processes.executor_process import ExecutorProcess
from postroom.core.consumer.processes.executors import Executors, Template
from postroom.core.consumer.queue_state import QueueState
from postroom.core.consumer.sizing.size import PoolSize
from postroom.core.consumer.state.in_flight import InFlightEvent
from postroom.core.consumer.timers import Timers
from postroom.core.executor.protocol import Declared, QueueDeclaration

log = logging.getLogger("postroom")


class Pool(Protocol):
    """What the parts of an ``ExecutorPool`` may ask of it."""

    declarations: list[QueueDeclaration]
    size: PoolSize
    serving: bool
    stopping: bool

    @property
    def names(self) -> list[str]: ...
    def serves(self, queue: QueueState) -> bool: ...
    def must_keep(self, name: str) -> bool: ...
    def serve_in(self, executor: ExecutorProcess) -> None: ...
    def feed(self) -> None: ...
    def run(self, executor: ExecutorProcess, queue: QueueState, events: list[InFlightEvent]) -> None: ...
    def move_queues(self, moves: dict[str, Move]) -> None: ...
    def leave_shared_threads(self, names: list[str]) -> bool: ...


class PoolMembers:
    """Owns the *members* of a pool, which are its executors outside the quarantine. A *retiring* member no longer
    counts towards the pool's size, but may work until its successor is ready.

    ``executors`` always has the current members, for others to read. Each executor that is started here reports to
    ``on_message`` and ``on_exit``.
    """

    def __init__(
        self,
        pool: Pool,
        all_executors: Executors,
        template: Template,
        *,
        on_message: Callable[[ExecutorProcess, Any], None],
        on_exit: Callable[[ExecutorProcess, int], None],
    ) -> None:
        self._pool = pool
        self._all_executors = all_executors
        self._template = template
        self._on_message = on_message
        self._on_exit = on_exit
        self._members: list[ExecutorProcess] = []
        self.executors: Sequence[ExecutorProcess] = self._members
        # For each member that is being replaced, this says whether its successor is ready.
        self._retiring: dict[ExecutorProcess, bool] = {}
        # For a retiring member, this has the successor that waits for its exit.
        self._successors: dict[ExecutorProcess, ExecutorProcess] = {}
        self._consecutive_failures = 0
        self._start_failed = False
        self._timers = Timers()

    @property
    def accepts_events(self) -> bool:
        return any(executor.accepts_events for executor in self._members)

    def can_run(self, queue: QueueState) -> bool:
        """Returns whether an executor accepts events of the queue. A retiring one may have used its allowance."""
        for executor in self._members:
            if not executor.accepts_events:
                continue
            if executor not in self._retiring or executor.workload.allowance(queue.declaration) > 0:
                return True
        return False

    @property
    def _lacks_executors(self) -> bool:
        return len(self._members) - len(self._retiring) < self._pool.size.processes

    @property
    def _needs_main_process(self) -> bool:
        return any(queue.policy.needs_main_process for queue in self._pool.declarations)

    # Starting

    def start(self, first_executor: ExecutorProcess | None = None) -> None:
        """Starts the missing executors, unless the pool is stopping. Adopts ``first_executor``, an executor that has
        already imported the application."""
        if self._pool.stopping:
            return
        if first_executor is not None and first_executor.status is None:
            first_executor.listen(self._on_message, self._on_exit, self._pool.feed)
            self._members.append(first_executor)
            self._pool.serve_in(first_executor)
        while self._lacks_executors:
            self._members.append(self.start_executor())

    def start_executor(
        self, *, is_quarantine: bool = False, others: Sequence[ExecutorProcess] = ()
    ) -> ExecutorProcess:
        """Starts an executor without making it a member. Its index also differs from those of ``others``."""
        # After a failed start the application is imported again, because its files may have been corrected.
        imports_again = self._start_failed
        queues = None
        if self._template.has_main and self._needs_main_process:
            imports_again = False
        elif self._template.has_main:
            # These queues must neither repeat the startup of the main process nor share its connections.
            imports_again = self._start_failed or self._template.is_unsafe
            queues = self._pool.names
        template = None if imports_again else self._template
        used_indexes = {member.index for member in self._members if member not in self._retiring}
        used_indexes.update(other.index for other in others)
        free_index = next(index for index in count() if index not in used_indexes)
        executor = self._all_executors.start(template, is_quarantine=is_quarantine, index=free_index, queues=queues)
        executor.listen(self._on_message, self._on_exit, self._pool.feed)
        return executor

    def put_to_work(self, executor: ExecutorProcess, declared: Declared) -> None:
        """Has a new executor serve, unless it must replace the main process or wait for its predecessor."""
        if self._all_executors.has_other_broker(declared):
            log.warning(
                "the application's broker settings have changed since this worker started. To apply them, restart "
                "the worker"
            )
            executor.workload.note_other_broker()
        if executor.process is not None and not self._pool.stopping:
            if not executor.is_quarantine and self._all_executors.make_main(executor, declared, self._template):
                log.warning(
                    "the process that imported the application had ended, so the application was imported and "
                    "started again. If this repeats, check for a lack of memory"
                )
                self._members.remove(executor)
                self.start()
                return
            can_be_template = declared.startup.main_process or not self._template.has_main
            if can_be_template and not self._start_failed:
                self._all_executors.make_template(executor, declared, self._template)
        predecessor = self._find_predecessor(executor)
        if predecessor is None:
            self._pool.serve_in(executor)
        else:
            self._successors[predecessor] = executor
            self._retiring[predecessor] = True
            self.end_replaced()

    def _find_predecessor(self, executor: ExecutorProcess) -> ExecutorProcess | None:
        """Returns the retiring executor that must exit first, because it may hold a port or a device that belongs to
        their index. One that runs several events at a time is not awaited, since a long one would stall the rest."""
        queues = self._pool.declarations
        is_serial = self._pool.size.plan.threads == 1 and not any(queue.kind.is_async for queue in queues)
        awaits_predecessor = any(queue.policy.awaits_predecessor for queue in queues)
        if executor.is_quarantine or not is_serial or not awaits_predecessor:
            return None
        return next((member for member in self._retiring if member.index == executor.index), None)

    # Retiring

    def recycle_if_due(self, executor: ExecutorProcess, queue: QueueState) -> None:
        """Replaces the executor if it has reached a ``recycle_events`` or ``recycle_memory`` limit. It works within
        its ``allowance`` until the new one is ready. A spent quarantine executor just ends when it is idle."""
        if self._pool.stopping or executor in self._retiring:
            self.end_replaced()
            return
        is_spent = executor.workload.is_spent(queue.declaration)
        if executor.is_quarantine:
            if is_spent and not executor.workload.events:
                executor.end()
        elif is_spent or (executor.workload.memory and executor.workload.is_over_any_memory()):
            self._retire(executor)

    def replace_now(self, executor: ExecutorProcess) -> None:
        """Has the executor finish its running events and exit, and starts another one meanwhile."""
        executor.end()
        if executor not in self._retiring:
            self._retire(executor)

    def replace_if_stopping(self, executor: ExecutorProcess) -> None:
        """Starts the successor of a member that only finishes its running events."""
        needs_no_successor = executor.killed or executor.is_quarantine or executor in self._retiring
        if executor.stopping and not needs_no_successor:
            self._retire(executor)  # The pool's other events need not wait for its end.

    def _retire(self, executor: ExecutorProcess) -> None:
        self._retiring[executor] = False
        self.start()

    def note_successor_ready(self) -> None:
        """Lets the retiring members end, because a new one has become ready."""
        self._retiring = dict.fromkeys(self._retiring, True)
        self.end_replaced()

    def end_replaced(self) -> None:
        """Ends each retiring executor whose successor is ready, unless it has yet to start an event of a queue with
        ``recycle_events``."""
        for executor, has_successor in self._retiring.items():
            if has_successor and not executor.stopping and not executor.workload.has_unstarted_recycling_event():
                executor.end()

    def end_surplus(self) -> None:
        """Ends idle members while the pool has more than its size asks for."""
        serving_members = [
            executor for executor in self._members if executor.accepts_events and executor not in self._retiring
        ]
        idle_members = [executor for executor in reversed(serving_members) if not executor.workload.events]
        surplus = max(0, len(serving_members) - self._pool.size.processes)
        for executor in idle_members[:surplus]:
            self._retiring[executor] = True  # It needs no successor.
            executor.end()

    def end_all(self) -> None:
        """Has each member finish its running events and exit."""
        for executor in self._members:
            executor.end()

    # Replacing those that have exited

    def remove(self, executor: ExecutorProcess) -> None:
        """Forgets a member that has exited. A successor that has waited for this begins to serve."""
        self._members.remove(executor)
        self._retiring.pop(executor, None)
        successor = self._successors.pop(executor, None)
        if successor is not None and not successor.stopping:
            self._pool.serve_in(successor)

    def start_missing_later(self) -> None:
        """Starts the missing members after the backoff."""
        if self._lacks_executors:
            self._timers.at(f"start {len(self._members)}", self.choose_backoff(), self.start)

    def choose_backoff(self) -> float:
        """Returns the seconds to wait before the next start, which grow with each failure in a row."""
        if not self._consecutive_failures:
            return 0.0
        return restart_delay(self._consecutive_failures, random.random())

    def note_failed_start(self) -> None:
        self._consecutive_failures += 1
        self._start_failed = True

    def note_unused_death(self) -> None:
        """Notes that an executor has died before it ran any event, so the next one may die too."""
        self._consecutive_failures += 1

    def note_successful_start(self) -> None:
        self._consecutive_failures = 0
        self._start_failed = False
