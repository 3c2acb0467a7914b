"""The inbox on Django's connections and transactions."""

from collections.abc import Callable
from functools import partial

from django.db import DEFAULT_DB_ALIAS, Error, connections, transaction

from postroom.base.databases.dialect import NOW, Dialect
from postroom.base.databases.tables import INBOX, RESULTS
from postroom.base.text.shell import shell_command
from postroom.errors import DeclarationError, PostroomError, did_you_mean
from postroom.extensions.inbox.cleanup import Execute
from postroom.extensions.inbox.inbox import SQLInbox

from .results import DjangoResults, execute
from .schemas import in_schema


class DjangoInbox(SQLInbox):
    """The inbox of one queue in one of the project's databases."""

    def __init__(self, queue: str, using: str | None) -> None:
        """Uses the database with the alias ``using``, or the default one. Raises DeclarationError if it is unknown,
        is not supported, or has AUTOCOMMIT off."""
        self._alias = using or DEFAULT_DB_ALIAS
        known = list(connections)
        if self._alias not in known:
            raise DeclarationError(
                f"queue {queue!r} records in database {self._alias!r}, which DATABASES does not have"
                f"{did_you_mean(self._alias, known)}"
            )
        database = connections[self._alias]
        if database.vendor not in NOW:
            raise DeclarationError(
                f"queue {queue!r}: once=True works on PostgreSQL, MariaDB and SQLite, and database "
                f"{self._alias!r} is {database.display_name}"
            )
        if not database.settings_dict["AUTOCOMMIT"]:
            raise DeclarationError(
                f"queue {queue!r}: database {self._alias!r} has AUTOCOMMIT off, so that the transaction of once=True "
                "would never be committed; use another alias"
            )
        super().__init__(queue, f"database {self._alias!r}", Dialect(database.vendor, error=Error))
        self._has_results = True

    def start(self) -> None:
        database = connections[self._alias]
        idle = database.connection is None
        try:
            with in_schema(""), database.cursor() as cursor:  # The introspection sees only the selected schema.
                up_to_date = False
                tables = database.introspection.table_names(cursor)
                self._has_results = RESULTS in tables
                if INBOX in tables:
                    columns = database.introspection.get_table_description(cursor, INBOX)
                    up_to_date = any(column.name == "run" for column in columns)  # The second migration adds it.
            if idle:  # this thread may never consume
                database.close()
        except Error as error:
            raise PostroomError(
                f"queue {self._named!r} is once=True, and database {self._alias!r}, where it records, cannot be "
                f"used: {error}"
            ) from error
        if not up_to_date:
            raise PostroomError(
                f"queue {self._named!r} does something once, and database {self._alias!r} has no up-to-date table "
                f"{INBOX}: run {shell_command(t'manage.py migrate --database {self._alias}')}"
            )

    def _find_prefix(self) -> str:
        # Routers may allow a database only the inbox. It then has no record of namespaces.
        return DjangoResults(self._alias).prefix() if self._has_results else ""

    def _in_transaction[T](self, act: Callable[[Execute], T]) -> T:
        with transaction.atomic(self._alias):
            return act(partial(execute, connections[self._alias]))

    def _prepare_commit(self) -> None:
        if connections[self._alias].needs_rollback:
            raise self._rolled_back()

    def _rolled_back(self) -> Exception:
        return transaction.TransactionManagementError(
            f"the transaction of queue {self._named!r}, which is once=True, is rolled back already, or can "
            "only be: its function caught a database error, or called set_rollback(True). Put what may fail "
            "into an atomic() of its own, and raise where nothing is to be written"
        )
