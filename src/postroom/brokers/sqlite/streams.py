"""Streams. Entries stay in the table until they exceed the age or size limit, and each reader tracks its offset.

An ``offset`` is never reused, even if the table is empty, and entries are deduplicated by id. ``total`` is the
cumulative size in bytes up to an entry, so that a stream's size is known without a scan."""

import sqlite3
import time
from collections.abc import Sequence
from typing import Any, Final

from postroom.base.wire.message import Message
from postroom.base.wire.stream import Entry, StreamChanged, max_stream_size, stream_retention
from postroom.brokers.tables.columns import encoded, message

from . import faults
from .connection import Handle

TRIM_BATCH_SIZE: Final = 20  # with each entry that is appended

_COLUMNS: Final = '"offset", id, body, headers, published'
NEWEST: Final = f'SELECT {_COLUMNS} FROM streams WHERE stream = ? ORDER BY "offset" DESC LIMIT 1'  # noqa: S608
BEFORE: Final = """
SELECT coalesce((SELECT "offset" - 1 FROM streams WHERE stream = ?1 AND published >= ?2 ORDER BY "offset" LIMIT 1),
                (SELECT max("offset") FROM streams WHERE stream = ?1), 0)"""
"""Selects the offset before the first entry that was published at or after the time ?2."""
BEYOND: Final = f'SELECT {_COLUMNS} FROM streams WHERE stream = ? AND "offset" > ? ORDER BY "offset" LIMIT ?'  # noqa: S608
_ID_AT_OFFSET: Final = 'SELECT id FROM streams WHERE "offset" = ?'
# Values: stream, the entry's size, published, id, headers, body
_APPEND: Final = """
INSERT OR IGNORE INTO streams (stream, total, published, id, headers, body) VALUES (?1,
    ?2 + coalesce((SELECT total FROM streams WHERE stream = ?1 ORDER BY "offset" DESC LIMIT 1), 0), ?3, ?4, ?5, ?6)"""
# Deletes those of the stream's oldest entries that were published before ?2, or lie more than ?3 bytes from its end.
_SHORTEN: Final = f"""
DELETE FROM streams WHERE "offset" IN (SELECT "offset" FROM (
    SELECT "offset", published, total FROM streams WHERE stream = ?1 ORDER BY "offset" LIMIT {TRIM_BATCH_SIZE}
) WHERE published < ?2
    OR total < (SELECT total FROM streams WHERE stream = ?1 ORDER BY "offset" DESC LIMIT 1) - ?3)"""  # noqa: S608


def append(connection: sqlite3.Connection, stream: str, messages: Sequence[Message]) -> None:
    """Appends entries, and trims the oldest ones if they exceed the age or size limit. Call it in a transaction."""
    for event in messages:
        headers = encoded(event.headers)
        size = len(event.body) + len(headers or "")
        connection.execute(_APPEND, (stream, size, event.published, event.id, headers, event.body))
        connection.execute(_SHORTEN, (stream, time.time() - stream_retention(stream), max_stream_size(stream)))


def entry(offset: int, *columns: Any) -> Entry:
    return Entry(offset, message(*columns))


class StreamFollower:
    """Reads one stream for a ``PollingReader``, through a connection of its own."""

    def __init__(self, path: str, stream: str) -> None:
        self._handle = Handle(path)
        self.close = self._handle.disconnect
        self._stream = stream
        self._since: float | None = None
        """The time that was passed to ``seek``, if it was called."""
        self._start = 0
        """The offset before the first entry since that time, in the file that is open."""
        self._last: str | None = None
        """The id of the entry that was read last."""
        self._opening = 0
        """The value of ``Handle.openings`` at the last read or ``seek``."""

    def seek(self, since: float) -> int:
        """Returns the offset before the first entry that was published at or after ``since``. Raises BrokerError."""
        try:
            with faults.as_broker_error(self._handle.path), self._handle.reading() as connection:
                self._start = int(connection.execute(BEFORE, (self._stream, since)).fetchall()[0][0])
                self._since, self._opening = since, self._handle.openings
        except BaseException:
            self.close()
            raise
        return self._start

    def entries(self, offset: int, limit: int) -> Sequence[Entry]:
        """Returns the first entries after ``offset``. Raises StreamChanged if the file was replaced by one that lacks
        the entry that was read last."""
        with faults.as_broker_error(self._handle.path), self._handle.reading() as connection:
            is_reopened = self._opening != self._handle.openings
            if self._last is None and self._since is not None:
                if is_reopened:  # In another file, the recent entries may begin at a lower offset.
                    self._start = connection.execute(BEFORE, (self._stream, self._since)).fetchall()[0][0]
                offset = min(offset, self._start)
            elif self._last is not None and is_reopened:
                stored_ids = connection.execute(_ID_AT_OFFSET, (offset,)).fetchall()
                if stored_ids != [(self._last,)]:
                    raise StreamChanged(
                        f"{self._handle.path} was replaced: its stream {self._stream!r} lacks the entry {self._last}"
                    )
            self._opening = self._handle.openings
            entries = [entry(*row) for row in connection.execute(BEYOND, (self._stream, offset, limit)).fetchall()]
        if entries:
            self._last = entries[-1].message.id
        return entries
