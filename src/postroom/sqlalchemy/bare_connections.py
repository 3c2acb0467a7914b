"""The transactions of connections that belong to no session, as in ``with engine.begin()``.

A publish joins such a transaction through a ``StandIn``, so that everything else deals only with sessions.
"""

import weakref
from contextvars import ContextVar
from typing import Any, Final

from sqlalchemy import Connection
from sqlalchemy.orm import Session

from postroom.base.system.contexts import uninherited

from .shared_transaction import GuestConnection
from .writes import TransactionMark, moments

_BARE: Final = "_postroom_transaction"

_begun: Final[ContextVar[tuple[weakref.ref[BareTransaction], ...]]] = uninherited("postroom_connections", default=())


class StandIn(Session):
    """Stands for a connection as long as its transaction lasts. It never begins a transaction of its own."""

    bind: Connection

    def connection(self, *_: Any, **__: Any) -> Connection:
        return self.bind

    def in_transaction(self) -> bool:
        return self.bind.in_transaction()


class BareTransaction:
    """The transaction of a connection. ``owner`` is the ``Caller`` that has begun it, at the moment ``began``."""

    def __init__(self, connection: Connection, owner: Any) -> None:
        self.mark = mark_of(connection)
        self.owner = owner
        self.began = next(moments)
        self.has_sessions = False
        """Whether a session was given this connection."""
        self.stand_in: StandIn | None = None
        """It is created when a publish needs it, because most transactions turn out to be those of sessions."""


def mark_of(connection: Connection) -> TransactionMark:
    return TransactionMark(connection, connection.has_written if isinstance(connection, GuestConnection) else None)


def begin(connection: Connection, owner: Any) -> None:
    """Records the transaction that a connection has begun in this context. Only the connection keeps the record
    alive, so that one which is never closed still returns to its pool."""
    transaction = vars(connection)[_BARE] = BareTransaction(connection, owner)
    _begun.set(tuple(map(weakref.ref, [*in_context(), transaction])))


def forget(connection: Connection) -> None:
    """Lets no further publish join the connection's present transaction."""
    vars(connection).pop(_BARE, None)


def of(connection: Connection) -> BareTransaction | None:
    return vars(connection).get(_BARE)


def in_context() -> list[BareTransaction]:
    """Returns the open transactions that this context has begun or inherited."""
    transactions = [reference() for reference in _begun.get()]
    return [each for each in transactions if each is not None and of(each.mark.connection) is each]
