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
            while rows := database.oldest(queue, PUBLISH_WINDOW):
                _, failed = publish_rows(database, rows)
                if failed is not None:
                    raise failed

    def used(self) -> bool:
        """Returns whether ``put`` has ever been called."""
        return self._puts > 0 or bool(self._committed)

    def settle(self, queue: str, seconds: float) -> bool:
        """Waits until the rows that were put for ``queue`` so far are published. Returns False after ``seconds``."""
        if not self._dirty and not self._committed:
            return True

        def through() -> Callable[[], bool]:
            until = self._puts
            return lambda: all(first > until for (_, name), (first, _) in self._dirty.items() if name == queue)

        return self._wait(through, seconds)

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

        def ended() -> Callable[[], bool]:
            self._pauses.append(time.monotonic() + longest)
            return lambda: not self._threads

        self._wait(ended, seconds)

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
        for each in list(self._awaited):
            is_true, reached, until = each
            if is_true():
                reached.open()
            elif time.monotonic() < until:
                continue
            self._awaited.remove(each)

    def _take_committed(self) -> None:
        while self._committed:
            place = self._committed[0]
            self._puts += 1
            first, _ = self._dirty.get(place, (self._puts, 0))
            self._dirty[place] = first, self._puts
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
                log.warning("committed jobs are left to the relay: %s", error)
                return
            self._threads += 1

    def _may_be_taken(self, place: OutboxQueue) -> bool:
        if place in self._draining:
            return False
        return not (self._attempts.failing(place) and any(map(self._attempts.failing, self._draining)))

    def _run(self) -> None:
        databases: dict[str, OutboxDatabase] = {}
        while (taken := self._next(databases)) is not None:
            place, sent = taken
            more = self._publish(place, databases)
            with self._changed:
                del self._draining[place]
                _, last = self._dirty[place]
                if not more and last == sent:
                    del self._dirty[place]
                elif not more:
                    self._dirty[place] = sent + 1, last
                self._notify()

    def _next(self, databases: dict[str, OutboxDatabase]) -> tuple[OutboxQueue, int] | None:
        """Waits for a queue to drain. Returns it with the number of its latest put, whose rows the drain will see.
        Returns None, after closing the connections, if this thread is to end."""
        with self._changed:
            while not self._pauses:
                waits = {place: self._attempts.wait(place) for place in self._dirty if self._may_be_taken(place)}
                place = min(waits, key=waits.__getitem__, default=None)
                if place is not None and waits[place] == 0:
                    # Move the queue to the end, for fairness. The dict is replaced in one step, because ``settle``
                    # reads it without the lock.
                    puts = self._dirty[place]
                    others = {other: numbers for other, numbers in self._dirty.items() if other != place}
                    self._dirty = others | {place: puts}
                    self._draining[place] = time.monotonic()
                    return place, puts[1]
                pause = IDLE_TIMEOUT if place is None or waits[place] > IDLE_TIMEOUT else waits[place]
                if not self._changed.wait(pause) and pause == IDLE_TIMEOUT:
                    _close(databases)
                    # A queue may have been put since the wait timed out.
                    if not any(map(self._may_be_taken, self._dirty)):
                        break
            _close(databases)
            self._threads -= 1  # with the lock, so that the other thread does not end too
            self._notify()
            return None

    def _publish(self, place: OutboxQueue, databases: dict[str, OutboxDatabase]) -> bool:
        """Publishes one batch of a queue's oldest outbox rows. Returns whether to call it again, because more rows
        are likely to wait or a failure should be retried."""
        name, queue = place
        try:
            if name not in databases:
                databases[name] = self._open(name)
            outcome = drain(databases[name], queue, wait=self._wait_for_others)
        except PostroomError as error:
            if isinstance(error, OutboxError) and (database := databases.pop(name, None)) is not None:
                database.close()
            if isinstance(error, MissingTables):
                # They existed when it was written. They were deleted, or this connection sees another schema.
                log.warning("the committed jobs for %s stay in the outbox: %s", queue, error)
                self._attempts.forget(place)
                return False
            self._attempts.failed(place, error)
            return True
        except Exception:  # a bug
            log.exception("the committed jobs for %s are left to the relay", queue)
            return False
        self._attempts.succeeded(place)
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
process_hooks.stopping_before_fork.append(_before_fork)
register_at_fork(after_in_parent=_after_fork_in_parent, after_in_child=_after_fork_in_child)
process_hooks.publishing_at_exit.append(lambda: of_process.finish(EXIT_TIMEOUT))
