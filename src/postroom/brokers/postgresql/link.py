"""A connection that opens on demand, with the tables ready for use."""

import math
import os
import time
import weakref
from collections.abc import Iterator
from contextlib import contextmanager, suppress

import psycopg

from postroom.base.system.threads import new_lock

from . import epoch, notifications, schema
from .connection import PostgreSQLConnection, Server


class Link:
    """A connection that opens on first use, and again after a fork or a loss. Hold ``lock`` while using it."""

    timeout = 30.0
    """Seconds that the server may take for one ``use``."""

    def __init__(self, server: Server, name: str = "postroom") -> None:
        self.server = server
        self.lock = new_lock()
        self.declared: set[str] = set()
        """The queues that have been declared on this connection."""
        self._name = name
        self._connection: PostgreSQLConnection | None = None
        self._pid = 0
        _links.add(self)

    def connection(self) -> PostgreSQLConnection:
        """Returns the connection, opening it and preparing the tables if necessary. Raises psycopg.Error, and
        BrokerError if the tables cannot be used."""
        if self._pid != os.getpid() or (self._connection is not None and not self._connection.usable):
            self._connection = None  # the parent may still use it: psycopg closes only what this process has opened
        if self._connection is None:
            connection = PostgreSQLConnection(self.server, self._name)
            try:
                connection.give_up_at(time.monotonic() + self.timeout)
                self._prepare(connection)
                connection.give_up_at(math.inf)
            except BaseException:
                connection.close()
                raise
            self._connection, self._pid, self.declared = connection, os.getpid(), set()
        return self._connection

    def _prepare(self, connection: PostgreSQLConnection) -> None:
        schema.prepare(connection)
        epoch.ensure(connection)

    @contextmanager
    def use(self, seconds: float | None = None) -> Iterator[PostgreSQLConnection]:
        """Yields the connection while holding the lock. ``seconds`` overrides ``timeout``. Closes the connection
        after a psycopg.Error, because its state is then unknown."""
        with self.lock:
            try:
                connection = self.connection()
                connection.give_up_at(time.monotonic() + (seconds or self.timeout))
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


class ListeningLink(Link):
    """A link that receives notifications with LISTEN. Only one thread may use it."""

    can_listen = True
    """False once a trial has shown that no notifications arrive, as behind a pooler in transaction mode."""
    listening = False
    """Whether notifications arrive now."""

    def _prepare(self, connection: PostgreSQLConnection) -> None:
        super()._prepare(connection)
        self.listening = False
        if self.can_listen:
            self.can_listen = notifications.can_listen(connection)
        self.set_listening(connection, listening=self.can_listen)

    def set_listening(self, connection: PostgreSQLConnection, listening: bool) -> None:
        if listening != self.listening:
            connection.execute(f'{"LISTEN" if listening else "UNLISTEN"} "{self.server.schema}"')
            self.listening = listening

    def fileno(self) -> int | None:
        return None if self._connection is None else self._connection.fileno()

    def hear(self) -> list[str]:
        """Returns the payloads of the notifications that have arrived. After a connection error it returns one empty
        payload, which makes the caller poll."""
        try:
            return [] if self._connection is None else self._connection.notifications()
        except psycopg.Error:
            return [""]  # the next use fails, and says why


_links: weakref.WeakSet[Link] = weakref.WeakSet()


def _after_fork_in_child() -> None:
    for link in list(_links):
        link.lock = new_lock()  # the thread that held it is gone


os.register_at_fork(after_in_child=_after_fork_in_child)
