"""The consumer's handle on an executor: its process, with its socket, its events and its stacks."""

import asyncio
import contextlib
import os
import signal
import subprocess
from collections import deque
from collections.abc import Callable
from typing import Any, Final

from msgspec import ValidationError

from postroom.base.policy.report import ConsumerMoment
from postroom.base.system import process_tree
from postroom.base.system.child_processes import python_command
from postroom.core.executor.protocol import (
    SOFT_LIMIT,
    Announce,
    Down,
    DrainOutboxes,
    Failed,
    Fork,
    Forked,
    Interrupted,
    OutboxesDrained,
    QueueDeclaration,
    Serve,
    Start,
    StartFailed,
    Stop,
)
from postroom.core.executor.scoreboard import CANCELLED, SHUTDOWN

from .executor_socket import ExecutorSocket
from .stacks import HandlerStacks
from .workload import BusySlot, Workload

Callback = Callable[["ExecutorProcess", Any], None]

MIN_EXIT_SECONDS: Final = 0.1  # With a shorter grace period, no handler would have time to stop.
MAX_EXIT_SECONDS: Final = 30.0  # This limits the grace period of a replaced executor, whose successor may be waiting.


class ExecutorProcess:
    """One executor process, which ``spawn`` or ``fork`` starts.

    Args:
        grace: The seconds that the process gets to exit after its last event.
        loop: The consumer's event loop.
        serves: Whether it serves queues. Otherwise it is a template, or runs hooks.
        is_quarantine: Whether it runs the suspects of a crash, one at a time.
        index: Its number in its pool.
        forget: Is called before any other callback when the process has ended.
    """

    def __init__(
        self,
        grace: float,
        loop: asyncio.AbstractEventLoop,
        *,
        serves: bool = True,
        is_quarantine: bool = False,
        index: int = 0,
        forget: Callable[[ExecutorProcess], None] = lambda _: None,
    ) -> None:
        self.socket = ExecutorSocket(loop, self.read)
        self._forget = forget
        self._grace = max(MIN_EXIT_SECONDS, grace)
        self._loop = loop
        self._pending_drains: deque[asyncio.Future[str]] = deque()  # one for each unanswered ``DrainOutboxes``
        self.workload = Workload(self._schedule_kill)
        self.stacks = HandlerStacks(self.workload, self.send, self.signal)
        self.is_quarantine = is_quarantine
        self.shares_threads = False  # its handlers share several threads, so none can count on the main thread
        self.serves = serves
        self.index = index
        self.is_announcing = False  # it cannot fork meanwhile
        self.ready = False
        self.stopping = False
        self.pid = 0  # unknown until a forked executor has sent it
        self.status: int | None = None  # the exit status
        self.process: subprocess.Popen[bytes] | None = None  # None if it is forked
        self.killed = False
        self.listen(lambda *_: None, lambda *_: None)

    def spawn(self, start: Start) -> None:
        """Starts a new process, which imports the application."""
        fds = self._get_inherited_descriptors()
        command = python_command("-m", "postroom.core.executor", *map(str, fds))
        # The executor leads a process group, so that it can be killed with its children. On a terminal it stays in
        # the foreground, so that a debugger can read the keyboard.
        process_group = None if start.foreground else 0
        self.process = subprocess.Popen(command, pass_fds=fds, process_group=process_group)
        self.socket.child_end.close()
        self.pid = self.process.pid
        self.send(start)

    def fork(self, parent: ExecutorProcess, *, is_template: bool) -> bool:
        """Asks ``parent`` to fork the process for this executor, or for a template if ``is_template``. Returns False
        if the request cannot be sent."""
        try:
            parent.socket.send_with_descriptors(Fork(template=is_template), self._get_inherited_descriptors())
        except OSError:
            return False
        self.socket.child_end.close()
        return True

    def _get_inherited_descriptors(self) -> tuple[int, int]:
        return self.socket.child_end.fileno(), self.workload.scoreboard.fd

    def become_template(self) -> None:
        """Notes that the process only forks others from now on, and ignores its further messages."""
        self.serves = False
        self.listen(lambda *_: None, lambda *_: None)

    def note_ready(self) -> None:
        self.ready = True

    @property
    def accepts_events(self) -> bool:
        return self.ready and not self.stopping

    def lacked_main_thread(self, failure: Failed) -> bool:
        """Returns whether a handler has failed because it shared this executor, or did not run on its main thread."""
        is_shared = self.shares_threads and not self.is_quarantine
        return failure.needs_main_thread and is_shared and failure.queue not in self.workload.exclusive_queues

    def serve(
        self,
        queues: list[QueueDeclaration],
        threads: int | None,
        *,
        offers_main_thread: bool = False,
        reports_database_use: bool = False,
    ) -> None:
        """Tells the executor which queues to serve, as ``Serve`` describes. It replies with ``Ready`` or
        ``HandlersFailed``."""
        self.workload.serve(queues)
        if threads is None:  # Each queue has its own threads.
            self.shares_threads |= len(queues) > 1
        else:
            self.shares_threads |= threads != 1
        message = Serve(
            queues=[queue.name for queue in queues],
            threads=threads,
            index=self.index,
            is_shared=self.shares_threads and not self.is_quarantine,
            offers_main_thread=offers_main_thread,
            reports_database_use=reports_database_use,
        )
        self.send(message)

    def interrupt(self, busy_slot: BusySlot) -> None:
        """Raises EventCancelled in the slot's handler if its event was cancelled, or is overdue and had its start
        recorded. Raises TimeLimitReached otherwise."""
        event = busy_slot.event
        is_recorded_and_overdue = event.is_start_recorded and event in self.workload.overdue
        if event.cancelled is not None or is_recorded_and_overdue or busy_slot.limit is None:
            self._interrupt([busy_slot], CANCELLED)
        else:
            self._interrupt([busy_slot], busy_slot.limit)
        if busy_slot.past_limit >= 0:
            self.stacks.note_interruption(event)

    def interrupt_for_shutdown(self) -> None:
        """Raises ShuttingDown in every handler, so that its cleanup runs. Call ``Workload.cut_off`` first."""
        busy_slots = self.workload.busy()
        if busy_slots:
            self._interrupt(busy_slots, SHUTDOWN)

    def _interrupt(self, busy_slots: list[BusySlot], reason: float) -> None:
        """Interrupts the handlers in these slots. ``reason`` is the time limit that they have reached, or one of the
        constants ``CANCELLED`` and ``SHUTDOWN``."""
        for busy_slot in busy_slots:
            self.workload.scoreboard.interrupt(busy_slot.slot, busy_slot.since, reason)
        self.signal(SOFT_LIMIT)
        self.send(Interrupted())

    # The socket

    def listen(self, on_message: Callback, on_death: Callback, after_read: Callable[[], None] = lambda: None) -> None:
        """Sets the callbacks of the executor's owner. ``on_message`` receives each message. ``on_death`` receives the
        exit status, which is negative if a signal killed the process. ``after_read`` is called after the messages
        that have arrived together."""
        self._on_message = on_message
        self._on_death = on_death
        self._after_read = after_read

    async def answer(self) -> Any:
        """Takes over the callbacks and returns the executor's next message, or its exit status if it dies first."""
        answer = self._loop.create_future()

        def resolve(_: ExecutorProcess, result: Any) -> None:
            if not answer.done():
                answer.set_result(result)

        self.listen(resolve, resolve)
        return await answer

    async def announce(self, moment: ConsumerMoment) -> Any:
        """Has the executor call the application's hooks for this moment, and returns what ``answer`` does."""
        self.send(Announce(moment))
        self.is_announcing = True
        answer = await self.answer()
        self.is_announcing = False
        return answer

    async def drain_outboxes(self, queues: list[str]) -> str:
        """Has the executor publish the outboxes' rows for these queues. Returns the problem, if there is one."""
        answer: asyncio.Future[str] = self._loop.create_future()
        self._pending_drains.append(answer)
        self.send(DrainOutboxes(queues))
        return await asyncio.shield(answer)

    def send(self, message: Down) -> None:
        """Sends a message without blocking. If the process is dead, the message is dropped; ``on_death`` follows."""
        self.socket.send(message)

    def read(self) -> bool:
        """Reads and dispatches the executor's messages. Returns False if there was nothing to read."""
        try:
            messages = self.socket.receive()
        except EOFError:
            if not self.pid:  # the fork has failed, so there is no process to reap
                self.handle_exit(status=1)
            return False
        except ValidationError as error:
            if self.workload.queues:  # it has started, so the message is not its declarations
                raise
            messages = [StartFailed(f"an option of a queue or a job has a value of the wrong type: {error}")]
        if messages is None:
            return False
        for message in messages:
            if isinstance(message, Forked):
                self.pid = message.pid
                if self.killed:
                    self.kill()
            elif isinstance(message, OutboxesDrained):
                self._pending_drains.popleft().set_result(message.problem)
            else:
                self._on_message(self, message)
        self._after_read()
        return True

    # Stopping

    @property
    def was_cut_off(self) -> bool:
        """Whether the consumer has killed it through no fault of its events. Being told to stop is not enough: an
        executor then finishes its events, and one of them may crash it."""
        return self.stopping and self.killed and not self.workload.overdue

    def end(self, *, shutdown: bool = False) -> None:
        """Tells the executor to finish its running events and exit. If a thread of the application keeps it alive
        after its last event and the grace period, it is killed. With ``shutdown``, the consumer stops too."""
        if self.stopping:
            return
        self.stopping = True
        if not shutdown:
            self._grace = min(self._grace, MAX_EXIT_SECONDS)
        self.send(Stop(shutdown=shutdown))
        self._schedule_kill()

    def _schedule_kill(self) -> None:
        """Schedules the kill of a stopping executor for the end of the grace period, if it has no events left. So its
        handlers get the whole period to stop."""
        if self.stopping and not self.workload.events:
            self._loop.call_later(self._grace, self.kill)

    def kill(self) -> None:
        """Kills the executor together with the processes that it has started."""
        self.killed = True
        if not self.pid or self.status is not None:
            return
        with contextlib.suppress(ProcessLookupError):
            if os.getpgid(self.pid) == self.pid:
                os.killpg(self.pid, signal.SIGKILL)
            else:
                process_tree.kill_descendants(self.pid)
                os.kill(self.pid, signal.SIGKILL)

    def signal(self, number: int) -> None:
        assert self.pid, "process 0 would be the consumer's own group"
        with contextlib.suppress(ProcessLookupError):
            os.kill(self.pid, number)

    def handle_exit(self, status: int) -> None:
        """Handles the exit of the process: kills what is left of its process group, reads its last messages, closes
        the socket and the scoreboard, and calls ``on_death``."""
        self.status = status
        self._forget(self)
        if self.process is not None:
            self.process.returncode = status
        # Kill what it started and left behind. On macOS, a group without a process is a PermissionError.
        with contextlib.suppress(ProcessLookupError, PermissionError):
            if self.pid:
                os.killpg(self.pid, signal.SIGKILL)
        while self.pid and self.read():
            pass
        self.socket.close()
        self.stacks.flush()
        for answer in self._pending_drains:
            answer.set_result("its executor has ended")
        self._on_death(self, status)
        self.workload.scoreboard.close()
