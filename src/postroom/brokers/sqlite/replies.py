"""The table ``replies``. Workers insert rows, and the process that sent the request collects them."""

import sqlite3
import time
from collections.abc import Sequence
from typing import Final

from postroom.base.wire.reply import Reply
from postroom.brokers.tables.columns import decoded, encoded
from postroom.errors import BrokerError

from . import faults, wake
from .connection import Handle

BATCH_SIZE: Final = 100

_WAITING: Final = "SELECT 1 FROM replies WHERE caller = ? LIMIT 1"
_FIRST: Final = "SELECT seq, id, headers, body FROM replies WHERE caller = ? ORDER BY seq LIMIT ?"


class SQLiteReplies:
    """Implements ``tables.requests.Replies``."""

    def __init__(self, path: str) -> None:
        self.address = wake.new_address()
        self._handle = Handle(path, timeout=1.0)
        self._socket: wake.WakeSocket | None = None

    def fileno(self) -> int | None:
        return None if self._socket is None else self._socket.socket.fileno()

    def hear(self) -> list[str]:
        return [] if self._socket is None else [str(queue) for queue in self._socket.receive()[0]]

    def fetch(self) -> list[tuple[str, Reply]]:
        """Deletes a batch of this address's replies and returns them, each with the id of its request. Takes the
        write lock only if there are any. Returns nothing if the file is locked, and raises BrokerError for other
        errors."""
        try:
            if self._socket is None:
                self._socket = wake.WakeSocket(self._handle.path, self.address)
            with self._handle.reading() as connection:
                if not connection.execute(_WAITING, (self.address,)).fetchall():
                    return []
            # This commit need not wait for the disk: a power cut also ends the caller, and its replies then expire.
            with self._handle.transaction(durable=False) as connection:
                rows = connection.execute(_FIRST, (self.address, BATCH_SIZE)).fetchall()
                numbers = str([seq for seq, *_ in rows])
                connection.execute("DELETE FROM replies WHERE seq IN (SELECT value FROM json_each(?))", (numbers,))
            return [(identity, Reply(decoded(headers), body)) for _, identity, headers, body in rows]
        except (sqlite3.Error, BrokerError, OSError) as error:
            with self._handle.lock:
                self._handle.mend(error)
            if faults.busy(error):
                return []
            raise BrokerError(faults.explain(error, self._handle.path)) from error

    def close(self) -> None:
        if self._socket is not None:
            self._socket.close()
            self._socket = None
        self._handle.disconnect()


def insert(connection: sqlite3.Connection, replies: Sequence[tuple[str, str, float, Reply]]) -> None:
    """Stores replies, each given as (caller, request id, expiry time, reply). Call it in a transaction."""
    connection.executemany(
        "INSERT INTO replies (caller, id, expires, headers, body) VALUES (?, ?, ?, ?, ?)",
        [(*address, encoded(reply.headers), reply.body) for *address, reply in replies],
    )


def expired(connection: sqlite3.Connection) -> bool:
    """Returns whether any unread reply has expired."""
    return bool(connection.execute("SELECT 1 FROM replies WHERE expires < ? LIMIT 1", (time.time(),)).fetchall())


def delete_expired(connection: sqlite3.Connection) -> None:
    """Deletes a batch of expired replies. Call it in a transaction."""
    connection.execute(
        "DELETE FROM replies WHERE seq IN (SELECT seq FROM replies WHERE expires < ? LIMIT ?)",
        (time.time(), BATCH_SIZE),
    )
