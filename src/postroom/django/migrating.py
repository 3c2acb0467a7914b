"""Follows ``migrate``: records the database's origin after it, and says how to get a missing table of Postroom's."""

from typing import Any, Final

from django.db import connections

from postroom.base.databases.origin import application_store
from postroom.base.system.suites import in_test_environment
from postroom.base.text.shell import shell_command

DEPENDENCY: Final = '("postroom", "0003_results")'
"""The migration after which all tables exist."""

_aliases: set[str] = set()


def note_start(using: str, **kwargs: Any) -> None:
    _aliases.add(using)


def note_end(using: str, **kwargs: Any) -> None:
    _aliases.discard(using)
    database = connections[using]
    if database.vendor not in ("postgresql", "mysql", "sqlite") or in_test_environment():
        return

    def execute(statement: str) -> list[Any]:
        with database.cursor() as cursor:
            cursor.execute(statement)
            return list(cursor.fetchall()) if cursor.description else []

    application_store(database.vendor).claim(execute, environment=None)


def advise_on_missing_table(alias: str) -> str:
    if alias in _aliases:
        return f"this migration runs before those of Postroom, so add {DEPENDENCY} to its dependencies"
    return f"`{shell_command(t'manage.py migrate --database {alias}')}` creates it"
