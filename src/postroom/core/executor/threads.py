"""Runs the events of synchronous workers on the threads of an executor."""

import threading
from collections import deque
from contextlib import suppress
from functools import partial
from typing import Final

from .consume import Job, consume_batch, consume_one, items_of
from .failure import Recalled
from .own_thread import OwnThread
from .protocol import Item, Scoreboard
from .report import OutcomeReport
from .slot import Slot
from .worker_log import Running

KEPT_THREADS: Final = 64
"""Without a limit on threads, a queue takes over another's idle thread only once the executor has this many."""


class WorkerThread:
    """A thread and its slot. ``queue`` and ``job`` are what it has begun last."""

    def __init__(self, thread: OwnThread, scoreboard: Scoreboard) -> None:
        self.thread = thread
        self.slot = Slot(scoreboard)
        self.queue = ""
        self.job: Job | None = None
        thread.begin(self.slot.claim)


class ThreadPool:
    """The threads of an executor, which start on demand. There are at most ``limit`` of them, plus those of workers
    that need their own. If ``main`` is given, it is the first one."""

    def __init__(self, scoreboard: Scoreboard, limit: int | None, main: OwnThread | None) -> None:
        self.lock = threading.Lock()
        """Guards the pool and the counters of its queues."""
        self.threads: list[WorkerThread] = []
        self._scoreboard = scoreboard
        self._limit = limit
        self._started = 0
        self._idle: dict[WorkerThread, QueueThreads | None] = {}  # with their last queue, the longest idle first
        self._pending: deque[QueueThreads] = deque()  # queues that wait for a thread
        if main is not None:
            self._idle[self.add(main)] = None
            self._started = 1

    def add(self, thread: OwnThread) -> WorkerThread:
        self.threads.append(WorkerThread(thread, self._scoreboard))
        return self.threads[-1]

    def acquire(self, queue: "QueueThreads") -> WorkerThread | None:
        """Returns an idle or new thread for the queue. If all are busy, returns None, and ``release`` hands the queue
        one later. It prefers a thread that last ran this queue, because its worker may have created objects that are
        bound to it."""
        thread = next((thread for thread, last in reversed(self._idle.items()) if last is queue), None)
        if thread is None and self._idle and self._started >= (self._limit or KEPT_THREADS):
            thread = next(iter(self._idle))
        if thread is not None:
            del self._idle[thread]
        elif self._started == self._limit:
            self._pending.append(queue)
        else:
            thread = self.add(OwnThread(f"postroom-{self._started}"))
            self._started += 1
        return thread

    def release(self, thread: WorkerThread, queue: "QueueThreads") -> None:
        if self._pending:
            self._pending.popleft().begin(thread)
        else:
            self._idle[thread] = queue

    def running(self) -> list[Running]:
        """Returns the events that the threads are consuming."""
        jobs = [(each.queue, each.job) for each in self.threads if each.slot.place]
        return [(queue, [item.id for item in items_of(job)]) for queue, job in jobs if job is not None]


class QueueThreads:
    """Runs the events of one synchronous worker. It takes threads from the pool, and releases them when no event
    waits. ``own`` is the thread on which the worker has started, if it must consume there."""

    def __init__(self, report: OutcomeReport, pool: ThreadPool, own: OwnThread | None) -> None:
        self._report = report
        self._pool = pool
        self._jobs: deque[Job] = deque()
        self._active = 0  # the threads that consume, or have been requested
        self._own = None if own is None else pool.add(own)
        self._own_is_idle = own is not None
        self._ended = threading.Condition(pool.lock)

    def put(self, items: list[Item], slots: int) -> None:
        """Queues events to be consumed, ``slots`` at a time. For a batch worker they are one batch."""
        with self._pool.lock:
            self._report.slots = slots
            self._jobs.extend([items] if self._report.runner.kind.is_batch else items)
            for _ in range(min(slots - self._active, len(self._jobs))):
                self._active += 1
                thread = self._own if self._own_is_idle else self._pool.acquire(self)
                self._own_is_idle = False
                if thread is not None:
                    self.begin(thread)

    def begin(self, thread: WorkerThread) -> None:
        thread.thread.begin(partial(self._consume, thread))

    def _consume(self, thread: WorkerThread) -> None:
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

    def _leave(self, thread: WorkerThread, job: Job | None) -> bool:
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
