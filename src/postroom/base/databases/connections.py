"""Describes the application's connections, and reads and sets their state. No driver is imported here."""

from collections.abc import Callable, Hashable, Sequence
from enum import StrEnum
from importlib import import_module
from typing import Any, Final, Self

from msgspec import Struct

IDLE: Final = 0
"""The ``transaction_status`` of psycopg and psycopg2 outside a transaction."""

Execute = Callable[[str, Sequence[Any]], int]
"""Runs a statement with ``%s`` placeholders. Returns the number of rows that it has found or written."""


class ConnectionTarget(Struct, frozen=True):
    """The server and database of an application's connection. If the driver does not expose them, only ``pool`` is
    set, to a value that is equal for connections to the same database.

    ``user`` is the login. ``is_superuser`` follows SET ROLE, and is all that the server tells a driver about it."""

    host: str = ""
    port: int = 0
    database: str = ""
    user: str = ""
    pool: Hashable = None
    is_superuser: bool = False

    @classmethod
    def of(cls, connection: Any) -> Self:
        """Returns the server, database and user of a connection to PostgreSQL. Empty for other drivers."""
        address = getattr(connection, "_addr", None)
        login = getattr(connection, "_params", None)
        if address and login is not None:  # asyncpg has no public attributes for them
            if not isinstance(address, tuple):  # It is the path of a Unix socket.
                address = (address, 0)
            host, port = address
            superuser = getattr(connection.get_settings(), "is_superuser", None)
            return cls(host, port, login.database, login.user, is_superuser=superuser == "on")
        info: Any = getattr(connection, "info", None)
        database = getattr(info, "dbname", None)
        if database is None:
            return cls()
        superuser = info.parameter_status("is_superuser")
        return cls(info.host, info.port, database, info.user, is_superuser=superuser == "on")


class DatabaseKind(StrEnum):
    """What an application uses as its database, as far as that limits how many jobs may run at a time."""

    NONE = "none"
    SQLITE = "sqlite"
    """Django or a bound engine uses SQLite, which has one writer at a time."""
    POSTGRESQL = "postgresql"
    """Django or a bound engine uses PostgreSQL, which can be asked for its free connections."""
    OTHER = "other"
    """Django or a bound engine uses another server."""
    UNBOUND = "unbound"
    """The application imports a database library, but Postroom cannot tell which jobs use it."""


class ConnectionPool(Struct, frozen=True, array_like=True):
    """A pool of database connections in one process.

    Attributes:
        enough_for: The number of events that it can serve at a time.
        shortage: A text that tells users what happens with more events, and which setting to raise.
        for_plain: Whether synchronous handlers use it.
        for_async: Whether async handlers use it.
        min_size: The number of connections that it opens at once.
        max_idle: The number of connections that it keeps open after their use.
    """

    enough_for: int
    shortage: str
    for_plain: bool
    for_async: bool
    min_size: int = 0
    max_idle: int = 0


def row_count(cursor: Any) -> int:
    """Returns the ``rowcount`` of a DB-API cursor's last statement.

    In psycopg's pipeline mode it is -1 until the result is fetched, so this waits for the result, and raises the
    statement's error. It does not synchronise the pipeline, which in autocommit would commit it."""
    if cursor.rowcount < 0 and hasattr(cursor, "pgresult") and cursor.pgresult is None:
        try:
            cursor.fetchone()
        except Exception:
            if cursor.rowcount < 0:  # otherwise the statement succeeded, and only has no rows to fetch
                raise
    return int(cursor.rowcount)


def is_in_transaction(connection: Any) -> bool | None:
    """Returns whether a driver's connection is in a transaction, or None if the driver does not tell. It sends
    nothing, and a closed connection is in none."""
    pgconn = getattr(connection, "pgconn", None)
    if pgconn is not None:  # psycopg 3, whose ``info`` is slower
        return bool(not connection.closed and pgconn.transaction_status != IDLE)
    if hasattr(connection, "in_transaction"):  # SQLite
        return bool(connection.in_transaction)
    if hasattr(getattr(connection, "info", None), "transaction_status"):  # psycopg2
        return bool(not connection.closed and connection.info.transaction_status != IDLE)
    if not hasattr(connection, "is_in_transaction"):
        return None
    try:
        return bool(not connection.is_closed() and connection.is_in_transaction())
    except import_module("asyncpg").InterfaceError:  # it is back in its pool
        return False


def override_attributes(connection: Any, attributes: dict[str, Any]) -> Callable[[], None]:
    """Sets each of the ``attributes`` that the connection has, and skips the others. Returns a function that restores
    the previous values."""
    previous_values = {name: getattr(connection, name) for name in attributes if hasattr(connection, name)}
    for name in previous_values:
        setattr(connection, name, attributes[name])

    def restore() -> None:
        for name, value in reversed(previous_values.items()):
            setattr(connection, name, value)

    return restore
