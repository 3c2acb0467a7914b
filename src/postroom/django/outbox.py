"""Publishes as part of a transaction: until the commit, the event is a row of the outbox.

A read-only transaction, as on a replica, cannot store an event, so the event joins another open transaction. Without
one, it is published when the ``atomic()`` block exits without a rollback, or at once if the routers allow no tables
in that database. Such a transaction is recognised by the server's ``read_only`` on MySQL and MariaDB, and by
``mode=ro`` or ``query_only`` on SQLite. In other cases the caller must choose with ``using``.
"""

import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import cache, partial
from pathlib import Path
from typing import Any

from django.apps import apps
from django.db import DEFAULT_DB_ALIAS, DatabaseError, connections, router

from postroom.base.databases.connections import ConnectionTarget, row_count, set_for_now
from postroom.base.databases.dialect import Dialect
from postroom.base.databases.tables import MissingTables
from postroom.base.wire.message import Message
from postroom.base.wire.states import CancelOutcome
from postroom.errors import OutboxError, PostroomError
from postroom.extend import (
    OutboxDatabase,
    QueueOperation,
    Source,
    Transaction,
    Uncommitted,
    current,
    relay_of_process,
)

from . import database_broker
from .read_only import is_read_only

VENDORS = ("postgresql", "mysql", "sqlite")


def databases() -> list[Source]:
    """Returns the project's databases that have an outbox, according to its routers."""
    return [
        Source(alias, partial(opened, alias), not _is_broker(alias), f"manage.py migrate --database {alias}")
        for alias in connections
        if connections[alias].vendor in VENDORS and _may_have_outbox(alias)
    ]


def _is_broker(alias: str) -> bool:
    """Returns whether the setting ``BROKER`` names this database, by its alias or by its URL. It does not connect."""
    if (of_broker := database_broker.alias()) is not None:
        return alias == of_broker
    its = connections[alias].settings_dict
    broker = current().transactions() if connections[alias].vendor == "postgresql" else None
    port = str(its["PORT"] or 5432)
    return (
        broker is not None
        and port.isdigit()
        and broker.is_at(ConnectionTarget(its["HOST"] or "/", int(port), its["NAME"]))
    )


def _may_have_outbox(alias: str) -> bool:
    return bool(router.allow_migrate_model(alias, apps.get_model("postroom", "outbox")))


def publish_in_transaction(queue: str, messages: Sequence[Message], delay: float, using: str | None) -> None:
    """Publishes the messages as part of this thread's transaction: into the broker if that is in the same database,
    and otherwise into the outbox, from which a background thread publishes them after the commit. Without a
    transaction, it publishes at once, after the events that were committed for the queue before. Every publish in
    Django comes here.

    If transactions are open on several databases, it uses that of ``using``, else that of ``default``, else the
    first. One that cannot write is passed over. Raises OutboxError if the database has no outbox."""
    _carry_out(QueueOperation.publication(queue, messages, delay), using)


def cancel_in_transaction(queue: str, event_id: str, running: bool) -> CancelOutcome:
    """Cancels an event at once, or in a transaction at the commit."""
    outcome = _carry_out(QueueOperation.cancellation(queue, event_id, running), None)
    return CancelOutcome.DEFERRED if outcome is None else outcome


def _carry_out(operation: QueueOperation, using: str | None) -> CancelOutcome | None:
    database_broker.follow()
    alias = _alias_in_transaction(using)
    if alias is not None:
        operation.join(partial(_write, alias, operation))
    elif (read_only := _read_only_for_now(using)) is not None:
        _on_commit(read_only, partial(_run_at_once, operation), operation.uncommitted())
    else:
        return _run_at_once(operation)
    return None


def _run_at_once(operation: QueueOperation) -> CancelOutcome | None:
    _put_committed(operation.queue)
    return operation.run()


def _alias_in_transaction(using: str | None) -> str | None:
    """Returns the alias of the transaction that an event joins. None if no open transaction can write."""
    return next((each.alias for each in _with_transactions(using) if _may_write(each)), None)


def _read_only_for_now(using: str | None) -> Any:
    """Returns a connection in ``atomic()``, other than a test's, whose database may have an outbox, or None. Call it
    when no open transaction can write. The database may then be a primary that is fenced or has failed over, where a
    write will roll the transaction back, so an event has to wait for the commit."""
    in_atomic = (each for each in _with_transactions(using) if each.in_atomic_block and not _belongs_to_test(each))
    return next((each for each in in_atomic if _may_have_outbox(each.alias)), None)


def _with_transactions(using: str | None) -> list[Any]:
    """Returns this thread's connections that are in a transaction, or only that of ``using``. Those of a test come
    last, and otherwise the default one comes first. Raises PostroomError if ``using`` is unknown."""
    if using is not None and using not in connections:
        raise PostroomError(f"using={using!r} names no database of DATABASES; there are {', '.join(connections)}")
    used = connections.all(initialized_only=True)
    in_transaction = [each for each in used if using in (None, each.alias) and _in_transaction(each)]
    # Django's TestCase opens a transaction on each database. Transactions of the tested code come first.
    return sorted(in_transaction, key=lambda each: (_belongs_to_test(each), each.alias != DEFAULT_DB_ALIAS))


def _may_write(connection: Any) -> bool:
    """Returns whether a connection can write. The default one is assumed to, which saves a query: if it cannot, the
    publish raises."""
    return connection.alias == DEFAULT_DB_ALIAS or not is_read_only(connection, _may_have_outbox(connection.alias))


def in_transaction() -> bool:
    return _alias_in_transaction(None) is not None or _read_only_for_now(None) is not None


def in_own_transaction() -> bool:
    """Returns whether this thread has a transaction other than that of a TestCase."""
    return not all(map(_belongs_to_test, _with_transactions(None)))


def transactions() -> tuple[list[Any], list[Any]]:
    """Returns this thread's connections that are in a transaction, the preferred one first, and those of them whose
    database can have an outbox. The routers are not asked about the default one, as they may depend on a tenant."""
    found = _with_transactions(None)
    supported = [each for each in found if each.vendor in VENDORS]
    return found, [each for each in supported if each.alias == DEFAULT_DB_ALIAS or _may_have_outbox(each.alias)]


def open_transactions() -> int:
    return sum(len(each.atomic_blocks) for each in connections.all(initialized_only=True))


def _in_transaction(connection: Any) -> bool:
    # Not get_autocommit(), which counts as access to the database: pytest-django refuses it in tests that have none.
    return connection.in_atomic_block or (connection.connection is not None and not connection.autocommit)


def _belongs_to_test(connection: Any) -> bool:
    blocks = connection.atomic_blocks
    return bool(blocks) and blocks[-1]._from_testcase


def _write(alias: str, operation: QueueOperation) -> None:
    with _transaction(alias, operation.queue) as transaction:
        in_outbox = operation.write(transaction)
    events = operation.uncommitted()
    if connections[alias].in_atomic_block:
        for wake in transaction.wakes:
            _on_commit(connections[alias], partial(wake), events)
    if in_outbox:
        _in_outbox(alias, operation.queue, events)


def _on_commit(connection: Any, callback: Callable[[], object], events: Uncommitted | None) -> None:
    """Registers ``callback`` for the commit, with ``events`` attached so that ``uncommitted`` finds them. Django
    forgets the callback at the commit, and at any rollback that undoes the events."""
    vars(callback)["postroom_events"] = events
    connection.on_commit(callback)


def uncommitted(event_id: str) -> Uncommitted | None:
    """Returns the publish of this event if an ``atomic()`` of this thread holds it. That of a test does not count."""
    in_atomic = (each for each in _with_transactions(None) if each.in_atomic_block and not _belongs_to_test(each))
    callbacks = (entry[1] for each in in_atomic for entry in reversed(each.run_on_commit))
    found = (getattr(each, "postroom_events", None) for each in callbacks)
    return next((each for each in found if isinstance(each, Uncommitted) and event_id in each.ids), None)


@contextmanager
def _transaction(alias: str, queue: str) -> Iterator[Transaction]:
    """Yields the open transaction of this database. On PostgreSQL, the first use calls ``_publish_leftovers``. Raises
    OutboxError if the queue's events cannot join the transaction."""
    connection = connections[alias]
    if connection.vendor not in VENDORS:
        raise OutboxError(
            f"the job for queue {queue!r} cannot be part of the transaction on {alias!r}: there is no outbox for "
            f"{connection.display_name}; enqueue it with outbox=False, or after the transaction"
        )
    dialect = Dialect(connection.vendor, error=DatabaseError)
    try:
        _refuse_lost_log(alias)
        with connection.cursor() as cursor:

            def execute(statement: str, values: Sequence[Any]) -> int:
                cursor.execute(statement, values)
                return row_count(cursor)

            place = ConnectionTarget()
            if connection.vendor == "postgresql":
                place = ConnectionTarget.of(connection.connection)
                if (alias, place) not in _without_leftovers and _publish_leftovers(alias, place):
                    _without_leftovers.add((alias, place))
            broker = partial(database_broker.transactions_for, alias, place)
            yield Transaction(place, dialect, execute, broker, is_default_database=alias == DEFAULT_DB_ALIAS)
    except DatabaseError as error:
        if not _may_have_outbox(alias):
            raise OutboxError(
                f"the job for queue {queue!r} cannot be part of the transaction on {alias!r}: the routers allow "
                "that database no outbox; enqueue it with outbox=False, or after the transaction"
            ) from error
        if dialect.is_missing_table(error):
            raise OutboxError(
                f"database {alias!r} has no outbox for the job of queue {queue!r}: "
                f"`manage.py migrate --database {alias}` makes it"
            ) from error
        raise


_without_leftovers: set[tuple[str, ConnectionTarget]] = set()


def _publish_leftovers(alias: str, place: ConnectionTarget) -> bool:
    """Publishes events that an earlier broker, or release 0.2 or earlier, has left in the outbox of the broker's
    database. They go first, because new events bypass the outbox. If that takes too long, it continues in the
    background. Returns False if the next publish must try again, because this one has assumed a role that cannot read
    them."""
    its = current().transactions()
    if its is None or not its.is_at(place):
        return True
    connection = connections[alias]
    with connection.cursor() as wrapper, connection.wrap_database_errors:
        cursor = wrapper.cursor  # the driver's, so that assertNumQueries does not count these
        cursor.execute(
            "SELECT has_table_privilege(CAST(to_regclass('postroom_outbox') AS oid), 'SELECT'), "
            "current_user, session_user"
        )
        may_read, role, login = cursor.fetchone()
        if not may_read:  # None if there is no outbox
            return may_read is None or role == (connection.settings_dict["OPTIONS"].get("assume_role") or login)
        cursor.execute("SELECT DISTINCT queue FROM postroom_outbox")
        queues = [queue for (queue,) in cursor.fetchall()]
    until = time.monotonic() + current().configuration.publish_timeout()
    for queue in queues:
        relay_of_process().put(alias, queue)
    for queue in queues:
        relay_of_process().settle(queue, until - time.monotonic())
    return True


def _in_outbox(alias: str, queue: str, events: Uncommitted | None) -> None:
    """Arranges that a background thread publishes this queue's outbox rows after the commit."""
    _written.places.add((alias, queue))
    connection = connections[alias]
    if connection.in_atomic_block:  # outside atomic(), Django has no callback for the commit
        _on_commit(connection, partial(_committed, alias, queue), events)


@cache  # of those that have passed
def _refuse_lost_log(alias: str) -> None:
    """Raises OutboxError if this is an SQLite database whose write-ahead log would be lost with the container, so
    that other containers, and the next one here, would not see its commits."""
    with connections[alias].cursor():  # connects
        database = on_this_connection(alias)
    database.refuse_lost_log()


class _Written(threading.local):
    """The databases and queues for which this thread has written outbox rows, and has not yet seen a commit. The
    transaction may have been rolled back."""

    def __init__(self) -> None:
        self.places: set[tuple[str, str]] = set()


_written = _Written()


def _put_committed(queue: str) -> None:
    """Hands the outbox rows that this thread has written for the queue to the background relay, if their transaction
    has ended and their commit callback has not run."""
    # Our callback of a commit may not have run: another one may publish before it, or fail, so that it never runs.
    for place in [each for each in _written.places if each[1] == queue]:
        if current().test_relay is None and not _in_transaction(connections[place[0]]):
            _written.places.discard(place)
            relay_of_process().put(*place)


def _committed(alias: str, queue: str) -> None:
    _written.places.discard((alias, queue))
    if current().test_relay is not None or connections[alias].in_atomic_block:
        # Inside a test's transaction no other connection sees these rows.
        relay_of_process().publish_here(on_this_connection(alias), queue)
    else:
        relay_of_process().put(alias, queue)


def on_this_connection(alias: str) -> OutboxDatabase:
    """Returns the outbox on the calling thread's connection, which must be open and is not closed afterwards."""
    connection = connections[alias]
    return OutboxDatabase(alias, connection.connection, _driver_dialect(connection), lambda: None)


def opened(alias: str) -> OutboxDatabase:
    """Opens the outbox on a new connection. Raises OutboxError; MissingTables also if the SQLite file is missing."""
    connection: Any = connections[alias]
    if is_missing(alias):
        file = connection.settings_dict["NAME"]
        raise MissingTables(f"the outbox in database {alias!r}: no file {file}; `manage.py migrate` makes it")
    try:
        connection.ensure_connection()
        connection.set_autocommit(True)
    except DatabaseError as error:
        raise OutboxError(f"the outbox in database {alias!r}: {error}") from error
    # psycopg cannot prepare several statements in one string, so switch that off.
    restore = set_for_now(connection.connection, {"prepare_threshold": None})

    def close() -> None:
        restore()
        connection.close()

    return OutboxDatabase(alias, connection.connection, _driver_dialect(connection), close)


def is_missing(alias: str) -> bool:
    """Returns whether the database is an SQLite file that does not exist. Connecting would create it."""
    connection: Any = connections[alias]
    file = str(connection.settings_dict["NAME"])
    in_a_file = connection.vendor == "sqlite" and not connection.is_in_memory_db() and not file.startswith("file:")
    return in_a_file and not Path(file).exists()


def _driver_dialect(connection: Any) -> Dialect:
    return Dialect(connection.vendor, "?" if connection.vendor == "sqlite" else "%s", connection.Database.Error)
