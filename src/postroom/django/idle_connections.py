"""Keeps connections between events for all threads of the process, so that an event does not pay for a new one, and
closes those that stay idle. ``persistent_connections`` parks those here that CONN_MAX_AGE asks for.

Without CONN_MAX_AGE, this module reuses connections to PostgreSQL by itself. Django still connects for each event and
closes afterwards, so it sets the time zone and the role, and sends ``connection_created``. Only the driver's
``connect`` is replaced: it returns an idle connection whose session has been reset, if there is one. A connection is
closed whenever it is doubtful that the reset leaves nothing behind.

A time limit can raise between any two bytecodes, so there are no locks here. A connection belongs to the thread that
has removed it from ``_idle``.
"""

import atexit
import os
import re
import time
from abc import ABC, abstractmethod
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final, Protocol

from django.db.backends.base.base import NO_DB_ALIAS
from django.db.backends.signals import connection_created

from postroom.base.databases.drivers import CHECK_CLIENT
from postroom.base.system.threads import new_lock, sleep, start
from postroom.base.system.windows import register_at_fork

MAX_IDLE: Final = 1.5  # less than the five seconds for which DROP DATABASE waits
MAX_IDLE_SPARE: Final = 30.0  # for the latest connection to a database, if CONN_MAX_AGE allows it
MAX_SPARES: Final = 4  # databases that may have such a connection
MAX_AGE: Final = 60.0  # so that new defaults of a role, and new addresses of a server, take effect
PING_AFTER: Final = 0.1  # idle seconds. A connection can break without a sign, as when the server's machine restarts
MAX_UNWANTED: Final = 4  # idle connections to other databases that may stay when a new one is opened

# What DISCARD ALL does not undo: the seed of random(), and that a custom setting such as app.tenant exists.
_SURVIVES_RESET: Final = re.compile(r"""set(?:seed|_config\s*\((?!\s*'\w+')|\s+(?:session\s+|local\s+)?[\w"]+\.)""")


class ReusableConnection(Protocol):
    """A connection of one driver. ``connection`` is the object that Django uses, or has used last."""

    connection: Any

    def reset(self, time_zone: str | None) -> bool:
        """Ends the use of ``connection`` and resets its session. Returns False if it must be closed instead."""

    def reopen(self, ping: bool) -> bool:
        """Prepares ``connection`` for its next use, as if it were new; with ``ping``, after a round trip to the
        server. Returns False if it is broken, or the reset has failed."""

    def fileno(self) -> int: ...

    def close(self) -> None: ...


class ParkedConnection(ABC):
    """A connection that can wait here for an event which asks for the same ``alias`` and ``parameters``."""

    def __init__(self, alias: str, parameters: dict[str, Any]) -> None:
        self.alias = alias
        self.parameters = parameters
        self.process = os.getpid()
        self.since = time.monotonic()

    def may_be_spare(self, now: float) -> bool:
        """Returns whether it may stay for longer than ``MAX_IDLE``."""
        return False

    @abstractmethod
    def close(self) -> None: ...

    @abstractmethod
    def abandon(self) -> None:
        """Gives it up in a forked child, without ending the parent's session."""


def prepare(database: Any) -> None:
    """Makes this Django connection reuse idle connections from now on. Does nothing unless it closes as Django's own
    PostgreSQL backend does, has no pool, and has a CONN_MAX_AGE of 0."""
    if database.vendor != "postgresql" or "Database" in vars(database):
        return
    # A backend that closes in its own way may have a pool.
    has_default_close = type(database)._close.__module__ == "django.db.backends.postgresql.base"
    if (
        has_default_close
        and not database.settings_dict["OPTIONS"].get("pool")
        and database.settings_dict["CONN_MAX_AGE"] == 0
    ):
        driver = _DriverProxy(database.Database, database.alias)
        database.execute_wrappers.insert(0, driver.watch)
        database.Database = driver
        connection_created.connect(close_idle_for_test_runner)


def release(database: Any, succeeded: bool) -> None:
    """Closes this Django connection, resets the driver's connection, and keeps that for a later event, or closes it
    if the reset fails. Leaves the connection open if it cannot be reused: after a failed event or a database error,
    in ``atomic()``, after a fork, or past ``MAX_AGE``."""
    driver = getattr(database, "Database", None)  # a project without DATABASES has a dummy backend
    if not isinstance(driver, _DriverProxy) or (kept := driver.in_use) is None:
        return
    driver.in_use = None
    if (
        not succeeded  # the connection may be the cause, as after a failover
        or kept.reusable.connection is not database.connection
        or database.in_atomic_block
        or database.settings_dict["CONN_MAX_AGE"] != 0
        or database.errors_occurred
        or kept.process != os.getpid()
        or time.monotonic() >= kept.expires
    ):
        return
    try:
        database.connection = None
        database.close()  # a backend such as that of django-tenants forgets what it has set
        reset = kept.reusable.reset(database.timezone_name)
    except BaseException:
        kept.reusable.close()
        database.close()
        raise
    if not reset:
        kept.reusable.close()
        return
    park(kept)


def park(parked: ParkedConnection) -> None:
    """Keeps a connection until it is claimed, or has been idle for too long."""
    parked.since = time.monotonic()
    _idle.append(parked)
    if not _closing.locked():
        try:
            start(_close_when_due, "postroom-idle-connections")
        except RuntimeError:
            close_idle()


def claim_newest[P: ParkedConnection](kind: type[P], parameters: dict[str, Any]) -> P | None:
    """Removes and returns the most recently parked connection of this kind with these parameters, if there is one."""
    for parked in reversed(_idle.copy()):
        if isinstance(parked, kind) and parked.parameters == parameters and _claim(parked):
            return parked
    return None


def make_room(alias: str) -> None:
    """Closes the oldest idle connection of this alias, if there is one."""
    for parked in _idle.copy():
        if parked.alias == alias and _claim(parked):
            parked.close()
            return


def close_idle() -> None:
    """Closes all idle connections of this process."""
    for kept in _idle.copy():
        _close(kept)


class _KeptConnection(ParkedConnection):
    """A connection whose session is reset between events."""

    def __init__(self, reusable: ReusableConnection, alias: str, parameters: dict[str, Any]) -> None:
        super().__init__(alias, parameters)
        self.reusable = reusable
        self.expires = self.since + MAX_AGE

    def close(self) -> None:
        self.reusable.close()

    def abandon(self) -> None:
        """Closes the socket without telling the server. The drivers never end another process's session."""
        with suppress(OSError):
            os.close(self.reusable.fileno())


_idle: list[ParkedConnection] = []
"""The oldest first. The newest is used first, so that those that are not needed expire."""

_closing = new_lock()
"""Held by the thread that closes idle connections. It runs only while there are some."""


class _DriverProxy:
    """Stands for the module psycopg or psycopg2 in one Django connection."""

    def __init__(self, module: Any, alias: str) -> None:
        self.in_use: _KeptConnection | None = None
        self._module = module
        self._alias = alias
        self._refused: dict[str, Any] | None = None  # the latest parameters whose connection cannot be reused

    def __getattr__(self, name: str) -> Any:
        return getattr(self._module, name)

    def connect(self, *arguments: Any, **parameters: Any) -> Any:
        self.in_use = None
        if arguments or parameters == self._refused:
            return self._module.connect(*arguments, **parameters)
        kept = _take(self._alias, parameters)
        if kept is None:
            connection = self._module.connect(**parameters)
            reusable = _reusable(self._module, connection)
            if reusable is None:
                self._refused = parameters
                return connection
            kept = _KeptConnection(reusable, self._alias, parameters)
        self.in_use = kept
        return kept.reusable.connection

    def watch(self, execute: Callable[..., Any], sql: object, *arguments: Any) -> Any:
        """Executes a statement, and excludes the connection from reuse if the statement's effect would outlast the
        reset. This is one of Django's ``execute_wrappers``."""
        if self.in_use is not None and _SURVIVES_RESET.search(str(sql).lower()):
            self.in_use = None
        return execute(sql, *arguments)


def _take(alias: str, parameters: dict[str, Any]) -> _KeptConnection | None:
    """Claims and reopens the newest idle connection with these parameters. Returns None if it is broken, or if there
    is none; in the latter case it closes an outdated or surplus one to make room."""
    kept = claim_newest(_KeptConnection, parameters)
    if kept is None:
        idle = [parked for parked in _idle.copy() if isinstance(parked, _KeptConnection)]
        # The parameters of an alias change with a tenant or a password.
        outdated = [parked for parked in idle if parked.alias == alias and parked.parameters != parameters]
        if outdated:
            _close(outdated[0])
        elif len(idle) > MAX_UNWANTED:
            _close(idle[0])
        return None
    works = False
    try:
        works = kept.reusable.reopen(ping=time.monotonic() - kept.since > PING_AFTER)
    finally:
        if not works:
            kept.reusable.close()
    return kept if works else None


def _reusable(module: Any, connection: Any) -> ReusableConnection | None:
    """Wraps a new connection of the driver ``module`` as a ``ReusableConnection``. Returns None for an unknown driver
    or class, and for a connection to a pooler such as PgBouncer, where a reset might reach the session of another
    client."""
    if module.__name__ == "psycopg":
        from .reusable_psycopg import reusable
    elif module.__name__ == "psycopg2":
        from .reusable_psycopg2 import reusable
    else:
        return None
    try:
        wrapper = reusable(connection)
        return wrapper if wrapper is not None and _is_direct(connection) else None
    except BaseException:
        connection.close()
        raise


def _is_direct(connection: Any) -> bool:
    """Returns whether the connection leads straight to PostgreSQL. A pooler shows itself by reporting a process id
    that is not the server's. A direct connection runs ``CHECK_CLIENT`` in the same round trip."""
    was_autocommit = connection.autocommit
    connection.autocommit = True
    with connection.cursor() as cursor:
        cursor.execute(f"SELECT ({CHECK_CLIENT}) WHERE pg_catalog.pg_backend_pid() = {connection.info.backend_pid:d}")
        direct = cursor.fetchone() is not None
    connection.autocommit = was_autocommit
    return direct


def _claim(kept: ParkedConnection) -> bool:
    try:
        _idle.remove(kept)
    except ValueError:  # another thread was faster
        return False
    return True


def _close(kept: ParkedConnection) -> None:
    if _claim(kept):
        kept.close()


def _close_when_due() -> None:
    """Closes connections that stay idle, until there are none. It waits before its first look, because a busy worker
    has already taken its connection again, and would otherwise start a thread for each event."""
    while _closing.acquire(blocking=False):  # or another thread does it already
        try:
            sleep(0.5)
            _close_unneeded()
        finally:
            _closing.release()
        if not _idle:
            return


def _close_unneeded() -> None:
    """Closes the connections that have been idle for ``MAX_IDLE``, except for one spare for each database."""
    now = time.monotonic()
    with_spare: set[str] = set()
    for kept in reversed(_idle.copy()):
        if kept.alias not in with_spare and len(with_spare) < MAX_SPARES and kept.may_be_spare(now):
            with_spare.add(kept.alias)
        elif now - kept.since >= MAX_IDLE:
            _close(kept)


def close_idle_for_test_runner(connection: Any, **kwargs: Any) -> None:
    if connection.alias == NO_DB_ALIAS:  # a test runner copies or deletes a database, so nobody may be connected
        close_idle()


def _after_fork_in_child() -> None:
    """Abandons the idle connections that a fork has inherited, and replaces the lock."""
    global _closing
    _closing = new_lock()
    while _idle:
        _idle.pop().abandon()


register_at_fork(after_in_child=_after_fork_in_child)
atexit.register(close_idle)
