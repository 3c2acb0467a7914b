"""Streams, and the thread that reads them for all who wait."""

import asyncio
import logging
import time
from collections.abc import Callable, Collection
from concurrent.futures import Future
from typing import Final

import psycopg
from msgspec import Struct

from postroom.brokers.base import Entry, StreamChanged
from postroom.brokers.tables.trouble import Trouble
from postroom.brokers.tables.watch import Watch
from postroom.errors import BrokerError

from . import faults, offsets
from .connection import Connection, Server
from .expired import delete_expired
from .link import Listening

LOOK_EVERY: Final = 0.5
"""Seconds. Nothing wakes readers for what other programs publish."""
LOOK_POOLED: Final = 0.2
"""The same behind a pooler, where nothing ever wakes them."""
SILENT: Final = 3.0
"""Seconds without an answer, after which the connection counts as lost."""


class Look(Struct, eq=False):
    """What somebody waits for. ``act`` returns nothing as long as there is nothing."""

    stream: str
    act: Callable[[Connection], list[Entry]]
    found: "Future[list[Entry]]"
    new: bool = True

    def attempt(self, connection: Connection) -> None:
        """Looks now. Raises psycopg.Error."""
        self.new = False
        try:
            entries = self.act(connection)
        except StreamChanged as error:
            self.fail(error)
        else:
            if entries and self.found.set_running_or_notify_cancel():
                self.found.set_result(entries)

    def fail(self, error: BrokerError) -> None:
        """There will be nothing, unless it was found before."""
        if not self.found.done() and self.found.set_running_or_notify_cancel():
            self.found.set_exception(error)


class Streams(Watch[Listening, Look]):
    """All who wait for entries share one connection."""

    def __init__(self, server: Server) -> None:
        super().__init__("postroom-streams", Listening(server))
        self.heard = 0.0
        """When the server has answered last, by ``time.monotonic``."""
        self._server = server
        # The thread's own.
        self._connection: Connection | None = None
        self._looks: list[Look] = []
        self._look_at = self._expire_at = 0.0
        self._trouble = Trouble(logging.getLogger("postroom.postgresql"))

    def _look(self, new: list[Look], heard: Collection[str]) -> float | None:
        self._looks = [look for look in [*self._looks, *new] if not look.found.done()]
        if not self._looks:
            return None
        try:
            with self._channel.use() as connection:
                now = time.monotonic()
                if connection is not self._connection or now >= self._look_at:
                    self._connection = connection
                    self._look_at = now + (LOOK_EVERY if connection.direct else LOOK_POOLED)
                    heard = [look.stream for look in self._looks]
                for look in self._looks:
                    if look.new or look.stream in heard:
                        look.attempt(connection)
                if now >= self._expire_at:
                    self._expire_at = now + delete_expired(connection)
        except (psycopg.Error, BrokerError) as error:
            return self._failed(error)
        self.heard = time.monotonic()
        self._trouble.over(self._server.shown)
        return max(0.0, self._look_at - time.monotonic())

    def _failed(self, error: Exception) -> float:
        failure = faults.failure(error, self._server)
        mistake = failure.permanent and not self.heard
        for look in self._looks if mistake else ():
            look.fail(failure)
        return self._trouble.rest(str(failure), told=mistake)

    def _rest(self) -> None:
        super()._rest()
        if self._looks:
            self._thread.put(None)  # connects again


class Reader:
    """See ``brokers.base.StreamReader``."""

    def __init__(self, streams: Streams, stream: str, start: int | None, age: float) -> None:
        self._streams = streams
        self._stream = stream
        self._after = None if start is None else start - 1
        self._since = time.monotonic() - age
        self._last: tuple[int, str] | None = None
        """Offset and id of the entry that was read last."""
        self._waits_since: float | None = None

    @property
    def lost_since(self) -> float | None:
        """Since when the server has not answered, if that is longer than usual."""
        if self._waits_since is None:
            return None
        silent_since = max(self._waits_since, self._streams.heard)
        return silent_since if time.monotonic() - silent_since > SILENT else None

    async def read(self) -> list[Entry]:
        """As ``StreamReader.read``."""
        found: Future[list[Entry]] = Future()
        self._waits_since = time.monotonic()
        self._streams.add(Look(self._stream, self._look, found))
        try:
            entries = await asyncio.wrap_future(found)
        finally:
            self._waits_since = None
        self._last = entries[-1].offset, entries[-1].message.id
        return entries

    async def close(self) -> None:
        """Nothing is open."""

    def _look(self, connection: Connection) -> list[Entry]:
        """In the thread. Raises StreamChanged if the entry that was read last is not there any more: then others may
        be missing too."""
        last = self._last
        if self._after is None:
            self._after = offsets.before(connection, self._stream, time.monotonic() - self._since)
        after = self._after if last is None else last[0]
        entries = offsets.read(connection, self._stream, after)
        if last is not None and (not entries or (entries[0].offset, entries[0].message.id) != last):
            raise StreamChanged(f"the stream {self._stream!r} no longer has the entry {last[1]} at offset {after}")
        return [entry for entry in entries if entry.offset > after]
