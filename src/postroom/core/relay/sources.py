"""Finds the application's databases that have an outbox, and opens them."""

import importlib
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

from msgspec import Struct

from postroom.base.databases.dialect import Dialect, dialect_of
from postroom.core.outbox.database import Database
from postroom.core.runtime.runtime import current, settings
from postroom.errors import OutboxError, SettingsError


class Source(Struct, frozen=True):
    """A database with an outbox. ``open`` returns a new connection for the calling thread, or raises OutboxError.
    ``used`` is False if the database is the broker too, so that its outbox can have only old rows. ``make`` is the
    command that creates its tables. ``file`` is that of an SQLite database, if it is known."""

    name: str
    open: Callable[[], Database]
    used: bool = True
    make: str = "postroom relay --create-tables"
    file: Path | None = None


def sources() -> list[Source]:
    """Returns the framework's outboxes, and that of the setting ``outbox``. Raises SettingsError."""
    wanted = settings().outbox
    database = current().database
    of_framework = [] if database is None else database.outboxes()
    return [*of_framework, *([] if wanted is None else [_of_setting(wanted)])]


def _of_setting(wanted: str) -> Source:
    module, colon, function = wanted.partition(":")
    if not (colon and function.isidentifier()):
        raise SettingsError(f"the setting outbox is {wanted!r}: write module:function, which opens a connection")
    try:
        connect = getattr(importlib.import_module(module), function)
    except (ImportError, AttributeError) as error:
        raise SettingsError(f"the setting outbox is {wanted!r}: {error}") from error

    return Source(wanted, lambda: opened_with(wanted, connect))


def opened_with(name: str, connect: Callable[[], Any]) -> Database:
    """Opens an outbox on the DB-API connection that ``connect`` returns. Raises OutboxError."""
    try:
        connection = connect()
        # A pool wraps the driver's connection (SQLAlchemy's raw_connection).
        drivers = getattr(connection, "dbapi_connection", connection)
        dialect = dialect_of(drivers)
        restore = _to_autocommit(drivers, dialect)
    except Exception as error:
        raise OutboxError(f"{name} opened no connection to the outbox: {error}") from error

    def close() -> None:
        # A pool gets its connection back as the application expects it. It throws a broken one away.
        with suppress(dialect.error):
            restore()
        connection.close()

    return Database(name, connection, dialect, close)


def _to_autocommit(connection: Any, dialect: Dialect) -> Callable[[], None]:
    """Switches the connection to autocommit, and returns a function that restores it."""
    if dialect.vendor == "sqlite":
        # A pool for a database in memory has only one connection. With autocommit=False there always is a
        # transaction.
        if connection.in_transaction and getattr(connection, "autocommit", None) is not False:
            raise OutboxError("it is in a transaction of the application's, which this would commit")
        # From Python 3.12 on autocommit may count in place of isolation_level.
        return set_for_now(connection, {"isolation_level": None, "autocommit": True})
    if callable(connection.autocommit):  # MySQLdb's and PyMySQL's
        before = connection.get_autocommit()
        connection.autocommit(True)
        return lambda: connection.autocommit(before)
    # Prepared statements are turned off, because a pooler may run each transaction on another connection.
    return set_for_now(connection, {"prepare_threshold": None, "autocommit": True})


def set_for_now(connection: Any, attributes: dict[str, Any]) -> Callable[[], None]:
    """Sets those attributes that this driver's connection has. Returns a function that undoes it."""
    before = {name: getattr(connection, name) for name in attributes if hasattr(connection, name)}
    for name in before:
        setattr(connection, name, attributes[name])

    def restore() -> None:
        for name, value in reversed(before.items()):
            setattr(connection, name, value)

    return restore
