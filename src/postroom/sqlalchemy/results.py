"""The table ``results`` in the bound database: for ``Run.once``, and on RabbitMQ for all checkpoints of flows."""

from collections.abc import Hashable, Sequence
from typing import Any

from sqlalchemy import Connection, exc

from postroom.base.databases.dialect import Dialect, vendor_of
from postroom.base.databases.results_thread import Statement
from postroom.errors import BrokerError, PostroomError
from postroom.extensions.results.application_table import ApplicationTable, translate_statement

from .binding import Binding
from .shared_transaction import current_transaction
from .statements import committed, execute, make_tables, source_of


class SQLAlchemyResults(ApplicationTable):
    """Its statements join the transaction of ``once``, and then raise SQLAlchemy's errors. They never join a
    transaction of the application's own sessions."""

    def __init__(self, binding: Binding) -> None:
        self._binding = binding

    def _identify_database(self) -> Hashable:
        return self._binding.url

    def _vendor(self) -> str:
        return vendor_of(self._binding.url.get_backend_name())

    def _is_in_transaction(self) -> bool:
        return current_transaction() is not None

    def _execute(self, statement: str, values: Sequence[Any], changes: bool) -> Any:
        (result,) = self._execute_all([(statement, values)], changes=changes)
        return result

    def _execute_together(self, changes: Sequence[Statement]) -> list[int]:
        return self._execute_all(changes, changes=True)

    def _execute_all(self, statements: Sequence[Statement], *, changes: bool) -> list[Any]:
        source = source_of(self._binding)
        shared = current_transaction()
        vendor = vendor_of(source.dialect.name)

        def run(connection: Connection) -> list[Any]:
            return [
                execute(connection, translate_statement(vendor, statement), values, changes=changes)
                for statement, values in statements
            ]

        if shared is not None and shared.admits(source.engine):
            return run(shared.connection)
        try:
            try:
                return committed(source, run)
            except exc.DBAPIError as error:
                if not Dialect(vendor).is_missing_table(error):
                    raise
                make_tables(source)
                return committed(source, run)
        except exc.DataError as error:  # it would be refused again
            raise PostroomError(f"the application's database cannot store this: {error.orig}") from error
        except exc.TimeoutError as error:
            raise BrokerError(f"the application's database has no free connection: {error}") from error
        except (exc.DBAPIError, OSError) as error:  # asyncpg raises the last if it cannot connect
            raise BrokerError(f"the application's database: {getattr(error, 'orig', error)}") from error
