"""Implements ``connection=``: joins the transaction of the caller's connection, whether it is blocking or async.

In autocommit, the event is committed at once. Inside psycopg's ``pipeline()``, a publish waits for the result of its
own statement. Without ``bind``, a session that has several databases must pass
``session.connection(bind_arguments={"mapper": Order})``.

An outbox in the broker's own database is bypassed, except while the current role has no privileges on the broker's
tables, or events that this process wrote with such a role still wait there. Consumers publish what is left in that
outbox. Without Django, that needs ``bind`` or the setting ``outbox``, and new events can overtake the old ones.
"""

import inspect
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import lru_cache, partial
from importlib import import_module
from typing import Any, Final, TypeVar
from weakref import WeakKeyDictionary

from postroom.base.databases.connections import ConnectionTarget, Execute, is_in_transaction, row_count
from postroom.base.databases.dialect import OWN_STATEMENT, SQLALCHEMY_VENDORS, SUPPORTED, Dialect, dialect_of
from postroom.base.system.libraries import imported
from postroom.base.wire.message import Message
from postroom.core.runtime.database import UncommittedPublish
from postroom.core.runtime.runtime import current
from postroom.errors import OutboxError, PostroomError

from .after_commit import wake_after_commit
from .rows import Transaction, insert

T = TypeVar("T")

_AsyncExecute = Callable[[str, Sequence[Any]], Awaitable[int]]

_uncommitted: Final[WeakKeyDictionary[Any, list[UncommittedPublish]]] = WeakKeyDictionary()
"""What has been published with ``connection=``, by the transaction of SQLAlchemy's Session or Connection."""


def write(connection: Any, queue: str, messages: Sequence[Message], delay: float) -> None:
    """Writes the messages into the connection's transaction, so that they are published when the caller commits. With
    SQLAlchemy, also remembers them as uncommitted. Raises as ``join_transaction``."""

    def act(transaction: Transaction) -> None:
        insert(transaction, queue, messages, delay)
        if (its := _open_in_sqlalchemy(transaction)) is not None:
            _uncommitted.setdefault(its, []).append(UncommittedPublish(queue, messages))

    join_transaction(connection, act)


def uncommitted_in_sqlalchemy(event_id: str) -> UncommittedPublish | None:
    """Returns the publish of this event if its ``connection=`` is of SQLAlchemy, and has not committed since."""
    transactions = (reference() for reference in _uncommitted.keyrefs())  # a copy, because other threads add to it
    found = (each for its in transactions if its is not None and its.is_active for each in _uncommitted[its])
    return next((each for each in found if event_id in each.ids), None)


def _open_in_sqlalchemy(transaction: Transaction) -> Any:
    """Returns SQLAlchemy's open transaction, or None without SQLAlchemy or in autocommit. SQLAlchemy has a
    transaction in autocommit too, so the driver is asked."""
    if transaction.core is None or is_in_transaction(transaction.core.connection.driver_connection) is False:
        return None
    return transaction.connection.get_transaction()


def join_transaction(connection: Any, act: Callable[[Transaction], T]) -> T:
    """Calls ``act`` with the transaction of a DB-API connection, or of SQLAlchemy's Connection or Session.
    ``connection`` may also be the transaction that ``ajoin`` has passed on.

    Raises PostroomError for any other object, and OutboxError if the database has no outbox. Other errors of the
    driver pass through.
    """
    if isinstance(connection, Transaction):
        return act(connection)
    transaction = _of_sqlalchemy(connection)
    if transaction is not None and transaction.is_async:
        # This is inside ``run_sync`` or an event of SQLAlchemy, on the thread of the event loop.
        from .async_adapter import lend_from_greenlet  # it imports asyncio

        run_async = transaction.core.connection.dbapi_connection.run_async
        with _writing(transaction):
            return lend_from_greenlet(
                transaction.execute, lambda it: run_async(lambda _: it), partial(_with_loan, act, transaction)
            )
    transaction = transaction or _of_driver(connection)
    with _writing(transaction):
        return _prepared(act, transaction)


async def ajoin(connection: Any, act: Callable[[Transaction], T]) -> T:
    """Calls ``act`` like ``join_transaction``, but on another thread, and also takes async connections. The
    statements run in the calling task."""
    if _is_of(connection, "asyncpg", "Connection"):
        return await _lend(_of_async_driver(connection), partial(_on_asyncpg, connection), act)
    if _is_of(connection, "psycopg", "AsyncConnection"):
        return await _lend(_of_async_driver(connection), partial(_on_psycopg, connection), act)
    if _is_of(connection, "sqlalchemy.ext.asyncio", "async_scoped_session"):
        connection = connection()
    if _is_of(connection, "sqlalchemy.ext.asyncio", "AsyncSession", "AsyncConnection"):
        result: T = await connection.run_sync(join_transaction, act)
        return result
    transaction = _of_sqlalchemy(connection) or _of_driver(connection)
    execute = transaction.execute

    async def on_this_thread(statement: str, values: Sequence[Any]) -> int:
        return execute(statement, values)  # like the caller's own statements, because some drivers insist

    return await _lend(transaction, on_this_thread, act)


def is_async(connection: Any) -> bool:
    """Returns whether this is an async connection or session of SQLAlchemy, asyncpg or psycopg, which needs
    ``ajoin``."""
    return (
        _is_of(connection, "sqlalchemy.ext.asyncio", "AsyncSession", "async_scoped_session", "AsyncConnection")
        or _is_of(connection, "asyncpg", "Connection")
        or _is_of(connection, "psycopg", "AsyncConnection")
    )


async def _lend(transaction: Transaction, execute: _AsyncExecute, act: Callable[[Transaction], T]) -> T:
    from .async_adapter import lend  # it imports asyncio

    with _writing(transaction):
        return await lend(execute, partial(_with_loan, act, transaction))


def _with_loan(act: Callable[[Transaction], T], transaction: Transaction, execute: Execute) -> T:
    transaction.execute = execute
    return _prepared(act, transaction)


def _prepared(act: Callable[[Transaction], T], transaction: Transaction) -> T:
    transaction.broker = current().transactions
    if (database := current().database) is not None:
        database.prepare(transaction)
    return act(transaction)


@contextmanager
def _writing(transaction: Transaction) -> Iterator[None]:
    try:
        yield
    except Exception as error:
        cause = getattr(error, "orig", error)  # SQLAlchemy's has the driver's
        if transaction.dialect.is_missing_table(cause):
            raise OutboxError(
                "the database of connection= has no outbox, so nothing was enqueued: "
                "create its tables with `postroom relay --create-tables`"
            ) from error
        raise
    wake_after_commit(transaction)


def _is_of(connection: Any, module: str, *classes: str) -> bool:
    # If the application has not imported a library, this is not one of its objects.
    its = imported(module)
    return its is not None and isinstance(connection, tuple(getattr(its, name) for name in classes))


# Drivers


def _of_driver(connection: Any) -> Transaction:
    kind = type(connection)
    if kind.__module__.startswith("django."):
        raise PostroomError("connection= is for programs without Django; there, using= names the database")
    if not callable(getattr(connection, "commit", None)) or inspect.iscoroutinefunction(connection.commit):
        raise PostroomError(
            f"connection= does not accept {kind.__module__}.{kind.__qualname__}: pass a connection of {SUPPORTED},"
            " or SQLAlchemy's Connection or Session. The async functions also take their async forms, and asyncpg's"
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

    return Transaction(ConnectionTarget.of(drivers), dialect_of(drivers), execute, connection=connection)


def _of_async_driver(connection: Any) -> Transaction:
    """Returns a transaction for a connection of asyncpg or async psycopg. Its ``execute`` is a placeholder, which
    ``_lend`` replaces."""
    return Transaction(
        ConnectionTarget.of(connection), Dialect("postgresql"), lambda *_: -1, connection=connection, is_async=True
    )


async def _on_asyncpg(connection: Any, statement: str, values: Sequence[Any]) -> int:
    numbered = statement % tuple(f"${number + 1}" for number in range(len(values)))
    count = (await connection.execute(numbered, *values)).rpartition(" ")[2]  # the status is like "INSERT 0 3"
    return int(count) if count.isdigit() else -1


async def _on_psycopg(connection: Any, statement: str, values: Sequence[Any]) -> int:
    async with connection.cursor() as cursor:
        await cursor.execute(statement, values)
        if cursor.rowcount < 0 and connection.pgconn.pipeline_status:
            try:
                await cursor.fetchone()  # see ``row_count``
            except Exception:
                if cursor.rowcount < 0:
                    raise
        return int(cursor.rowcount)


# SQLAlchemy


def _of_sqlalchemy(given: Any) -> Transaction | None:
    if _is_of(given, "sqlalchemy.orm", "scoped_session"):
        given = given()
    if _is_of(given, "sqlalchemy.orm", "Session"):
        bind = None if (database := current().database) is None else database.bind_in(given)
        connection = given.connection(None if bind is None else {"bind": bind})
    elif _is_of(given, "sqlalchemy", "Connection"):
        connection = given
    else:
        return None
    vendor = SQLALCHEMY_VENDORS.get(connection.dialect.name)
    if vendor is None:
        raise PostroomError(f"no outbox is known for {connection.dialect.name}: {SUPPORTED}")

    def execute(statement: str, values: Sequence[Any]) -> int:
        # This goes through SQLAlchemy, so that it knows of the transaction that begins here, and commits it. Its
        # named parameters work with every driver.
        named = {f"value{number}": value for number, value in enumerate(values)}
        text = _text_of(statement, len(values))
        return int(connection.execute(text, named, execution_options={OWN_STATEMENT: "events"}).rowcount)

    drivers = connection.connection.driver_connection
    if getattr(getattr(drivers, "pgconn", None), "pipeline_status", 0) and not connection.dialect.is_async:
        # SQLAlchemy closes its cursor before a pipeline has delivered the result.
        if not connection.in_transaction():
            connection.begin()
        transaction = _of_driver(connection.connection)
    else:
        place = ConnectionTarget.of(drivers)
        if not place.database:
            place = ConnectionTarget(pool=(id(connection.engine), str(connection.engine.url)))
        transaction = Transaction(place, Dialect(vendor), execute, is_async=connection.dialect.is_async)
    transaction.connection, transaction.core = given, connection
    return transaction


@lru_cache(100)
def _text_of(statement: str, values: int) -> Any:
    return import_module("sqlalchemy").text(statement % tuple(f":value{number}" for number in range(values)))
