"""Shares the connections that CONN_MAX_AGE keeps open among the threads of a process.

Django leaves such a connection on its thread, so each thread that has ever run a query would hold one. Here an event
takes a connection from ``idle_connections`` at its first query, and parks it there at its end. As in Django, the
session is not reset, so this also works behind a pooler, and ``connection_created`` is sent once for each session.

A connection that was opened outside an event, as in the ``start`` of a handler class, stays on its thread. So does
one to SQLite, which costs no server anything, and one of a backend with a pool.
"""

import os
import weakref
from collections.abc import Callable
from contextlib import suppress
from functools import cache
from typing import Any, Final

from django.db.backends.signals import connection_created

from . import idle_connections

VENDORS: Final = ("postgresql", "mysql")

_SETTINGS: Final = ("ENGINE", "NAME", "USER", "HOST", "PORT", "AUTOCOMMIT")
"""The settings that must be equal for a connection to be reused, beside ``OPTIONS`` and the time zone."""

_have_connected: Final[weakref.WeakSet[Any]] = weakref.WeakSet()
"""The wrappers that have opened a connection of their own. Only these take another one's, because Django and the
receivers of ``connection_created`` also set up the wrapper when it connects."""

_inherited: Final[list[Any]] = []
"""The connections of the parent process. mysqlclient would end their sessions if they became garbage."""


def applies_to(database: Any) -> bool:
    """Returns whether the connections of this Django wrapper are persistent and can be parked."""
    return (
        database.settings_dict["CONN_MAX_AGE"] != 0
        and database.vendor in VENDORS
        and not database.settings_dict["OPTIONS"].get("pool")
        and _is_djangos(database.__class__, "_close")  # a backend that closes in its own way may have a pool
    )


class ConnectionLoan:
    """One event's use of a persistent connection on the wrapper ``database``.

    ``adopt`` is called when a parked connection has been attached to the wrapper. It closes one that is unusable."""

    def __init__(self, database: Any, adopt: Callable[[Any], None]) -> None:
        self._database = database
        self._adopt = adopt
        self._persistent: _PersistentConnection | None = None
        self._commit_hooks = database.run_on_commit
        # A backend that connects in its own way may choose the database by something other than its settings.
        self._is_shared = _is_djangos(database.__class__, "connect", "get_connection_params", "get_new_connection")

    def begin(self) -> None:
        """Gives a backend whose connections are not shared its own one back, because it may look at that."""
        if not self._is_shared and self._database.connection is None:
            self._take(self._parameters())

    def connect(self, connect: Callable[[], None]) -> None:
        """Takes the place of the wrapper's ``connect``, which it calls unless it can take a parked connection."""
        database = self._database
        parameters = self._parameters()
        if self._is_shared:
            if self._may_take() and self._take(parameters):
                return
            idle_connections.make_room(database.alias)
        connection_created.connect(idle_connections.close_idle_for_test_runner)
        connect()
        self._persistent = _PersistentConnection(database, parameters)
        _have_connected.add(database)

    def end(self) -> None:
        """Parks the connection, if the event has taken or opened it and it is still open. It must be clean."""
        database = self._database
        persistent = self._persistent
        if persistent is None or persistent.connection is not database.connection:
            return
        if persistent.process != os.getpid():
            return
        persistent.close_at = database.close_at
        database.connection = None
        database.close()  # a backend such as that of django-tenants forgets what it has set
        idle_connections.park(persistent)

    def _may_take(self) -> bool:
        """An event that has called ``close`` expects a new session. That call replaces the list of commit hooks, even
        if the wrapper has no connection."""
        database = self._database
        has_closed = database.run_on_commit is not self._commit_hooks
        return database.connection is None and not has_closed and database in _have_connected

    def _take(self, parameters: dict[str, Any]) -> bool:
        """Attaches the most recently parked connection to the wrapper. Returns False if there is no usable one."""
        database = self._database
        self._persistent = persistent = idle_connections.claim_newest(_PersistentConnection, parameters)
        if persistent is None:
            return False
        database.autocommit = database.settings_dict["AUTOCOMMIT"]
        database.close_at = persistent.close_at
        database.health_check_enabled = database.settings_dict["CONN_HEALTH_CHECKS"]
        database.needs_rollback = database.closed_in_transaction = database.errors_occurred = False
        database.connection = persistent.connection
        self._adopt(database)
        if self._is_shared:  # a query is about to run, and Django has already passed its own check
            database.close_if_health_check_failed()
        return database.connection is not None

    def _parameters(self) -> dict[str, Any]:
        database = self._database
        settings = self._database.settings_dict
        parameters = {name: settings[name] for name in _SETTINGS}
        parameters["OPTIONS"] = settings["OPTIONS"].copy()
        parameters["TIME_ZONE"] = database.timezone_name
        parameters["owner"] = database.alias if self._is_shared else database
        return parameters


class _PersistentConnection(idle_connections.ParkedConnection):
    """A driver's connection, with the monotonic time at which CONN_MAX_AGE ends it."""

    def __init__(self, database: Any, parameters: dict[str, Any]) -> None:
        super().__init__(database.alias, parameters)
        self.connection = database.connection
        self.close_at: float | None = database.close_at
        self._error = database.Database.Error

    def may_be_spare(self, now: float) -> bool:
        is_obsolete = self.close_at is not None and now >= self.close_at
        return not is_obsolete and now - self.since < idle_connections.MAX_IDLE_SPARE

    def close(self) -> None:
        with suppress(self._error):
            self.connection.close()

    def abandon(self) -> None:
        _inherited.append(self.connection)


@cache
def _is_djangos(backend: type, *methods: str) -> bool:
    """Returns whether no class outside Django defines one of these methods for the backend."""
    foreign_bases = [base for base in backend.__mro__ if not base.__module__.startswith("django.")]
    return not any(name in vars(base) for base in foreign_bases for name in methods)
