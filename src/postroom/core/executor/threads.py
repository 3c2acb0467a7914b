"""Runs the events of synchronous handlers on the threads of an executor.

An interruption can arrive within a library's cleanup, and leave its thread-local state broken. So an interrupted
thread runs no further event. If no other thread can take its place, the executor is replaced when an event needs it.
"""

import threading
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from itertools import count

from postroom.base.system import idle_threads

from .consume import ItemOrBatch, consume_batch, consume_one, items_of
from .failure import Recalled
from .handler_log import Running
from .own_thread import OwnThread
from .protocol import Work
from .report import OutcomeReport
from .scoreboard import Scoreboard
from .slot import Slot


class HandlerThread:
    """A thread and its slot. ``queue`` and ``work`` are what it has begun last. ``is_usable`` is False once an
    interruption has ruled out further events."""

    def __init__(self, thread: OwnThread, slot: Slot) -> None:
        self.thread = thread
        self.slot = slot
        self.queue = ""
        self.is_usable = True
        self.work: ItemOrBatch | None = None
        thread.begin(self.slot.claim)


class ThreadPool:
    """The threads of an executor, which start on demand and end when they stay idle. There are at most ``limit`` of
    them, plus those of handlers that need their own. If ``main`` is given, a queue can ask for it. With a limit of 1
    it is the only one.

    If the system refuses a thread, the queue waits, and ``on_refusal`` must arrange for calls of ``retry_starts``."""

    def __init__(
        self, scoreboard: Scoreboard, limit: int | None, main: OwnThread | None, on_refusal: Callable[[], None]
    ) -> None:
        self.lock = threading.Lock()
        """Guards the pool and the counters of its queues."""
        self.threads: list[HandlerThread] = []
        """Others read it without the lock, so it is replaced when a thread ends."""
        self._on_refusal = on_refusal
        self._free_slots: list[Slot] = []
        """The slots of threads that have ended. The scoreboard cannot remove them."""
        self._numbers = count()
        self._scoreboard = scoreboard
        self._limit = limit
        self._started = 0
        self._idle: dict[HandlerThread, QueueThreads] = {}
        """The idle threads with their last queue, the longest idle first."""
        self._pending: deque[QueueThreads] = deque()
        """The queues that wait for a thread."""
        self.main = None if main is None else self.add(main)
        self._main_queue: QueueThreads | None = None
        """The queue that has the main thread, unless that is idle."""
        self._pending_for_main: deque[QueueThreads] = deque()

    def add(self, thread: OwnThread) -> HandlerThread:
        if self._free_slots:
            slot = self._free_slots.pop()
        else:
            slot = Slot(self._scoreboard)
        self.threads.append(HandlerThread(thread, slot))
        return self.threads[-1]

    def acquire(self, queue: QueueThreads, on_main_thread: bool) -> HandlerThread | None:
        """Returns an idle or new thread for the queue. If all are busy, returns None, and ``release`` hands the queue
        one later. It prefers a thread that last ran this queue, because its handler may have created objects that are
        bound to it."""
        lacks_main = on_main_thread and queue is not self._main_queue
        if self.main is not None and (lacks_main or self._limit == 1):
            return self._acquire_main(queue)
        thread = None
        for idle_thread, last_queue in reversed(self._idle.items()):
            if last_queue is queue:
                thread = idle_thread
                break
        if thread is None and self._idle:
            thread = next(reversed(self._idle))
        if thread is not None:
            del self._idle[thread]
        elif self._started == self._limit:
            self._pending.append(queue)
        else:
            thread = self._start_thread()
            if thread is None:
                self._pending.append(queue)
                self._on_refusal()
        return thread

    def retry_starts(self) -> bool:
        """Starts the threads that the system has refused. Returns False if it still refuses one."""
        with self.lock:
            while self._pending and self._started != self._limit:
                thread = self._start_thread()
                if thread is None:
                    return False
                self._pending.popleft().begin(thread)
            return True

    def _start_thread(self) -> HandlerThread | None:
        """Returns a new thread. If the system refuses it, returns another queue's idle thread, or None."""
        try:
            thread = OwnThread(f"postroom-{next(self._numbers)}", self._retire)
        except RuntimeError:
            if not self._idle:
                return None
            idle_thread, _ = self._idle.popitem()
            return idle_thread
        self._started += 1
        return self.add(thread)

    def _retire(self, expired: OwnThread) -> bool:
        """Removes a thread that has stayed idle. Returns False if it has just got work."""
        with self.lock:
            thread = next((idle for idle in self._idle if idle.thread is expired), None)
            if thread is None:
                return False
            del self._idle[thread]
            self._remove(thread)
            return True

    def _remove(self, thread: HandlerThread) -> None:
        """Removes the calling thread, which is about to end."""
        thread.slot.switch_account("")
        self.threads = [other for other in self.threads if other is not thread]
        self._free_slots.append(thread.slot)
        self._started -= 1

    def can_replace(self, thread: HandlerThread, queue: QueueThreads) -> bool:
        """Returns whether the queue's events may continue on another thread than this one of the pool."""
        if thread is self.main:
            return self._limit != 1 and not queue.is_exclusive
        return True

    def is_awaited(self, thread: HandlerThread) -> bool:
        """Returns whether this is the main thread, and a queue waits for it."""
        return thread is self.main and bool(self._pending_for_main)

    def replace(self, thread: HandlerThread, queue: QueueThreads) -> None:
        """Has the queue continue on another thread. The calling ``thread`` ends, unless it is the main one."""
        with self.lock:
            if thread is self.main:
                thread.work = None
                self.release(thread, queue)
            else:
                self._remove(thread)
                thread.thread.end()
            successor = self.acquire(queue, on_main_thread=False)
            if successor is not None:
                queue.begin(successor)

    def _acquire_main(self, queue: QueueThreads) -> HandlerThread | None:
        if self._main_queue is None:
            self._main_queue = queue
            return self.main
        self._pending_for_main.append(queue)
        return None

    def release(self, thread: HandlerThread, queue: QueueThreads) -> None:
        if thread is self.main:
            self._main_queue = self._pending_for_main.popleft() if self._pending_for_main else None
            if self._main_queue is not None:
                self._main_queue.begin(thread)
        elif self._pending:
            self._pending.popleft().begin(thread)
        else:
            self._idle[thread] = queue

    def running(self) -> list[Running]:
        """Returns the events that the threads are consuming."""
        # The threads go on meanwhile, so each one's ``work`` is read only once.
        busy = [(thread.queue, thread.work) for thread in self.threads if thread.slot.place]
        return [(queue, [item.id for item in items_of(work)]) for queue, work in busy if work is not None]


class QueueThreads:
    """Runs the events of one synchronous handler. It takes threads from the pool, and releases them when no event
    waits. ``own`` is the thread on which the handler has started, if it must consume there. ``clean_up`` is called
    after each event. ``replace_executor`` is called if an event needs an interrupted thread, and must recall the
    waiting events."""

    def __init__(
        self,
        report: OutcomeReport,
        pool: ThreadPool,
        own: OwnThread | None,
        clean_up: Callable[[], None],
        replace_executor: Callable[[], None],
    ) -> None:
        self.is_exclusive = False
        """Whether each event must run alone, on the main thread."""
        self._replace_executor = replace_executor
        self._clean_up = clean_up
        self._report = report
        self._pool = pool
        self._waiting: deque[ItemOrBatch] = deque()
        self._active = 0
        """The number of threads that consume, or have been requested."""
        self._own = None if own is None else pool.add(own)
        self._own_is_idle = own is not None
        self._ended = threading.Condition(pool.lock)

    @property
    def running(self) -> int:
        """How many events are running or about to start."""
        return self._active

    def put(self, work: Work) -> None:
        """Queues events to be consumed. For a batch handler they are one batch."""
        with self._pool.lock:
            self._report.slots = work.slots
            self.is_exclusive = work.is_exclusive
            if self._report.runner.kind.is_batch:
                self._waiting.append(work.items)
            else:
                self._waiting.extend(work.items)
            threads_needed = min(work.slots - self._active, len(self._waiting))
            for index in range(threads_needed):
                self._active += 1
                if self._own_is_idle:
                    self._own_is_idle = False
                    thread = self._own
                else:
                    on_main_thread = work.on_main_thread and index == 0
                    thread = self._pool.acquire(self, on_main_thread=on_main_thread)
                if thread is not None:
                    self.begin(thread)

    def begin(self, thread: HandlerThread) -> None:
        thread.thread.begin(partial(self._consume, thread))

    def _consume(self, thread: HandlerThread) -> None:
        waiting = self._waiting
        report = self._report
        slot = thread.slot
        if thread.queue != report.runner.name:
            thread.queue = report.runner.name
            slot.switch_account(thread.queue)
        while True:
            try:
                work = waiting.popleft()
            except IndexError:
                has_left = self._leave(thread, None)
                if has_left:
                    return
                continue
            # This is checked after the work is taken, because ``put`` lowers the slots before it adds events.
            if self._active > report.slots:
                has_left = self._leave(thread, work)
                if has_left:
                    return
            # The consumer may have promised the main thread to another queue as soon as its last event was reported.
            if self._pool.is_awaited(thread) and self._pool.can_replace(thread, self):
                waiting.appendleft(work)
                self._pool.replace(thread, self)
                return
            if not thread.is_usable:
                waiting.appendleft(work)
                self._replace_executor()
                continue
            thread.work = work
            if isinstance(work, list):
                consume_batch(report, work, slot)
            elif report.is_over_memory:
                report.settle(work, Recalled(), reply=None, started=0.0, idle=True)
            else:
                consume_one(report, work, slot, idle=not waiting)
            self._clean_up()
            if slot.was_interrupted:
                is_replaced = self._abandon(thread)
                if is_replaced:
                    return

    def _abandon(self, thread: HandlerThread) -> bool:
        """Takes the calling thread out of use after an interruption. Returns whether another has taken its place.

        A thread stays in use if it has a child process, such as a browser, which would be killed or leaked. The
        process of a Celery task outlives a soft time limit, as it does in Celery."""
        thread.slot.was_interrupted = False
        if idle_threads.has_children():
            return False
        if thread is not self._own and self._pool.can_replace(thread, self):
            thread.is_usable = False
            self._pool.replace(thread, self)
            idle_threads.free_thread_locals_soon()
            return True
        if not self._report.runner.policy.reuses_interrupted_thread:
            thread.is_usable = False
        return False

    def _leave(self, thread: HandlerThread, work: ItemOrBatch | None) -> bool:
        """Releases the thread and puts ``work`` back, if the queue has more threads than slots or no event is left.
        Returns whether it did."""
        with self._pool.lock:
            has_slot = self._active <= self._report.slots
            if has_slot and (work is not None or self._waiting):
                return False
            if work is not None:
                self._waiting.appendleft(work)
            self._active -= 1
            thread.work = None
            if thread is self._own:
                self._own_is_idle = True
            else:
                self._pool.release(thread, self)
            self._ended.notify()
            return True

    def recall(self) -> list[int]:
        """Removes the events that have not started. Returns their places."""
        places: list[int] = []
        with suppress(IndexError):  # The threads take events too, so only ``popleft`` can tell that none is left.
            while True:
                work = self._waiting.popleft()
                places += [item.place for item in items_of(work)]
        return places

    def join(self) -> None:
        """Waits until no event runs or waits."""
        with self._ended:
            self._ended.wait_for(lambda: not self._active)
