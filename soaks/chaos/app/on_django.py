"""The application's database in a Django project. ``on_sqlalchemy`` has the same names."""

import time

import django
from django.apps import apps
from django.core.management import call_command
from django.db import Error, connection, transaction

from soaks.chaos.history import Trouble, write

from .queues import PLAN, node

if not apps.ready:
    django.setup()

from .models import Committed, Effect

__all__ = ["Error"]

atomic = transaction.atomic


def create_tables() -> None:
    call_command("migrate", run_syncdb=True, verbosity=0)


def command(*words: str) -> None:
    """Runs one of Postroom's commands. Raises SystemExit if it fails."""
    call_command("postroom", *words)


def close() -> None:
    connection.close()


def in_transaction() -> bool:
    return connection.in_atomic_block


def rows(query: str) -> list[tuple]:
    with connection.cursor() as cursor:
        cursor.execute(query)
        return list(cursor.fetchall())


def add_committed(event: str) -> None:
    Committed.objects.create(event=event)


def add_effect(run: str, event: str) -> None:
    Effect.objects.create(run=run, event=event)


def check_session(event: str) -> None:
    """Leaves a setting in the session, and reports one that an earlier event has left."""
    if connection.vendor != "postgresql" or connection.settings_dict["CONN_MAX_AGE"] or node() in PLAN.pooled:
        return
    if rows("SELECT current_setting('lock_timeout'), set_config('lock_timeout', '1h', false)")[0][0] == "1h":
        write(Trouble(time.monotonic(), node(), f"gave {event} the session of an earlier event"))
