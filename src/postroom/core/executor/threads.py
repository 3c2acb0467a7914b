"""Runs the events of synchronous workers on the threads of an executor."""

import threading
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Final

from .consume import ItemOrBatch, consume_batch, consume_one, items_of
from .failure import Recalled
from .handler_log import Running
from .own_thread import OwnThread
from .protocol import Scoreboard, Work
from .report import OutcomeReport
from .slot import Slot

KEPT_THREADS: Final = 64
"""Without a limit on threads, a queue takes over another's idle thread only once the executor has this many. With a
limit it always takes the one that has run last."""


class HandlerThread:
    """A thread and its slot. ``queue`` and ``job`` are what it has begun last."""

    def __init__(self, thread: OwnThread, scoreboard: Scoreboard) -> None:
        self.thread = thread
        self.slot = Slot(scoreboard)
        self.queue = ""
        self.job: ItemOrBatch | None = None
        thread.begin(self.slot.claim)


class ThreadPool:
    """The threads of an executor, which start on demand. There are at most ``limit`` of them, plus those of workers
    that need their own. If ``main`` is given, a queue can ask for it. With a limit of 1 it is the only one."""

    def __init__(self, scoreboard: Scoreboard, limit: int | None, main: OwnThread | None) -> None:
        self.lock = threading.Lock()
        """Guards the pool and the counters of its queues."""
        self.threads: list[HandlerThread] = []
        self._scoreboard = scoreboard
        self._limit = limit
        self._started = 0
        self._idle: dict[HandlerThread, QueueThreads | None] = {}  # with their last queue, the longest idle first
        self._pending: deque[QueueThreads] = deque()  # queues that wait for a thread
        self.main = None if main is None else self.add(main)
        self._main_is_idle = True
        self._pending_for_main: deque[QueueThreads] = deque()

    def add(self, thread: OwnThread) -> HandlerThread:
        self.threads.append(HandlerThread(thread, self._scoreboard))
        return self.threads[-1]

    def acquire(self, queue: "QueueThreads", on_main_thread: bool) -> HandlerThread | None:
        """Returns an idle or new thread for the queue. If all are busy, returns None, and ``release`` hands the queue
        one later. It prefers a thread that last ran this queue, because its worker may have created objects that are
        bound to it."""
        if self.main is not None and (on_main_thread or self._limit == 1):
            return self._acquire_main(queue)
        thread = next((thread for thread, last in reversed(self._idle.items()) if last is queue), None)
        if thread is None and self._idle and (self._limit is not None or self._started >= KEPT_THREADS):
            thread = next(iter(self._idle) if self._limit is None else reversed(self._idle))
        if thread is not None:
            del self._idle[thread]
        elif self._started == self._limit:
            self._pending.append(queue)
        else:
            thread = self.add(OwnThread(f"postroom-{self._started}"))
            self._started += 1
        return thread

    def _acquire_main(self, queue: "QueueThreads") -> HandlerThread | None:
        if self._main_is_idle:
            self._main_is_idle = False
            return self.main
        self._pending_for_main.append(queue)
        return None

    def release(self, thread: HandlerThread, queue: "QueueThreads") -> None:
        if thread is self.main:
            self._main_is_idle = not self._pending_for_main
            if self._pending_for_main:
                self._pending_for_main.popleft().begin(thread)
        elif self._pending:
            self._pending.popleft().begin(thread)
        else:
            self._idle[thread] = queue

    def running(self) -> list[Running]:
        """Returns the events that the threads are consuming."""
        jobs = [(each.queue, each.job) for each in self.threads if each.slot.place]
        return [(queue, [item.id for item in items_of(job)]) for queue, job in jobs if job is not None]


class QueueThreads:
    """Runs the events of one synchronous worker. It takes threads from the pool, and releases them when no event
    waits. ``own`` is the thread on which the worker has started, if it must consume there. ``clean_up`` is called
    after each event."""

    def __init__(
        self, report: OutcomeReport, pool: ThreadPool, own: OwnThread | None, clean_up: Callable[[], None]
    ) -> None:
        self._clean_up = clean_up
        self._report = report
        self._pool = pool
        self._jobs: deque[ItemOrBatch] = deque()
        self._active = 0  # the threads that consume, or have been requested
        self._own = None if own is None else pool.add(own)
        self._own_is_idle = own is not None
        self._ended = threading.Condition(pool.lock)

    @property
    def running(self) -> int:
        """How many events are running or about to start."""
        return self._active

    def put(self, work: Work) -> None:
        """Queues events to be consumed. For a batch worker they are one batch."""
        with self._pool.lock:
            self._report.slots = work.slots
            self._jobs.extend([work.items] if self._report.runner.kind.is_batch else work.items)
            for index in range(min(work.slots - self._active, len(self._jobs))):
                self._active += 1
                on_main_thread = work.on_main_thread and index == 0
                thread = self._own if self._own_is_idle else self._pool.acquire(self, on_main_thread)
                self._own_is_idle = False
                if thread is not None:
                    self.begin(thread)

    def begin(self, thread: HandlerThread) -> None:
        thread.thread.begin(partial(self._consume, thread))

    def _consume(self, thread: HandlerThread) -> None:
        jobs, report, slot = self._jobs, self._report, thread.slot
        thread.queue = report.runner.name
        while True:
            try:
                job = jobs.popleft()
            except IndexError:
                if self._leave(thread, None):
                    return
                continue
            # This is checked after the job is taken, because ``put`` lowers the number before it adds jobs.
            if self._active > self._report.slots and self._leave(thread, job):
                return
            thread.job = job
            if isinstance(job, list):
                consume_batch(report, job, slot)
            elif report.is_over_memory:
                report.settle(job, Recalled(), None, 0.0, True)
            else:
                consume_one(report, job, slot, not jobs)
            self._clean_up()

    def _leave(self, thread: HandlerThread, job: ItemOrBatch | None) -> bool:
        """Releases the thread and puts ``job`` back, if the queue has more threads than slots or no job is left.
        Returns whether it did."""
        with self._pool.lock:
            if self._active <= self._report.slots and (job is not None or self._jobs):
                return False
            if job is not None:
                self._jobs.appendleft(job)
            self._active -= 1
            thread.job = None
            if thread is self._own:
                self._own_is_idle = True
            else:
                self._pool.release(thread, self)
            self._ended.notify()
            return True

    def recall(self) -> list[int]:
        """Removes the events that have not started. Returns their places."""
        left: list[int] = []
        with suppress(IndexError):
            while True:
                left += [item.place for item in items_of(self._jobs.popleft())]
        return left

    def join(self) -> None:
        """Waits until no event runs or waits."""
        with self._ended:
            self._ended.wait_for(lambda: not self._active)
