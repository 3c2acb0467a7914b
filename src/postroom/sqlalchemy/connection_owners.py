"""Tells ``runtime.statements`` which event uses which connection, for all engines of the process.

A connection belongs to the event that has taken it from its pool or has run the latest statement on it, until it is
returned. The pool replaces one on which a statement was cancelled, or another event has changed a setting of the
session, when it is taken again. Nothing listens for the return, because the pool loses the connection if a time limit
interrupts such a listener."""

import weakref
from collections.abc import Iterator
from contextlib import closing, contextmanager
from functools import cache, partial
from typing import Any, Final

from sqlalchemy import Connection, Engine, NullPool, Pool, StaticPool, event
from sqlalchemy.exc import DisconnectionError
from sqlalchemy.pool import ConnectionPoolEntry, PoolProxiedConnection, SingletonThreadPool

from postroom.base.databases import drivers
from postroom.base.databases.session_settings import changes_session
from postroom.base.databases.sqlite_locks import blocks_writers
from postroom.extend import StatementScope, StatementWatch, running

_LIBPQ_DRIVERS: Final = frozenset({"psycopg", "psycopg2"})
_WATCH: Final = "postroom.watch"
_SET_BY: Final = "postroom.set_by"
_CHECKS_CLIENT: Final = "postroom.checks_client"


@cache
def watch_connections() -> None:
    """Installs the listeners that tie each connection to the event that uses it, so that its statements can be
    cancelled. It is idempotent."""
    event.listen(Pool, "checkout", _on_checkout)
    event.listen(Engine, "engine_connect", _on_connect)
    event.listen(Engine, "before_cursor_execute", _before_statement)


def _on_checkout(connection: Any, entry: ConnectionPoolEntry, proxy: PoolProxiedConnection) -> None:
    """Ends a connection's previous watch at its checkout, and raises DisconnectionError, so that the pool replaces
    it, if a statement was cancelled on it or it has another event's settings. An event's psycopg connection gets a
    new watch, which covers ``Engine.raw_connection``, the usual way to COPY."""
    if entry.record_info and (earlier := entry.record_info.pop(_WATCH, None)) is not None and earlier.end():
        raise DisconnectionError("a statement of an interrupted job was cancelled on this connection")
    if _SET_BY in entry.info and entry.info[_SET_BY] != _identify_attempt():
        raise DisconnectionError("another job has changed a setting of this connection")
    if StatementScope.current() is not None:
        packages = {kind.__module__.partition(".")[0] for kind in type(connection).__mro__}
        if packages & _LIBPQ_DRIVERS:
            _watch(proxy, drivers.PostgreSQL(connection))


def _on_connect(connection: Connection) -> None:
    """Runs ``check_client`` on an idle PostgreSQL connection the first time that an event uses it. It is skipped
    without a real pool, where it would run for each use."""
    if (
        StatementScope.current() is None
        or connection.dialect.name != "postgresql"
        or _CHECKS_CLIENT in connection.info
    ):
        return
    connection.info[_CHECKS_CLIENT] = True
    if isinstance(connection.engine.pool, NullPool | StaticPool | SingletonThreadPool) or connection.in_transaction():
        return
    proxy = connection.connection
    driver: Any = proxy.driver_connection
    if connection.dialect.driver == "asyncpg":
        drivers.check_client(proxy.dbapi_connection, driver.get_server_pid())
    elif connection.dialect.driver in _LIBPQ_DRIVERS and drivers.PostgreSQL(driver).is_idle:
        drivers.check_client(proxy.dbapi_connection, driver.info.backend_pid)


def _before_statement(connection: Connection, cursor: object, statement: str, *_: object) -> None:
    proxy = connection.connection
    scope = StatementScope.current()
    if scope is not None and not scope.has_used_database and _locks_sqlite(connection, statement):
        scope.note_database_use()
    if connection.dialect.name != "sqlite" and (attempt := _identify_attempt()) and changes_session(statement):
        proxy.info[_SET_BY] = attempt
    if (notes := proxy.record_info) is None:  # it is detached
        return
    if (watch := notes.get(_WATCH)) is not None:
        if watch.scope is scope:
            watch.wait()
            return
        if notes.pop(_WATCH).end():
            # The application holds this connection, so it cannot be replaced before it is returned.
            proxy.invalidate(soft=True)
    if scope is not None and (driver := _driver_of(connection)) is not None:
        _watch(proxy, driver)


def _identify_attempt() -> tuple[str, float] | None:
    attempt = running.get()
    if attempt is None:
        return None
    return attempt.messages[0].id, attempt.started


def _locks_sqlite(connection: Connection, statement: str) -> bool:
    """Returns whether other writers to an SQLite database must wait for this statement or its transaction."""
    if connection.dialect.name != "sqlite" or _driver_of(connection) is None:
        return False
    proxy = connection.connection
    in_transaction = getattr(proxy.driver_connection, "in_transaction", False)
    return blocks_writers(statement, proxy.dbapi_connection, in_transaction=in_transaction)


def _watch(proxy: PoolProxiedConnection, driver: drivers.DriverConnection) -> None:
    reference = weakref.ref(proxy)  # the pool takes back a connection whose proxy is garbage

    def unless_returned() -> list[drivers.DriverConnection]:
        live_proxy = reference()
        return [driver] if live_proxy is not None and live_proxy.is_valid else []

    if proxy.record_info is not None:
        proxy.record_info[_WATCH] = StatementWatch(unless_returned)
    is_server = isinstance(driver, drivers.PostgreSQL | drivers.MariaDB)
    if is_server and (scope := StatementScope.current()) is not None:
        scope.note_database_use()


def _driver_of(connection: Connection) -> drivers.DriverConnection | None:
    dialect = connection.dialect
    pool = connection.engine.pool
    driver = connection.connection.driver_connection
    if dialect.name == "sqlite":
        if isinstance(pool, StaticPool | SingletonThreadPool):  # events share the connection, which may hold the data
            return None
        return drivers.AsyncSQLite(driver) if dialect.is_async else drivers.SQLite(driver)
    if dialect.is_async:
        return None
    if dialect.driver in _LIBPQ_DRIVERS:
        return drivers.PostgreSQL(driver)
    if dialect.driver in ("pymysql", "mysqldb", "mariadbconnector"):
        return drivers.MariaDB(driver, partial(_open_second_connection, pool))
    return None


@contextmanager
def _open_second_connection(pool: Pool) -> Iterator[PoolProxiedConnection]:
    """Yields a new connection from a temporary copy of the pool, because the pool itself may have none left."""
    other = pool.recreate()
    try:
        with closing(other.connect()) as connection:
            yield connection
    finally:
        other.dispose()
