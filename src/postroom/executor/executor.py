"""The process that runs workers: it imports the application, gets events from the consumer, and hands them to
threads."""

import ctypes
import faulthandler
import os
import signal
import socket
import sys
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from queue import Empty, SimpleQueue
from typing import TYPE_CHECKING, Any, Final

from msgspec import structs

from postroom.brokers.connect import may_join_transactions
from postroom.child_processes import handle_signal, restore_python_path
from postroom.errors import DeclarationError, PostroomError
from postroom.queues import discovery, exception_text, project, registry
from postroom.queues.assign import Assignment, WorkerKind
from postroom.runtime.extension import Extension
from postroom.runtime.runtime import current, override, settings
from postroom.threads import patched_by_gevent
from postroom.wire import event

from . import burial, worker_log
from .consume import consume_batch, consume_one
from .own_thread import OwnThread, exit_on_error
from .protocol import (
    PROTOCOL,
    READ_AT_ONCE,
    SOFT_LIMIT,
    STACKS,
    CallHooks,
    Declared,
    Down,
    Frames,
    GaveBack,
    GetStacks,
    HooksDone,
    Item,
    Progressed,
    QueueDeclaration,
    Ready,
    Recall,
    Scoreboard,
    Serve,
    Stacks,
    Start,
    StartFailed,
    Stop,
    Unable,
    Up,
    Work,
    sender,
)
from .report import FLUSH_INTERVAL, Report
from .runner import QueueRunner
from .slot import Slot

if TYPE_CHECKING:
    from .async_worker import LoopThread, WorkerTasks

MAX_PROGRESS_LENGTH: Final = 100  # characters


def main(sock_fd: int, scoreboard_fd: int) -> None:
    """Runs an executor until it is told to stop or its consumer is gone. The arguments are inherited descriptors."""
    for fd in (sock_fd, scoreboard_fd):
        os.set_inheritable(fd, False)
    sock = socket.socket(fileno=sock_fd)
    send = sender(sock)
    inbox = _messages(sock)
    start = next(inbox)
    assert isinstance(start, Start)
    if start.protocol != PROTOCOL:
        send(StartFailed("Postroom itself has been updated meanwhile: start process_queue again", outdated=True))
        return
    _prepare_process()
    sys.path[:] = start.path
    restore_python_path()
    log = worker_log.log_to_stderr(start.log)
    try:
        declared = declare(start)
        log.imported()
        send(declared)
    except PostroomError as error:
        send(StartFailed(str(error)))
        return
    except (Exception, SystemExit) as error:  # noqa: BLE001 - an import may raise anything; the consumer logs it
        send(StartFailed(exception_text.of_start(error)))
        return
    started = _started(inbox, send, log)
    if not started:
        return
    workers = Workers(started, Scoreboard(scoreboard_fd), send)
    log.running = workers.running
    handle_signal(SOFT_LIMIT, lambda *_: workers.enforce_limits())
    workers.start()
    drain_unused_outbox()
    send(Ready())
    if workers.on_main_thread is None:
        exit_on_error(workers.read, inbox)
    else:
        reader = threading.Thread(
            target=exit_on_error, args=(workers.read, inbox), name="postroom-reader", daemon=True
        )
        reader.start()
        exit_on_error(workers.on_main_thread.work)
        reader.join()
    workers.finish()


def drain_unused_outbox() -> None:
    """Starts publishing leftover rows of the outbox if its database may be the broker too, which has no relay."""
    configured = settings()
    if may_join_transactions(configured.broker) and (configured.outbox is not None or current().database is not None):
        from postroom.relay.unused_outbox import publish_unused  # most executors do not need it

        publish_unused()


def _prepare_process() -> None:
    # Only the consumer stops an executor: first it takes back the events that have not started.
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        if signal.getsignal(number) != signal.SIG_IGN:  # it stays ignored for child processes, as nohup intends
            handle_signal(number, lambda *_: None)
            signal.siginterrupt(number, False)
    faulthandler.register(STACKS, all_threads=True, chain=False)
    os.register_at_fork(after_in_child=lambda: faulthandler.unregister(STACKS))
    if sys.platform == "linux":
        # Dies with its consumer, even while C code runs and the closed socket goes unnoticed.
        pr_set_pdeathsig = 1
        ctypes.CDLL(None).prctl(pr_set_pdeathsig, signal.SIGKILL)


def declare(start: Start) -> Declared:
    """Imports the application. Returns its queues and where the broker is. Raises DeclarationError for a declaration
    that cannot work here, and whatever the import raises."""
    override(**start.flags)
    discovery.load(start.app)
    refuse_gevent()
    configured, extensions = settings(), current().extensions
    assignments = registry.assignments()
    for name, assignment in assignments.items():
        for extension in extensions.select(Extension.check, assignment.extensions):
            extension.check(name)
    return Declared(
        [declaration_of(each) for each in assignments.values()],
        configured.broker,
        configured.secrets,
        [queue.name for queue in registry.queues() if queue.name not in assignments],
        [name for name in assignments if burial.listeners(name, {})],
        bool(extensions.select(Extension.on_crash)),
        configured.alerts,
        project.packages(),
        sorted(extensions.headers),
    )


def refuse_gevent() -> None:
    """Raises DeclarationError if gevent has patched Python's threads, because the executor would then hang."""
    if patched_by_gevent():
        raise DeclarationError(
            "workers need real threads, and gevent's monkey.patch_all() has replaced them. Call it only where the "
            "web server starts (gunicorn -k gevent calls it by itself), not in a module that workers import. To have "
            "many events in hand at a time, write the worker as an async function or give it concurrency="
        )


def declaration_of(assignment: Assignment) -> QueueDeclaration:
    """Returns the options of a queue and its worker, as they are sent to the consumer."""
    queue, options = assignment.queue, assignment.options
    return QueueDeclaration(
        **structs.asdict(options),
        name=queue.name,
        kind=assignment.kind,
        max_attempts=queue.max_attempts,
        backoff=queue.backoff,
        max_crashes=queue.max_crashes,
        max_bytes=queue.max_bytes,
        ordered=queue.order is not None,
        schedule=assignment.schedule,
        throttle=queue.throttle,
        companions=assignment.companions,
    )


Started = tuple[QueueRunner, OwnThread | None]
"""A worker, and the thread on which it has started. None: the main thread."""


def _started(inbox: Iterator[Any], send: Callable[[Up], None], log: worker_log.WorkerLog) -> list[Started]:
    """Starts the workers of the queues that the consumer names, and returns all of them or none. An executor that
    runs the hooks for dead letters stays in this function until it is stopped."""
    started: dict[str, Started] = {}
    while not isinstance(message := next(inbox), Stop):
        if isinstance(message, CallHooks):
            errors = burial.notify(message.queue, message.item, message.crashed)
            send(HooksDone([exception_text.of_start(error) for error in errors]))
            continue
        assert isinstance(message, Serve)
        reasons = {}
        for name in message.queues:
            if name in started:
                continue
            log.starting = name
            try:
                its = _start(registry.assignments()[name], alone=len(message.queues) == 1)
                refuse_gevent()  # its start may have replaced Python's threads
                started[name] = its
            except PostroomError as error:
                reasons[name] = str(error)
            except (Exception, SystemExit) as error:  # noqa: BLE001 - a start may raise anything
                reasons[name] = exception_text.of_start(error)
        log.starting = ""
        if not reasons:
            return [started[name] for name in message.queues]
        send(Unable(reasons))
        if not started:
            return []
    for each in started.values():
        _stop(*each)
    return []


def _start(assignment: Assignment, alone: bool) -> Started:
    """Starts a worker. If it is the only one and has no concurrency, it gets the main thread, where the soft time
    limit can interrupt even a system call."""
    if assignment.kind == WorkerKind.ASYNC or (alone and assignment.options.concurrency == 1):
        return QueueRunner(assignment), None
    thread = OwnThread(f"postroom-{assignment.queue.name}-0")
    return thread.call(partial(QueueRunner, assignment)), thread


def _stop(runner: QueueRunner, thread: OwnThread | None) -> None:
    if thread is None:
        runner.stop()
    else:
        thread.call(runner.stop)


def _messages(sock: socket.socket) -> Iterator[Any]:
    """Yields the consumer's messages. If the consumer is gone, this process exits at once."""
    frames = Frames(Down)
    with suppress(ConnectionResetError):  # it was killed before it had read what we sent
        while data := sock.recv(READ_AT_ONCE):
            yield from frames.feed(data)
    os._exit(1)


class Workers:
    """The workers of all queues of an executor. Each slot has a thread, and async workers share an event loop.
    ``on_main_thread`` is the synchronous worker that runs on the main thread, if there is one."""

    def __init__(self, started: list[Started], scoreboard: Scoreboard, send: Callable[[Up], None]) -> None:
        self._started = started
        self._slots: list[Slot] = []
        self._queues: dict[str, WorkerThreads | WorkerTasks] = {}
        self._threads: list[WorkerThreads] = []
        self._loop: LoopThread | None = None
        self._reports: list[Report] = []
        self._waiting: SimpleQueue[None] = SimpleQueue()  # gets an item when there is something to send soon
        self._send = send
        self._progress: dict[tuple[str, str], event.Progress] = {}  # the latest of each event, by its queue and id
        self.on_main_thread: WorkerThreads | None = None
        recycles = any(runner.options.recycle_memory for runner, _ in started)
        for runner, thread in started:
            first = len(self._slots)
            numbers = range(first, first + runner.options.concurrency)
            slots = [Slot(scoreboard, number, runner.options.timeout) for number in numbers]
            self._slots += slots
            report = Report(runner, scoreboard, send, self._waiting, recycles)
            self._reports.append(report)
            if runner.kind == WorkerKind.ASYNC:
                from . import async_worker

                self._loop = self._loop or async_worker.LoopThread()
                self._queues[runner.name] = async_worker.WorkerTasks(report, slots, self._loop.loop)
            else:
                threads = WorkerThreads(report, slots, thread)
                self._threads.append(threads)
                self._queues[runner.name] = threads
                if thread is None:
                    self.on_main_thread = threads

    def start(self) -> None:
        for threads in self._threads:
            threads.start()
        threading.Thread(target=exit_on_error, args=(self._report,), name="postroom-report", daemon=True).start()
        event.listen_to_progress(self._note_progress)
        if maintenance := [each for runner, _ in self._started for each in runner.maintenance]:
            threading.Thread(target=_maintain, args=(maintenance,), name="postroom-maintenance", daemon=True).start()

    def _report(self) -> None:
        """Sends buffered outcomes and progress reports to the consumer, 50 ms after the first one was buffered."""
        while True:
            self._waiting.get()
            time.sleep(FLUSH_INTERVAL)
            for report in self._reports:
                report.flush()
            events = []
            for _ in range(len(self._progress)):  # a worker may add the next one faster than we take it
                (queue, event_id), progress = self._progress.popitem()
                events.append((queue, event_id, structs.replace(progress, text=_short(progress.text))))
            if events:
                self._send(Progressed(events))

    def _note_progress(self, queue: str, event_id: str, progress: event.Progress) -> None:
        """Buffers a progress report. It never blocks, so any thread or signal handler may call it. Reports from a
        worker's forked child are never sent."""
        self._progress[queue, event_id] = progress
        if self._waiting.empty():
            self._waiting.put(None)

    def enforce_limits(self) -> None:
        """Raises TimeLimitReached in the workers that are over their limit. Called on the main thread."""
        now = time.monotonic()
        for slot in self._slots:
            slot.enforce(now)

    def running(self) -> list[worker_log.Running]:
        """Returns the events that the synchronous workers are consuming."""
        return [each for threads in self._threads for each in threads.running()]

    def read(self, inbox: Iterator[Any]) -> None:
        """Dispatches the consumer's messages to the workers, until it is told to stop."""
        queues = self._queues
        for message in inbox:
            if isinstance(message, Work):
                queues[message.queue].put(message.items)
            elif isinstance(message, Recall):
                self._send(GaveBack(queues[message.queue].recall()))
            elif isinstance(message, GetStacks):
                self._send(Stacks({place: slot.stack() for slot in self._slots if (place := slot.place)}))
            elif isinstance(message, Stop):
                for runner, _ in self._started:
                    runner.stopping.set()
                self._send(GaveBack([place for queue in queues.values() for place in queue.recall()]))
                for threads in self._threads:
                    threads.end()
                return

    def finish(self) -> None:
        """Waits for the running events, and stops the workers. Call it after ``read`` has returned."""
        for threads in self._threads:
            threads.join()
        if self._loop is not None:
            self._loop.finish([each for each in self._queues.values() if not isinstance(each, WorkerThreads)])
        for report in self._reports:
            report.flush()
        for each in self._started:
            _stop(*each)


def _short(text: str) -> str:
    """Truncates a progress text, and escapes characters that UTF-8 cannot encode."""
    short = text if len(text) <= MAX_PROGRESS_LENGTH else text[: MAX_PROGRESS_LENGTH - 1] + "…"
    return short.encode("utf-8", "backslashreplace").decode()


def _maintain(maintenance: Sequence[Callable[[], None]]) -> None:
    """Calls the extensions' housekeeping on a thread of its own, so that a slow database delays no event."""
    while True:
        time.sleep(1.0)
        for maintain in maintenance:
            maintain()


class WorkerThreads:
    """Runs the events of one synchronous worker on threads. ``first`` is the thread on which the worker has started.
    If it is None, the main thread calls ``work`` itself."""

    def __init__(self, report: Report, slots: list[Slot], first: OwnThread | None) -> None:
        self._runner = report.runner
        self._slots = slots
        self._report = report
        self._first = first
        self._jobs: SimpleQueue[Item | list[Item] | None] = SimpleQueue()  # events, batches, and the end
        self._threads: list[OwnThread] = []
        self._latest: list[Item | list[Item] | None] = [None] * len(slots)  # what each slot has begun last

    def put(self, items: list[Item]) -> None:
        """Queues events to be consumed. For a batch worker they are one batch."""
        if self._runner.kind == WorkerKind.BATCH:
            self._jobs.put(items)
        else:
            for item in items:
                self._jobs.put(item)

    def start(self) -> None:
        if self._first is None:
            return
        others = [OwnThread(f"postroom-{self._runner.name}-{number}") for number in range(1, len(self._slots))]
        self._threads = [self._first, *others]
        for number, thread in enumerate(self._threads):
            thread.begin(partial(self.work, number))

    def work(self, number: int = 0) -> None:
        """Consumes events in slot ``number`` on the calling thread, until ``end`` is called."""
        jobs, report, slot, latest = self._jobs, self._report, self._slots[number], self._latest
        while (job := jobs.get()) is not None:
            latest[number] = job
            if isinstance(job, list):
                consume_batch(report, job, slot)
            else:
                consume_one(report, job, slot, jobs.empty())

    def running(self) -> list[worker_log.Running]:
        jobs = [job for slot, job in zip(self._slots, self._latest, strict=True) if slot.place and job is not None]
        return [(self._runner.name, [each.id for each in (job if isinstance(job, list) else [job])]) for job in jobs]

    def recall(self) -> list[int]:
        """Removes the events that have not started. Returns their places."""
        left: list[int] = []
        with suppress(Empty):
            while True:
                if (job := self._jobs.get_nowait()) is not None:
                    left += [item.place for item in (job if isinstance(job, list) else [job])]
        return left

    def end(self) -> None:
        """Tells the threads to stop after the queued events."""
        for _ in self._slots:
            self._jobs.put(None)

    def join(self) -> None:
        """Waits until the threads have stopped consuming. Call ``end`` first."""
        for thread in self._threads:
            thread.call(lambda: None)
