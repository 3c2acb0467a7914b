"""Inserts an event and a row that belongs to it with one statement, if the default database is PostgreSQL.

``atomic()`` around two INSERTs takes four round trips, and this takes one. It covers only Django's default settings
with psycopg 3. In every other case it writes nothing, and the caller uses ``atomic()``, which has the same effect.
"""

from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Final

from django.db import DEFAULT_DB_ALIAS, Error

from postroom.base.databases.connections import IDLE, ConnectionTarget
from postroom.base.system.libraries import imported
from postroom.errors import OutboxError
from postroom.extend import (
    Extension,
    PublishOptions,
    QueueOperation,
    current,
    delay_in_broker,
    find_route,
    message_of,
    refuse_async,
)

from . import database_broker
from .outbox import in_several_transactions, without_leftovers, write, writes_real_events

_IN_TRANSACTION: Final = 2
"""The ``transaction_status`` of psycopg in a transaction that has not failed."""


def publish_with_row(
    connection: Any, queue: str, payload: Any, options: PublishOptions, table: str, columns: Mapping[str, Any]
) -> str | None:
    """Publishes an event, inserts a row whose column ``id`` has the event's id, and returns that id. Returns None if
    it has done neither. Raises as ``queue_json_publish`` does, and leaves an open transaction usable."""
    if not writes_real_events() or _has_middleware() or not _has_ordinary_connection(connection):
        return None
    refuse_async("queue_json_publish", "aqueue_json_publish", None)
    route = find_route(queue)
    message = message_of(route, route.content(payload), options)
    operation = QueueOperation.publication(route.name, [message], delay_in_broker(route, [message], options))
    execute = partial(_execute_with_row, table, {**columns, "id": message.id})
    database_broker.follow()
    try:
        operation.join(partial(write, connection.alias, operation, execute))
    except OutboxError as error:
        cause = error.__cause__
        if cause is not None and table in str(cause).partition("\n")[0]:  # It is this table that is missing.
            raise cause from cause.__cause__
        raise
    current().workers.after_enqueue()
    return message.id


def _has_middleware() -> bool:
    """Returns whether the application has middleware, whose exception after its ``yield`` must undo both rows."""
    extensions = current().extensions
    return any(extension in extensions.installed for extension in extensions.select(Extension.around_publish))


def _has_ordinary_connection(connection: Any) -> bool:
    if connection.alias != DEFAULT_DB_ALIAS or connection.vendor != "postgresql":
        return False
    if in_several_transactions():
        return False
    has_autocommit = connection.get_autocommit()  # This opens the connection.
    if not has_autocommit and not connection.in_atomic_block:
        return False
    driver = connection.connection
    psycopg = imported("psycopg")
    if psycopg is None or not isinstance(driver, psycopg.Connection) or driver.closed:
        return False
    # Several statements in one string need binding on the client, and no pipeline.
    if not issubclass(driver.cursor_factory, psycopg.ClientCursor) or driver.pgconn.pipeline_status:
        return False
    return (connection.alias, ConnectionTarget.of(driver)) in without_leftovers  # That search needs a savepoint too.


def _execute_with_row(table: str, row: Mapping[str, Any], cursor: Any, statement: str, values: Sequence[Any]) -> int:
    """Runs a statement of a publish, and returns its row count. If it inserts the event, it inserts the row too."""
    if statement.startswith("INSERT"):
        names = ", ".join(row)
        marks = ", ".join(["%s"] * len(row))
        insert_row = f"INSERT INTO {table} ({names}) SELECT {marks} FROM event"  # noqa: S608
        statement = f"WITH event AS ({statement} RETURNING 1) {insert_row}"
        values = [*values, *row.values()]
    if cursor.db.in_atomic_block:
        _execute_in_savepoint(cursor, statement, values)
    else:
        _execute_and_commit(cursor, statement, values)
    return int(cursor.rowcount)


def _execute_in_savepoint(cursor: Any, statement: str, values: Sequence[Any]) -> None:
    try:
        cursor.execute(f"SAVEPOINT event_and_row; {statement}; RELEASE event_and_row", values)
    except BaseException:
        if cursor.db.connection.pgconn.transaction_status not in (IDLE, _IN_TRANSACTION):
            with suppress(Error):  # If the connection is lost, the caller's commit raises.
                cursor.execute("ROLLBACK TO event_and_row; RELEASE event_and_row")
        raise
    cursor.nextset()  # The first result is that of SAVEPOINT.


def _execute_and_commit(cursor: Any, statement: str, values: Sequence[Any]) -> None:
    try:
        cursor.execute(statement, values)
    except BaseException:
        if cursor.db.connection.pgconn.transaction_status != IDLE:
            cursor.db.close()  # As after atomic(), the next query replaces a broken connection.
        raise
