"""A connection that opens on demand, with the tables ready for use."""

import math
import os
import time
import weakref
from collections.abc import Iterator
from contextlib import contextmanager, suppress

import psycopg

from postroom.threads import new_lock

from . import epoch, schema
from .connection import Connection, Server


class Link:
    """A connection that is opened when it is first used, and again after a fork or a loss. Who uses it holds
    ``lock``."""

    patience = 30.0
    """Seconds that the server may take for one ``use``."""

    def __init__(self, server: Server, name: str = "postroom") -> None:
        """``name``: as for ``Connection``."""
        self.server = server
        self.lock = new_lock()
        self.declared: set[str] = set()
        """Queues that exist, as this connection has said."""
        self._name = name
        self._connection: Connection | None = None
        self._pid = 0
        _links.add(self)

    def connection(self) -> Connection:
        """The open connection, to a server with our tables. Raises psycopg.Error, and BrokerError if these cannot be
        used."""
        if self._pid != os.getpid() or (self._connection is not None and not self._connection.usable):
            self._connection = None  # a parent goes on with it: psycopg closes only what this process has opened
        if self._connection is None:
            connection = Connection(self.server, self._name)
            try:
                connection.give_up_at(time.monotonic() + self.patience)
                self._prepare(connection)
                connection.give_up_at(math.inf)
            except BaseException:
                connection.close()
                raise
            self._connection, self._pid, self.declared = connection, os.getpid(), set()
        return self._connection

    def _prepare(self, connection: Connection) -> None:
        schema.prepare(connection)
        epoch.ensure(connection)

    @contextmanager
    def use(self, seconds: float | None = None) -> Iterator[Connection]:
        """The connection, with the lock. After an error another one is opened: nobody knows what state this one is
        in. ``seconds``: instead of ``patience``. Raises psycopg.Error."""
        with self.lock:
            try:
                connection = self.connection()
                connection.give_up_at(time.monotonic() + (seconds or self.patience))
                yield connection
            except psycopg.Error:
                self.close()
                raise

    def close(self) -> None:
        """Disconnects. The next use connects again."""
        connection, self._connection = self._connection, None
        if connection is not None and self._pid == os.getpid():
            with suppress(psycopg.Error):
                connection.close()


class Listening(Link):
    """One that is notified of what others write. One thread uses it."""

    def _prepare(self, connection: Connection) -> None:
        super()._prepare(connection)
        if connection.direct:
            connection.execute(f'LISTEN "{self.server.schema}"')

    def fileno(self) -> int | None:
        return None if self._connection is None else self._connection.fileno()

    def hear(self) -> list[str]:
        """The payloads that have come. An empty one is for everybody, such as after a loss."""
        try:
            return [] if self._connection is None else self._connection.notifications()
        except psycopg.Error:
            return [""]  # the next use fails, and says why


_links: "weakref.WeakSet[Link]" = weakref.WeakSet()


def _after_fork_in_child() -> None:
    for link in list(_links):
        link.lock = new_lock()  # the thread that held it is gone


os.register_at_fork(after_in_child=_after_fork_in_child)
