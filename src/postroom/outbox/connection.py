"""Implements ``connection=``: writes to the outbox in the transaction of the caller's connection."""

import inspect
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

from postroom.brokers.base import ConnectionTarget, Transactions
from postroom.errors import OutboxError, PostroomError
from postroom.wire.message import Message

from .dialect import SUPPORTED, Dialect, dialect_of
from .row_count import row_count
from .rows import Transaction, insert, insert_cancellation, place_of

IDLE = 0
"""The ``transaction_status`` of psycopg and psycopg2 outside a transaction."""

_OF_SQLALCHEMY = {"postgresql": "postgresql", "mysql": "mysql", "mariadb": "mysql", "sqlite": "sqlite"}


def write(
    connection: Any,
    queue: str,
    messages: Sequence[Message],
    delay: float,
    broker: Callable[[], Transactions | None] = lambda: None,
) -> None:
    """Writes the messages so that they are published when the caller commits.

    ``connection`` is a DB-API connection, or SQLAlchemy's Connection or Session. ``broker`` is described in
    ``Transaction``. Raises PostroomError for any other object, and OutboxError if the database has no outbox. Other
    errors of the driver pass through.
    """

    with _joined(connection, broker) as transaction:
        insert(transaction, queue, messages, delay)
        for wake in transaction.wakes:
            _wake_after(connection, wake)


def write_cancellation(
    connection: Any, queue: str, event_id: str, running: bool, broker: Callable[[], Transactions | None]
) -> None:
    """Writes the cancellation of an event, which takes effect at the commit. Raises the errors of ``write``."""
    with _joined(connection, broker) as transaction:
        insert_cancellation(transaction, queue, event_id, running)


@contextmanager
def _joined(connection: Any, broker: Callable[[], Transactions | None]) -> Iterator[Transaction]:
    module = type(connection).__module__
    if module.startswith("django."):
        raise PostroomError("connection= is for programs without Django; there, using= names the database")
    if module.startswith("sqlalchemy.ext.asyncio."):
        raise PostroomError(
            f"connection= takes no {type(connection).__name__}, but what it runs on: "
            "await session.run_sync(lambda session: queue_json_publish(…, connection=session))"
        )
    transaction = _of_sqlalchemy(connection) or _of_driver(connection)
    transaction.broker = broker
    try:
        yield transaction
    except Exception as error:
        cause = getattr(error, "orig", error)  # SQLAlchemy's has the driver's
        if transaction.dialect.is_missing_table(cause):
            raise OutboxError(
                "the database of connection= has no outbox, so nothing was published: "
                "make its tables with `postroom relay --create-tables`"
            ) from error
        raise


def _of_driver(connection: Any) -> Transaction:
    if not callable(getattr(connection, "commit", None)) or inspect.iscoroutinefunction(connection.commit):
        kind = type(connection)
        raise PostroomError(
            f"connection= takes no {kind.__module__}.{kind.__qualname__}, but a connection of {SUPPORTED}, or "
            "SQLAlchemy's Connection or Session"
        )
    # A pool wraps the driver's connection (SQLAlchemy's raw_connection).
    drivers = getattr(connection, "dbapi_connection", connection)

    def execute(statement: str, values: Sequence[Any]) -> int:
        cursor = connection.cursor()
        try:
            cursor.execute(statement, values)
            return row_count(cursor)
        finally:
            cursor.close()

    return Transaction(place_of(drivers), dialect_of(drivers), execute)


def _of_sqlalchemy(connection: Any) -> Transaction | None:
    # If no module has imported SQLAlchemy, this is not one of its objects.
    sqlalchemy, orm = sys.modules.get("sqlalchemy"), sys.modules.get("sqlalchemy.orm")
    if sqlalchemy is None:
        return None
    if orm is not None and isinstance(connection, orm.Session | orm.scoped_session):
        connection = connection.connection()
    if not isinstance(connection, sqlalchemy.Connection):
        return None
    vendor = _OF_SQLALCHEMY.get(connection.dialect.name)
    if vendor is None:
        raise PostroomError(f"no outbox is known for {connection.dialect.name}: {SUPPORTED}")

    drivers = connection.connection.driver_connection
    if getattr(getattr(drivers, "pgconn", None), "pipeline_status", 0) and not connection.dialect.is_async:
        # SQLAlchemy closes its cursor before a pipeline has delivered the result.
        if not connection.in_transaction():
            connection.begin()
        return _of_driver(connection.connection)

    def execute(statement: str, values: Sequence[Any]) -> int:
        # This goes through SQLAlchemy, so that it knows of the transaction that begins here, and commits it. Its
        # named parameters work with every driver.
        named = {f"value{number}": value for number, value in enumerate(values)}
        return int(
            connection.execute(sqlalchemy.text(statement % tuple(f":{name}" for name in named)), named).rowcount
        )

    place = place_of(drivers)
    if not place.database:
        place = ConnectionTarget(pool=(id(connection.engine), str(connection.engine.url)))
    return Transaction(place, Dialect(vendor), execute)


def _wake_after(connection: Any, wake: Callable[[], None]) -> None:
    """Calls ``wake`` when the transaction ends. Only a SQLAlchemy session, or psycopg in autocommit, allows this."""
    orm = sys.modules.get("sqlalchemy.orm")
    if orm is not None and isinstance(connection, orm.Session | orm.scoped_session):
        session = connection() if isinstance(connection, orm.scoped_session) else connection
        wakes = session.info.get(__name__)
        if wakes is None:
            wakes = session.info[__name__] = []
            sys.modules["sqlalchemy"].event.listen(session, "after_transaction_end", _ended)
        wakes.append(wake)
    elif getattr(getattr(connection, "info", None), "transaction_status", None) == IDLE:  # in autocommit
        wake()


def _ended(session: Any, transaction: Any) -> None:
    if transaction.parent is None:
        wakes = session.info[__name__]
        while wakes:
            wakes.pop()()
