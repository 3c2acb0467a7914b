"""The outbox of the bound database: its tables, and the background relay that empties it."""

from contextlib import suppress
from functools import partial
from typing import Final

from sqlalchemy import URL
from sqlalchemy.exc import SQLAlchemyError

from postroom.base.databases.dialect import SQLALCHEMY_VENDORS, Dialect
from postroom.base.databases.tables import OUTBOX
from postroom.errors import OutboxError, PostroomError, SettingsError
from postroom.extend import OutboxDatabase, OutboxSource, Transaction, current, relay_of_process

from .binding import Binding
from .tables import create_tables

NAME: Final = "default"
"""The name of the outbox in logs, checks and metrics."""

_OUTBOX_EXISTS_QUERIES: Final = {
    "postgresql": f"SELECT 1 WHERE to_regclass('{OUTBOX}') IS NOT NULL",
    "mysql": f"SELECT 1 FROM information_schema.tables WHERE table_schema = DATABASE() AND table_name = '{OUTBOX}'",  # noqa: S608
}


class EngineOutbox:
    """Creates its tables when they are first needed, except in a test."""

    def __init__(self, binding: Binding) -> None:
        self._binding = binding
        self._exists = False

    def sources(self) -> list[OutboxSource]:
        """Returns the outbox, unless no other connection could read it."""
        with suppress(SettingsError):  # the application has no engine yet
            if not self._binding.is_in_memory and self._binding.url.get_backend_name() in SQLALCHEMY_VENDORS:
                return [OutboxSource(NAME, self.open, used=not self._binding.is_broker, file=self._binding.file)]
        return []

    def open(self) -> OutboxDatabase:
        """Opens the outbox on a blocking connection, after trying to create missing tables. Raises OutboxError."""
        if not self._exists and current().test_relay is None and not self._binding.is_broker:
            with suppress(PostroomError):  # the first statement reports what is wrong
                self._create()
        return OutboxDatabase.open(NAME, lambda: self._binding.outbox_engine.raw_connection())

    def serve(self, transaction: Transaction) -> None:
        """Arranges that a transaction of this database finds the table, and that its rows are relayed after the
        commit. A driver's own connection counts as one of this database if it is of the same kind."""
        with suppress(SettingsError):
            if transaction.core is not None:
                is_here = _place(transaction.core.engine.url) == _place(self._binding.url)
            else:
                is_here = transaction.dialect.vendor == SQLALCHEMY_VENDORS.get(self._binding.url.get_backend_name())
            if is_here and current().test_relay is None:
                transaction.before_outbox = partial(self._before_rows, transaction, set())
                transaction.is_default_database = transaction.core is not None

    def _before_rows(self, transaction: Transaction, queues: set[str], queue: str) -> None:
        if not queues:
            self._find_table(transaction)
        if queue not in queues and not self._binding.is_in_memory:
            queues.add(queue)
            transaction.wakes.append(lambda: relay_of_process().put(NAME, queue))

    def _find_table(self, transaction: Transaction) -> None:
        if transaction.dialect.vendor == "sqlite":
            # Another connection would wait for this transaction's lock. A rollback may drop the table again.
            for statement in Dialect("sqlite").create_statements([OUTBOX]):
                transaction.execute(statement, ())
        elif not self._exists:
            # MySQL would commit the transaction if it created a table.
            if transaction.execute(_OUTBOX_EXISTS_QUERIES[transaction.dialect.vendor], ()) < 1:
                self._create()
            self._exists = True

    def _create(self) -> None:
        try:
            create_tables(self._binding.outbox_engine)
        except SQLAlchemyError as error:
            reason = str(getattr(error, "orig", error)).strip().partition("\n")[0]
            raise OutboxError(
                f"the bound database has no outbox, and Postroom could not create it ({reason}): print the SQL with "
                "`postroom sql`, and run it as a role that may create tables"
            ) from error
        self._exists = True


def _place(url: URL) -> tuple[object, ...]:
    return url.get_backend_name(), url.host, url.port, url.database
