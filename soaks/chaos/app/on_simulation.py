"""The application's database in the soak ``simulation``. ``on_django`` has the same names."""

import asyncio
import sqlite3
import sys

from postroom.cli.main import main
from postroom.core.runtime.runtime import current
from testbed.simulator import kernel

LEAK = 1_000_000
"""Bytes by which each event lets its executor grow."""

Error = sqlite3.Error
_database = current().database
atomic, in_transaction, rows = _database.atomic, _database.in_transaction, _database.execute


def create_tables() -> None:
    rows("CREATE TABLE app_committed (event PRIMARY KEY)")
    rows("CREATE TABLE app_effect (run PRIMARY KEY, event)")


def command(*words: str) -> None:
    """Runs one of Postroom's commands. Raises SystemExit if it fails."""
    if status := main([*words, "--app", f"{__package__}.workers"]):
        sys.exit(status)


def close() -> None:
    """Does nothing, because the connection never breaks."""


def add_committed(event: str) -> None:
    rows("INSERT INTO app_committed VALUES (%s)", [event])


def add_effect(run: str, event: str) -> None:
    kernel.current().process.memory += LEAK
    rows("INSERT INTO app_effect VALUES (%s, %s)", [run, event])


async def add_effect_async(run: str, event: str) -> None:
    await asyncio.to_thread(add_effect, run, event)


def check_session(event: str) -> None:
    """The database has no sessions, so there is nothing to check."""
