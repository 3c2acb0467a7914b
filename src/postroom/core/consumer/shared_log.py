"""A shared log with which consumers elect one of them for a task that must happen once.

Each candidate appends a record and reads the log up to that record. All consumers read the same records in the same
order, so they agree on which was first. Only the author of that record performs the task.
"""

import asyncio
import logging
from collections.abc import Iterable
from functools import partial
from typing import Final, Generic, TypeVar

from postroom.base.wire.stream import Entry, StreamReader
from postroom.brokers.base import Broker
from postroom.brokers.typed_stream import Stream
from postroom.errors import BrokerError

T = TypeVar("T")

READ_BACK: Final = 200  # entries that ``open`` reads
TIMEOUT: Final = 10.0  # seconds for an append, and for reading up to it
READ_TIMEOUT: Final = 0.2  # seconds without a new entry, after which ``read`` assumes that it has reached the end


class SharedLog(Generic[T]):
    """Reads and appends records of the type ``record`` in a broker stream, and skips other entries. Records are
    returned with their ids. Methods raise BrokerError, and ``append`` also PublishError."""

    def __init__(self, broker: Broker, stream: str, record: type[T]) -> None:
        self._open_stream = partial(Stream, broker, stream, record)
        self._stream = self._open_stream()
        self._reader: StreamReader | None = None

    async def open(self, newest: Entry) -> list[tuple[str, T]]:
        """Opens the log and returns its latest records, up to the entry ``newest``."""
        start = max(0, newest.offset - READ_BACK)
        self._stream = self._open_stream()
        self._reader = await asyncio.to_thread(self._stream.broker.reader, self._stream.name, start)
        return await self._read_to(newest.message.id)

    async def append(self, record: T) -> tuple[str, list[tuple[str, T]]]:
        """Appends the record. Returns its id and the unread records, at least up to this one."""
        record_id = await asyncio.to_thread(self._stream.append, record, TIMEOUT)
        return record_id, await self._read_to(record_id)

    async def read(self) -> list[tuple[str, T]]:
        """Returns the records that were appended since the last read."""
        assert self._reader is not None
        entries: list[Entry] = []
        try:
            while True:
                async with asyncio.timeout(READ_TIMEOUT):
                    entries += await self._reader.read()
        except TimeoutError:
            return self._records(entries)

    async def close(self) -> None:
        """Closes the reader. An exception is only logged, so that it cannot hide the error that led to the close."""
        reader, self._reader = self._reader, None
        if reader is not None:
            try:
                await reader.close()
            except Exception:
                logging.getLogger("postroom").exception("the stream %s could not be closed", self._stream.name)

    async def _read_to(self, id: str) -> list[tuple[str, T]]:
        assert self._reader is not None
        entries: list[Entry] = []
        try:
            async with asyncio.timeout(TIMEOUT):
                while not any(entry.message.id == id for entry in entries):
                    entries += await self._reader.read()
        except TimeoutError:
            raise BrokerError(f"the stream {self._stream.name} cannot be read") from None
        return self._records(entries)

    def _records(self, entries: Iterable[Entry]) -> list[tuple[str, T]]:
        return [(record.id, record.value) for record in self._stream.records(entries)]
