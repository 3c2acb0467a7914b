"""Chooses the connection for the inbox and the results, and runs their statements on it."""

from collections.abc import Callable, Sequence
from functools import lru_cache
from typing import Any, Final
from weakref import WeakSet

from sqlalchemy import Connection, Engine
from sqlalchemy.exc import DBAPIError

from postroom.base.databases.dialect import error_code
from postroom.errors import PostroomError
from postroom.extend import current

from .binding import Binding
from .internals import in_greenlet
from .tables import create_tables, create_temporary_tables
from .writes import BOOKKEEPING

_PLACEHOLDERS: Final = {"qmark": "?", "numeric_dollar": "${}"}
# PostgreSQL's insufficient_privilege, and MySQL's ER_DBACCESS_DENIED_ERROR and ER_TABLEACCESS_DENIED_ERROR.
_PERMISSION_ERROR_CODES: Final = ("42501", 1044, 1142)

_has_tables: WeakSet[Engine] = WeakSet()


def source_of(binding: Binding) -> Engine | Connection:
    """Returns the engine or connection for the inbox and the results: that of the test if there is one, and otherwise
    the blocking engine. In a greenlet of SQLAlchemy it is the async engine's blocking facade, whose calls do not
    block the event loop."""
    test_relay = current().test_relay
    if test_relay is not None:
        test_source: Engine | Connection | None = test_relay.database(binding)
        if test_source is not None:
            return test_source
    if (engine := binding.async_engine) is not None and in_greenlet():
        return engine.sync_engine
    return binding.blocking_engine


def connected[T](source: Engine | Connection, act: Callable[[Connection], T]) -> T:
    """Calls ``act`` with a connection from ``source``, and returns its result. It first creates Postroom's missing
    tables, as temporary ones if ``source`` is a test's connection."""
    if (test_relay := current().test_relay) is not None and source.dialect.is_async and not in_greenlet():
        return test_relay.on_loop(lambda: connected(source, act))
    if isinstance(source, Connection):
        create_temporary_tables(source)
        return act(source)
    if source not in _has_tables:
        make_tables(source)
    with source.connect() as connection:
        return act(connection)


def committed[T](source: Engine | Connection, act: Callable[[Connection], T]) -> T:
    """Does what ``connected`` does, and commits unless the transaction belongs to a test."""

    def commit(connection: Connection) -> T:
        result = act(connection)
        if connection is not source:
            connection.commit()
        return result

    return connected(source, commit)


def make_tables(source: Engine | Connection) -> None:
    """Creates the tables that are missing. Raises PostroomError if the database's user may not do that."""
    try:
        create_tables(source)
    except DBAPIError as error:
        if error_code(error) not in _PERMISSION_ERROR_CODES:
            raise
        raise PostroomError(
            "the application's database lacks Postroom's tables, and its user may not create them: print the SQL "
            f"with `postroom sql`, and run it as the owner ({error.orig})"
        ) from error
    if isinstance(source, Engine):
        _has_tables.add(source)


def execute(connection: Connection, statement: str, values: Sequence[Any], changes: bool) -> Any:
    """Runs a statement. Returns the number of rows if it ``changes`` some, and otherwise the rows."""
    statement = _convert_placeholders(statement, connection.dialect.paramstyle)
    result = connection.exec_driver_sql(statement, tuple(values), execution_options=BOOKKEEPING)
    return result.rowcount if changes else [tuple(row) for row in result]


@lru_cache(500)
def _convert_placeholders(statement: str, style: str) -> str:
    placeholder = _PLACEHOLDERS.get(style, "%s")
    return statement % tuple(placeholder.format(number + 1) for number in range(statement.count("%s")))
