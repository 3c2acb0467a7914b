"""Reads streams. One thread and one connection serve all readers of a process."""

import asyncio
import logging
import time
from collections.abc import Callable, Collection
from concurrent.futures import Future
from typing import Final

import psycopg
from msgspec import Struct

from postroom.base.wire.stream import Entry, StreamChanged
from postroom.brokers.tables.error_backoff import ErrorBackoff
from postroom.brokers.tables.watch import DatabaseWatcher
from postroom.errors import BrokerError

from . import faults, offsets
from .connection import PostgreSQLConnection, Server
from .expired import delete_expired
from .link import ListeningLink

POLL_INTERVAL: Final = 0.5
"""Seconds between polls, which find the entries that other programs insert without a notification."""
POOLED_POLL_INTERVAL: Final = 0.2
"""The poll interval behind a pooler that does not forward notifications."""
SILENCE_TIMEOUT: Final = 3.0
"""Seconds without an answer, after which the connection counts as lost."""


class PendingRead(Struct, eq=False):
    """A read that waits for entries. ``act`` queries for them, and ``found`` gets the first non-empty result."""

    stream: str
    act: Callable[[PostgreSQLConnection], list[Entry]]
    found: Future[list[Entry]]
    new: bool = True

    def attempt(self, connection: PostgreSQLConnection) -> None:
        """Queries once, and resolves the future if there are entries, or fails it on StreamChanged. Raises
        psycopg.Error."""
        self.new = False
        try:
            entries = self.act(connection)
        except StreamChanged as error:
            self.fail(error)
        else:
            if entries and self.found.set_running_or_notify_cancel():
                self.found.set_result(entries)

    def fail(self, error: BrokerError) -> None:
        """Fails the read, unless it has already finished."""
        if not self.found.done() and self.found.set_running_or_notify_cancel():
            self.found.set_exception(error)


class Streams(DatabaseWatcher[ListeningLink, PendingRead]):
    """The thread that runs the pending reads of all readers on one connection."""

    def __init__(self, server: Server) -> None:
        super().__init__("postroom-streams", ListeningLink(server))
        self.heard = 0.0
        """When the server last answered, by ``time.monotonic``."""
        self._server = server
        # Only the thread uses these.
        self._connection: PostgreSQLConnection | None = None
        self._reads: list[PendingRead] = []
        self._poll_at = self._expire_at = 0.0
        self._trouble = ErrorBackoff(logging.getLogger("postroom.postgresql"))

    def _look(self, new: list[PendingRead], heard: Collection[str]) -> float | None:
        self._reads = [read for read in [*self._reads, *new] if not read.found.done()]
        if not self._reads:
            return None
        try:
            with self._channel.use() as connection:
                now = time.monotonic()
                if connection is not self._connection or now >= self._poll_at:
                    self._connection = connection
                    self._poll_at = now + (POLL_INTERVAL if self._channel.listening else POOLED_POLL_INTERVAL)
                    heard = [read.stream for read in self._reads]
                for read in self._reads:
                    if read.new or read.stream in heard:
                        read.attempt(connection)
                if now >= self._expire_at:
                    self._expire_at = now + delete_expired(connection)
        except (psycopg.Error, BrokerError) as error:
            return self._failed(error)
        self.heard = time.monotonic()
        self._trouble.over(self._server.shown)
        return max(0.0, self._poll_at - time.monotonic())

    def _failed(self, error: Exception) -> float:
        failure = faults.failure(error, self._server)
        fatal = failure.permanent and not self.heard
        if fatal:
            for read in self._reads:
                read.fail(failure)
        return self._trouble.failed(str(failure), reported=fatal)

    def _rest(self) -> None:
        super()._rest()
        if self._reads:
            self._thread.put(None)  # connects again


class Reader:
    """Implements ``wire.stream.StreamReader``."""

    def __init__(self, streams: Streams, stream: str, start: int | None, age: float) -> None:
        self._streams = streams
        self._stream = stream
        self._after = None if start is None else start - 1
        self._starts_by_age = start is None
        self._since = time.monotonic() - age
        self._last: tuple[int, str] | None = None
        """Offset and id of the entry that was read last."""
        self._waits_since: float | None = None

    @property
    def lost_since(self) -> float | None:
        """When the server stopped answering, or None unless a read has waited for longer than ``SILENCE_TIMEOUT``."""
        if self._waits_since is None:
            return None
        silent_since = max(self._waits_since, self._streams.heard)
        return silent_since if time.monotonic() - silent_since > SILENCE_TIMEOUT else None

    async def read(self) -> list[Entry]:
        future: Future[list[Entry]] = Future()
        self._waits_since = time.monotonic()
        self._streams.add(PendingRead(self._stream, self._look, future))
        try:
            entries = await asyncio.wrap_future(future)
        finally:
            self._waits_since = None
        self._last = entries[-1].offset, entries[-1].message.id
        return entries

    async def close(self) -> None:
        """Does nothing, because the connection is shared."""

    def _look(self, connection: PostgreSQLConnection) -> list[Entry]:
        """Returns the entries after the one that was read last, or from the reader's start. Runs in the shared
        thread. Raises StreamChanged if the entry that was read last is gone, because later ones may be missing
        too."""
        last = self._last
        if self._after is None:
            self._after = offsets.before(connection, self._stream, time.monotonic() - self._since)
        elif last is None and self._starts_by_age and self._after:
            # After a restore or a failover, the recent entries may begin at a lower offset.
            self._after = min(self._after, offsets.before(connection, self._stream, time.monotonic() - self._since))
        after = self._after if last is None else last[0]
        entries = offsets.read(connection, self._stream, after)
        if last is not None and (not entries or (entries[0].offset, entries[0].message.id) != last):
            raise StreamChanged(f"the stream {self._stream!r} no longer has the entry {last[1]} at offset {after}")
        return [entry for entry in entries if entry.offset > after]
