"""The consumer's handle on an executor: its process, socket, scoreboard and events."""

import asyncio
import contextlib
import math
import os
import signal
import socket
import subprocess
import time
from collections.abc import Callable, Iterable
from typing import Any

from msgspec import Struct

from postroom.brokers.base import Cancelling
from postroom.child_processes import python
from postroom.errors import DeclarationError
from postroom.executor.protocol import (
    FINISHED,
    PLACES,
    READ_AT_ONCE,
    RUNNING,
    SENT,
    SOFT_LIMIT,
    Declared,
    Down,
    Frames,
    Item,
    QueueDeclaration,
    Recall,
    Scoreboard,
    Serve,
    Start,
    StartFailed,
    Stop,
    Up,
    Work,
    frame,
    new_scoreboard_file,
)
from postroom.policy.blame import how_it_ended
from postroom.queues.assign import WorkerKind
from postroom.wire.event import Progress

from .in_flight import InFlightEvent, InFlightState

Callback = Callable[["ExecutorProcess", Any], None]


class Busy(Struct, frozen=True):
    """A slot of an executor in which ``event``, or a batch that begins with it, is running. ``since`` is the
    monotonic start time, and ``seconds`` the run time so far. ``stack`` is the worker's last reported stack, if
    any, and ``limit`` the time limit in seconds."""

    queue: QueueDeclaration
    slot: int
    event: InFlightEvent
    since: float
    seconds: float
    stack: str
    limit: float | None

    @property
    def late(self) -> float:
        """Seconds since the event reached its time limit or was cancelled. Negative if neither has happened."""
        limit = -math.inf if self.limit is None else self.seconds - self.limit
        if self.event.cancelled is None:
            return limit
        return max(limit, self.since + self.seconds - self.event.cancelled.at)


class ExecutorProcess:
    """One executor process. If ``serves`` is false, it runs only hooks. With ``alone``, it runs suspects, one at a
    time."""

    def __init__(
        self, start: Start, grace: float, loop: asyncio.AbstractEventLoop, serves: bool = True, alone: bool = False
    ) -> None:
        self._sock, inherited = socket.socketpair()
        for end in (self._sock, inherited):
            end.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 1 << 20)
        self.listen(lambda *_: None, lambda *_: None)
        self._grace = max(0.1, grace)  # with less, ``end`` would poll in a busy loop
        self._sock.setblocking(False)
        self._loop = loop
        self._frames = Frames(Up)
        self._unsent = bytearray()
        self._scoreboard = Scoreboard(new_scoreboard_file())
        self.queues: list[QueueDeclaration] = []
        self.events: dict[int, InFlightEvent] = {}  # by place on the scoreboard, oldest first
        self.load: dict[str, int] = {}  # the number of these events in each queue
        self.overdue: set[InFlightEvent] = set()  # events past their hard time limit
        self.alone = alone
        self.shared = False  # it has started the workers of several queues, so none has the main thread
        self.serves = serves
        self.ready = False
        self.stopping = False
        self.done = 0  # events consumed so far
        self.memory = 0  # peak usage, in bytes
        self._latest_place = 0
        self._recalled: set[int] = set()
        self._stacks: dict[InFlightEvent, str] = {}
        fds = (inherited.fileno(), self._scoreboard.fd)
        command = python("-m", "postroom.executor", *map(str, fds))
        # The executor leads a process group, so that it can be killed with its children. On a terminal it stays in
        # the foreground, so that a debugger can read the keyboard.
        group = None if start.foreground else 0
        self.process = subprocess.Popen(command, pass_fds=fds, process_group=group)
        inherited.close()
        self.pid = self.process.pid
        loop.add_reader(self._sock, self._readable)
        self.send(start)

    @property
    def able(self) -> bool:
        """Whether the executor accepts events."""
        return self.ready and not self.stopping

    def serve(self, queues: list[QueueDeclaration]) -> None:
        """Tells the executor which queues to serve. It replies with ``Ready`` or ``Unable``."""
        self.queues = queues
        self.shared = self.shared or len(queues) > 1
        self.load = {queue.name: 0 for queue in queues}
        self.send(Serve([queue.name for queue in queues]))

    # Its events

    def run(self, queue: str, events: list[InFlightEvent]) -> None:
        """Sends the executor events of one queue. For a batch worker they form one batch."""
        items = []
        place, taken = self._latest_place, self.events
        for event in events:
            # The next free place. A slow event keeps its place, however many others come and go.
            place = place % (PLACES - 1) + 1
            while place in taken:
                place = place % (PLACES - 1) + 1
            taken[place] = event
            event.state, event.progress, event.void = InFlightState.RUNNING, None, False  # it may run again
            message = event.delivery.message
            items.append(Item(message.id, message.body, message.headers, message.published, place))
        self._latest_place = place
        self._scoreboard.mark_all([item.place for item in items], SENT)
        self.load[queue] += len(items)
        self.send(Work(queue, items))

    def take(self, places: Iterable[int]) -> list[InFlightEvent]:
        """Removes and returns the events at these places on the scoreboard."""
        taken = [self.events.pop(place) for place in places]
        for place in self._recalled and self._recalled - self.events.keys():
            self._recalled.remove(place)
            self._scoreboard.recalled[place] = False
        for event in taken:
            self.load[event.delivery.queue] -= 1
        return taken

    def take_finished(self) -> list[InFlightEvent]:
        """Removes and returns the events that a dead executor had consumed but not yet reported."""
        return self.take([place for place in self.events if self._scoreboard.states[place] == FINISHED])

    def has_not_started(self, event: InFlightEvent) -> bool:
        """Returns whether this executor holds the event and has not started it."""
        return any(each is event and self._scoreboard.states[place] == SENT for place, each in self.events.items())

    def hold_back(self, event: InFlightEvent) -> bool:
        """Keeps an event from starting here. Returns False if the executor does not hold it, or has started it."""
        for place, each in self.events.items():
            if each is event and self._scoreboard.states[place] == SENT:
                self._recalled.add(place)
                self._scoreboard.recalled[place] = True
                return self._scoreboard.states[place] == SENT
        return False

    def busy(self) -> list[Busy]:
        now = time.monotonic()
        busy = []
        slot = 0
        for queue in self.queues:
            for _ in range(queue.concurrency):
                place, since = self._scoreboard.occupant(slot)
                event = self.events.get(place)
                if event is not None:
                    limit = self._scoreboard.limit(slot, since, queue.timeout)
                    busy.append(Busy(queue, slot, event, since, now - since, self._stacks.get(event, ""), limit))
                slot += 1
        return busy

    def interrupt(self, busy: Busy) -> None:
        """Raises EventCancelled in the slot's worker if its event was cancelled, and TimeLimitReached otherwise."""
        if busy.event.cancelled is not None:
            self._scoreboard.end(busy.slot, busy.since)
        self.signal(SOFT_LIMIT)

    def noted(self, stacks: dict[int, str]) -> None:
        """Stores the stacks that the executor has reported."""
        self._stacks = {self.events[place]: stack for place, stack in stacks.items() if place in self.events}

    def progressed(self, reports: list[tuple[str, str, Progress]]) -> None:
        """Stores the progress that workers have reported, each as (queue, event id, progress)."""
        latest = {(queue, event_id): progress for queue, event_id, progress in reports}
        for event in self.events.values():
            its = event.delivery.queue, event.delivery.message.id
            event.progress = latest.get(its, event.progress)

    def running(self) -> list[list[InFlightEvent]]:
        """Returns the event or batch of each busy slot. For a dead executor, these were running when it died."""
        batches: dict[str, list[InFlightEvent]] = {}
        alone = []
        kinds = {queue.name: queue.kind for queue in self.queues}
        for place, event in self.events.items():
            if self._scoreboard.states[place] == RUNNING:
                if kinds[event.delivery.queue] == WorkerKind.BATCH:
                    batches.setdefault(event.delivery.queue, []).append(event)
                else:
                    alone.append([event])
        return alone + list(batches.values())

    # The socket

    def listen(self, on_message: Callback, on_death: Callback) -> None:
        """Sets the callbacks of the executor's owner. ``on_message`` receives each message. ``on_death`` receives the
        exit status, which is negative if a signal killed the process."""
        self._on_message, self._on_death = on_message, on_death

    async def answer(self) -> Any:
        """Takes over the callbacks and returns the executor's next message, or its exit status if it dies first."""
        answer = self._loop.create_future()

        def said(_: ExecutorProcess, what: Any) -> None:
            if not answer.done():
                answer.set_result(what)

        self.listen(said, said)
        return await answer

    def send(self, message: Down) -> None:
        """Sends a message without blocking. If the process is dead, the message is dropped; ``on_death`` follows."""
        data = frame(message)
        if self._unsent:
            self._unsent += data
            return
        try:
            sent = self._sock.send(data)
        except BlockingIOError:
            sent = 0
        except OSError:
            return
        if sent < len(data):
            self._unsent += data[sent:]
            self._loop.add_writer(self._sock, self._writable)

    def _writable(self) -> None:
        try:
            sent = self._sock.send(self._unsent)
        except BlockingIOError:
            return
        except OSError:
            sent = len(self._unsent)
        del self._unsent[:sent]
        if not self._unsent:
            self._loop.remove_writer(self._sock)

    def _readable(self) -> bool:
        """Reads and dispatches the executor's messages. Returns False if there was nothing to read."""
        try:
            data = self._sock.recv(READ_AT_ONCE)
        except BlockingIOError:
            return False
        except OSError:
            data = b""
        if not data:
            self._loop.remove_reader(self._sock)
            return False
        for message in self._frames.feed(data):
            self._on_message(self, message)
        return True

    # Its end

    def end(self) -> None:
        """Tells the executor to finish its running events and exit. If a thread of the application keeps it alive
        after its last event and the grace period, it is killed."""
        if self.stopping:
            return
        self.stopping = True
        self.send(Stop())

        def look() -> None:
            if self.process.returncode is not None:
                return
            if self.events:
                self._loop.call_later(self._grace, look)
            else:
                self.kill()

        self._loop.call_later(self._grace, look)

    def kill(self) -> None:
        """Kills the executor, and its whole process group if it leads one."""
        with contextlib.suppress(ProcessLookupError):
            leads = os.getpgid(self.pid) == self.pid
            (os.killpg if leads else os.kill)(self.pid, signal.SIGKILL)

    def signal(self, number: int) -> None:
        with contextlib.suppress(ProcessLookupError):
            os.kill(self.pid, number)

    def ended(self, status: int) -> None:
        """Handles the exit of the process: reads its last messages, closes the socket and calls ``on_death``."""
        self.process.returncode = status
        # Kill what it started and left behind. On macOS, a group without a process is a PermissionError.
        with contextlib.suppress(ProcessLookupError, PermissionError):
            os.killpg(self.pid, signal.SIGKILL)
        while self._readable():
            pass
        self._loop.remove_reader(self._sock)
        self._loop.remove_writer(self._sock)
        self._sock.close()
        self._on_death(self, status)
        self._scoreboard.close()


class Updated(DeclarationError):
    """No executor can start, because Postroom itself was updated while this consumer ran."""


class Executors:
    """Starts and reaps all executors of this consumer. ``on_update`` is called if Postroom itself was updated after
    the first executor started, so that no further one can start."""

    def __init__(
        self, start: Start, grace: float, loop: asyncio.AbstractEventLoop, on_update: Callable[[], None]
    ) -> None:
        self._start = start
        self.grace = grace
        self._loop = loop
        self._by_pid: dict[int, ExecutorProcess] = {}
        self.on_update = on_update
        self._any_started = False
        loop.add_signal_handler(signal.SIGCHLD, self._reap)

    def start(self, serves: bool = True, alone: bool = False) -> ExecutorProcess:
        executor = ExecutorProcess(self._start, self.grace, self._loop, serves, alone)
        self._by_pid[executor.pid] = executor
        return executor

    async def first(self, serves: bool = True) -> tuple[ExecutorProcess, Declared]:
        """Starts an executor, waits until it has imported the application, and returns it with the declarations.
        Raises DeclarationError if the import fails, and ChildProcessError if the executor dies without reporting an
        error."""
        executor, answer = self.start(serves), None
        try:
            answer = await executor.answer()
        finally:
            if not isinstance(answer, Declared):
                executor.kill()
        if isinstance(answer, Declared):
            self._any_started = True
            return executor, answer
        if not isinstance(answer, StartFailed):
            raise ChildProcessError(f"the executor {how_it_ended(answer)} while it started")
        if answer.outdated:
            if self._any_started:
                self.on_update()
            raise Updated(answer.reason)
        raise DeclarationError(answer.reason)

    @property
    def all(self) -> list[ExecutorProcess]:
        """The live executors, except the one that runs hooks."""
        return [executor for executor in self._by_pid.values() if executor.serves]

    def recall(self, event: InFlightEvent, how: Cancelling) -> bool:
        """Recalls the event from its executor if it has not started. Returns whether the event can be cancelled:
        because it has not started, or because ``how`` allows stopping a running event."""
        for executor in self.all:
            if executor.hold_back(event):
                if not executor.alone:
                    executor.send(Recall(event.delivery.queue))
                return True
        return how is not Cancelling.UNSTARTED

    def has_not_started(self, event: InFlightEvent) -> bool:
        """Returns whether an executor holds the event and has not started it."""
        return any(executor.has_not_started(event) for executor in self.all)

    def load(self, queue: str) -> int:
        """Returns how many events of the queue the executors hold."""
        return sum(executor.load.get(queue, 0) for executor in self._by_pid.values())

    def close(self) -> None:
        """Kills all executors. Stops reaping, because a SIGCHLD while the loop closes would print a traceback."""
        for executor in self._by_pid.values():
            executor.kill()
        self._loop.remove_signal_handler(signal.SIGCHLD)

    def _reap(self) -> None:
        # Reap any child: as the first process of a container, the consumer inherits orphans.
        while True:
            try:
                pid, status = os.waitpid(-1, os.WNOHANG)
            except ChildProcessError:
                return
            if pid == 0:
                return
            executor = self._by_pid.pop(pid, None)
            if executor is not None:
                executor.ended(os.waitstatus_to_exitcode(status))
