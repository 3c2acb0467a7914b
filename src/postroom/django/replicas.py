"""Lets a job read the rows that were committed with it, although the project's routers send reads to a replica.

A job's reads go to the primary until the replica has what the primary had at the first of them. PostgreSQL's own
replicas report how far they are. Any other gets ``ASSUMED_LAG``.
"""

import time
from collections.abc import Iterator
from contextlib import nullcontext, suppress
from contextvars import ContextVar
from functools import cache
from typing import Any, Final

from django.core.exceptions import SynchronousOnlyOperation
from django.db import Error, connections, router, transaction
from django.db.models import Model
from django.db.utils import ConnectionRouter

from postroom.base.system.contexts import uninherited
from postroom.base.wire.event import Event
from postroom.extend import ConsumeMiddleware, Handler

ASSUMED_LAG: Final = 10.0
"""Seconds after which a replica that cannot report its position counts as up to date."""
CHECK_INTERVAL: Final = 0.1
"""The least seconds between two questions of one attempt to a replica."""

_replicas: ContextVar[dict[tuple[str, str], _Replica] | None] = uninherited("postroom_replicas", default=None)
"""What the running attempt knows of each replica, by its alias and that of its primary."""


class CurrentReads(ConsumeMiddleware):
    """Routes the reads of each attempt, if the project has routers."""

    def __init__(self) -> None:
        super().__init__(_routing)

    def wrap(self, queue: str, handler: Handler) -> Handler:
        return super().wrap(queue, handler) if router.routers else handler


def _routing(queue: str, events: tuple[Event, ...]) -> Iterator[None]:
    routers = router.routers  # Django replaces this list when a test overrides the setting.
    if routers and not isinstance(routers[0], _FirstRouter):
        router.routers = [_FirstRouter(routers), *routers]
    token = _replicas.set({})
    try:
        yield
    finally:
        with suppress(ValueError):  # A generator that was interrupted is deleted in another context.
            _replicas.reset(token)


class _FirstRouter:
    """Asks the project's routers, and overrules them while their replica is behind."""

    def __init__(self, routers: list[Any]) -> None:
        self._project = ConnectionRouter(routers)

    def db_for_read(self, model: type[Model], **hints: Any) -> str | None:
        replicas = _replicas.get()
        if replicas is None:
            return None
        alias = self._project.db_for_read(model, **hints)
        try:
            primary = self._project.db_for_write(model, **hints)
            if primary == alias or not self._has_table(primary, model):
                return alias
        except Exception:  # noqa: BLE001 - a router may forbid writes to a model, which then has no primary
            return alias
        replica = replicas.setdefault((alias, primary), _Replica(alias, primary))
        return alias if replica.has_caught_up() else primary

    def _has_table(self, alias: str, model: type[Model]) -> bool:
        """Returns False for a model that is only read, from a database that is no replica of ``alias``."""
        is_migrated = model._meta.managed and self._project.allow_migrate_model(alias, model)
        return is_migrated or model._meta.db_table in _tables(alias)


@cache
def _tables(alias: str) -> frozenset[str]:
    return frozenset(connections[alias].introspection.table_names(include_views=True))


class _Replica:
    """A replica, as one attempt sees it."""

    def __init__(self, alias: str, primary: str) -> None:
        self._alias = alias
        self._primary = primary
        self._first_read = self._next_check = time.monotonic()
        self._needed_position: int | None = None
        self._has_caught_up = False

    def has_caught_up(self) -> bool:
        now = time.monotonic()
        if self._has_caught_up or now < self._next_check:
            return self._has_caught_up
        self._next_check = now + CHECK_INTERVAL
        with suppress(SynchronousOnlyOperation):  # An event loop asks, and cannot query.
            self._needed_position = self._needed_position or _position(self._primary, "pg_current_wal_lsn")
            position = _position(self._alias, "pg_last_wal_replay_lsn")
            if position is None or self._needed_position is None:
                self._next_check = self._first_read + ASSUMED_LAG
                self._has_caught_up = now >= self._next_check
            else:
                self._has_caught_up = position >= self._needed_position
        return self._has_caught_up


def _position(alias: str, function: str) -> int | None:
    """Returns the position in PostgreSQL's log that the function reports, or None if the database has none."""
    database = connections[alias]
    if database.vendor != "postgresql":
        return None
    # A server that refuses the function must not break the job's transaction.
    savepoint = transaction.atomic(alias) if database.in_atomic_block else nullcontext()
    with suppress(Error), savepoint, database.cursor() as cursor:
        cursor.execute(f"SELECT ({function}() - '0/0')::bigint")
        position: int | None = cursor.fetchone()[0]
        return position
    return None
