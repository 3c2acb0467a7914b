"""How each database driver cancels a statement from another thread. No driver is imported here."""

import inspect
import select
import time
from abc import ABC, abstractmethod
from collections.abc import Callable
from contextlib import AbstractContextManager, closing, suppress
from functools import partial
from typing import Any, Final
lazy import sqlite3

CANCEL_TIMEOUT: Final = 5.0
"""Seconds after which psycopg gives up a request to cancel."""

CHECK_CLIENT: Final = (
    "SELECT pg_catalog.set_config('client_connection_check_interval', '1s', false) "
    "WHERE pg_catalog.current_setting('client_connection_check_interval', true) = '0' "
    "AND pg_catalog.version() ~ 'linux'"
)
"""Makes PostgreSQL end a statement whose client is gone, as after a kill, which leaves nobody to cancel it. It does
nothing before version 14, on a system that may refuse the setting, and if the application has set it."""

_IS_RUNNING: Final = "SELECT 1 FROM information_schema.processlist WHERE info IS NOT NULL"

_IDLE: Final = 0  # libpq's PQTRANS_IDLE
_ACTIVE: Final = 1  # libpq's PQTRANS_ACTIVE
_COPYING: Final = (3, 4, 8)  # libpq's PGRES_COPY_OUT, PGRES_COPY_IN and PGRES_COPY_BOTH


def check_client(connection: Any, backend_pid: int) -> None:
    """Makes PostgreSQL end this DB-API connection's statements if the client disappears. Commits, so call it outside
    a transaction. Ignores all errors.

    ``backend_pid`` is the server's process id as the driver reports it. A pooler reports an invented one, and then
    nothing is set, because its sessions serve other clients too."""
    # Whatever is wrong with the connection, the application's next statement reports it in the usual way.
    with suppress(Exception), closing(connection.cursor()) as cursor:
        try:
            cursor.execute(f"{CHECK_CLIENT} AND pg_catalog.pg_backend_pid() = {backend_pid:d}")
        finally:
            connection.commit()  # after an error, it rolls back


class DriverConnection(ABC):
    """A connection that another thread may be using."""

    def __init__(self, connection: Any) -> None:
        self._connection = connection

    def may_be_busy(self, is_own_thread: bool) -> bool:
        """Returns whether a statement may be running. ``is_own_thread`` is true if the caller is the thread that uses
        the connection."""
        return True

    @abstractmethod
    def cancel(self) -> Callable[[], None] | None:
        """Cancels the running statement if that needs no waiting. Otherwise returns a function that does it."""

    def discard_results(self, until: float) -> None:  # noqa: B027 - Most drivers need nothing.
        """Reads and discards the results of a cancelled statement, if the driver needs that. Gives up at the
        monotonic time ``until``."""


class PostgreSQL(DriverConnection):
    """A blocking connection of psycopg 3 or psycopg2. Async drivers cancel by themselves when their task is."""

    @property
    def is_idle(self) -> bool:
        return not self._connection.closed and self._connection.info.transaction_status == _IDLE

    def may_be_busy(self, is_own_thread: bool) -> bool:
        return not self._connection.closed and self._connection.info.transaction_status == _ACTIVE

    def cancel(self) -> Callable[[], None]:
        if hasattr(self._connection, "cancel_safe"):  # psycopg 3.2
            return partial(self._connection.cancel_safe, timeout=CANCEL_TIMEOUT)
        return partial(self._connection.cancel)

    def discard_results(self, until: float) -> None:
        pgconn = getattr(self._connection, "pgconn", None)  # psycopg2 cannot be interrupted while it waits
        if pgconn is None or not self.may_be_busy(is_own_thread=True) or pgconn.pipeline_status:
            return
        poll = select.poll()
        poll.register(pgconn.socket, select.POLLIN)
        while pgconn.transaction_status == _ACTIVE:
            timeout = until - time.monotonic()
            if timeout <= 0:
                return
            if pgconn.is_busy():
                poll.poll(timeout * 1000)
                pgconn.consume_input()
                continue
            result = pgconn.get_result()
            if result is None or result.status in _COPYING:
                return


class SQLite(DriverConnection):
    """A connection of sqlite3."""

    def may_be_busy(self, is_own_thread: bool) -> bool:
        return not is_own_thread

    def cancel(self) -> None:
        with suppress(sqlite3.ProgrammingError):  # it is closed
            self._connection.interrupt()


class AsyncSQLite(DriverConnection):
    """A connection of aiosqlite, whose thread goes on with a statement when the task is cancelled."""

    def cancel(self) -> None:
        # The method awaits nothing. A task would run it too late, when SQLAlchemy has begun to close the connection.
        coroutine = self._connection.interrupt()
        if inspect.iscoroutine(coroutine):
            with closing(coroutine), suppress(StopIteration, ValueError):  # the latter if it is closed
                coroutine.send(None)


class MariaDB(DriverConnection):
    """A blocking connection to MariaDB or MySQL. ``connect`` opens another one to the same server."""

    def __init__(self, connection: Any, connect: Callable[[], AbstractContextManager[Any]]) -> None:
        super().__init__(connection)
        self._connect = connect

    def may_be_busy(self, is_own_thread: bool) -> bool:
        return bool(self._connection.open)

    def cancel(self) -> Callable[[], None]:
        session = self._connection.thread_id
        if callable(session):  # It is a method in some drivers.
            session = session()
        return partial(self._kill, session)

    def _kill(self, session: int) -> None:
        """Kills the statement that the server's ``session`` is running, if any, through a second connection. It asks
        the server whether there is one, because the drivers do not tell."""
        with self._connect() as connection, closing(connection.cursor()) as cursor:
            cursor.execute(f"{_IS_RUNNING} AND id = {session:d}")
            if cursor.fetchall():
                cursor.execute(f"KILL QUERY {session:d}")
