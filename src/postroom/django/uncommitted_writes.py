"""Fails a job that returns with writes which nobody will commit."""

from collections.abc import Sequence
from typing import Any, Final

from postroom.base.databases.connections import is_in_transaction
from postroom.errors import PostroomError

IN_TRANSACTION: Final = 1  # MySQL's SERVER_STATUS_IN_TRANS
_ACTIVE: Final = 1  # libpq's PQTRANS_ACTIVE


def refuse_uncommitted_writes(aliases: Sequence[str]) -> None:
    """Raises PostroomError, unless there are no ``aliases`` of databases with such writes."""
    if aliases:
        raise PostroomError(
            f"the job returned with an open transaction on database {aliases[0]!r}, so its writes are rolled back: "
            "end each transaction with a commit or a rollback"
        )


def has_uncommitted_writes(database: Any) -> bool:
    """Returns whether a Django connection is in a transaction that may have written."""
    driver = database.connection
    if driver is None or database.closed_in_transaction:
        return bool(database.in_atomic_block)
    if database.vendor == "mysql":
        # The server does not tell an ordinary account what has been written, and without AUTOCOMMIT a read suffices
        # to begin a transaction.
        is_open = getattr(driver, "server_status", 0) & IN_TRANSACTION
        return bool(database.in_atomic_block or (is_open and database.settings_dict["AUTOCOMMIT"]))
    if database.vendor != "postgresql":
        return bool(database.in_atomic_block or is_in_transaction(driver))
    if not is_in_transaction(driver):
        return False
    if driver.info.transaction_status == _ACTIVE:  # A statement was interrupted, perhaps outside a transaction.
        return not database.autocommit
    try:
        with driver.cursor() as cursor:
            cursor.execute("SELECT pg_current_xact_id_if_assigned()")
            return cursor.fetchone()[0] is not None
    except database.Database.Error:  # The transaction has failed, and cannot tell.
        return True
