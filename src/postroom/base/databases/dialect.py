"""Detects the database behind a connection, and holds the SQL that differs between databases."""

import sys
from typing import Any

from msgspec import Struct

from postroom.errors import PostroomError

SUPPORTED = "PostgreSQL (psycopg, psycopg2), MariaDB or MySQL (mysqlclient, PyMySQL, mariadb) and SQLite (sqlite3)"

_VENDORS = {
    "psycopg": "postgresql",
    "psycopg2": "postgresql",
    "MySQLdb": "mysql",
    "pymysql": "mysql",
    "mariadb": "mysql",
    "sqlite3": "sqlite",
}
SQLALCHEMY_VENDORS = {"postgresql": "postgresql", "mysql": "mysql", "mariadb": "mysql", "sqlite": "sqlite"}
"""The vendor for each supported dialect of SQLAlchemy."""

_MISSING = {"postgresql": "42P01", "mysql": 1146}

OUTBOX = "postroom_outbox"
RELAY = "postroom_relay"
INBOX = "postroom_inbox"
RESULTS = "postroom_results"

NOW = {
    "postgresql": "EXTRACT(EPOCH FROM clock_timestamp())::float",
    "mysql": "UNIX_TIMESTAMP()",
    "sqlite": "((julianday('now') - 2440587.5) * 86400.0)",
}
"""SQL for the database's time in seconds since the epoch. The clocks of its clients may differ from one another."""


class Dialect(Struct, frozen=True):
    """A database's SQL dialect. ``vendor`` is postgresql, mysql (also for MariaDB) or sqlite, as in Django. ``mark``
    is the placeholder for a parameter, and ``error`` is the base class of the driver's exceptions."""

    vendor: str
    mark: str = "%s"
    error: type[Exception] = Exception

    def is_missing_table(self, error: BaseException) -> bool:
        """Returns whether the driver's error means that one of Postroom's tables is missing."""
        if not isinstance(error, self.error) or "postroom_" not in str(error):
            return False
        if self.vendor == "sqlite":
            return "no such table" in str(error)
        return code_of(error) == _MISSING[self.vendor]


def code_of(error: BaseException) -> object:
    """Returns the code of a driver's or Django's error, or None: an SQLSTATE from PostgreSQL, a number from MariaDB,
    MySQL and SQLite. Unlike the message, the code does not depend on the server's language."""
    cause = error.__cause__ or error
    if cause.args and isinstance(cause.args[0], int):
        return cause.args[0]
    sqlite = getattr(cause, "sqlite_errorcode", None)
    if sqlite is not None:
        return sqlite & 0xFF  # without the extended code
    names = ("sqlstate", "pgcode", "errno")  # of psycopg, psycopg2 and mariadb
    return next((code for name in names if (code := getattr(cause, name, None)) is not None), None)


def dialect_of(connection: Any) -> Dialect:
    """Returns the dialect of a DB-API connection. Raises PostroomError if its driver is not supported."""
    # An instrumented connection may be a subclass of the driver's.
    modules = (kind.__module__.partition(".")[0] for kind in connection.__class__.__mro__)
    driver = next((module for module in modules if module in _VENDORS), None)
    if driver is None:
        kind = type(connection)
        raise PostroomError(
            f"{kind.__module__}.{kind.__qualname__} is no connection that an outbox is known for: {SUPPORTED}"
        )
    module = sys.modules[driver]
    return Dialect(_VENDORS[driver], "?" if module.paramstyle == "qmark" else "%s", module.Error)


def vendor_of(dialect: str) -> str:
    """Returns Postroom's name for one of SQLAlchemy's dialects. Raises PostroomError if it is not supported."""
    if dialect not in SQLALCHEMY_VENDORS:
        raise PostroomError(f"Postroom has no tables for {dialect}, but for {SUPPORTED}")
    return SQLALCHEMY_VENDORS[dialect]
