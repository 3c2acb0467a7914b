"""The started handlers of an executor: hands them the consumer's events, and reports their progress."""

import math
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from contextvars import Context
from queue import SimpleQueue
from typing import TYPE_CHECKING, Any

from msgspec import structs

from postroom.base.formatting import truncate
from postroom.base.wire import event
from postroom.core.history.attempt import storable
from postroom.core.queues import registry
from postroom.core.runtime.handler_loop import current_loop
lazy from postroom.core.relay.until_empty import drain_outboxes

from . import thread_safety
from .database_server import count_connections
from .debugger import DebuggerSupport
from .failure_log import FailureLog
from .housekeeping import Housekeeping
from .own_thread import OwnThread, exit_on_error
from .protocol import (
    CleanedUp,
    CleanUp,
    CountConnections,
    DrainOutboxes,
    ForwardLeftovers,
    GaveBack,
    GetStacks,
    Interrupted,
    LogFailure,
    NeedsOwnProcess,
    NeedsReplacement,
    OutboxesDrained,
    Progressed,
    Recall,
    Serve,
    Stacks,
    Stop,
    ThreadHazard,
    Work,
)
from .report import FLUSH_INTERVAL, OutcomeReport
from .runner import QueueRunner
from .scoreboard import Scoreboard
from .slot import Slot
from .threads import QueueThreads, ThreadPool
lazy from . import async_handlers

if TYPE_CHECKING:
    from .async_handlers import HandlerTasks, Slots

Started = tuple[QueueRunner, OwnThread | None]
"""A handler, and the thread on which it has started if it needs one of its own."""


class Handlers:
    """The handlers of all queues of an executor. Synchronous ones share a pool of threads, and async ones share an
    event loop. A pool of one thread uses the main thread, where the soft time limit can interrupt even a system call.
    A larger one uses it for the events for which the consumer asks."""

    def __init__(
        self, started: list[Started], serve: Serve, scoreboard: Scoreboard, send: Callable[..., None]
    ) -> None:
        self._started = started
        self._reports_database_use = serve.reports_database_use
        self._main = OwnThread(None) if serve.threads == 1 or serve.offers_main_thread else None
        scoreboard.open_accounts(serve.queues)
        self._pool = ThreadPool(scoreboard, serve.threads, self._main, on_refusal=self._wake_reporter)
        self._movable = {runner.name for runner, _ in started if serve.is_shared and not runner.policy.stays_in_pool}
        self._guard = thread_safety.ProcessGuard(self._movable, self._claim_process, self._warn)
        self._intake = threading.Lock()
        self._accepts_events = True
        self._exclusive: set[str] = set()  # the queues that never share this process
        self._claimants: set[str] = set()  # the queues that have asked for a process of their own
        # An application that declares the option knows about threads.
        self._warns = bool(self._movable) and not _declares_thread_unsafe_job()
        self._advice = thread_safety.advice()
        self._queues: dict[str, QueueThreads | HandlerTasks] = {}
        self._async_slots: Slots | None = None
        self._reports: dict[str, OutcomeReport] = {}
        self._waiting: SimpleQueue[None] = SimpleQueue()  # gets an item when there is something to send soon
        self._send = send
        self.debugger = DebuggerSupport(self._slots, send)
        self._failure_log = FailureLog()
        self._housekeeping = Housekeeping(scoreboard.run_as_housekeeping)
        self._is_shutdown = False  # the consumer stops too
        self._progress: dict[tuple[str, str], event.Progress] = {}  # the latest of each event, by its queue and id
        self.running = self._pool.running
        """Returns the events that the synchronous handlers are consuming."""
        recycles = any(runner.options.recycle_memory for runner, _ in started)
        for runner, thread in started:
            report = OutcomeReport(runner, scoreboard, send, self._waiting, measures_memory=recycles)
            self._reports[runner.name] = report
            if runner.kind.is_async:
                loop = current_loop.get().loop
                self._async_slots = self._async_slots or async_handlers.Slots(scoreboard, loop)
                self._queues[runner.name] = async_handlers.HandlerTasks(report, self._async_slots, loop)
            else:
                self._queues[runner.name] = QueueThreads(
                    report, self._pool, thread, self._guard.restore_directory, self._request_replacement
                )

    def start(self) -> None:
        _start_thread("postroom-report", self._report)
        if self._movable:
            thread_safety.activate(self._guard)
        event.listen_to_progress(self._note_progress)
        maintenance: list[Callable[[], None]] = []
        if self._reports_database_use and any(runner.has_database for runner, _ in self._started):
            maintenance.append(self._report_database_use)
        maintenance += [function for runner, _ in self._started for function in runner.maintenance]
        if maintenance:
            threading.Thread(
                target=_maintain, args=(maintenance,), name="postroom-maintenance", daemon=True, context=Context()
            ).start()

    def run(self, inbox: Iterator[Any]) -> None:
        """Runs the events from ``inbox`` until a ``Stop``. Then gives back the unstarted ones, waits for the running
        ones, and sends the remaining outcomes."""
        if self._main is None:
            exit_on_error(self._read, inbox)
        else:
            reader = _start_thread("postroom-reader", self._read, inbox)
            exit_on_error(self._main.run)
            reader.join()
        for queue in self._queues.values():
            if not isinstance(queue, QueueThreads):
                queue.end().result()
        for report in self._reports.values():
            report.flush()
        self._failure_log.finish()
        self._housekeeping.stop(is_shutdown=self._is_shutdown)

    def interrupt_main_thread(self) -> None:
        """Raises TimeLimitReached or EventCancelled in the event on the main thread, if the consumer has asked for
        that. A signal's handler calls it."""
        if self._pool.main is not None:
            self._pool.main.slot.enforce()

    def _interrupt_other_threads(self) -> None:
        """Does the same for all other events. The main thread cannot, because its event may be waiting in C."""
        main = None if self._pool.main is None else self._pool.main.slot
        for slot in self._slots():
            if slot is main:
                slot.unblock()
            else:
                slot.enforce()

    def _slots(self) -> list[Slot]:
        async_slots = self._async_slots.all if self._async_slots else []
        return [*async_slots, *(thread.slot for thread in self._pool.threads)]

    def _read(self, inbox: Iterator[Any]) -> None:
        queues = self._queues
        for message in inbox:
            if isinstance(message, Work):
                self._put(message)
            elif isinstance(message, Recall):
                self._send(GaveBack(queues[message.queue].recall()))
            elif isinstance(message, DrainOutboxes):
                _start_or_call("postroom-drain", self._drain_outboxes, message.queues)
            elif isinstance(message, CountConnections):
                _start_or_call("postroom-connections", lambda: self._send(count_connections()))
            elif isinstance(message, Stop):
                self._is_shutdown = message.shutdown
                break
            else:
                self._answer(message)
        # A flow would move to the next executor, whose replay would stop at the same breakpoint.
        if not self.debugger.was_used:
            for runner, _ in self._started:
                runner.stopping.set()
        with suppress(RuntimeError):  # The running events can finish without this thread.
            _start_thread("postroom-stacks", self._answer_while_stopping, inbox)
        self._give_back_unstarted()
        for queue in queues.values():
            if isinstance(queue, QueueThreads):
                queue.join()
        if self._main is not None:
            self._main.end()

    def _put(self, work: Work) -> None:
        queue = self._queues[work.queue]
        if work.is_exclusive:
            self._exclusive.add(work.queue)
        with self._intake:
            if not self._accepts_events:
                self._send(GaveBack([item.place for item in work.items]))
            elif isinstance(queue, QueueThreads):
                queue.put(work)
            else:
                queue.put(work.items, work.slots)

    def _give_back_unstarted(self) -> None:
        self._send(GaveBack([place for queue in self._queues.values() for place in queue.recall()]))

    def _request_replacement(self) -> None:
        """Asks the consumer for another executor, and gives back all events that have not started."""
        with self._intake:
            if self._accepts_events:
                self._accepts_events = False
                self._send(NeedsReplacement())
            self._give_back_unstarted()

    def _claim_process(self, queue: str, can_stay: bool) -> bool:
        """Returns whether the running event of this queue may change the whole process. Unless the consumer has
        promised that, the executor accepts no more events, and the event must be alone and able to stay."""
        if queue in self._exclusive:
            return True
        with self._intake:
            if queue not in self._claimants:
                self._claimants.add(queue)
                self._accepts_events = False
                self._send(NeedsOwnProcess(queue))
                self._give_back_unstarted()
            return can_stay and sum(handler.running for handler in self._queues.values()) <= 1

    def _report_database_use(self) -> None:
        """Reports the queues whose running events have used the database, since a long one ends too late for that."""
        for thread in self._pool.threads.copy():
            queue, scope = thread.queue, thread.slot.statements
            # The thread may move to another queue meanwhile.
            if thread.slot.place and scope.has_used_database and scope is thread.slot.statements:
                self._reports[queue].used_database()

    def _warn(self, text: str) -> None:
        if self._warns:
            self._send(ThreadHazard(text + self._advice))

    def _answer_while_stopping(self, inbox: Iterator[Any]) -> None:
        for message in inbox:
            self._answer(message)

    def _answer(self, message: Any) -> None:
        """Handles the messages that may also arrive after ``Stop``."""
        if isinstance(message, GetStacks):
            self._send(Stacks({place: slot.stack() for slot in self._slots() if (place := slot.place)}))
        elif isinstance(message, Interrupted):
            self._interrupt_other_threads()
        elif isinstance(message, LogFailure):
            self._failure_log.put(message)
        elif isinstance(message, ForwardLeftovers):
            self._housekeeping.forward(message.relay)
        elif isinstance(message, CleanUp):
            self._housekeeping.clean_up(lambda: self._send(CleanedUp()))

    def _drain_outboxes(self, queues: list[str]) -> None:
        self._housekeeping.wait_for_stray_calls()
        self._send(OutboxesDrained(drain_outboxes(queues)))

    def _report(self) -> None:
        """Sends buffered outcomes and progress reports to the consumer, at most 50 ms after they were buffered.
        It also retries the start of threads, since no new thread could do that."""
        due = math.inf
        while True:
            if due == math.inf:
                self._waiting.get()
                due = time.monotonic() + FLUSH_INTERVAL
            time.sleep(max(0.0, due - time.monotonic()))
            now = time.monotonic()
            due = min(report.flush_if_due(now) for report in self._reports.values())
            if not self._pool.retry_starts():
                due = min(due, now + FLUSH_INTERVAL)
            events = []
            for _ in range(len(self._progress)):  # a handler may add the next one faster than we take it
                (queue, event_id), progress = self._progress.popitem()
                text = storable(truncate(progress.text, event.MAX_PROGRESS_LENGTH))
                events.append((queue, event_id, structs.replace(progress, text=text)))
            if events:
                self._send(Progressed(events))

    def _note_progress(self, queue: str, event_id: str, progress: event.Progress) -> None:
        """Buffers a progress report. It never blocks, so any thread or signal handler may call it. Reports from a
        handler's forked child are never sent."""
        self._progress[queue, event_id] = progress
        self._wake_reporter()

    def _wake_reporter(self) -> None:
        if self._waiting.empty():
            self._waiting.put(None)


def _declares_thread_unsafe_job() -> bool:
    return any(not assignment.options.thread_safe for assignment in registry.assignments().values())


def _start_thread(name: str, work: Callable[..., None], *arguments: object) -> threading.Thread:
    thread = threading.Thread(
        target=exit_on_error, args=(work, *arguments), name=name, daemon=True, context=Context()
    )
    thread.start()
    return thread


def _start_or_call(name: str, work: Callable[..., None], *arguments: object) -> None:
    """Calls ``work`` on a new thread, or on this one if the system refuses that."""
    try:
        _start_thread(name, work, *arguments)
    except RuntimeError:
        work(*arguments)


def _maintain(maintenance: Sequence[Callable[[], None]]) -> None:
    """Calls the queues' periodic functions once a second, for ever. It runs on a thread of its own, so that a
    slow database delays no event."""
    while True:
        time.sleep(1.0)
        for maintain in maintenance:
            maintain()
