"""Cancels the database statements of an event that is interrupted.

A thread that waits for a database cannot be interrupted, and a server goes on with a statement that nobody awaits.
So the integrations put a ``StatementWatch`` on each connection that an event uses, and whatever interrupts the event
cancels its ``StatementScope``. Only then is anything sent, and from another thread, because the database may not
answer.

A request to cancel names a connection, not a statement, and it may arrive late. So the integrations hold back the
next statement with the watch's ``wait``, and replace the connection if its ``end`` says that a request was sent.
"""

import logging
import threading
import time
import weakref
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from functools import partial
from typing import Final, Self

from postroom.base.databases.drivers import DriverConnection
from postroom.base.formatting import format_names
from postroom.base.system import threads
from postroom.base.system.contexts import uninherited
from postroom.base.wire.event import Event
from postroom.core.runtime.attempt import running

log = logging.getLogger("postroom")

REPEAT_INTERVAL: Final = 1.0
"""Seconds between the cancellations for a call that goes on although its event was interrupted."""
MAX_DELAY: Final = 1.0
"""Seconds for which a handler is held back while its statement is being cancelled."""

scope: Final[ContextVar[StatementScope | None]] = uninherited("postroom_statements", default=None)


class _ThisThread(threading.local):
    call: StatementScope | None = None


_this_thread: Final = _ThisThread()


class StatementScope:
    """The statements of an event. As a context manager, it surrounds a part of an event whose statements can be
    cancelled separately. It has no constructor, because each event creates one and most never use it."""

    outer: tuple[StatementScope, ...] = ()
    """The scopes of which this one is a part."""
    _events: tuple[Event, ...] = ()  # for a thread that lacks the context of the attempt
    has_used_database = False
    """Whether this scope has used what a database has too little of: a server's connection, or SQLite's lock."""

    @staticmethod
    def current() -> StatementScope | None:
        """Returns the scope to which a statement belongs if it begins here, or None outside events."""
        return _this_thread.call or scope.get()

    @staticmethod
    def for_thread() -> StatementScope:
        """Returns the scope of a call that a task hands to a thread. Create it in the task, and enter it on the
        thread. A cancelled task does not wait for such a call, so its statements are cancelled until it returns."""
        return _CallScope()

    @staticmethod
    def leave() -> None:
        """Takes the current context out of its event's scope, so that its statements are never cancelled."""
        scope.set(None)

    def __enter__(self) -> Self:
        self.outer = _with_outer(scope.get())
        self._token = scope.set(self)
        return self

    def __exit__(self, *_: object) -> None:
        scope.reset(self._token)

    def note_database_use(self) -> None:
        """Sets ``has_used_database``, also on the scopes of which this one is a part."""
        for enclosing_scope in _with_outer(self):
            enclosing_scope.has_used_database = True

    @property
    def watches(self) -> set[weakref.ref[StatementWatch]]:
        return vars(self).setdefault("_watches", set())  # type: ignore[no-any-return]

    @property
    def calls(self) -> set[_CallScope]:
        return vars(self).setdefault("_calls", set())  # type: ignore[no-any-return]

    def cancel(self) -> None:
        """Begins to cancel the statements that are running, without waiting. Any thread may call it."""
        for watch in self._watches_in_use():
            watch.cancel()
        for call in self.calls.copy():
            call.abandon()

    def has_cancelled(self) -> bool:
        """Returns whether ``cancel`` has found a statement on a connection that is still in use."""
        return any(watch._has_cancelled for watch in self._watches_in_use())

    def cancel_and_wait(self) -> None:
        """Cancels the running statements, and waits up to ``MAX_DELAY`` until this thread's connections are usable
        again. Call it on a signal, just before raising in the handler: the exception may close a
        connection, and PgBouncer drops the request of a client that is gone."""
        self.cancel()
        until = time.monotonic() + MAX_DELAY
        for watch in self._watches_in_use():
            watch.recover(until)

    def _watches_in_use(self) -> list[StatementWatch]:
        return [watch for reference in self.watches.copy() if (watch := reference()) is not None]


class _CallScope(StatementScope):
    _is_running = False
    _is_abandoned = False

    def __init__(self) -> None:
        self.outer = _with_outer(scope.get())
        self._events = _running_events()

    def __enter__(self) -> Self:
        self._previous, _this_thread.call = _this_thread.call, self
        self._is_running = True
        for outer_scope in self.outer:
            outer_scope.calls.add(self)
        return self

    def __exit__(self, *_: object) -> None:
        self._is_running, _this_thread.call = False, self._previous
        for outer_scope in self.outer:
            outer_scope.calls.discard(self)

    def abandon(self) -> None:
        if not self._is_abandoned:
            self._is_abandoned = True
            _start(self._keep_cancelling, self._events)

    def _keep_cancelling(self) -> None:
        threads.sleep(REPEAT_INTERVAL)
        while self._is_running:
            self.cancel()
            threads.sleep(REPEAT_INTERVAL)


class StatementWatch:
    """Says that the statements on some connections belong to the current scope, until ``end`` is called or the watch
    is garbage. Any thread may call ``connections``, which returns those that are in use."""

    def __init__(self, connections: Callable[[], Iterable[DriverConnection]]) -> None:
        self.scope = StatementScope.current()
        self._scopes = _with_outer(self.scope)
        self._events = _running_events()
        self._connections = connections
        self._thread = threading.get_ident()
        # Re-entrant, because a signal's handler may interrupt the thread that holds it.
        self._lock = threading.RLock()
        self._is_over = False
        self._has_cancelled = False
        self._requests: set[threading.Event] = set()  # those that are in flight
        for enclosing_scope in self._scopes:
            # A WeakSet would not be thread-safe.
            enclosing_scope.watches.add(weakref.ref(self, enclosing_scope.watches.discard))

    def end(self) -> bool:
        """Ends the watch, and waits for the cancel requests in flight. Returns whether a statement was cancelled, in
        which case the connections must be replaced."""
        with self._lock:
            self._is_over = True
        for enclosing_scope in self._scopes:
            enclosing_scope.watches.discard(weakref.ref(self))
        self.wait()  # a connection that is closed can no longer send its request
        return self._has_cancelled

    def cancel(self) -> None:
        with self._lock:
            if self._is_over or self._requests:
                return
            for connection in self._connections():
                with _warn_on_error(self._events):
                    if connection.may_be_busy(is_own_thread=self._thread == threading.get_ident()):
                        self._has_cancelled = True
                        if (request := connection.cancel()) is not None:
                            self._requests.add(done := threading.Event())
                            _start(partial(self._send, request, done), self._events)

    def _send(self, request: Callable[[], None], done: threading.Event) -> None:
        with _warn_on_error(self._events):
            request()
        self._requests.discard(done)
        done.set()

    def wait(self, seconds: float = MAX_DELAY) -> None:
        """Waits up to ``seconds`` until the database has received the cancel requests in flight, which would
        otherwise cancel the next statement."""
        if self._requests:
            until = time.monotonic() + seconds
            for done in self._requests.copy():
                done.wait(until - time.monotonic())

    def is_cancelling(self) -> bool:
        """Returns whether a cancellation has yet to take effect. Only the thread of the connections may call it."""
        if not self._has_cancelled:
            return False
        return bool(self._requests) or any(
            connection.may_be_busy(is_own_thread=True) for connection in self._connections()
        )

    def recover(self, until: float) -> None:
        """Discards the results of cancelled statements, so that the connections are usable again. Waits for them
        until the monotonic time ``until``. Does nothing on another thread than that of the connections."""
        if self._has_cancelled and self._thread == threading.get_ident():
            self.wait(until - time.monotonic())
            for connection in self._connections():
                with _warn_on_error(self._events):
                    connection.discard_results(until)


def _with_outer(inner_scope: StatementScope | None) -> tuple[StatementScope, ...]:
    return () if inner_scope is None else (inner_scope, *inner_scope.outer)


def _running_events() -> tuple[Event, ...]:
    if _this_thread.call is not None:
        return _this_thread.call._events
    attempt = running.get()
    if attempt is None:
        return ()
    return attempt.events


def _start(run: Callable[[], None], events: tuple[Event, ...]) -> None:
    with _warn_on_error(events):
        threads.start(run, "postroom-cancel")


@contextmanager
def _warn_on_error(events: tuple[Event, ...]) -> Iterator[None]:
    try:
        yield
    except Exception as error:  # noqa: BLE001 - each driver has exceptions of its own
        log.warning(
            "a database statement of an interrupted job (%s) could not be cancelled, so it may keep running, and its "
            "writes may still be committed. If it keeps running, end it in the database. Reason: %s",
            format_names([f"{event.queue} {event.id}" for event in events]) or "id unknown",
            error,
        )
