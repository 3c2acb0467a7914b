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
from typing import Any, Final
from weakref import WeakKeyDictionary

from postroom.base.databases.connections import ConnectionTarget, Execute, is_in_transaction, row_count
from postroom.base.databases.dialect import OWN_STATEMENT, SQLALCHEMY_VENDORS, SUPPORTED, Dialect, dialect_of
from postroom.base.system.libraries import is_instance
from postroom.base.wire.message import Message
from postroom.core.runtime.database import UncommittedPublish
from postroom.core.runtime.runtime import current
from postroom.errors import OutboxError, PostroomError

from .after_commit import wake_after_commit
from .rows import Transaction, insert
lazy from .async_adapter import lend, lend_from_greenlet

_AsyncExecute = Callable[[str, Sequence[Any]], Awaitable[int]]

_uncommitted: Final[WeakKeyDictionary[Any, list[UncommittedPublish]]] = WeakKeyDictionary()
"""What has been published with ``connection=``, by the transaction of SQLAlchemy's Session or Connection."""


def write(connection: Any, queue: str, messages: Sequence[Message], delay: float) -> None:
    """Writes the messages into the connection's transaction, so that they are published when the caller commits. With
    SQLAlchemy, also remembers them as uncommitted. Raises as ``join_transaction``."""

    def act(transaction: Transaction) -> None:
        insert(transaction, queue, messages, delay)
        if (open_transaction := _open_in_sqlalchemy(transaction)) is not None:
            _uncommitted.setdefault(open_transaction, []).append(UncommittedPublish(queue, messages))

    join_transaction(connection, act)


def uncommitted_in_sqlalchemy(event_id: str) -> UncommittedPublish | None:
    """Returns the publish of this event if its ``connection=`` is of SQLAlchemy, and has not committed since."""
    for reference in _uncommitted.keyrefs():  # This is a copy, because other threads add transactions.
        transaction = reference()
        if transaction is None or not transaction.is_active:
            continue
        for publish in _uncommitted[transaction]:
            if event_id in publish.ids:
                return publish
    return None


def _open_in_sqlalchemy(transaction: Transaction) -> Any:
    """Returns SQLAlchemy's open transaction, or None without SQLAlchemy or in autocommit. SQLAlchemy has a
    transaction in autocommit too, so the driver is asked."""
    if transaction.core is None or is_in_transaction(transaction.core.connection.driver_connection) is False:
        return None
    return transaction.connection.get_transaction()


def join_transaction[T](connection: Any, act: Callable[[Transaction], T]) -> T:
    """Calls ``act`` with the transaction of a DB-API connection, or of SQLAlchemy's Connection or Session.
    ``connection`` may also be the transaction that ``ajoin`` has passed on.

    Raises PostroomError for any other object, and OutboxError if the database has no outbox. Other errors of the
    driver pass through.
    """
    if isinstance(connection, Transaction):
        return act(connection)
    transaction = _sqlalchemy_transaction(connection)
    if transaction is not None and transaction.is_async:
        # This is inside ``run_sync`` or an event of SQLAlchemy, on the thread of the event loop.
        run_async = transaction.core.connection.dbapi_connection.run_async
        with _writing(transaction):
            return lend_from_greenlet(
                transaction.execute,
                lambda awaitable: run_async(lambda _: awaitable),
                partial(_call_with_execute, act, transaction),
            )
    transaction = transaction or _driver_transaction(connection)
    with _writing(transaction):
        return _prepare_and_call(act, transaction)


async def ajoin[T](connection: Any, act: Callable[[Transaction], T]) -> T:
    """Calls ``act`` like ``join_transaction``, but on another thread, and also takes async connections. The
    statements run in the calling task."""
    if is_instance(connection, "asyncpg", "Connection"):
        return await _lend(_async_driver_transaction(connection), partial(_execute_on_asyncpg, connection), act)
    if is_instance(connection, "psycopg", "AsyncConnection"):
        return await _lend(_async_driver_transaction(connection), partial(_execute_on_psycopg, connection), act)
    if is_instance(connection, "sqlalchemy.ext.asyncio", "async_scoped_session"):
        connection = connection()
    if is_instance(connection, "sqlalchemy.ext.asyncio", "AsyncSession", "AsyncConnection"):
        result: T = await connection.run_sync(join_transaction, act)
        return result
    transaction = _sqlalchemy_transaction(connection) or _driver_transaction(connection)
    execute = transaction.execute

    async def on_this_thread(statement: str, values: Sequence[Any]) -> int:
        return execute(statement, values)  # like the caller's own statements, because some drivers insist

    return await _lend(transaction, on_this_thread, act)


def is_async(connection: Any) -> bool:
    """Returns whether this is an async connection or session of SQLAlchemy, asyncpg or psycopg, which needs
    ``ajoin``."""
    return (
        is_instance(connection, "sqlalchemy.ext.asyncio", "AsyncSession", "async_scoped_session", "AsyncConnection")
        or is_instance(connection, "asyncpg", "Connection")
        or is_instance(connection, "psycopg", "AsyncConnection")
    )


async def _lend[T](transaction: Transaction, execute: _AsyncExecute, act: Callable[[Transaction], T]) -> T:
    with _writing(transaction):
        return await lend(execute, partial(_call_with_execute, act, transaction))


def _call_with_execute[T](act: Callable[[Transaction], T], transaction: Transaction, execute: Execute) -> T:
    transaction.execute = execute
    return _prepare_and_call(act, transaction)


def _prepare_and_call[T](act: Callable[[Transaction], T], transaction: Transaction) -> T:
    transaction.broker = current().transactions
    if (database := current().database) is not None:
        database.prepare(transaction)
    return act(transaction)


@contextmanager
def _writing(transaction: Transaction) -> Iterator[None]:
    try:
        yield
    except Exception as error:
        cause = getattr(error, "orig", error)  # SQLAlchemy wraps the driver's exception.
        if transaction.dialect.is_missing_table(cause):
            raise OutboxError(
                "the database of connection= has no outbox, so nothing was enqueued: "
                "create its tables with `postroom relay --create-tables`"
            ) from error
        raise
    wake_after_commit(transaction)


# Drivers


def _driver_transaction(connection: Any) -> Transaction:
    kind = type(connection)
    if kind.__module__.startswith("django."):
        raise PostroomError("connection= is for programs without Django; there, using= names the database")
    if not callable(getattr(connection, "commit", None)) or inspect.iscoroutinefunction(connection.commit):
        raise PostroomError(
            f"connection= does not accept {kind.__module__}.{kind.__qualname__}: pass a connection of {SUPPORTED},"
            " or SQLAlchemy's Connection or Session. The async functions also take their async forms, and asyncpg's"
        )
    # A pool wraps the driver's connection (SQLAlchemy's raw_connection).
    driver_connection = getattr(connection, "dbapi_connection", connection)

    def execute(statement: str, values: Sequence[Any]) -> int:
        cursor = connection.cursor()
        try:
            cursor.execute(statement, values)
            return row_count(cursor)
        finally:
            cursor.close()

    return Transaction(
        ConnectionTarget.of(driver_connection), dialect_of(driver_connection), execute, connection=connection
    )


def _async_driver_transaction(connection: Any) -> Transaction:
    """Returns a transaction for a connection of asyncpg or async psycopg. Its ``execute`` is a placeholder, which
    ``_lend`` replaces."""
    return Transaction(
        ConnectionTarget.of(connection), Dialect("postgresql"), lambda *_: -1, connection=connection, is_async=True
    )


async def _execute_on_asyncpg(connection: Any, statement: str, values: Sequence[Any]) -> int:
    numbered = statement % tuple(f"${number + 1}" for number in range(len(values)))
    count = (await connection.execute(numbered, *values)).rpartition(" ")[2]  # the status is like "INSERT 0 3"
    return int(count) if count.isdigit() else -1


async def _execute_on_psycopg(connection: Any, statement: str, values: Sequence[Any]) -> int:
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


def _sqlalchemy_transaction(session_or_connection: Any) -> Transaction | None:
    if is_instance(session_or_connection, "sqlalchemy.orm", "scoped_session"):
        session_or_connection = session_or_connection()
    if is_instance(session_or_connection, "sqlalchemy.orm", "Session"):
        database = current().database
        bind = None if database is None else database.bind_in(session_or_connection)
        connection = session_or_connection.connection(None if bind is None else {"bind": bind})
    elif is_instance(session_or_connection, "sqlalchemy", "Connection"):
        connection = session_or_connection
    else:
        return None
    vendor = SQLALCHEMY_VENDORS.get(connection.dialect.name)
    if vendor is None:
        raise PostroomError(f"no outbox is known for {connection.dialect.name}: {SUPPORTED}")

    def execute(statement: str, values: Sequence[Any]) -> int:
        # This goes through SQLAlchemy, so that it knows of the transaction that begins here, and commits it. Its
        # named parameters work with every driver.
        parameters = {f"value{number}": value for number, value in enumerate(values)}
        text = _text_of(statement, len(values))
        return int(connection.execute(text, parameters, execution_options={OWN_STATEMENT: "events"}).rowcount)

    driver_connection = connection.connection.driver_connection
    if getattr(getattr(driver_connection, "pgconn", None), "pipeline_status", 0) and not connection.dialect.is_async:
        # SQLAlchemy closes its cursor before a pipeline has delivered the result.
        if not connection.in_transaction():
            connection.begin()
        transaction = _driver_transaction(connection.connection)
    else:
        target = ConnectionTarget.of(driver_connection)
        if not target.database:
            target = ConnectionTarget(pool=(id(connection.engine), str(connection.engine.url)))
        transaction = Transaction(target, Dialect(vendor), execute, is_async=connection.dialect.is_async)
    transaction.connection = session_or_connection
    transaction.core = connection
    return transaction


@lru_cache(100)
def _text_of(statement: str, value_count: int) -> Any:
    return import_module("sqlalchemy").text(statement % tuple(f":value{number}" for number in range(value_count)))
