"""Async workers: one event loop for all of them, on a thread of its own, and one task for each event."""

import asyncio
import contextlib
import threading
from collections import deque
from concurrent.futures import Future
from functools import partial

from postroom.runtime.attempt import Attempt
from postroom.runtime.extensions import entered
from postroom.wire import headers as h
from postroom.wire.event import event_of

from .protocol import SENT, Item, Scoreboard
from .report import Report
from .slot import Slot
from .stack import of_task

ENFORCE_INTERVAL = 0.25  # seconds
_NOTHING_AROUND = contextlib.nullcontext()


class Slots:
    """The slots that the async workers of an executor share. Only the loop's thread takes and returns them.

    While any is taken, ``loop`` enforces their time limits too, because the main thread may be running a synchronous
    worker that takes no signals."""

    def __init__(self, scoreboard: Scoreboard, loop: asyncio.AbstractEventLoop | None, *slots: Slot) -> None:
        self._scoreboard = scoreboard
        self._loop = loop
        self._timer: asyncio.TimerHandle | None = None
        self.all = list(slots)
        self.free = list(slots)

    def take(self) -> Slot:
        if self._timer is None:
            self._enforce_later()
        if self.free:
            return self.free.pop()
        self.all.append(Slot(self._scoreboard))
        return self.all[-1]

    def _enforce_later(self) -> None:
        self._timer = None if self._loop is None else self._loop.call_later(ENFORCE_INTERVAL, self._enforce)

    def _enforce(self) -> None:
        self._timer = None
        if len(self.free) < len(self.all):
            self._enforce_later()
            for slot in self.all:
                slot.enforce()


class WorkerTasks:
    """Runs the events of one async worker as tasks on ``loop``. Any thread may call ``put``, ``recall`` and ``end``.

    A worker may cancel all tasks on the loop, or stop it. So a task's done callback frees its slot, and an event
    whose task was cancelled before it started is queued again.
    """

    def __init__(self, report: Report, slots: Slots, loop: asyncio.AbstractEventLoop) -> None:
        self._runner = report.runner
        self._report = report
        self._slots = slots
        self._most = 0  # how many events may run at a time
        self._waiting: deque[Item] = deque()
        self._tasks: set[asyncio.Task[None]] = set()
        self._loop = loop
        self._end: Future[None] | None = None

    def put(self, items: list[Item], slots: int) -> None:
        """Queues events to be consumed, ``slots`` at a time."""
        self._most = slots
        self._waiting.extend(items)
        self._loop.call_soon_threadsafe(self._begin)

    def recall(self) -> list[int]:
        """Removes the events that have not started. Returns their places."""
        return [item.place for item in iter(self._next, None)]

    def _next(self) -> Item | None:
        try:
            return self._waiting.popleft()
        except IndexError:  # perhaps another thread has just taken it
            return None

    def end(self) -> Future[None]:
        """Declares that no more events will come. The future completes when all are consumed or recalled."""
        self._end = Future()
        self._loop.call_soon_threadsafe(self._begin)
        return self._end

    def _begin(self) -> None:
        while len(self._tasks) < self._most and (item := self._next()) is not None:
            if len(self._tasks) >= self._most:  # ``put`` has lowered the number just now
                self._waiting.appendleft(item)
                break
            slot = self._slots.take()
            task = self._loop.create_task(self._consume(item, slot), context=self._runner.context.copy())
            self._tasks.add(task)  # the loop itself holds it weakly
            task.add_done_callback(partial(self._ended, item, slot))
        if self._end is not None and not self._end.done() and not self._tasks:
            self._end.set_result(None)

    def _ended(self, item: Item, slot: Slot, task: "asyncio.Task[None]") -> None:
        self._tasks.discard(task)
        if self._report.scoreboard.states[item.place] == SENT:
            self._waiting.appendleft(item)
        self._slots.free.append(slot)
        self._begin()

    async def _consume(self, item: Item, slot: Slot) -> None:
        runner = self._runner
        task = asyncio.current_task()
        assert task is not None
        # The signal's handler runs on the main thread, but only this thread may cancel the task.
        slot.interrupt = lambda: (self._loop.call_soon_threadsafe(task.cancel), None)[1]
        slot.stack = partial(of_task, task)
        runner.compose()
        with entered(runner.around_delivery) if runner.around_delivery else _NOTHING_AROUND:
            await self._attempt(item, slot)
        slot.vacate()

    async def _attempt(self, item: Item, slot: Slot) -> None:
        runner = self._runner
        error: BaseException | None = None
        reply: bytes | None = None
        try:
            slot.arm(item.place)
            # An extension reads from a database before it admits a step.
            payload = await asyncio.to_thread(runner.open, item) if h.STEP in item.headers else runner.open(item)
            events, restart = (event_of(runner.name, item),), partial(_restart_time_limit, slot, slot.started)
            attempt = Attempt(runner.name, (item,), events, payload, runner.clock, restart, runner.is_stopping)
            returned = await runner.call(attempt)
            if item.headers and h.awaits_result(item.headers):
                reply = await asyncio.to_thread(runner.deliver_result, attempt, returned)
        except BaseException as raised:  # noqa: BLE001 - whatever a worker raises is its failure
            error = raised
        why = slot.disarm()
        if isinstance(error, asyncio.CancelledError):
            if why is not None:
                error = why.with_traceback(error.__traceback__)
            elif not error.args:
                error.args = ("its task was cancelled, by its own worker or by one that cancelled all tasks",)
        self._report.settle(item, error, reply, slot.started, not self._waiting)


def _restart_time_limit(slot: Slot, started: float, limit: float | None = None) -> None:
    # A thread that a task has started may outlive it, and must not restart the next event's time limit.
    if slot.started == started:
        slot.restart(limit)


class LoopThread:
    """The event loop of all async workers of an executor. ``loop`` runs until ``finish``."""

    def __init__(self, scoreboard: Scoreboard) -> None:
        self.loop = asyncio.new_event_loop()
        self.slots = Slots(scoreboard, self.loop)
        self._over = False
        self._thread = threading.Thread(target=self._run, name="postroom-async", daemon=True)
        self._thread.start()

    def _run(self) -> None:
        while not self._over:
            # A worker may stop the loop, and sys.exit in a task that it started ends it. The other events go on.
            with contextlib.suppress(SystemExit, KeyboardInterrupt):
                self.loop.run_forever()

    def finish(self, workers: list[WorkerTasks]) -> None:
        """Waits until the workers have consumed their remaining events, and then stops the loop."""
        for worker in workers:
            worker.end().result()
        asyncio.run_coroutine_threadsafe(self.loop.shutdown_asyncgens(), self.loop).result()
        self._over = True
        self.loop.call_soon_threadsafe(self.loop.stop)
        self._thread.join()


def consume_here(report: Report, items: list[Item], slot: Slot) -> None:
    """Consumes events of an async worker, one after the other, on the calling thread and an event loop of its own."""
    with asyncio.Runner() as own:
        loop = own.get_loop()
        tasks = WorkerTasks(report, Slots(report.scoreboard, None, slot), loop)
        tasks.put(items, 1)
        end = tasks.end()
        end.add_done_callback(lambda _: loop.stop())
        while not end.done():  # a worker may stop the loop too
            loop.run_forever()
