"""Starts and reaps the executors of a consumer.

An executor either imports the application itself, or is forked from a *template*: an idle copy of an executor, made
right after its import. If an extension asks for a *main process*, the process that has imported the application is
itself the template, so that the threads which it has started keep running.

Celery's ``prefork`` pool forks from the main process, whatever that has started, and no executor can be replaced
while a receiver of ``worker_ready`` runs. With ``--no-fork``, and on macOS, every process sends Celery's startup
signals. With the other pools, tasks run in the main process: a hard time limit or a crash ends it, and its successor
sends ``worker_ready`` again. As in Celery, ``worker_max_tasks_per_child`` and ``worker_max_memory_per_child`` do not
apply to those pools.
"""

import asyncio
import logging
import os
import signal
from collections import Counter, deque
from collections.abc import Callable, Iterator
from typing import Final

from msgspec import Struct, structs

from postroom.base.policy.blame import ExitCause
from postroom.base.system.child_processes import PR_SET_CHILD_SUBREAPER, prctl
from postroom.base.system.release_link import ReleaseLink
from postroom.base.url import without_login
from postroom.brokers.questions import CancelMode
from postroom.core.consumer.state.in_flight import InFlightEvent
from postroom.core.consumer.state.suspects import Reservation
from postroom.core.executor.protocol import (
    CleanUp,
    Declared,
    ForwardLeftovers,
    LogFailure,
    Recall,
    Start,
    StartFailed,
)
from postroom.errors import DeclarationError

from .executor_process import ExecutorProcess
from .housekeeping_timer import HousekeepingTimer

log = logging.getLogger("postroom")

FORK_TIMEOUT: Final = 20.0  # seconds after which a template that has not forked is killed
MAX_UNLOGGED: Final = 1000  # failures that wait for an executor to pass them to the application's log


class PostroomUpdatedError(DeclarationError):
    """No executor can start, because Postroom itself was updated while this consumer ran."""


class Template:
    """Holds the process from which the executors for one version of the code are forked. Only ``Executors`` changes
    it.

    Attributes:
        process: The process, once ``Executors.make_template`` or ``Executors.make_main`` has provided it.
        is_impossible: Whether something prevents forking. The reason has then been logged.
        has_main: Whether an extension has asked for a main process, either as the parent or as an executor.
        is_unsafe: Whether a fork is safe only for the queues whose policy has ``needs_main_process``.
    """

    def __init__(self) -> None:
        self.process: ExecutorProcess | None = None
        self.is_impossible = False
        self.has_main = False
        self.is_unsafe = False

    @property
    def is_alive(self) -> bool:
        return self.process is not None and self.process.status is None


class _BrokerIdentity(Struct, frozen=True):
    """The broker settings that a reload must not change."""

    location: str
    secrets_path: str | None


class Executors:
    """All executors of this consumer. ``grace`` is the seconds that one gets to exit, and ``kill_after`` the seconds
    from a soft time limit to the hard one. ``on_update`` is called if Postroom itself was updated after the first
    executor started, so that no further one can start."""

    def __init__(
        self,
        start: Start,
        grace: float,
        kill_after: float,
        loop: asyncio.AbstractEventLoop,
        on_update: Callable[[], None],
    ) -> None:
        self._start_message = start
        self.release = ReleaseLink()
        self.grace = grace
        self.kill_after = kill_after
        self.memory_limit = start.pool.memory
        self._loop = loop
        self._processes: list[ExecutorProcess] = []
        self.on_update = on_update
        self.template = Template()
        """The template of the code that is being served."""
        self.is_shutting_down = False
        self.reservation: Reservation | None = None
        """While a suspect has reserved all executors, no pool starts another event."""
        self.housekeeping = HousekeepingTimer(self._request_housekeeping)
        self._unlogged_failures: deque[LogFailure] = deque(maxlen=MAX_UNLOGGED)
        self._main: ExecutorProcess | None = None
        self._first_broker: _BrokerIdentity | None = None
        loop.add_signal_handler(signal.SIGCHLD, self._reap)

    @property
    def main(self) -> ExecutorProcess | None:
        """The main process, if one is alive. After a reload it is still the first one, which forks no more."""
        if self._main is None or self._main.status is not None:
            return None
        return self._main

    def start(
        self,
        template: Template | None = None,
        *,
        serves: bool = True,
        is_quarantine: bool = False,
        index: int = 0,
        queues: list[str] | None = None,
    ) -> ExecutorProcess:
        """Starts an executor: by a fork if there is a template, and otherwise as a new process, which prepares only
        for ``queues`` if they are given. ``ExecutorProcess`` describes the other arguments."""
        executor = self._create_executor(serves=serves, is_quarantine=is_quarantine, index=index)
        if template is not None and template.process is not None:
            is_forking = self._fork(executor, template.process, is_template=False)
            if is_forking:
                return executor
        start_message = self._start_message
        if queues is not None:
            start_message = structs.replace(start_message, queues=queues)
        try:
            executor.spawn(start_message)
        except OSError:  # A new release may lack its Python. A shutdown must not wait for this executor.
            executor.handle_exit(status=1)
            raise
        return executor

    def prepare_template(self, declarations: Declared, template: Template) -> None:
        """Notes in a new template whether its version of the code asks for a main process."""
        template.has_main = declarations.startup.main_process is not None

    def switch_template(self, template: Template) -> None:
        """Discards the present template, because the code of this one is served from now on."""
        self.discard(self.template)
        self.template = template

    def make_main(self, executor: ExecutorProcess, declarations: Declared, template: Template) -> bool:
        """Makes the executor itself the process of ``template``, if an extension asks for that, the template has no
        live process, and forking is possible. Returns whether it did, in which case the executor serves no queues."""
        if declarations.startup.main_process != "parent" or not self._start_message.forks or template.is_alive:
            return False
        can_adopt_orphans = prctl(PR_SET_CHILD_SUBREAPER, 1)
        if not can_adopt_orphans:
            return False
        executor.become_template()
        template.process = executor
        template.is_unsafe = bool(declarations.fork_obstacle)
        self._main = self.main or executor
        return True

    def discard(self, template: Template) -> None:
        """Kills the template's process, unless it is the main process."""
        if template.process is not None and template.process is not self._main:
            template.process.kill()
            template.process = None

    def make_template(self, executor: ExecutorProcess, declarations: Declared, template: Template) -> None:
        """Forks the executor and stores the copy in ``template``, unless that has a live process, or forking is
        turned off or unsafe. The executor must not yet have been told what to serve."""
        if not self._start_message.forks or template.is_alive:
            return
        obstacle = declarations.fork_obstacle
        if not obstacle and not prctl(PR_SET_CHILD_SUBREAPER, 1):
            obstacle = "this system does not let the worker adopt forked processes"
        if obstacle:
            if not template.is_impossible:
                log.info("each executor imports the application itself, because %s", obstacle)
            template.is_impossible = True
            return
        template.process = self._create_executor(serves=False, is_quarantine=False)
        if not self._fork(template.process, executor, is_template=True):
            template.process.handle_exit(status=1)

    def _create_executor(self, *, serves: bool, is_quarantine: bool, index: int = 0) -> ExecutorProcess:
        executor = ExecutorProcess(
            self.grace,
            self._loop,
            serves=serves,
            is_quarantine=is_quarantine,
            index=index,
            forget=self._processes.remove,
        )
        self._processes.append(executor)
        return executor

    def _fork(self, executor: ExecutorProcess, parent: ExecutorProcess, *, is_template: bool) -> bool:
        """Asks ``parent`` to fork the executor's process, and returns whether the request could be sent."""

        def kill_parent_if_stuck() -> None:
            if executor.status is not None or executor.pid:
                return
            if parent.is_announcing:
                log.warning(
                    "the worker cannot start a process for jobs until the application's startup or shutdown hooks "
                    "have returned. Check what these hooks, such as receivers of worker_ready, wait for"
                )
                self._loop.call_later(FORK_TIMEOUT, kill_parent_if_stuck)
            else:
                parent.kill()

        if not executor.fork(parent, is_template=is_template):
            return False
        if not is_template:
            self._loop.call_later(FORK_TIMEOUT, kill_parent_if_stuck)
        return True

    async def import_application(
        self, template: Template | None = None, *, serves: bool = True
    ) -> tuple[ExecutorProcess, Declared]:
        """Starts an executor, waits until it has imported the application, and returns it with the declarations.
        Raises DeclarationError if the import fails, and ChildProcessError if the executor dies without reporting an
        error."""
        executor = self.start(template, serves=serves)
        answer = None
        try:
            answer = await executor.answer()
        finally:
            if not isinstance(answer, Declared):
                executor.kill()
        if isinstance(answer, Declared):
            if self._first_broker is None:
                self._first_broker = self._identify_broker(answer)
            return executor, answer
        if not isinstance(answer, StartFailed):
            raise ChildProcessError(f"{ExitCause.from_status(answer).describe('the executor')} while it started")
        if answer.outdated:
            if self._first_broker is not None:
                self.on_update()
            raise PostroomUpdatedError(answer.reason)
        raise DeclarationError(answer.reason)

    def has_other_broker(self, declarations: Declared) -> bool:
        """Returns whether an executor has declared another broker than the one from which this consumer reads."""
        return self._first_broker not in (None, self._identify_broker(declarations))

    def _identify_broker(self, declarations: Declared) -> _BrokerIdentity:
        location = declarations.broker
        if location.startswith("postgres"):  # Its login may change, because that is fetched again.
            location = without_login(location)
        return _BrokerIdentity(location, self.release.lasting_path(declarations.secrets))

    @property
    def all(self) -> list[ExecutorProcess]:
        """The live executors that serve queues, which excludes templates and those that run hooks."""
        return [executor for executor in self._processes if executor.serves]

    def reserve_for(self, suspect: InFlightEvent, *, is_firm: bool) -> None:
        self.reservation = Reservation(suspect, is_firm)

    def end_reservation(self) -> None:
        self.reservation = None

    def recall(self, event: InFlightEvent, mode: CancelMode) -> bool:
        """Recalls the event from its executor if it has not started. Returns whether the event can be cancelled:
        because it has not started, or because ``mode`` allows stopping a running event."""
        for executor in self.all:
            if executor.workload.hold_back(event):
                if not executor.is_quarantine:
                    executor.send(Recall(event.delivery.queue))
                return True
        return mode is not CancelMode.UNSTARTED

    def recall_unstarted(self, queue: str, predicate: Callable[[InFlightEvent], bool]) -> list[InFlightEvent]:
        """Recalls the queue's unstarted events that ``predicate`` selects, except suspects, and returns them."""
        recalled_events = []
        for executor in self.all:
            if executor.is_quarantine:
                continue
            events = executor.workload.hold_back_all(queue, predicate)
            if events:
                executor.send(Recall(queue))
                recalled_events += events
        return recalled_events

    def warn_of_pause(self, queue: str, predicate: Callable[[InFlightEvent], bool] = lambda _: True) -> None:
        """Tells the handlers of the selected events that these may be paused, so that a flow checks before a step."""
        for executor in self.all:
            executor.workload.warn_of_pause(queue, predicate)

    def unstarted_events(self) -> Iterator[InFlightEvent]:
        for executor in self.all:
            yield from executor.workload.unstarted_events()

    def events(self, queue: str) -> list[InFlightEvent]:
        """Returns the events of the queue that the executors hold."""
        events = []
        for executor in self.all:
            for event in executor.workload.events.values():
                if event.delivery.queue == queue:
                    events.append(event)
        return events

    def load_outside(self, pool: list[ExecutorProcess]) -> Counter[str]:
        """Counts the events that the executors outside a pool hold, such as those with old code, by their queues."""
        events: Counter[str] = Counter()
        for executor in self.all:
            if executor not in pool:
                events.update({name: executor.workload.load[name] for name in executor.workload.slots})
        return events

    def load(self, queue: str) -> int:
        """Returns how many events of the queue the executors hold."""
        return sum(executor.workload.load.get(queue, 0) for executor in self._processes)

    def forward_failure(self, failure: LogFailure) -> None:
        """Has an executor pass a failure to the application's log handlers, as soon as one is ready."""
        self._unlogged_failures.append(failure)
        self.forward_unlogged()

    def forward_unlogged(self) -> None:
        """Sends the waiting failures to an executor. One that is stopping gets them only during a shutdown."""
        ready_executors = [executor for executor in self.all if executor.ready and not executor.killed]
        recipients = [executor for executor in ready_executors if not executor.stopping or self.is_shutting_down]
        while recipients and self._unlogged_failures:
            recipients[0].send(self._unlogged_failures.popleft())

    async def drain_outboxes(self, queues: list[str]) -> str:
        """Has an executor publish the outboxes' rows for these queues. Returns the problem, if there is one."""
        for executor in self.all:
            if executor.accepts_events:
                return await executor.drain_outboxes(queues)
        return "no executor is ready"

    def _request_housekeeping(self, request: CleanUp | ForwardLeftovers) -> None:
        """Sends the request to the oldest executor that can serve it, which is the same one as long as that lives."""
        for executor in self.all:
            if executor.accepts_events and not executor.is_quarantine and executor.workload.has_same_broker:
                executor.send(request)
                return

    def shut_down(self) -> None:
        """Tells the executors to finish their running events and exit. Kills those that are still starting."""
        self.is_shutting_down = True
        for executor in self.all:
            if executor.ready:
                executor.end(shutdown=True)
            else:
                executor.kill()

    def close(self) -> None:
        """Kills all executors. Stops reaping, because a SIGCHLD while the loop closes would print a traceback."""
        self.housekeeping.stop()
        for executor in self._processes:
            executor.kill()
        self._loop.remove_signal_handler(signal.SIGCHLD)

    def _reap(self) -> None:
        # Reap any child, because the consumer inherits orphans.
        while True:
            try:
                pid, status = os.waitpid(-1, os.WNOHANG)
            except ChildProcessError:
                return
            if pid == 0:
                return
            # A forked executor may have died right after it has sent its pid.
            executors_without_pid = [executor for executor in self._processes if not executor.pid]
            for executor in executors_without_pid:
                executor.read()
            dead_executors = [executor for executor in self._processes if executor.pid == pid]
            for executor in dead_executors:
                executor.handle_exit(os.waitstatus_to_exitcode(status))
