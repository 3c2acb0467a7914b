"""Finds out whether the transaction of a driver's connection has committed, for which drivers have no hook.

Each write leaves a mark in its transaction, outside the application's tables. So the database itself decides what a
rollback or a savepoint discards.
"""

import asyncio
import atexit
import sqlite3
import uuid
import warnings
from contextlib import ExitStack, closing
from functools import cache
from tempfile import TemporaryDirectory
from typing import Any, Final

from postroom.core.outbox.rows import Transaction

from .outbox_write import OutboxWrite

ATTACHED: Final = "postroom_test"


class PostgreSQLWatcher:
    """The mark is a notification to the connection itself, which it receives before its commit returns."""

    def __init__(self, at_end: ExitStack) -> None:
        self._at_end = at_end
        self._channel = f"postroom_test_{uuid.uuid4().hex}"
        self._writes: dict[str, OutboxWrite] = {}
        self._handled: list[Any] = []
        self._polled: list[Any] = []

    def watch(self, transaction: Transaction, write: OutboxWrite) -> None:
        self._writes[str(write.number)] = write
        connection = getattr(transaction.connection, "dbapi_connection", transaction.connection)
        if hasattr(connection, "add_listener"):  # asyncpg, whose loop waits for this thread
            warnings.filterwarnings("ignore", ".* released to the pool but has 1 active notification listener")
            listening = connection.add_listener(self._channel, self._on_asyncpg)
            asyncio.run_coroutine_threadsafe(listening, connection._loop).result()
        elif not hasattr(connection, "add_notify_handler"):  # psycopg2
            self._polled.append(connection)
        elif connection not in self._handled:
            self._handled.append(connection)
            connection.add_notify_handler(self._on_psycopg)
            self._at_end.callback(connection.remove_notify_handler, self._on_psycopg)
        listen = f"LISTEN {self._channel}"  # each time, because a rollback undoes it
        if transaction.is_async:
            transaction.execute(listen, ())
        else:
            with connection.cursor() as cursor:  # ``execute`` expects a row count
                cursor.execute(listen)
        transaction.execute(f"SELECT pg_notify('{self._channel}', '{write.number}')", ())

    def poll(self) -> None:
        for connection in self._polled:
            for notification in [notice for notice in connection.notifies if notice.channel == self._channel]:
                connection.notifies.remove(notification)
                self._on_psycopg(notification)

    def _on_psycopg(self, notification: Any) -> None:
        if notification.channel == self._channel:
            self._writes[notification.payload].commit()

    def _on_asyncpg(self, connection: Any, pid: int, channel: str, payload: str) -> None:
        self._writes[payload].commit()


class SQLiteWatcher:
    """The mark is a row in a temporary file, which stays attached to the connection."""

    def __init__(self) -> None:
        self._writes: dict[str, dict[int, OutboxWrite]] = {}  # by their file and their number

    def watch(self, transaction: Transaction, write: OutboxWrite) -> None:
        with closing(transaction.connection.cursor()) as cursor:
            cursor.row_factory = None
            file = {name: file for _, name, file in cursor.execute("PRAGMA database_list")}.get(ATTACHED)
        if file is None:
            file = f"{_folder().name}/{uuid.uuid4().hex}.db"
            with closing(sqlite3.connect(file)) as own_connection:
                own_connection.executescript("PRAGMA synchronous = OFF; CREATE TABLE postroom_marks (number integer)")
            transaction.execute(f"ATTACH ? AS {ATTACHED}", (file,))
        transaction.execute(f"INSERT INTO {ATTACHED}.postroom_marks VALUES ({write.number})", ())  # noqa: S608
        self._writes.setdefault(file, {})[write.number] = write

    def poll(self) -> None:
        marked = []
        for file, writes in list(self._writes.items()):
            if writes:
                with closing(sqlite3.connect(file, timeout=0)) as own_connection:
                    marked += [writes.pop(number) for number in _marks(own_connection) if number in writes]
        for write in sorted(marked, key=lambda write: write.number):
            write.commit()


def _marks(connection: sqlite3.Connection) -> list[int]:
    try:
        return [number for (number,) in connection.execute("SELECT number FROM postroom_marks")]
    except sqlite3.OperationalError as error:
        if error.sqlite_errorcode != sqlite3.SQLITE_BUSY:
            raise
        return []  # the application has begun an exclusive transaction, or is committing on another thread


@cache
def _folder() -> TemporaryDirectory[str]:
    """Returns the temporary folder for the files that ``SQLiteWatcher`` attaches. It lasts as long as the process,
    because a connection may outlive its test."""
    folder = TemporaryDirectory(prefix="postroom-test-")
    atexit.register(folder.cleanup)
    return folder
