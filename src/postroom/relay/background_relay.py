"""The threads that publish from outboxes: what this process has committed, so that no request waits for the broker,
or what the relay has found."""

import logging
import math
import os
import threading
import time
from collections import deque
from collections.abc import Callable

from postroom.brokers import exit_hooks, fork_hooks
from postroom.errors import OutboxError, PostroomError
from postroom.outbox.database import Database, MissingTables
from postroom.runtime.runtime import current
from postroom.threads import Gate, ServiceThread, gate, new_lock, start

from .drain import Attempts, Place, drain

log = logging.getLogger("postroom")

IDLE = 1.0
"""Seconds without work after which a thread closes its connections."""

STUCK = 0.25
"""Seconds that a queue may take before a second thread publishes the others."""

THREADS = 2

AT_EXIT = 2.0
"""Seconds that the process waits for it at its end. The relay publishes the rest."""

FORK = 5.0
"""Seconds that a fork waits until these threads pause."""


class BackgroundRelay:
    """``put`` starts its thread, which ends with the process. ``open``: returns a new connection to the outbox of
    this name. ``wait``: whether to wait for another process that is publishing the same queue, so that nothing that
    was put is left.

    A queue can be stuck: its broker does not confirm, its lock is held, or its database hangs. It keeps that thread
    busy, and a second thread publishes the other queues. Only one of the two tries queues that have failed.

    The methods without an underscore take no lock: a signal handler that raises, or commits, may interrupt them.
    """

    def __init__(self, open: Callable[[str], Database], wait: bool = True) -> None:
        self._open = open
        self._wait_for_others = wait
        self._thread = ServiceThread("postroom-outbox", self._do, lambda: None)
        self._committed: deque[Place] = deque()  # and not yet in ``_dirty``
        self._awaited: list[tuple[Callable[[], bool], Gate, float]] = []  # what, and where somebody waits until when
        self._changed = threading.Condition(new_lock())  # guards all that follows
        self._dirty: dict[Place, tuple[int, int]] = {}  # to be drained: the first and the last unsent put
        self._in_hand: dict[Place, float] = {}  # and since when
        self._puts = 0
        self._threads = 0
        self._pauses: list[float] = []  # and when each ends, if nobody ends it earlier
        self._attempts = Attempts()

    def put(self, name: str, queue: str) -> None:
        """Rows of ``queue`` have been committed to the outbox ``name``."""
        self._committed.append((name, queue))
        self._thread.put(self._take_committed)

    def used(self) -> bool:
        """Whether anything has ever been put."""
        return self._puts > 0 or bool(self._committed)

    def settle(self, queue: str, seconds: float) -> bool:
        """Returns True when everything that was put for ``queue`` is published, and False after so many seconds."""
        if not self._dirty and not self._committed:
            return True

        def through() -> Callable[[], bool]:
            until = self._puts
            return lambda: all(first > until for (_, name), (first, _) in self._dirty.items() if name == queue)

        return self._wait(through, seconds)

    def finish(self, seconds: float) -> None:
        """Waits until all is published, so many seconds at most."""
        if self._dirty or self._committed:
            self._wait(lambda: lambda: not self._dirty or not self._threads, seconds)

    def pause(self, seconds: float, longest: float = math.inf) -> None:
        """Ends all threads after the window that they are publishing. Waits for that so many seconds at most. New
        ones start after ``go_on``, or when ``longest`` is over.

        SQLite must not be in use by any thread at a fork: the child would inherit a mutex that nobody releases, and
        the parent's locks, which it would believe to be its own."""

        def ended() -> Callable[[], bool]:
            self._pauses.append(time.monotonic() + longest)
            return lambda: not self._threads

        self._wait(ended, seconds)

    def go_on(self) -> None:
        """Ends a pause."""
        self._thread.put(self._end_pause)

    def _wait(self, begin: Callable[[], Callable[[], bool]], seconds: float) -> bool:
        """Waits for what ``begin`` returns to be true. False if it is not in time."""
        reached, until = gate(), time.monotonic() + seconds
        self._thread.put(lambda: self._awaited.append((begin(), reached, until)))
        while not reached.wait(min(STUCK, until - time.monotonic())):
            if time.monotonic() >= until:
                return False
            self._thread.put(self._start_threads)  # again and again: a thread may have got stuck only now
        return True

    # On threads of ours, with the lock

    def _do(self, wishes: list[Callable[[], None]]) -> None:
        with self._changed:
            for wish in wishes:
                wish()
            self._notify()

    def _notify(self) -> None:
        """Wakes all that wait for a change."""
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
        """Starts a thread if something waits, and there is none or the one there is stuck."""
        now = time.monotonic()
        self._pauses = [end for end in self._pauses if end > now]
        all_busy = self._threads == len(self._in_hand) < THREADS
        stuck = all_busy and all(began < now - STUCK for began in self._in_hand.values())
        if stuck and not self._pauses and any(map(self._may_be_taken, self._dirty)):
            try:
                start(self._run, "postroom-background-relay")
            except RuntimeError as error:  # the process ends, or may have no more threads
                log.warning("what was committed is left to the relay: %s", error)
                return
            self._threads += 1

    def _may_be_taken(self, place: Place) -> bool:
        if place in self._in_hand:
            return False
        return not (self._attempts.failing(place) and any(map(self._attempts.failing, self._in_hand)))

    def _run(self) -> None:
        databases: dict[str, Database] = {}
        while (taken := self._next(databases)) is not None:
            place, sent = taken
            more = self._publish(place, databases)
            with self._changed:
                del self._in_hand[place]
                _, last = self._dirty[place]
                if not more and last == sent:
                    del self._dirty[place]
                elif not more:
                    self._dirty[place] = sent + 1, last
                self._notify()

    def _next(self, databases: dict[str, Database]) -> tuple[Place, int] | None:
        """Waits for something to do. Returns the place, and the last put whose rows are sure to be seen; None if this
        thread is to end, with its connections closed."""
        with self._changed:
            while not self._pauses:
                waits = {place: self._attempts.wait(place) for place in self._dirty if self._may_be_taken(place)}
                place = min(waits, key=waits.__getitem__, default=None)
                if place is not None and waits[place] == 0:
                    # It goes to the end, so that the others come first next time. It is never missing: ``settle``
                    # looks here.
                    puts = self._dirty[place]
                    others = {other: numbers for other, numbers in self._dirty.items() if other != place}
                    self._dirty = others | {place: puts}
                    self._in_hand[place] = time.monotonic()
                    return place, puts[1]
                pause = IDLE if place is None or waits[place] > IDLE else waits[place]
                if not self._changed.wait(pause) and pause == IDLE:
                    _close(databases)
                    # Asked again, because something may have come since the time is over.
                    if not any(map(self._may_be_taken, self._dirty)):
                        break
            _close(databases)
            self._threads -= 1  # with the lock, so that the other thread does not end too
            self._notify()
            return None

    def _publish(self, place: Place, databases: dict[str, Database]) -> bool:
        """One window of rows. Returns whether there is more to do."""
        name, queue = place
        try:
            if name not in databases:
                databases[name] = self._open(name)
            more = drain(databases[name], queue, wait=self._wait_for_others)
        except PostroomError as error:
            if isinstance(error, OutboxError) and (database := databases.pop(name, None)) is not None:
                database.close()
            if isinstance(error, MissingTables):
                # They existed when it was written. They were deleted, or this connection sees another schema.
                log.warning("what was committed for %s is left where it is: %s", queue, error)
                self._attempts.forget(place)
                return False
            self._attempts.failed(place, error)
            return True
        except Exception:  # a bug
            log.exception("what was committed for %s is left to the relay", queue)
            return False
        self._attempts.succeeded(place)
        return bool(more)


def _close(databases: dict[str, Database]) -> None:
    while databases:
        databases.popitem()[1].close()


def _open_in_application(name: str) -> Database:
    application = current().database
    assert application is not None  # only its transactions put something here
    database: Database = application.open_outbox(name)
    return database


of_process = BackgroundRelay(_open_in_application)
"""For what this process commits."""


def _after_fork_in_child() -> None:
    # What the parent has committed is the parent's to publish, and so are its connections.
    global of_process
    of_process = BackgroundRelay(_open_in_application)


def _before_fork() -> None:
    if of_process.used():
        of_process.pause(FORK, 2 * FORK)


def _after_fork_in_parent() -> None:
    if of_process.used():
        of_process.go_on()


# From the import on: a process may fork right after its first commit, while the thread for it still starts.
fork_hooks.stopping.append(_before_fork)
os.register_at_fork(after_in_parent=_after_fork_in_parent, after_in_child=_after_fork_in_child)
exit_hooks.publishing.append(lambda: of_process.finish(AT_EXIT))
