"""Chooses the database for a bundled app's reads, transactions and ``once=True``, by asking the project's routers."""

from collections.abc import Iterator
from contextlib import contextmanager, nullcontext

from django.apps import apps
from django.db import DEFAULT_DB_ALIAS, connections, router, transaction
from django.db.models import Manager, Model, QuerySet


def on_primary[M: Model](rows: Manager[M] | QuerySet[M]) -> QuerySet[M]:
    """Returns the rows as a queryset on the database that they are written to. Use it for each read that a decision
    depends on, because a replica may lag, and never sees the open transaction."""
    if not router.routers:
        return rows.all()  # A manager of the project may have chosen its database itself.
    return rows.using(router.db_for_write(rows.model))


@contextmanager
def atomic_for(model: type[Model]) -> Iterator[None]:
    """Runs the block in a transaction on the model's database. Jobs that it enqueues start after the commit.

    If the outbox is in another database, a second transaction holds the jobs, and commits last."""
    alias = router.db_for_write(model)
    outbox_alias = postroom_database()
    # Inside a caller's transaction on the model's database alone, the second one would commit too early.
    would_commit_first = connections[alias].in_atomic_block and not connections[outbox_alias].in_atomic_block
    needs_second = outbox_alias != alias and not would_commit_first
    with transaction.atomic(outbox_alias) if needs_second else nullcontext(), transaction.atomic(alias):
        yield


def postroom_database() -> str:
    """Returns the alias of the database to which the routers send writes to the inbox and the outbox. Returns the
    default alias if the routers fail, or do not allow these tables there."""
    if not router.routers:
        return DEFAULT_DB_ALIAS
    inbox = apps.get_model("postroom", "inbox")
    try:
        alias = router.db_for_write(inbox)
        return alias if router.allow_migrate_model(alias, inbox) else DEFAULT_DB_ALIAS
    except Exception:  # noqa: BLE001 - the project's router may need a tenant, and there is none at import
        return DEFAULT_DB_ALIAS
