"""Follows ``migrate``: records the database's origin after it, and says how to get a missing table of Postroom's."""

from typing import Any, Final

from django.db import connections

from postroom.base.databases.origin import application_store
from postroom.base.system.suites import in_test_environment
from postroom.base.text.shell import shell_command

lazy from .outbox import VENDORS
lazy from .results import execute

DEPENDENCY: Final = '("postroom", "0003_results")'
"""The migration after which all tables exist."""

_aliases: set[str] = set()


def note_start(using: str, **kwargs: Any) -> None:
    _aliases.add(using)


def note_end(using: str, **kwargs: Any) -> None:
    _aliases.discard(using)
    database = connections[using]
    if database.vendor in VENDORS and not in_test_environment():
        store = application_store(database.vendor)
        store.claim(lambda sql: execute(database, sql, (), changes=not sql.startswith("SELECT")), environment=None)


def advise_on_missing_table(alias: str) -> str:
    if alias in _aliases:
        return f"this migration runs before those of Postroom, so add {DEPENDENCY} to its dependencies"
    return f"`{shell_command(t'manage.py migrate --database {alias}')}` creates it"
