"""Queries the database within an event."""

from contextlib import contextmanager
from typing import Any

from django.db import connections

from postroom.django.connections import with_fresh_connections


def event() -> Any:
    return contextmanager(with_fresh_connections)("q", ())


def ask(sql: str, alias: str = "default") -> Any:
    with connections[alias].cursor() as cursor:
        cursor.execute(sql)
        return cursor.fetchone()[0] if cursor.description else None
