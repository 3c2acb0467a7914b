"""Async handlers: one event loop for all of them, and one task for each event or batch."""

import asyncio
import contextlib
import time
from collections import deque
from concurrent.futures import Future
from functools import partial

from postroom.base.wire import headers as h
from postroom.base.wire.event import event_of
from postroom.core.runtime import stop_signal
from postroom.core.runtime.attempt import Attempt
from postroom.core.runtime.extensions import entered
from postroom.core.runtime.handler_loop import current_loop
from postroom.core.runtime.statements import StatementScope

from .consume import ItemOrBatch, Opened, begin_part, by_schema, end_part, items_of, marking_done
from .offloading import OffloadScope, current_scope, watch_loop
from .protocol import Item
from .report import OutcomeReport
from .scoreboard import EVENT_LOOP, RUNNING, Scoreboard
from .slot import Slot
from .stack import of_task

ENFORCE_INTERVAL = 0.1  # seconds
_NOTHING_AROUND = contextlib.nullcontext()


class Slots:
    """The slots that the async handlers of an executor share. Only the loop's thread takes and returns them.

    While any is taken, ``loop`` enforces their time limits too, because the main thread may be running a synchronous
    handler that takes no signals. The consumer sees from the same timer whether the loop is blocked."""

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
        slot = Slot(self._scoreboard)
        self.all.append(slot)
        slot.claim()
        if len(self.all) == 1:  # The first slot stands for the loop's thread.
            slot.switch_account(EVENT_LOOP)
        return slot

    def _enforce_later(self) -> None:
        self._scoreboard.loop_due = time.monotonic() + ENFORCE_INTERVAL
        if self._loop is not None:
            self._timer = self._loop.call_later(ENFORCE_INTERVAL, self._enforce)

    def _enforce(self) -> None:
        self._timer = None
        if len(self.free) < len(self.all):
            self._enforce_later()
            for slot in self.all:
                slot.enforce()


class HandlerTasks:
    """Runs the events of one async handler as tasks on ``loop``. Any thread may call ``put``, ``recall`` and ``end``.

    A handler may cancel all tasks on the loop, or stop it. So a task's done callback frees its slot, and an event
    whose task was cancelled before it started is queued again.
    """

    def __init__(self, report: OutcomeReport, slots: Slots, loop: asyncio.AbstractEventLoop) -> None:
        self._runner = report.runner
        self._report = report
        self._slots = slots
        self._waiting: deque[ItemOrBatch] = deque()
        self._unstarted: dict[Slot, ItemOrBatch] = {}
        """The events whose task has not run yet. Another task may block the loop, so they can still be recalled."""
        self._is_batch = report.runner.kind.is_batch
        self._tasks: set[asyncio.Task[None]] = set()
        self._loop = loop
        self._end: Future[None] | None = None
        watch_loop(loop)

    def put(self, items: list[Item], slots: int) -> None:
        """Queues events to be consumed, ``slots`` at a time. For a batch handler they are one batch for each
        schema."""
        self._report.slots = slots
        if self._is_batch:
            self._waiting.extend(by_schema(self._runner, list(items)))
        else:
            self._waiting.extend(items)
        self._loop.call_soon_threadsafe(self._begin)

    @property
    def running(self) -> int:
        """How many events are running or about to start."""
        return len(self._tasks)

    def recall(self) -> list[int]:
        """Removes the events that have not started. Returns their places."""
        recalled = []
        for slot in self._unstarted.copy():
            # The loop's thread pops these too. The thread whose ``pop`` returns the work owns it.
            work = self._unstarted.pop(slot, None)
            if work is not None:
                recalled.append(work)
        while (work := self._next()) is not None:
            recalled.append(work)
        return [item.place for work in recalled for item in items_of(work)]

    def _next(self) -> ItemOrBatch | None:
        try:
            return self._waiting.popleft()
        except IndexError:  # Another thread may have just taken the last one.
            return None

    def end(self) -> Future[None]:
        """Declares that no more events will come. The future completes when all are consumed or recalled."""
        self._end = Future()
        self._loop.call_soon_threadsafe(self._begin)
        return self._end

    def _begin(self) -> None:
        while len(self._tasks) < self._report.slots:
            work = self._next()
            if work is None:
                break
            if len(self._tasks) >= self._report.slots:  # ``put`` has lowered the slots just now.
                self._waiting.appendleft(work)
                break
            slot = self._slots.take()
            self._unstarted[slot] = work
            task = self._loop.create_task(self._consume(slot), context=self._runner.context.copy())
            self._tasks.add(task)  # The loop itself holds only a weak reference.
            task.add_done_callback(partial(self._ended, slot))
        if self._end is not None and not self._end.done() and not self._tasks:
            self._end.set_result(None)

    def _ended(self, slot: Slot, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        work = self._unstarted.pop(slot, None)
        if work is not None:  # The task was cancelled before it started.
            self._waiting.appendleft(work)
        self._slots.free.append(slot)
        self._begin()

    async def _consume(self, slot: Slot) -> None:
        runner = self._runner
        task = asyncio.current_task()
        assert task is not None
        offloaded = OffloadScope()
        current_scope.set(offloaded)

        def interrupt() -> None:
            # The signal's handler runs on the main thread, but only the loop's thread may cancel the task.
            self._loop.call_soon_threadsafe(_cancel, task, offloaded, slot.statements, slot.interruption())

        slot.interrupt = interrupt
        slot.stack = partial(of_task, task)
        runner.compose()
        if runner.has_database:
            slot.begin()
        around_delivery = entered(runner.around_delivery) if runner.around_delivery else _NOTHING_AROUND
        with around_delivery:
            work = self._unstarted.pop(slot, None)  # It is gone if it has been recalled.
            if isinstance(work, list):
                await self._attempt_batch(work, slot, offloaded)
            elif work is not None:
                await self._attempt(work, slot, offloaded)
        slot.vacate()

    async def _attempt(self, item: Item, slot: Slot, offloaded: OffloadScope) -> None:
        runner = self._runner
        error: BaseException | None = None
        reply: bytes | None = None
        try:
            slot.arm(item.place)
            if runner.context_loaders:
                await runner.load_context_async(item)
            if runner.may_block(item):
                payload = await runner.open_async(item)
            else:
                payload = runner.open(item)
            events = (event_of(runner.name, item),)
            restart = partial(_restart_time_limit, slot, slot.started)
            attempt = Attempt(
                runner.name,
                (item,),
                events,
                payload,
                runner.clock,
                restart,
                runner.is_stopping,
                slot.interruption,
                slot.is_excused,
                slot.may_be_paused,
                slot.offer,
            )
            try:
                returned = await runner.call(attempt)
            except Exception:
                if delay := stop_signal.remaining_delay():
                    await asyncio.sleep(delay)
                raise
            if item.headers and h.awaits_result(item.headers):
                reply = await runner.deliver_result_async(attempt, returned)
        except BaseException as raised:  # noqa: BLE001 - Whatever a handler raises is its failure.
            error = raised
        if offloaded.interrupted:
            await offloaded.end()
        interruption = slot.disarm()
        if error is not None:
            error = _cause(error, interruption)
        self._report.settle(item, error, reply, slot.started, idle=not self._waiting)

    async def _attempt_batch(self, items: list[Item], slot: Slot, offloaded: OffloadScope) -> None:
        """Decodes and consumes a batch, and reports the outcomes. An event that cannot be decoded fails alone. If the
        batch fails, its halves are queued as the next batches, and so get tasks of their own."""
        report = self._report
        runner = self._runner
        report.scoreboard.mark_all([item.place for item in items], RUNNING)
        try:
            if runner.context_loaders:
                slot.arm(items[0].place)
                await runner.load_context_async(items[0])
        except BaseException as raised:  # noqa: BLE001 - It is the failure of the whole batch.
            report.fail(items, _cause(raised, slot.disarm()), slot.started)
            return
        decoded: list[Opened] = []
        for item in items:
            try:
                slot.arm(item.place)  # Decoding runs the application's code too.
                if runner.may_block(item):
                    payload = await runner.open_async(item)
                else:
                    payload = runner.open(item)
                decoded.append((item, event_of(runner.name, item), payload))
            except BaseException as raised:  # noqa: BLE001 - It is the failure of this event alone.
                interruption = slot.disarm()
                report.settle(item, _cause(raised, interruption), reply=None, started=slot.started, idle=False)
        if not decoded:
            slot.disarm()
            return
        first_item, _, _ = decoded[0]
        error: BaseException | None = None
        try:
            slot.arm(first_item.place)
            with marking_done(report, decoded):
                restart = partial(_restart_time_limit, slot, slot.started)
                await runner.call(begin_part(report, decoded, restart))
        except BaseException as raised:  # noqa: BLE001 - Whatever a handler raises is its failure.
            error = raised
        if offloaded.interrupted:
            await offloaded.end()
        interruption = slot.disarm()
        if error is not None:
            error = _cause(error, interruption)
        halves = end_part(report, decoded, error, slot.started, idle=not self._waiting)
        for half in reversed(halves):
            self._waiting.appendleft([item for item, _, _ in half])


def _cancel(
    task: asyncio.Task[None], offloaded: OffloadScope, statements: StatementScope, reason: BaseException | None
) -> None:
    if task.cancel():
        offloaded.interrupt(reason)
        statements.cancel()


def _cause(error: BaseException, interruption: BaseException | None) -> BaseException:
    """Returns the exception to report for a handler's ``error``. A CancelledError is replaced by ``interruption``,
    the exception for which the slot has cancelled the task. Without one, it gets a message if it has none."""
    if isinstance(error, asyncio.CancelledError):
        if interruption is not None:
            return interruption.with_traceback(error.__traceback__)
        if not error.args:
            error.args = ("its task was cancelled, by the job itself or by one that cancelled all tasks",)
    return error


def _restart_time_limit(slot: Slot, started: float, limit: float | None = None) -> None:
    # A thread that a task has started may outlive it, and must not restart the next event's time limit.
    if slot.started == started:
        slot.restart(limit)


def consume_here(report: OutcomeReport, items: list[Item], slot: Slot) -> None:
    """Consumes a batch or single events of an async handler, one after the other, and waits for them."""
    loop = current_loop.get()
    tasks = HandlerTasks(report, Slots(report.scoreboard, None, slot), loop.loop)
    tasks.put(items, 1)
    loop.wait(tasks.end())
