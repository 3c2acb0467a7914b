"""A shared log with which consumers elect one of them for a task that must happen once.

Each candidate appends a record and reads the log up to that record. All consumers read the same records in the same
order, so they agree on which was first. Only the author of that record performs the task.

A log keeps only its position between two reads, and reads through the connections that the broker shares.
"""

import asyncio
import time
from collections.abc import Iterable
from functools import partial
from typing import Final

from postroom.base.wire.stream import STREAM_RETENTION, Entry, StreamChanged
from postroom.brokers.base import Broker
from postroom.brokers.typed_stream import CLOCK_TOLERANCE, TypedStream
from postroom.errors import BrokerError

READ_BACK: Final = 200  # entries that ``open`` reads
TIMEOUT: Final = 10.0  # seconds for an append, and for reading up to it
RETRY_INTERVAL: Final = 0.05  # seconds between reads, if a replica does not have the appended record yet


class SharedLog[T]:
    """Reads and appends records of ``record_type`` in a broker stream, and skips other entries. Records are
    returned with their ids. Methods raise BrokerError, and ``append`` also PublishError."""

    def __init__(self, broker: Broker, stream: str, record_type: type[T]) -> None:
        self._broker = broker
        self._open_stream = partial(TypedStream, broker, stream, record_type)
        self._stream = self._open_stream()
        self._position: Entry | None = None  # the next read begins with this entry, which was read before
        self._unread_writes = 0  # at least so many entries follow the position

    async def open(self) -> list[tuple[str, T]]:
        """Starts over, and returns the latest records."""
        self._stream = self._open_stream()
        newest_entry = await self._fetch_newest_entry()
        entries = await self._fetch_entries(max(0, newest_entry.offset - READ_BACK), newest_entry.offset)
        self._unread_writes = 0
        self._position = newest_entry
        return self._decode_records(entries)

    async def append(self, record: T) -> tuple[str, list[tuple[str, T]]]:
        """Appends the record. Returns its id and the unread records, at least up to this one."""
        record_id = await self.write(record)
        deadline = time.monotonic() + TIMEOUT
        assert self._position is not None
        # Usually nobody else has written, so that the newest entry need not be looked up.
        entries = await self._advance_to(self._position.offset + self._unread_writes)
        delay = 0.0
        while not any(entry.message.id == record_id for entry in entries):
            if time.monotonic() > deadline:
                raise BrokerError(f"the stream {self._stream.name} cannot be read")
            await asyncio.sleep(delay)
            delay = RETRY_INTERVAL
            newest_entry = await self._fetch_newest_entry()
            entries += await self._advance_to(newest_entry.offset)
        return record_id, self._decode_records(entries)

    async def write(self, record: T) -> str:
        """Appends the record without reading, and returns its id."""
        record_id = await asyncio.to_thread(self._stream.append, record, TIMEOUT)
        self._unread_writes += 1
        return record_id

    async def read(self) -> list[tuple[str, T]]:
        """Returns the records that were appended since the last read."""
        assert self._position is not None
        newest_entry = await self._fetch_newest_entry()
        if newest_entry.message.id == self._position.message.id:
            return []
        return self._decode_records(await self._advance_to(newest_entry.offset))

    async def _advance_to(self, last_offset: int) -> list[Entry]:
        """Returns the entries from the position on. Raises StreamChanged if the stream has lost the entry at the
        position, unless that is old enough to have expired."""
        position = self._position
        assert position is not None
        entries = []
        if last_offset >= position.offset:
            entries = await self._fetch_entries(position.offset, last_offset)
        may_have_expired = time.time() - position.message.published > STREAM_RETENTION - CLOCK_TOLERANCE
        if not entries or (entries[0].message.id != position.message.id and not may_have_expired):
            raise StreamChanged(f"the stream {self._stream.name!r} no longer has the entry {position.message.id}")
        self._position = next((entry for entry in entries if entry.offset >= last_offset), entries[-1])
        self._unread_writes = 0
        return entries

    async def _fetch_newest_entry(self) -> Entry:
        return await asyncio.to_thread(self._broker.newest, self._stream.name)

    async def _fetch_entries(self, first_offset: int, last_offset: int) -> list[Entry]:
        entries: list[Entry] = []
        await asyncio.to_thread(
            self._broker.read_range, self._stream.name, first_offset, 0.0, last_offset, entries.extend
        )
        return entries

    def _decode_records(self, entries: Iterable[Entry]) -> list[tuple[str, T]]:
        return [(record.id, record.value) for record in self._stream.records(entries)]
