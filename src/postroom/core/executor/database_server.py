"""Finds out how many connections the application's database can spare, for ``postroom worker``."""

import sys
from contextlib import closing
from typing import Final

from postroom.base.databases.connections import DatabaseKind
from postroom.core.runtime.runtime import current
from postroom.errors import PostroomError

from .protocol import ConnectionCount

LIBRARIES: Final = ("sqlalchemy", "psycopg", "psycopg2", "asyncpg", "pymysql", "MySQLdb")

# The server's limit or that of the role, whichever has fewer connections left.
_COUNT: Final = """
SELECT most, most - used FROM (
    SELECT current_setting('max_connections')::int, (SELECT sum(numbackends) FROM pg_stat_database)::int
    UNION ALL
    SELECT rolconnlimit, (SELECT count(*) FROM pg_stat_activity WHERE usename = session_user)::int
    FROM pg_roles WHERE rolname = session_user AND rolconnlimit > 0
) AS limits (most, used) ORDER BY 2 LIMIT 1
"""


def database_kind() -> DatabaseKind:
    """Returns what the imported application uses as its database, without connecting."""
    if (database := current().database) is not None:
        vendor = database.vendor() if database.outboxes() else ""
        return (
            DatabaseKind(vendor) if vendor in (DatabaseKind.SQLITE, DatabaseKind.POSTGRESQL) else DatabaseKind.OTHER
        )
    return DatabaseKind.UNBOUND if any(name in sys.modules for name in LIBRARIES) else DatabaseKind.NONE


def count_connections() -> ConnectionCount:
    """Asks the application's PostgreSQL server, on a connection of its own."""
    database = current().database
    assert database is not None
    try:
        with closing(database.outboxes()[0].open()) as server:
            ((limit, free),) = server.do(_COUNT)
    except PostroomError:
        return ConnectionCount(0, 0)
    return ConnectionCount(limit, free)
