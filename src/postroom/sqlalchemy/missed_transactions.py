"""Refuses an enqueue that cannot join its transaction, because a lazy import has deferred ``bind`` until then."""

import gc
import weakref
from collections.abc import Iterator
from typing import Any

from sqlalchemy import Connection
from sqlalchemy.orm import Session

from postroom.errors import SettingsError


class MissedTransactions:
    """The transactions that were open when ``bind`` began to track new ones."""

    def __init__(self) -> None:
        self._transactions: list[weakref.ref[Any]] = []

    def find(self) -> None:
        """Notes the open transactions. It reads all objects, because SQLAlchemy has no list of them."""
        self._transactions = [weakref.ref(transaction) for transaction in _open_transactions()]

    def refuse_while_open(self) -> None:
        """Raises SettingsError until they have ended. Nothing says which of them is the caller's."""
        if not self._transactions:
            return
        self._transactions = [known for known in self._transactions if getattr(known(), "is_active", False)]
        if self._transactions:
            raise SettingsError(
                "a transaction began before bind() was called, so a job cannot join it, and would run even after a "
                "rollback. The module that calls bind() is imported lazily: import it without lazy, or call bind() "
                "where you create the engine"
            )


def _open_transactions() -> Iterator[Any]:
    for candidate in gc.get_objects():
        # ``isinstance`` would evaluate a proxy.
        if issubclass(type(candidate), Session | Connection) and candidate.in_transaction():
            yield candidate.get_transaction()
