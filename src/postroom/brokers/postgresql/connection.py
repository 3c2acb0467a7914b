"""A connection to the PostgreSQL server, with the settings and deadlines that the broker needs."""

import math
import os
import select
import time
import weakref
from collections.abc import Collection, Generator, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any, Final

import psycopg
from msgspec import Struct
from psycopg.pq import TransactionStatus

from . import arrays
from .login import Credentials
from .round_trip import PendingResult, PreparedStatements, RoundTrip, Statement

SETUP_TIMEOUT: Final = 10.0
"""Seconds that the server may take for the setup queries of a new connection."""

IMPATIENT: Final = "set_config('lock_timeout', '100ms', true)"
"""SQL that makes the current transaction fail with LockNotAvailable instead of waiting long for a lock. Unlike SKIP
LOCKED, it costs nothing for each row."""

_SETTINGS: Final = {
    # These override the defaults of the role or database: limits for web requests must not apply to us. But
    # default_transaction_read_only stays as it is: operators fence a database with it before they move it.
    "default_transaction_isolation": "read committed",
    "statement_timeout": "0",
    # The server goes on waiting for a lock after its client has given up, and such sessions would pile up.
    "lock_timeout": "60s",
    "idle_in_transaction_session_timeout": "0",
    "idle_session_timeout": "0",
    "transaction_timeout": "0",
    # The server releases the locks of a client that has vanished within half a minute, and not after two hours.
    "tcp_keepalives_idle": "10",
    "tcp_keepalives_interval": "5",
    "tcp_keepalives_count": "3",
    # The planner knows a queue's table as it was when last analysed: empty, or full. It would read all of it.
    "enable_seqscan": "off",
    "enable_bitmapscan": "off",
    "enable_hashjoin": "off",
    "enable_mergejoin": "off",
    "enable_sort": "off",
    "plan_cache_mode": "force_generic_plan",
    "jit": "off",
}

_VALUES: Final = ", ".join(f"('{name}', '{value}')" for name, value in _SETTINGS.items())
# Behind a pooler this begins each transaction, so it returns no rows: some hosts charge for each byte that they send.
_SET: Final = f"""
SELECT FROM (
    SELECT set_config(name, value, $1) FROM (VALUES {_VALUES}) AS wanted (name, value)
    WHERE current_setting(name, true) IS NOT NULL
    UNION ALL
    SELECT set_config('synchronous_commit', 'on', $1) WHERE current_setting('synchronous_commit') = 'off'
) applied (value) HAVING count(value) < 0
"""  # noqa: S608

_BEGIN: Final = ("BEGIN ISOLATION LEVEL READ COMMITTED", ()), (_SET, (True,))
_SET_ROLE: Final = "SELECT set_config('role', $1, $2)"


class Server(Struct, frozen=True):
    """The server and schema that store the queues. ``shown`` is the URL without its password, for messages. ``role``
    is assumed after logging in. ``environment`` is the setting of that name."""

    conninfo: str
    schema: str
    shown: str
    login: Credentials
    role: str | None = None
    environment: str | None = None

    def __repr__(self) -> str:
        return f"Server({self.shown})"


class _DeadlineConnection(psycopg.Connection[Any]):
    """A psycopg connection that stops waiting for the server at ``deadline``, by ``time.monotonic``."""

    deadline = math.inf

    def wait[T](self, gen: Generator[Any, Any, T], *args: Any, **kwargs: Any) -> T:
        return super().wait(gen if self.deadline == math.inf else self._in_time(gen), *args, **kwargs)

    def _in_time[T](self, steps: Generator[Any, Any, T]) -> Generator[Any, Any, T]:
        try:
            wanted = next(steps)
            while True:
                ready = yield wanted
                if not ready and time.monotonic() >= self.deadline:  # each wait ends after 0.1 s
                    raise psycopg.OperationalError("the server does not answer")
                wanted = steps.send(ready)
        except StopIteration as end:
            result: T = end.value
            return result


class PostgreSQLConnection:
    """One connection, for one thread at a time. Its methods raise psycopg.Error."""

    def __init__(self, server: Server, name: str = "postroom") -> None:
        """Connects, and applies the session settings and the role unless a pooler is in between. ``pg_stat_activity``
        shows ``name``, unless the URL has an ``application_name``."""
        self.server = server
        self._connection = server.login.connect(
            partial(_DeadlineConnection.connect, server.conninfo, fallback_application_name=name, autocommit=True)
        )
        # Behind a pooler a role must end with the transaction, or other clients would inherit it.
        self._begin = (*_BEGIN, (_SET_ROLE, (server.role, True))) if server.role else _BEGIN
        self._connection.adapters.register_dumper(arrays.Array, arrays.ArrayDumper)
        self._statements = PreparedStatements(self._connection)
        notified: list[str] = []
        self._notified = notified
        self._connection.add_notify_handler(lambda notification: notified.append(notification.payload))
        self._connection.deadline = time.monotonic() + SETUP_TIMEOUT
        try:
            ((process,),) = self._connection.execute("SELECT pg_backend_pid()").fetchall()
            self.direct = process == self._connection.info.backend_pid
            """False behind a pooler such as PgBouncer, which may give each transaction another server connection."""
            if self.direct:
                self.execute(_SET, (False,))
                if server.role:
                    self.execute(_SET_ROLE, (server.role, False))
            self._connection.deadline = math.inf
        except BaseException:
            self._connection.close()
            raise
        _open.add(self)

    def fileno(self) -> int:
        return self._connection.fileno()

    @property
    def usable(self) -> bool:
        """Whether the connection is open. Reads pending input first, to detect a server that has shut down."""
        poll = select.poll()
        if not self._connection.closed:
            poll.register(self._connection, select.POLLIN)
        # The end of the stream follows the server's final message, so one read is not enough.
        while not self._connection.closed and poll.poll(0):
            try:
                self._connection.pgconn.consume_input()
            except psycopg.OperationalError:
                self._connection.close()
        return not self._connection.closed

    def give_up_at(self, deadline: float) -> None:
        """Sets the deadline, by ``time.monotonic``, after which waiting for the server raises an error. Close the
        connection after such an error."""
        self._connection.deadline = deadline

    def execute(self, statement: str, values: Sequence[Any] = ()) -> list[tuple[Any, ...]]:
        """Runs one statement in its own transaction, and returns its rows."""
        return self._execute_alone(statement, values).fetchall()

    def change(self, statement: str, *values: Any) -> int:
        """Runs one statement in its own transaction, and returns how many rows it has changed."""
        return self._execute_alone(statement, values).rowcount

    def maintain(self, statement: str) -> None:
        """Runs a statement that cannot be in a transaction, such as VACUUM."""
        self._connection.execute(statement.encode(), prepare=False)

    def _execute_alone(self, statement: str, values: Sequence[Any]) -> PendingResult:
        with self.round_trip() as trip:
            return trip.execute(statement, values)

    @contextmanager
    def round_trip(self) -> Iterator[RoundTrip]:
        """Yields a pipeline of statements. Leaving the block commits them, waits for their results, and raises the
        first error. If the block raises in the middle of a transaction, the connection is closed instead."""
        trip = RoundTrip(self._statements, self.server.schema, () if self.direct else self._begin)
        try:
            yield trip
        except BaseException:
            with suppress(psycopg.Error):
                trip.abandon()
            raise
        else:
            trip.end()
        finally:
            if self.usable and self._connection.info.transaction_status != TransactionStatus.IDLE:
                self._connection.rollback()

    def notify(self, *payloads: str) -> None:
        """Wakes consumers with a NOTIFY for each payload. These have a transaction of their own, because they take
        a lock that all commits share. A payload is one of:

        - the result of ``lanes.notification``, or a queue's name, which wakes all consumers of the queue
        - ``QUEUE#lines``, which makes the queue's consumers look at its lines
        - ``due SECONDS``, which makes the leader check for delayed events then
        - ``#question SESSION`` and ``#subscribers QUEUE`` (see ``lanes``)
        - an empty string, which makes all consumers poll for changes"""
        with suppress(psycopg.Error):  # consumers also poll
            self.execute(*self.notifying(payloads))

    def notifying(self, payloads: Collection[str]) -> Statement:
        """Returns the statement that ``notify`` runs."""
        if len(payloads) == 1:
            return "SELECT pg_notify($1, $2)", (self.server.schema, *payloads)
        return "SELECT pg_notify($1, unnest($2::text[]))", (self.server.schema, arrays.texts(sorted(payloads)))

    def notifications(self) -> list[str]:
        """Returns the payloads of the notifications that have arrived, without blocking."""
        pgconn = self._connection.pgconn
        pgconn.consume_input()
        while (notification := pgconn.notifies()) is not None:
            self._notified.append(notification.extra.decode())
        notified = list(self._notified)
        self._notified.clear()
        return notified

    def close(self) -> None:
        self._connection.close()

    def leave(self) -> None:
        """Closes the socket in a forked child, without telling the server. Otherwise the server would not notice the
        parent's death while the child lives."""
        if not self._connection.closed:  # ``usable`` would read what the server has sent to the parent
            os.close(self.fileno())


_open: weakref.WeakSet[PostgreSQLConnection] = weakref.WeakSet()


def _after_fork_in_child() -> None:
    for connection in list(_open):
        with suppress(OSError, psycopg.Error):
            connection.leave()
    _open.clear()


os.register_at_fork(after_in_child=_after_fork_in_child)
