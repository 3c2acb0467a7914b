"""Reads a cursor's row count, also in psycopg's pipeline mode."""

from typing import Any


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
