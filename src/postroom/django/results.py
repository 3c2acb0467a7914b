"""The table ``results`` in the project's database: for ``Run.once``, and on RabbitMQ for all checkpoints of flows."""

from collections.abc import Hashable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

from django.db import DEFAULT_DB_ALIAS, DatabaseError, DataError, connections, transaction
from django.db.backends.base.base import BaseDatabaseWrapper

from postroom.base.databases.connections import row_count
from postroom.base.databases.dialect import Dialect
from postroom.base.databases.results_thread import Statement
from postroom.base.databases.tables import RESULTS
from postroom.base.system import threads
from postroom.errors import BrokerError, PostroomError
from postroom.extensions.results.application_table import ApplicationTable, translate_statement

from .closing import close_or_warn
from .migrating import advise_on_missing_table
from .routing import postroom_database


class DjangoResults(ApplicationTable):
    """Its statements join an open transaction, and then raise Django's errors."""

    def __init__(self, using: str | None) -> None:
        self._alias = using or DEFAULT_DB_ALIAS
        if using is None and connections[DEFAULT_DB_ALIAS].vendor == "unknown":  # Routers may leave it empty.
            self._alias = postroom_database()

    def _identify_database(self) -> Hashable:
        return self._alias, connections[self._alias].settings_dict["NAME"]

    def _vendor(self) -> str:
        return connections[self._alias].vendor

    def _is_in_transaction(self) -> bool:
        return not connections[self._alias].autocommit

    def _execute(self, statement: str, values: Sequence[Any], changes: bool) -> Any:
        with self._use_database() as database:
            return execute(database, translate_statement(database.vendor, statement), values, changes=changes)

    def _execute_together(self, changes: Sequence[Statement]) -> list[int]:
        with self._use_database() as database, transaction.atomic(self._alias, savepoint=False):
            return [
                execute(database, translate_statement(database.vendor, statement), values, changes=True)
                for statement, values in changes
            ]

    @contextmanager
    def _use_database(self) -> Iterator[BaseDatabaseWrapper]:
        """Yields the connection, and converts its errors."""
        database = connections[self._alias]
        try:
            yield database
        except DatabaseError as error:
            if Dialect(database.vendor, error=DatabaseError).is_missing_table(error):
                raise PostroomError(
                    f"database {self._alias!r} has no table {RESULTS} for the checkpoints of flows: "
                    f"{advise_on_missing_table(self._alias)}"
                ) from error
            if database.in_atomic_block:
                raise
            if isinstance(error, DataError):  # it would be refused again
                raise PostroomError(f"database {self._alias!r} cannot store this: {error}") from error
            database.close()  # it may be lost
            raise BrokerError(f"database {self._alias!r}: {error}") from error
        finally:
            if threads.is_service_thread():  # no event cleans up on a thread of Postroom's own
                close_or_warn(self._alias, database.close)


def execute(database: BaseDatabaseWrapper, statement: str, values: Sequence[Any], changes: bool) -> Any:
    """Runs a statement. Returns the number of rows if it ``changes`` some, and otherwise the rows."""
    with database.cursor() as cursor:
        cursor.execute(statement, values)
        return row_count(cursor) if changes else cursor.fetchall()
