"""The system checks that query a database. ``checks.py`` registers them."""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any

from django.apps import apps
from django.core.checks import CheckMessage, Warning
from django.db import connections, router

from postroom.base.formatting import describe_duration
from postroom.base.policy.checks import is_unrelayed
from postroom.base.text.shell import shell_command
from postroom.extend import OutboxSource
from postroom.operate.events.outbox import read_outbox

from . import manage
from .outbox import databases, is_missing, on_this_connection


def check_databases(aliases: Sequence[str]) -> list[CheckMessage]:
    """Reports missing tables, and an outbox without a relay."""
    messages: list[CheckMessage] = []
    for alias in aliases:
        with _left_closed(connections[alias]):
            messages += _check_tables(alias)
    return messages


@contextmanager
def _left_closed(connection: Any) -> Iterator[None]:
    """Closes the connection and its PostgreSQL pool after the block, if the pool was closed before.
    ``test --parallel`` forks after the checks, and its processes would share the pool's sockets."""
    pool = getattr(connection, "pool", None)
    opens_pool = connection.vendor == "postgresql" and pool is not None and pool.closed
    try:
        yield
    finally:
        if opens_pool:
            connection.close()
            connection.close_pool()


def _check_tables(alias: str) -> Iterator[CheckMessage]:
    postroom_apps = (app for app in apps.get_app_configs() if app.name.startswith("postroom."))
    models = (model for app in postroom_apps for model in app.get_models())
    needed_tables = {model._meta.db_table for model in models if router.allow_migrate_model(alias, model)}
    existing_tables = [] if is_missing(alias) else connections[alias].introspection.table_names()
    missing = sorted(needed_tables.difference(existing_tables))
    if "postroom_outbox" in existing_tables:
        yield from _check_relay(alias)
    if missing and manage.words()[1:2] != ["migrate"]:
        # Not an error: that would keep `migrate` from creating them.
        example = ", such as enqueueing in its transactions" if "postroom_outbox" in missing else ""
        yield Warning(
            f"Database {alias!r} has no {', '.join(missing)}: everything that needs them fails{example}.",
            hint=f"{shell_command(t'manage.py migrate --database {alias}')}; "
            "or a router's allow_migrate, if it needs none.",
            id="postroom.W002",
        )


def _check_relay(alias: str) -> Iterator[CheckMessage]:
    used = {source.name: source.used for source in databases()}
    if alias not in used:
        return
    outbox = read_outbox(OutboxSource(alias, lambda: on_this_connection(alias), used=used[alias]))
    if outbox is not None and is_unrelayed(outbox.age(), outbox.relays):
        waiting = sum(backlog.depth for backlog in outbox.waiting.values())
        yield Warning(
            f"{waiting:,} {'job waits' if waiting == 1 else 'jobs wait'} in the outbox of {alias!r}, the oldest "
            f"for {describe_duration(outbox.age() or 0)}, and no relay runs.",
            hint="Run `manage.py postroom worker`: it forwards the jobs that exited processes left behind.",
            id="postroom.W003",
        )
