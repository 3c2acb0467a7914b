"""Finds out how many connections the application's database can spare, for ``postroom worker``."""

import logging
import sys
from concurrent.futures import Future
from contextlib import closing
from typing import TYPE_CHECKING, Final

from postroom.base.databases.connections import DatabaseKind
from postroom.base.system import threads
from postroom.core.runtime.runtime import current

from .protocol import ConnectionCount

if TYPE_CHECKING:
    from postroom.core.outbox.database import OutboxDatabase

LIBRARIES: Final = ("sqlalchemy", "psycopg", "psycopg2", "asyncpg", "pymysql", "MySQLdb")
"""An application that has imported one of these probably has a database, even if Postroom does not know it."""

COUNT_TIMEOUT: Final = 5.0
"""Seconds after which a server that has not answered counts as having no free connections."""

# Returns a connection limit, the free connections under it, and the id of the server process that answers.
# The three parts of the union are the limits of the server, the database and the role, each with the connections in
# use. The limit with the fewest free connections is chosen. "used - 1" leaves out the connection that asks.
# The setting reserved_connections exists since PostgreSQL 16.
_FREE_CONNECTIONS_QUERY: Final = """
SELECT most, greatest(0, most - (used - 1)), pg_backend_pid() FROM (
    SELECT
        current_setting('max_connections')::int
            - current_setting('superuser_reserved_connections')::int
            - coalesce(current_setting('reserved_connections', true)::int, 0),
        (SELECT sum(numbackends) FROM pg_stat_database)::int
    UNION ALL
    SELECT datconnlimit, (SELECT numbackends FROM pg_stat_database WHERE datname = current_database())
    FROM pg_database WHERE datname = current_database() AND datconnlimit > 0
    UNION ALL
    SELECT rolconnlimit, (SELECT count(*) FROM pg_stat_activity WHERE usename = session_user)::int
    FROM pg_roles WHERE rolname = session_user AND rolconnlimit > 0
) AS limits (most, used) ORDER BY 2, 1 LIMIT 1
"""

# Counts this role's connections to this database that are not idle, except for the one that asks.
_BUSY_CONNECTIONS_QUERY: Final = """
SELECT count(*) - 1 FROM pg_stat_activity
WHERE datname = current_database() AND usename = session_user AND state IS DISTINCT FROM 'idle'
"""

log = logging.getLogger("postroom")


def database_kind() -> DatabaseKind:
    """Returns what the imported application uses as its database, without connecting."""
    database = current().database
    if database is None:
        if any(name in sys.modules for name in LIBRARIES):
            return DatabaseKind.UNBOUND
        return DatabaseKind.NONE
    if not database.outboxes():
        return DatabaseKind.OTHER
    vendor = database.vendor()
    if vendor in (DatabaseKind.SQLITE, DatabaseKind.POSTGRESQL):
        return DatabaseKind(vendor)
    return DatabaseKind.OTHER


def count_connections() -> ConnectionCount:
    """Returns the database's connection limit, and how many connections are free. It opens a connection of its own.
    If that fails or takes longer than ``COUNT_TIMEOUT``, both numbers are zero."""
    return _counter.count()


class _Counter:
    """Counts the connections on another thread, because the application's connections may have no timeout."""

    def __init__(self) -> None:
        self._latest_count: Future[ConnectionCount] | None = None
        self._is_pooled = False

    def count(self) -> ConnectionCount:
        try:
            # A query that is still running is awaited again, so a silent server costs only one thread.
            if self._latest_count is None or self._latest_count.done():
                self._latest_count = threads.in_background(self._query_database, "postroom-connections")
            return self._latest_count.result(COUNT_TIMEOUT)
        except Exception as error:  # noqa: BLE001 - the application's code runs when it connects
            log.debug("the database's connections could not be counted: %r", error)
            return ConnectionCount(limit=0, free=0, is_pooled=self._is_pooled)

    def _query_database(self) -> ConnectionCount:
        database = current().database
        assert database is not None
        if database.defers_locks():
            return ConnectionCount(limit=1, free=0)
        with closing(database.outboxes()[0].open()) as server:
            if server.dialect.vendor == DatabaseKind.SQLITE:
                return ConnectionCount(limit=1, free=int(_admits_writer(server)))
            ((limit, free, backend_pid),) = server.do(_FREE_CONNECTIONS_QUERY)
            # A pooler tells its clients an invented process id.
            self._is_pooled = server.backend_pid() not in (None, backend_pid)
            busy = 0
            if self._is_pooled:
                busy = server.do(_BUSY_CONNECTIONS_QUERY)[0][0]
        return ConnectionCount(limit, free, is_pooled=self._is_pooled, busy=busy)


def _admits_writer(sqlite: OutboxDatabase) -> bool:
    """Returns whether another job may write to the SQLite database, which requires WAL mode.

    In WAL mode, this blocks until the write lock is free. The consumer treats a slow reply as if it were False.
    """
    if sqlite.do("PRAGMA journal_mode")[0][0] != "wal":
        return False
    sqlite.do("BEGIN IMMEDIATE")
    sqlite.do("ROLLBACK")
    return True


_counter: Final = _Counter()
