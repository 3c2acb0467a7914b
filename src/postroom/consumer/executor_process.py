"""An executor, as its consumer sees it: a process, a socket, a scoreboard, and the events that it has."""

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

from .in_flight import InFlightEvent, State


class Busy(Struct, frozen=True):
    """A busy slot of an executor. ``event``: the one in it, or the first of a batch. ``since``: when it started, in
    monotonic seconds; ``seconds``: how long ago that was. ``stack``: where its worker was when we last asked; empty
    if we have not."""

    queue: QueueDeclaration
    slot: int
    event: InFlightEvent
    since: float
    seconds: float
    stack: str

    @property
    def late(self) -> float:
        """Seconds since the event should have ended, because of its time limit or because somebody cancelled it.
        Negative: it may go on."""
        limit = -math.inf if self.queue.timeout is None else self.seconds - self.queue.timeout
        if self.event.cancelled is None:
            return limit
        return max(limit, self.since + self.seconds - self.event.cancelled.at)


class ExecutorProcess:
    """``on_message`` is called with each of its messages. ``on_death`` is called when it has ended, with its exit
    status, or the negative number of the signal that killed it.

    ``events``: those that it has, oldest first, by their places on the scoreboard. ``load``: how many of each queue.
    ``overdue``: those over their hard time limit. ``alone``: it runs suspects, one at a time. ``shared``: it has
    started the workers of several queues, so none has the main thread. ``done``: how many events it has consumed.
    ``memory``: the most that it has used, in bytes.
    """

    def __init__(self, start: Start, grace: float, loop: asyncio.AbstractEventLoop) -> None:
        self._sock, inherited = socket.socketpair()
        for end in (self._sock, inherited):
            end.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 1 << 20)
        self.on_message: Callable[[ExecutorProcess, Any], None]
        self.on_death: Callable[[ExecutorProcess, int], None]
        self._grace = max(0.1, grace)  # with less, ``end`` would look at it all the time
        self._sock.setblocking(False)
        self._loop = loop
        self._frames = Frames(Up)
        self._unsent = bytearray()
        self._scoreboard = Scoreboard(new_scoreboard_file())
        self.queues: list[QueueDeclaration] = []
        self.events: dict[int, InFlightEvent] = {}
        self.load: dict[str, int] = {}
        self.overdue: set[InFlightEvent] = set()
        self.alone = False
        self.shared = False
        self.serves = True
        self.ready = False
        self.stopping = False
        self.done = 0
        self.memory = 0
        self._latest_place = 0
        self._stacks: dict[InFlightEvent, str] = {}
        fds = (inherited.fileno(), self._scoreboard.fd)
        command = python("-m", "postroom.executor", *map(str, fds))
        # It leads a process group, and is killed with all that it started. On a terminal it stays in the foreground,
        # so that a debugger can read the keys.
        group = None if start.foreground else 0
        self.process = subprocess.Popen(command, pass_fds=fds, process_group=group)
        inherited.close()
        self.pid = self.process.pid
        loop.add_reader(self._sock, self._readable)
        self.send(start)

    @property
    def able(self) -> bool:
        """It takes events."""
        return self.ready and not self.stopping

    def serve(self, queues: list[QueueDeclaration]) -> None:
        """Tells it which queues to serve. It answers Ready or Unable."""
        self.queues = queues
        self.shared = self.shared or len(queues) > 1
        self.load = {queue.name: 0 for queue in queues}
        self.send(Serve([queue.name for queue in queues]))

    # Its events

    def run(self, queue: str, events: list[InFlightEvent]) -> None:
        """Hands it events of one queue. For a batch worker they are one batch."""
        items = []
        place, taken = self._latest_place, self.events
        for event in events:
            # The next free place. A slow event keeps its place, however many others come and go.
            place = place % (PLACES - 1) + 1
            while place in taken:
                place = place % (PLACES - 1) + 1
            taken[place] = event
            event.state, event.progress, event.void = State.RUNNING, None, False  # it may run again
            message = event.delivery.message
            items.append(Item(message.id, message.body, message.headers, message.published, place))
        self._latest_place = place
        self._scoreboard.mark_all([item.place for item in items], SENT)
        self.load[queue] += len(items)
        self.send(Work(queue, items))

    def take(self, places: Iterable[int]) -> list[InFlightEvent]:
        """The executor has reported these places. Removes and returns their events."""
        taken = [self.events.pop(place) for place in places]
        for event in taken:
            self.load[event.delivery.queue] -= 1
        return taken

    def take_finished(self) -> list[InFlightEvent]:
        """After its death: removes and returns the events that it had consumed and not reported."""
        return self.take([place for place in self.events if self._scoreboard.states[place] == FINISHED])

    def has_not_started(self, event: InFlightEvent) -> bool:
        """It has this event, which waits behind others."""
        return any(each is event and self._scoreboard.states[place] == SENT for place, each in self.events.items())

    def busy(self) -> list[Busy]:
        """Its busy slots."""
        now = time.monotonic()
        busy = []
        slot = 0
        for queue in self.queues:
            for _ in range(queue.concurrency):
                place, since = self._scoreboard.occupant(slot)
                event = self.events.get(place)
                if event is not None:
                    busy.append(Busy(queue, slot, event, since, now - since, self._stacks.get(event, "")))
                slot += 1
        return busy

    def interrupt(self, busy: Busy) -> None:
        """Raises TimeLimitReached or EventCancelled in this slot's worker, whatever it is due for."""
        if busy.event.cancelled is not None:
            self._scoreboard.end(busy.slot, busy.since)
        self.signal(SOFT_LIMIT)

    def noted(self, stacks: dict[int, str]) -> None:
        """It has said where its workers are."""
        self._stacks = {self.events[place]: stack for place, stack in stacks.items() if place in self.events}

    def progressed(self, reports: list[tuple[str, str, Progress]]) -> None:
        """Its workers have reported how far these events are."""
        latest = {(queue, event_id): progress for queue, event_id, progress in reports}
        for event in self.events.values():
            its = event.delivery.queue, event.delivery.message.id
            event.progress = latest.get(its, event.progress)

    def running(self) -> list[list[InFlightEvent]]:
        """What runs in each slot, or ran when it died: one event, or those of a batch."""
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

    async def answer(self) -> Any:
        """Its next message, or its exit status if it ends without one."""
        answer = self._loop.create_future()

        def said(_: ExecutorProcess, what: Any) -> None:
            if not answer.done():
                answer.set_result(what)

        self.on_message = self.on_death = said
        return await answer

    def send(self, message: Down) -> None:
        """Sends a message, without waiting. To a dead process nothing is sent: ``on_death`` is called anyway."""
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
        """Returns False if there was nothing to read."""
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
            self.on_message(self, message)
        return True

    # Its end

    def end(self) -> None:
        """Tells it to start nothing more, finish, and exit. If it still runs when its last event is done and the
        grace is over, because of a thread of the application, it is killed."""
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
        """Kills it, with all that it started if it leads a process group."""
        with contextlib.suppress(ProcessLookupError):
            leads = os.getpgid(self.pid) == self.pid
            (os.killpg if leads else os.kill)(self.pid, signal.SIGKILL)

    def signal(self, number: int) -> None:
        """Sends it a signal."""
        with contextlib.suppress(ProcessLookupError):
            os.kill(self.pid, number)

    def ended(self, status: int) -> None:
        """It has ended. Reads its last messages, calls ``on_death``, and closes what is open."""
        self.process.returncode = status
        # Kill what it started and left behind. On macOS, a group without a process is a PermissionError.
        with contextlib.suppress(ProcessLookupError, PermissionError):
            os.killpg(self.pid, signal.SIGKILL)
        while self._readable():
            pass
        self._loop.remove_reader(self._sock)
        self._loop.remove_writer(self._sock)
        self._sock.close()
        self.on_death(self, status)
        self._scoreboard.close()


class Updated(DeclarationError):
    """Postroom has been updated, and ``Executors.on_update`` was called."""


class Executors:
    """All executors of this consumer. It starts them, and notices when one has ended. ``grace``: see ``Options``."""

    def __init__(self, start: Start, grace: float, loop: asyncio.AbstractEventLoop) -> None:
        self._start = start
        self.grace = grace
        self._loop = loop
        self._by_pid: dict[int, ExecutorProcess] = {}
        self.on_update: Callable[[], None] = lambda: None  # Postroom has been updated, so no more executors can start
        loop.add_signal_handler(signal.SIGCHLD, self._reap)

    def start(self, serves: bool = True) -> ExecutorProcess:
        """Starts an executor. ``serves``: it is for events, so it counts among ``all``."""
        executor = ExecutorProcess(self._start, self.grace, self._loop)
        executor.serves = serves
        self._by_pid[executor.pid] = executor
        return executor

    async def first(self, serves: bool = True) -> tuple[ExecutorProcess, Declared]:
        """Starts an executor, and waits until it has imported the application. Returns it with what the application
        declares. It then waits to be told what to do. Raises DeclarationError if the import fails, and
        ChildProcessError if the executor ends without a reason."""
        executor, answer = self.start(serves), None
        try:
            answer = await executor.answer()
        finally:
            if not isinstance(answer, Declared):
                executor.kill()
        if isinstance(answer, Declared):
            return executor, answer
        if not isinstance(answer, StartFailed):
            raise ChildProcessError(f"the executor {how_it_ended(answer)} while it started")
        if answer.outdated:
            self.on_update()
            raise Updated(answer.reason)
        raise DeclarationError(answer.reason)

    @property
    def all(self) -> list[ExecutorProcess]:
        """Those for events that have not ended."""
        return [executor for executor in self._by_pid.values() if executor.serves]

    def recall(self, event: InFlightEvent, how: Cancelling) -> bool:
        """Asks for this event if it has not started. Otherwise returns whether ``how`` allows to end it."""
        for executor in self.all:
            if executor.has_not_started(event):
                if not executor.alone:
                    executor.send(Recall(event.delivery.queue))
                return True
        return how is not Cancelling.UNSTARTED

    def has_not_started(self, event: InFlightEvent) -> bool:
        """One of them has this event, which waits there."""
        return any(executor.has_not_started(event) for executor in self.all)

    def load(self, queue: str) -> int:
        """How many events of the queue they have."""
        return sum(executor.load.get(queue, 0) for executor in self._by_pid.values())

    def close(self) -> None:
        """Kills all of them, and the one of ``on_buried``. Does not notice when they end: while the loop is closed,
        that would write a traceback to stderr."""
        for executor in self._by_pid.values():
            executor.kill()
        self._loop.remove_signal_handler(signal.SIGCHLD)

    def _reap(self) -> None:
        # Any child: the first process of a container inherits orphans, and nobody else would reap them.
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
