"""Undoes what an event has changed on a ``DatabaseWrapper`` of Django, which lives as long as its thread.

The wrapper is restored instead of replaced, so that it keeps what the application has put there at its start, what it
has learned about the server, and a connection that stays on its thread."""

import functools
from collections.abc import Callable
from itertools import filterfalse
from operator import is_
from typing import Any, Final

from django.db.backends.dummy.base import DatabaseWrapper
from django.utils.functional import cached_property

from postroom.base.databases.session_settings import changes_session

_CONNECTION_ATTRIBUTES: Final = frozenset(
    vars(DatabaseWrapper({})).keys() - {"settings_dict", "force_debug_cursor"}
    | {"_named_cursor_idx", "search_path_set_schemas"}  # of the PostgreSQL backend, and of django-tenants
    | {"connect"}  # replaced during an event
)
"""The attributes in which a wrapper tracks its connection. They are not restored."""

_MISSING: Final = object()


class WrapperState:
    """The attributes and ``execute_wrappers`` that ``database`` had before an event. What connecting adds to them, as
    a receiver of ``connection_created`` may, is no change by the event.

    During the event, ``around_connect`` is called instead of the wrapper's ``connect``, which is its argument."""

    def __init__(self, database: Any, around_connect: Callable[[Callable[[], None]], None] | None = None) -> None:
        self.database = database
        self._attributes = attributes = vars(database)
        self._own_connect = attributes.get("connect")  # Django's test cases replace it to forbid a database
        self._size = len(attributes) + ("connect" not in attributes)
        self._saved = {
            name: attributes[name] for name in filterfalse(_CONNECTION_ATTRIBUTES.__contains__, attributes)
        }
        self._wrappers = database.execute_wrappers.copy()
        self._is_connecting = False
        if _reuses_sessions(database):
            database.execute_wrappers.insert(0, self._watch)
        connect = database.connect if around_connect is None else functools.partial(around_connect, database.connect)
        # This comes last, because a time limit may interrupt the constructor.
        database.connect = functools.partial(self._connect, connect)

    def restore(self, close: Callable[[], None]) -> None:
        """Restores the wrapper. If one of its attributes has changed, this calls ``close``, because the attribute may
        describe the connection's session. The tenant of django-tenants is selected again without that."""
        database = self.database
        saved = self._saved
        database.execute_wrappers[:] = self._wrappers
        changed = self._changes()
        if "include_public_schema" in saved and changed.keys() & {"tenant", "include_public_schema"}:
            database.set_tenant(saved["tenant"], saved["include_public_schema"])  # it also clears the content types
            changed = self._changes()
        if changed:
            close()
            for name in changed:
                _put(self._attributes, name, saved.get(name, _MISSING))
            close()  # a backend that remembers what it has set in the session forgets it here
        _put(self._attributes, "connect", self._own_connect or _MISSING)

    def _connect(self, connect: Callable[[], None]) -> None:
        database = self.database
        changes = self._changes()
        wrappers = database.execute_wrappers.copy()
        self._is_connecting = True
        try:
            connect()
        finally:
            self._is_connecting = False
        for name, value in self._changes().items():
            if name not in changes or changes[name] is not value:
                _put(self._saved, name, value)
        if database.execute_wrappers != wrappers:
            self._wrappers = [
                wrapper
                for wrapper in database.execute_wrappers
                if wrapper in self._wrappers or wrapper not in wrappers
            ]

    def _watch(self, execute: Callable[..., Any], sql: object, *arguments: Any) -> Any:
        """Executes a statement. If that changes a setting of the session, it replaces the wrapper's ``close`` by one
        that ends the session, which ``restore`` then calls. This is one of Django's ``execute_wrappers``."""
        # django-tenants sets its search path by itself, before each use of the connection.
        is_tenants_own = "include_public_schema" in self._saved and str(sql).startswith("SET search_path")
        if not self._is_connecting and not is_tenants_own and changes_session(str(sql)):
            self.database.close = functools.partial(_end_session, self.database)
        return execute(sql, *arguments)

    def _changes(self) -> dict[str, object]:
        """Returns the attributes that were set, replaced or deleted, except for cached properties."""
        attributes = self._attributes
        saved = self._saved
        if len(attributes) == self._size and all(map(is_, map(attributes.get, saved), saved.values(), strict=False)):
            return {}  # the usual case, which this finds faster
        return {
            name: attributes.get(name, _MISSING)
            for name in attributes.keys() - _CONNECTION_ATTRIBUTES | saved.keys()
            if attributes.get(name, _MISSING) is not saved.get(name, _MISSING)
            and not isinstance(getattr(type(self.database), name, None), (cached_property, functools.cached_property))
        }


def _reuses_sessions(database: Any) -> bool:
    settings = database.settings_dict
    is_kept = settings["CONN_MAX_AGE"] != 0 or bool(settings["OPTIONS"].get("pool"))
    return is_kept and database.vendor in ("postgresql", "mysql")


def _end_session(database: Any) -> None:
    """Closes the wrapper's connection, even if it belongs to a pool."""
    if hasattr(database.connection, "_expire_at"):
        database.connection._expire_at = 0.0  # psycopg's pool would log a warning for one that is returned closed.
    type(database).close(database)


def _put(attributes: dict[str, Any], name: str, value: object) -> None:
    if value is _MISSING:
        attributes.pop(name, None)
    else:
        attributes[name] = value
