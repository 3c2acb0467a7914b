"""How a broker in the application's database takes part in the application's transactions."""

from collections.abc import Callable, Hashable, Sequence
from typing import Any, Protocol, Self

from msgspec import Struct

from postroom.base.wire.message import Message

Execute = Callable[[str, Sequence[Any]], int]
"""Runs a statement with ``%s`` placeholders. Returns the number of rows that it has found or written."""


class ConnectionTarget(Struct, frozen=True):
    """The server and database of an application's connection. If the driver does not expose them, only ``pool`` is
    set, to a value that is equal for connections to the same database.

    ``user`` is the login. ``is_superuser`` follows SET ROLE, and is all that the server tells a driver about it."""

    host: str = ""
    port: int = 0
    database: str = ""
    user: str = ""
    pool: Hashable = None
    is_superuser: bool = False

    @classmethod
    def of(cls, connection: Any) -> Self:
        """Returns the server, database and user of a connection to PostgreSQL. Empty for other drivers."""
        address, login = getattr(connection, "_addr", None), getattr(connection, "_params", None)
        if address and login is not None:  # asyncpg has no public attributes for them
            host, port = address if isinstance(address, tuple) else (address, 0)
            superuser = getattr(connection.get_settings(), "is_superuser", None)
            return cls(host, port, login.database, login.user, is_superuser=superuser == "on")
        info: Any = getattr(connection, "info", None)
        if not hasattr(info, "dbname"):
            return cls()
        superuser = info.parameter_status("is_superuser")
        return cls(info.host, info.port, info.dbname, info.user, is_superuser=superuser == "on")


class Transactions(Protocol):
    """Publishes inside the application's transactions, on its own connections to the broker's database."""

    def insert(
        self, place: ConnectionTarget, execute: Execute, queue: str, messages: Sequence[Message], delay: float
    ) -> Callable[[], None] | None:
        """Inserts the messages with ``execute``, as part of the open transaction.

        Returns a non-blocking function that wakes the consumers; call it after the commit if possible. Returns None
        if the messages belong in the outbox, because this is another database, the current role may not write the
        broker's tables, or events of such a role wait there."""

    def cancel(self, place: ConnectionTarget, execute: Execute, queue: str, event_id: str, running: bool) -> bool:
        """Cancels the event as part of the open transaction. Returns False if this connection cannot write to the
        broker's tables; the caller must then store the cancellation in the outbox."""

    def reaches(self, place: ConnectionTarget, execute: Execute) -> bool:
        """Returns whether ``insert`` would write to the broker on this connection."""

    def is_at(self, place: ConnectionTarget) -> bool:
        """Returns whether the broker's URL names this server and database, without connecting."""
