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

COUNT_TIMEOUT: Final = 5.0
"""Seconds after which a server that has not answered counts as having no free connections."""

# The limit of the server, the database or the role, whichever has the fewest connections left. The connection that
# asks is not counted. The setting reserved_connections exists since PostgreSQL 16.
_COUNT: Final = """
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
_BUSY: Final = """
SELECT count(*) - 1 FROM pg_stat_activity
WHERE datname = current_database() AND usename = session_user AND state IS DISTINCT FROM 'idle'
"""

log = logging.getLogger("postroom")


def database_kind() -> DatabaseKind:
    """Returns what the imported application uses as its database, without connecting."""
    if (database := current().database) is not None:
        vendor = database.vendor() if database.outboxes() else ""
        return (
            DatabaseKind(vendor) if vendor in (DatabaseKind.SQLITE, DatabaseKind.POSTGRESQL) else DatabaseKind.OTHER
        )
    return DatabaseKind.UNBOUND if any(name in sys.modules for name in LIBRARIES) else DatabaseKind.NONE


def count_connections() -> ConnectionCount:
    """Asks the application's database, on a connection of its own. If that fails or takes longer than
    ``COUNT_TIMEOUT``, the count is zero."""
    return _counter.count()


class _Counter:
    """Asks on another thread, because the application's connections may have no timeout."""

    def __init__(self) -> None:
        self._answer: Future[ConnectionCount] | None = None
        self._is_pooled = False

    def count(self) -> ConnectionCount:
        try:
            # A question that is still open is awaited again, so a silent server costs only one thread.
            if self._answer is None or self._answer.done():
                self._answer = threads.in_background(self._ask, "postroom-connections")
            return self._answer.result(COUNT_TIMEOUT)
        except Exception as error:  # noqa: BLE001 - the application's code runs when it connects
            log.debug("the database's connections could not be counted: %r", error)
            return ConnectionCount(0, 0, is_pooled=self._is_pooled)

    def _ask(self) -> ConnectionCount:
        database = current().database
        assert database is not None
        if database.defers_locks():
            return ConnectionCount(limit=1, free=0)
        with closing(database.outboxes()[0].open()) as server:
            if server.dialect.vendor == DatabaseKind.SQLITE:
                return ConnectionCount(limit=1, free=int(_admits_writer(server)))
            ((limit, free, backend_pid),) = server.do(_COUNT)
            # A pooler tells its clients an invented process id.
            self._is_pooled = server.backend_pid() not in (None, backend_pid)
            busy = server.do(_BUSY)[0][0] if self._is_pooled else 0
        return ConnectionCount(limit, free, is_pooled=self._is_pooled, busy=busy)


def _admits_writer(sqlite: "OutboxDatabase") -> bool:
    """Returns whether the database is in WAL mode, once its write lock is free. The consumer takes an answer that is
    late for a no."""
    if sqlite.do("PRAGMA journal_mode")[0][0] != "wal":
        return False
    sqlite.do("BEGIN IMMEDIATE")
    sqlite.do("ROLLBACK")
    return True


_counter: Final = _Counter()
