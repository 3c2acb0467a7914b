"""Tells from a statement whether it makes SQLite's writers wait. No driver is imported here."""

import re
from contextlib import closing
from typing import Any, Final

_START: Final = r"(?>\s|\(|--[^\n]*\n|/\*.*?\*/)*+"  # what may precede the first word
_QUERY: Final = re.compile(
    rf"{_START}(?:select|values|with\b(?!.*\b(?:insert|update|delete|replace\s+into)\b))", re.IGNORECASE | re.DOTALL
)
_TAKES_NO_LOCK: Final = re.compile(
    rf"{_START}(?:begin\b(?!\s+(?:immediate|exclusive))|commit|end|rollback|savepoint|release|pragma|explain)",
    re.IGNORECASE | re.DOTALL,
)


def blocks_writers(statement: str, connection: Any, in_transaction: bool) -> bool:
    """Returns whether a statement that is about to run on this DB-API connection takes a lock for which writers wait.

    Every write does, however short: SQLite's waiting is not fair, so some of many writers time out. A query does so
    in a transaction without a write-ahead log, where its lock lasts until the commit."""
    if _QUERY.match(statement):
        return in_transaction and not _has_write_ahead_log(connection)
    return not _TAKES_NO_LOCK.match(statement)


def is_locked(error: BaseException) -> bool:
    """Returns whether an exception of sqlite3, Django or SQLAlchemy says that SQLite gave up waiting for a lock."""
    if type(error).__name__ != "OperationalError":
        return False
    return any(isinstance(argument, str) and "database is locked" in argument for argument in error.args)


def _has_write_ahead_log(connection: Any) -> bool:
    try:
        with closing(connection.cursor()) as cursor:
            cursor.execute("PRAGMA journal_mode")
            return bool(cursor.fetchone()[0] == "wal")
    except Exception:  # noqa: BLE001 - the application's own statement reports what is wrong
        return False
