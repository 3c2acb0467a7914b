"""Follows SQLAlchemy's transactions in a test, through its events.

A write counts as committed when its connection commits, or when its session does. The two differ in the usual set-up
of tests, where sessions are bound to a connection whose own transaction is rolled back after the test.
"""

import asyncio
import weakref
from collections.abc import Callable
from contextlib import ExitStack
from contextvars import copy_context
from typing import Any

from sqlalchemy import event
from sqlalchemy.engine import Connection, Engine
from sqlalchemy.exc import DBAPIError
from sqlalchemy.orm import Session

from postroom.core.outbox.rows import Transaction
from postroom.core.runtime.handler_loop import HandlerLoop, awaiting
from postroom.errors import PostroomError
from postroom.sqlalchemy.binding import Binding
from postroom.sqlalchemy.internals import all_sessions, connections_of, in_greenlet, is_autocommit, new_greenlet

from .outbox_write import OutboxWrite, next_number


class SQLAlchemyWatcher:
    def __init__(self, at_end: ExitStack) -> None:
        self._at_end = at_end
        self._connections: dict[Connection, _WatchedTransaction] = {}
        self._engines: list[Engine] = []
        self._outer: list[Connection] = []
        self._loop: asyncio.AbstractEventLoop | None = None
        for session in all_sessions():  # fixtures may have begun them
            for connection in connections_of(session):
                self._began(session, None, connection)
        self._listen(Session, "after_begin", self._began)
        self._listen(Session, "after_commit", self._committed)
        self._listen(Session, "after_rollback", self._rolled_back)

    def watch(self, transaction: Transaction, write: OutboxWrite) -> None:
        connection = transaction.core
        transaction.execute("SELECT 1", ())  # like an insert, this begins a transaction and fails in a broken one
        if is_autocommit(connection):
            write.commit()
            return
        if connection not in self._connections:
            watched = self._connections[connection] = _WatchedTransaction(
                getattr(connection, "after_real_commit", None)
            )
            for name in ("begin", "commit", "rollback", "savepoint", "release_savepoint", "rollback_savepoint"):
                self._listen(connection, name, getattr(watched, name))
        if all(engine.dialect is not connection.dialect for engine in self._engines):
            self._engines.append(connection.engine)
            self._listen(connection.engine, "handle_error", self._failed)
        session = transaction.connection
        self._connections[connection].open[write] = weakref.ref(session) if session is not connection else None

    def database(self, binding: Binding) -> Connection | Engine | None:
        """Returns the open connection that the test's sessions are bound to. Without one, returns an engine on which
        the test has published, or None if there is none or one of those engines belongs to ``binding``."""
        is_async = binding.async_engine is not None and in_greenlet()
        connections = [*binding.connections(), *self._outer]
        outer = [connection for connection in connections if not connection.closed and connection.in_transaction()]
        if outer:
            # Prefer a connection that is async exactly if the caller is, and then one that belongs to the binding.
            return min(
                outer, key=lambda connection: (connection.dialect.is_async != is_async, not binding.owns(connection))
            )
        if any(binding.owns(engine) for engine in self._engines):
            return None
        return min(self._engines, key=lambda engine: engine.dialect.is_async != is_async, default=None)

    def on_loop[T](self, act: Callable[[], T]) -> T:
        loop = awaiting.get() or self._loop
        if loop is None or not loop.is_running() or loop is asyncio._get_running_loop():
            raise PostroomError(
                "this test's database connection is async, so only its event loop can record what runs once: write "
                "an async test, and await adrain()"
            )
        return _call_with(HandlerLoop(loop), act)

    def _listen(self, target: Any, name: str, listener: Any) -> None:
        event.listen(target, name, listener)
        self._at_end.callback(event.remove, target, name, listener)

    def _began(self, session: Session, transaction: Any, connection: Connection) -> None:
        self._loop = asyncio._get_running_loop() or self._loop
        if connections_of(session).get(connection) and connection not in self._outer:
            self._outer.append(connection)

    def _committed(self, session: Session) -> None:
        if not session.in_nested_transaction():
            for connection in connections_of(session).keys() & self._connections.keys():
                self._connections[connection].session_committed(session)

    def _rolled_back(self, session: Session) -> None:
        for connection in connections_of(session).keys() & self._connections.keys():
            self._connections[connection].session_rolled_back()

    def _failed(self, context: Any) -> None:
        if (watched := self._connections.get(context.connection)) is not None:
            aborts = context.dialect.name == "postgresql" and isinstance(context.sqlalchemy_exception, DBAPIError)
            watched.failed(aborts=aborts)


def _call_with[T](loop: HandlerLoop, act: Callable[[], T]) -> T:
    """Calls ``act`` in a greenlet on this thread, and returns its result. Only what SQLAlchemy awaits runs on
    ``loop``, so ``act`` may block, as in production."""
    caller = new_greenlet(act)
    caller.gr_context = copy_context()
    passed: Any = caller.switch()
    while not caller.dead:
        future = loop.begin(lambda: passed, caller.gr_context.copy())  # noqa: B023
        loop.wait(future)
        error = future.exception()
        passed = caller.switch(future.result()) if error is None else caller.throw(error)
    result: T = passed
    return result


class _WatchedTransaction:
    """The transaction of one connection. Its events come before the statements that they announce.

    ``later`` is given if the connection takes part in the transaction of ``once``, whose commit calls its items."""

    def __init__(self, later: list[Callable[[], None]] | None) -> None:
        self._later = later
        self.open: dict[OutboxWrite, weakref.ref[Session] | None] = {}
        self._savepoints: list[int] = []  # only those that began after the first write
        self._committing: list[OutboxWrite] = []
        self._undone: dict[OutboxWrite, int] = {}  # what the last rollback took from sessions that had committed it
        self._aborted = False

    def begin(self, *_: Any) -> None:
        self._committing = []

    def commit(self, *_: Any) -> None:
        if self._aborted:  # PostgreSQL rolls back instead, without an error
            self.rollback()
        self._committing = list(self.open)
        for write in self._committing:
            if self._later is None:
                write.commit()
            else:
                self._later.append(write.commit)
        self.open, self._savepoints = {}, []

    def rollback(self, *_: Any) -> None:
        self._savepoints = []
        self.rollback_savepoint()

    def savepoint(self, *_: Any) -> None:
        self._savepoints.append(next_number())

    def release_savepoint(self, *_: Any) -> None:
        del self._savepoints[-1:]

    def rollback_savepoint(self, *_: Any) -> None:
        since = self._savepoints.pop() if self._savepoints else 0
        self._undone = {write: write.committed for write in self.open if write.number > since}
        self._aborted = False
        for write in self._undone:
            write.committed = 0
            del self.open[write]

    def failed(self, aborts: bool) -> None:
        self._aborted = aborts and not self._committing
        for write in self._committing:
            write.committed = 0

    def session_committed(self, session: Session) -> None:
        for write, session_reference in self.open.items():
            if (
                self._later is None
                and not self._aborted
                and (session_reference is None or session_reference() is session)
            ):
                write.commit()

    def session_rolled_back(self) -> None:
        """Marks the writes that the last rollback undid as committed again, if their sessions had committed them. In
        production a session's rollback would not have reached those writes."""
        for write, committed in self._undone.items():
            write.committed = committed
        self._undone = {}
