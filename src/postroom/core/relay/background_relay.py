"""Publishes from outboxes on background threads, so that no web request waits for the broker. ``postroom relay`` uses
the same threads."""

import logging
import math
import threading
import time
from collections import deque
from collections.abc import Callable

from postroom.base.databases.tables import MissingTables
from postroom.base.system import process_hooks
from postroom.base.system.threads import Gate, ServiceThread, gate, new_lock, start
from postroom.base.system.windows import register_at_fork
from postroom.brokers.interface.publishing import PUBLISH_WINDOW
from postroom.core.outbox.database import OutboxDatabase
from postroom.core.runtime.runtime import current
from postroom.errors import OutboxError, PostroomError

from .drain import Attempts, DrainOutcome, OutboxQueue, drain, publish_rows

log = logging.getLogger("postroom")

IDLE_TIMEOUT = 1.0
"""Seconds without work after which a thread closes its connections."""

STUCK_AFTER = 0.25
"""Seconds that a queue may take before a second thread publishes the others."""

MAX_THREADS = 2

EXIT_TIMEOUT = 2.0
"""Seconds that an exiting process waits for these threads. A worker or a relay publishes the rest."""

FORK_TIMEOUT = 5.0
"""Seconds that a fork waits until these threads pause."""


class BackgroundRelay:
    """Drains the queues that are passed to ``put``. ``open`` returns a new connection to the outbox of a name. With
    ``wait``, it waits for another process that is draining the same queue, so that no row is left behind.

    A queue is stuck if its broker does not confirm, its lock is held, or its database hangs. A second thread then
    drains the other queues. Only one of the two threads retries queues that have failed.

    The public methods never take the lock of these threads, because a signal handler that raises or commits may
    interrupt them.
    """

    def __init__(self, open: Callable[[str], OutboxDatabase], wait: bool = True) -> None:
        self._open = open
        self._wait_for_others = wait
        self._thread = ServiceThread("postroom-outbox", self._do, lambda: None)
        self._committed: deque[OutboxQueue] = deque()  # and not yet in ``_dirty``
        self._awaited: list[tuple[Callable[[], bool], Gate, float]] = []  # condition, gate, deadline
        self._publishing_here = threading.RLock()
        self._changed = threading.Condition(new_lock())  # guards all that follows
        self._dirty: dict[OutboxQueue, tuple[int, int]] = {}  # to be drained, with the first and last pending put
        self._draining: dict[OutboxQueue, float] = {}  # being drained, with the start time
        self._puts = 0
        self._threads = 0
        self._pauses: list[float] = []  # the deadline of each pause
        self._attempts = Attempts()

    def put(self, name: str, queue: str) -> None:
        """Schedules a drain of ``queue``, after rows for it were committed to the outbox ``name``."""
        self._committed.append((name, queue))
        self._thread.put(self._take_committed)

    def publish_here(self, database: OutboxDatabase, queue: str) -> None:
        """Publishes and deletes all rows of ``queue`` on the calling thread, without the queue's lock. It is for rows
        that no other connection can see, as inside a test's transaction. Raises BrokerError and OutboxError."""
        with self._publishing_here:  # threads of a live server see the rows of one another
            # The test may have overridden the namespace since it wrote the rows.
            while rows := database.oldest(queue, PUBLISH_WINDOW, any_namespace=True):
                _, error = publish_rows(database, rows)
                if error is not None:
                    raise error

    def used(self) -> bool:
        """Returns whether ``put`` has ever been called."""
        return self._puts > 0 or bool(self._committed)

    def settle(self, queue: str, seconds: float) -> bool:
        """Waits until the rows that were put for ``queue`` so far are published. Returns False after ``seconds``."""
        if not self._dirty and not self._committed:
            return True

        def make_condition() -> Callable[[], bool]:
            latest_put = self._puts
            return lambda: all(
                first_put > latest_put for (_, name), (first_put, _) in self._dirty.items() if name == queue
            )

        return self._wait(make_condition, seconds)

    def finish(self, seconds: float) -> None:
        """Waits up to ``seconds`` until all rows are published."""
        if self._dirty or self._committed:
            self._wait(lambda: lambda: not self._dirty or not self._threads, seconds)

    def pause(self, seconds: float, longest: float = math.inf) -> None:
        """Stops the threads after their current window, and waits up to ``seconds`` for that. New threads start after
        ``go_on``, or after ``longest`` seconds.

        No thread may be using SQLite at a fork: the child would inherit a mutex that is never released, and would
        mistake the parent's locks for its own.
        """

        def begin_pause() -> Callable[[], bool]:
            self._pauses.append(time.monotonic() + longest)
            return lambda: not self._threads

        self._wait(begin_pause, seconds)

    def go_on(self) -> None:
        """Lets the threads start again after ``pause``."""
        self._thread.put(self._end_pause)

    def _wait(self, begin: Callable[[], Callable[[], bool]], seconds: float) -> bool:
        """Calls ``begin`` under the lock, and waits up to ``seconds`` until the condition that it returns holds.
        Returns False on a timeout."""
        reached, until = gate(), time.monotonic() + seconds
        self._thread.put(lambda: self._awaited.append((begin(), reached, until)))
        while not reached.wait(min(STUCK_AFTER, until - time.monotonic())):
            if time.monotonic() >= until:
                return False
            self._thread.put(self._start_threads)  # repeatedly, because a thread may get stuck at any time
        return True

    # The methods below run on the relay's own threads, and use the lock.

    def _do(self, calls: list[Callable[[], None]]) -> None:
        with self._changed:
            for call in calls:
                call()
            self._notify()

    def _notify(self) -> None:
        """Wakes the draining threads, and the callers of ``_wait`` whose condition holds."""
        self._changed.notify_all()
        for waiter in list(self._awaited):
            condition, reached, deadline = waiter
            if condition():
                reached.open()
            elif time.monotonic() < deadline:
                continue
            self._awaited.remove(waiter)

    def _take_committed(self) -> None:
        while self._committed:
            outbox_queue = self._committed[0]
            self._puts += 1
            first_put, _ = self._dirty.get(outbox_queue, (self._puts, 0))
            self._dirty[outbox_queue] = first_put, self._puts
            self._committed.popleft()
        self._start_threads()

    def _end_pause(self) -> None:
        del self._pauses[:1]
        self._start_threads()

    def _start_threads(self) -> None:
        """Starts a thread if a queue needs draining, and no thread runs or the running one is stuck."""
        now = time.monotonic()
        self._pauses = [end for end in self._pauses if end > now]
        all_busy = self._threads == len(self._draining) < MAX_THREADS
        stuck = all_busy and all(began < now - STUCK_AFTER for began in self._draining.values())
        if stuck and not self._pauses and any(map(self._may_be_taken, self._dirty)):
            try:
                start(self._run, "postroom-background-relay")
            except RuntimeError as error:  # the process ends, or may have no more threads
                log.warning(
                    "committed jobs stay in the outbox until postroom relay sends them to the broker, because this "
                    "process cannot start a thread: %s",
                    error,
                )
                return
            self._threads += 1

    def _may_be_taken(self, outbox_queue: OutboxQueue) -> bool:
        if outbox_queue in self._draining:
            return False
        return not (self._attempts.failing(outbox_queue) and any(map(self._attempts.failing, self._draining)))

    def _run(self) -> None:
        databases: dict[str, OutboxDatabase] = {}
        while (taken := self._next(databases)) is not None:
            outbox_queue, drained_put = taken
            has_more = self._publish(outbox_queue, databases)
            with self._changed:
                del self._draining[outbox_queue]
                _, last_put = self._dirty[outbox_queue]
                if not has_more and last_put == drained_put:
                    del self._dirty[outbox_queue]
                elif not has_more:
                    self._dirty[outbox_queue] = drained_put + 1, last_put
                self._notify()

    def _next(self, databases: dict[str, OutboxDatabase]) -> tuple[OutboxQueue, int] | None:
        """Waits for a queue to drain. Returns it with the number of its latest put, whose rows the drain will see.
        Returns None, after closing the connections, if this thread is to end."""
        with self._changed:
            while not self._pauses:
                backoffs = {
                    outbox_queue: self._attempts.wait(outbox_queue)
                    for outbox_queue in self._dirty
                    if self._may_be_taken(outbox_queue)
                }
                outbox_queue = min(backoffs, key=backoffs.__getitem__, default=None)
                if outbox_queue is not None and backoffs[outbox_queue] == 0:
                    # Move the queue to the end, for fairness. The dict is replaced in one step, because ``settle``
                    # reads it without the lock.
                    puts = self._dirty[outbox_queue]
                    others = {other: numbers for other, numbers in self._dirty.items() if other != outbox_queue}
                    self._dirty = others | {outbox_queue: puts}
                    self._draining[outbox_queue] = time.monotonic()
                    return outbox_queue, puts[1]
                pause = min([IDLE_TIMEOUT, *backoffs.values()])
                if not self._changed.wait(pause) and pause == IDLE_TIMEOUT:
                    _close(databases)
                    # A queue may have been put since the wait timed out.
                    if not any(map(self._may_be_taken, self._dirty)):
                        break
            _close(databases)
            self._threads -= 1  # with the lock, so that the other thread does not end too
            self._notify()
            return None

    def _publish(self, outbox_queue: OutboxQueue, databases: dict[str, OutboxDatabase]) -> bool:
        """Publishes one batch of a queue's oldest outbox rows. Returns whether to call it again, because more rows
        are likely to wait or a failure should be retried."""
        name, queue = outbox_queue
        try:
            if name not in databases:
                databases[name] = self._open(name)
            outcome = drain(databases[name], queue, wait=self._wait_for_others)
        except PostroomError as error:
            if isinstance(error, OutboxError) and (database := databases.pop(name, None)) is not None:
                database.close()
            if isinstance(error, MissingTables):
                # They existed when it was written. They were deleted, or this connection sees another schema.
                log.warning("the committed jobs for %s stay in the outbox, and cannot run yet: %s", queue, error)
                self._attempts.forget(outbox_queue)
                return False
            self._attempts.failed(outbox_queue, error)
            return True
        except Exception:  # a bug
            log.exception(
                "the committed jobs for %s stay in the outbox until postroom relay sends them to the broker, "
                "because of the error below",
                queue,
            )
            return False
        self._attempts.succeeded(outbox_queue)
        return outcome is DrainOutcome.MORE


def _close(databases: dict[str, OutboxDatabase]) -> None:
    while databases:
        databases.popitem()[1].close()


def _open_in_application(name: str) -> OutboxDatabase:
    application = current().database
    assert application is not None  # only its transactions put something here
    database: OutboxDatabase = application.open_outbox(name)
    return database


of_process = BackgroundRelay(_open_in_application)


def relay_of_process() -> BackgroundRelay:
    """Returns the relay for the transactions of this process. Do not keep it, because a fork replaces it."""
    return of_process


def _after_fork_in_child() -> None:
    # The parent keeps its connections, and publishes what it has committed.
    global of_process
    of_process = BackgroundRelay(_open_in_application)


def _before_fork() -> None:
    if of_process.used():
        of_process.pause(FORK_TIMEOUT, 2 * FORK_TIMEOUT)


def _after_fork_in_parent() -> None:
    if of_process.used():
        of_process.go_on()


# Registered at import, because a process may fork right after its first commit, while the thread is starting.
process_hooks.stop_before_fork(_before_fork)
register_at_fork(after_in_parent=_after_fork_in_parent, after_in_child=_after_fork_in_child)
process_hooks.relay_at_exit(lambda: of_process.finish(EXIT_TIMEOUT))
