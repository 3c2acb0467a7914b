"""Reads and sets the state of a driver's connection. No driver is imported here."""

import sys
from collections.abc import Callable
from typing import Any, Final

IDLE: Final = 0
"""The ``transaction_status`` of psycopg and psycopg2 outside a transaction."""


def row_count(cursor: Any) -> int:
    """Returns the ``rowcount`` of a DB-API cursor's last statement.

    In psycopg's pipeline mode it is -1 until the result is fetched, so this waits for the result, and raises the
    statement's error. It does not synchronise the pipeline, which in autocommit would commit it."""
    if cursor.rowcount < 0 and hasattr(cursor, "pgresult"):
        try:
            cursor.fetchone()
        except Exception:
            if cursor.rowcount < 0:  # otherwise the statement succeeded, and only has no rows to fetch
                raise
    return int(cursor.rowcount)


def is_in_transaction(connection: Any) -> bool | None:
    """Returns whether a driver's connection is in a transaction, or None if the driver does not tell. It sends
    nothing, and a closed connection is in none."""
    if (pgconn := getattr(connection, "pgconn", None)) is not None:  # psycopg 3, whose ``info`` is slower
        return bool(not connection.closed and pgconn.transaction_status != IDLE)
    if hasattr(connection, "in_transaction"):  # SQLite
        return bool(connection.in_transaction)
    if hasattr(getattr(connection, "info", None), "transaction_status"):
        return bool(not connection.closed and connection.info.transaction_status != IDLE)
    if not hasattr(connection, "is_in_transaction"):
        return None
    try:
        return bool(not connection.is_closed() and connection.is_in_transaction())
    except sys.modules["asyncpg"].InterfaceError:  # it is back in its pool
        return False


def set_for_now(connection: Any, attributes: dict[str, Any]) -> Callable[[], None]:
    """Sets those attributes that this driver's connection has. Returns a function that undoes it."""
    before = {name: getattr(connection, name) for name in attributes if hasattr(connection, name)}
    for name in before:
        setattr(connection, name, attributes[name])

    def restore() -> None:
        for name, value in reversed(before.items()):
            setattr(connection, name, value)

    return restore
