"""Reuses a connection of psycopg2. The next event gets the same object, so nothing else may still refer to it."""

import select
import sys
from typing import Any

import psycopg2

from postroom.base.databases.drivers import CHECK_CLIENT


def reusable(connection: Any) -> Any:
    """Returns an ``idle_connections.ReusableConnection`` for this new connection, or None unless it has psycopg2's
    own class."""
    return _Psycopg2Connection(connection) if type(connection) is psycopg2.extensions.connection else None


class _Psycopg2Connection:
    def __init__(self, connection: Any) -> None:
        self.connection = connection
        self._socket: int = connection.fileno()
        self._poll = select.poll()
        self._poll.register(self._socket, select.POLLIN)
        self._cursor_factory = connection.cursor_factory

    def reset(self, time_zone: str | None) -> bool:
        """Resets the session and the driver's state, and waits for that, because psycopg2 cannot only send a
        statement. Returns False if something else still refers to the connection, it is not idle, or the reset
        fails."""
        if sys.getrefcount(self.connection) > 2:  # ours and the argument. Each cursor has one too
            return False
        connection = self.connection
        if connection.info.transaction_status != psycopg2.extensions.TRANSACTION_STATUS_IDLE:
            return False
        connection.notices, connection.notifies = [], []
        try:
            self._reset()
        except psycopg2.Error:
            return False
        connection.notices, connection.notifies = [], []
        connection.string_types.clear()
        connection.binary_types.clear()
        connection.cursor_factory = self._cursor_factory
        return True

    def reopen(self, ping: bool) -> bool:
        if self._poll.poll(0):  # The server writes to an idle session only when it ends the session.
            return False
        if ping:
            try:
                self._reset()
            except psycopg2.Error:
                return False
        return True

    def _reset(self) -> None:
        connection = self.connection
        connection.reset()  # DISCARD ALL, and the driver's options for transactions
        connection.autocommit = True
        with connection.cursor() as cursor:
            cursor.execute(CHECK_CLIENT)
        connection.autocommit = False

    def fileno(self) -> int:
        return self._socket

    def close(self) -> None:
        self.connection.close()
