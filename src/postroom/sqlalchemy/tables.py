"""Creates Postroom's tables through SQLAlchemy."""

from collections.abc import Sequence
from functools import partial
from typing import Any

from sqlalchemy import Connection, Engine

from postroom.base.databases.dialect import Dialect, vendor_of
from postroom.base.databases.tables import BROKER_FILE_ID
from postroom.errors import PostroomError

from .writes import BOOKKEEPING


def create_tables(bind: Connection | Engine) -> None:
    """Creates those of Postroom's tables that the database lacks: the outbox, the inbox and the results.

    If nothing is missing, it changes nothing and needs no privilege.

    Args:
        bind: An engine, which commits, or a connection, which leaves that to its caller. In async code, write
            ``await connection.run_sync(create_tables)``.

    Raises:
        PostroomError: The database is not supported, or is the broker's SQLite file. Other errors pass through.
    """
    if isinstance(bind, Engine):
        with bind.begin() as connection:
            create_tables(connection)
        return
    if not isinstance(bind, Connection):
        raise PostroomError(
            f"create_tables() takes an Engine or a Connection, not {type(bind).__name__}. In async code, write: "
            "async with engine.begin() as connection: await connection.run_sync(create_tables)"
        )
    execute = partial(_execute, bind)
    if bind.dialect.name == "sqlite" and execute("PRAGMA application_id")[0][0] == BROKER_FILE_ID:
        raise PostroomError(
            f"{bind.engine.url.database} is both the application's database and the broker, whose queues its "
            "transactions would lock: give the broker a file of its own, such as sqlite:///postroom.db"
        )
    Dialect(vendor_of(bind.dialect.name)).create_tables(execute)


def create_temporary_tables(connection: Connection) -> None:
    """Creates the missing tables for this connection only, which is in a test's transaction. Lasting ones would
    commit it on MariaDB and MySQL, and make parallel tests wait for it on PostgreSQL."""
    dialect = Dialect(vendor_of(connection.dialect.name))
    execute = partial(_execute, connection)
    for statement in dialect.create_statements(dialect.missing_tables(execute)):
        execute(statement.replace("CREATE TABLE", "CREATE TEMPORARY TABLE"))


def _execute(connection: Connection, statement: str) -> Sequence[Any]:
    result = connection.exec_driver_sql(statement, execution_options=BOOKKEEPING)
    return result.all() if result.returns_rows else ()
