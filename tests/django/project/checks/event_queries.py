"""Queries the database within an event."""

from contextlib import contextmanager
from typing import Any

from django.db import connections

from postroom.django.connections import with_fresh_connections


def event() -> Any:
    """Returns a context manager that treats Django's connections as a worker does around an event."""
    return contextmanager(with_fresh_connections)("q", ())


def ask(sql: str, alias: str = "default") -> Any:
    """Executes a statement, and returns its first value, or None if it has no result set."""
    with connections[alias].cursor() as cursor:
        cursor.execute(sql)
        return cursor.fetchone()[0] if cursor.description else None
