"""A stream in which consumers leave notes about events for each other: see ``notes``.

An entry with the id ``NOTES`` is a JSON object with a ``Note`` for each of some events. One with the id ``STARTS``
lists the digests of events that are about to start. That form is shorter, because some queues record every start.
"""

import asyncio
import hashlib
import json
import time
from collections.abc import Awaitable, Callable, Iterable, Mapping
from contextlib import suppress
from typing import Final, NamedTuple

import msgspec

from postroom.base.wire import headers as h
from postroom.base.wire.message import Header, Message, new_id
from postroom.base.wire.reserved_names import records_starts
from postroom.base.wire.stream import Entry
from postroom.errors import BrokerError

from . import topology
from .amqp.connection import AlarmError, AMQPConnection
from .browse import STALL_TIMEOUT, QueueBrowser
from .confirms import ConfirmChannel
from .connecting import ConnectionFactory
from .declaring import Declaration, declare_in_turn
from .declaring import queue as declared
from .streams import PREFETCH, has_replica, read_until

SHARED_STREAM: Final = "postroom.notes"
SHARED_BYTES: Final = 4 << 20
STARTS_BYTES: Final = 16 << 20  # room for some 100,000 entries
NOTES: Final = "headers"
STARTS: Final = "note"
CACHE_SECONDS: Final = 10.0  # for which the notes stay in memory after the latest read


class Note(NamedTuple):
    """The ``returns`` of an event's next delivery, and the ``changes`` of its headers. None removes a header."""

    returns: int
    changes: dict[str, Header | None]


class StreamContents:
    """What has been read of a stream, up to ``offset``. ``notes`` has the latest note of each event."""

    def __init__(self) -> None:
        self.offset: int | None = None
        self.notes: dict[str, Note] = {}
        self._starts = bytearray()

    def add(self, page: list[Entry]) -> None:
        for entry in page:
            self.offset = entry.offset
            if entry.message.id == STARTS:
                self._starts += entry.message.body
            elif entry.message.id == NOTES:
                with suppress(ValueError, msgspec.ValidationError):  # Other programs may publish anything.
                    self.notes |= msgspec.convert(json.loads(entry.message.body), dict[str, Note])

    def has_started(self, message: Message) -> bool:
        return digest(message) in self._starts


def stream_of(queue: str) -> str:
    return f"postroom.starts.{queue}" if records_starts(queue) else SHARED_STREAM


def declaration(queue: str) -> Declaration:
    """Returns the declaration of the stream with this queue's notes. RabbitMQ deletes the oldest when it is full."""
    name = stream_of(queue)
    max_bytes = SHARED_BYTES if name == SHARED_STREAM else STARTS_BYTES
    arguments = {
        "x-queue-type": "stream",
        "x-max-length-bytes": max_bytes,
        "x-stream-max-segment-size-bytes": max_bytes // 8,
    }
    return declared(name, arguments, [(topology.EXCHANGE, name)])


def digest(message: Message, context: str = "") -> bytes:
    """Returns the eight bytes that stand for an event in a note. They differ for each retry, each wake-up of a flow
    and each ``context``."""
    generation = h.number(message.headers, h.GENERATION)
    event = f"{context}{message.id} {generation} {message.published}{h.continuation_token(message.headers)}"
    return hashlib.blake2b(event.encode("utf-8", "surrogatepass"), digest_size=8).digest()


class NoteStream:
    """Writes notes on the ``connection`` of a session's publishes, and reads them on a new one."""

    def __init__(
        self, stream: Declaration, connection: Callable[[], Awaitable[AMQPConnection]], connect: ConnectionFactory
    ) -> None:
        self._stream = stream
        self._connection = connection
        self._connect = connect
        self._confirms: ConfirmChannel | None = None
        self._opening = asyncio.Lock()
        self._reading = asyncio.Lock()
        self._contents = StreamContents()
        self._read_at = 0.0
        self._expiry: asyncio.TimerHandle | None = None

    async def write_notes(self, notes: Mapping[str, Note]) -> None:
        await self._write(NOTES, json.dumps(notes, separators=(",", ":")).encode())

    async def write_starts(self, messages: Iterable[Message]) -> None:
        await self._write(STARTS, b"".join(map(digest, messages)))

    async def _write(self, entry_id: str, body: bytes) -> None:
        """Appends an entry, and waits until RabbitMQ has confirmed it. Raises BrokerError, such as AlarmError."""
        connection = await self._connection()
        if connection.blocked:  # The channel is kept, so that a long alarm does not use them all up.
            raise AlarmError("RabbitMQ has a memory or disk alarm")
        try:
            await connection.unless_blocked(self._send(connection, Message(entry_id, body, {}, time.time())))
        except BrokerError:
            self._confirms = None  # the stream may have been deleted
            raise

    async def _send(self, connection: AMQPConnection, note: Message) -> None:
        async with self._opening:
            confirms = self._confirms
            if confirms is None or not confirms.open:
                await declare_in_turn(connection, self._stream)
                confirms = self._confirms = await ConfirmChannel.on(connection)
        await confirms.republish(note, {}, topology.EXCHANGE, self._stream.name)

    async def read(self) -> StreamContents:
        """Returns all notes that were confirmed before this call. Raises BrokerError."""
        asked_at = time.monotonic()
        async with self._reading:
            if self._expiry is not None:
                self._expiry.cancel()
            try:
                if self._read_at <= asked_at:
                    await self._catch_up()
            finally:
                self._expiry = asyncio.get_running_loop().call_later(CACHE_SECONDS, self._forget)
            return self._contents

    async def _catch_up(self) -> None:
        """Adds the stream's new notes to the cache, up to an end marker that it publishes first, because a stream
        does not tell a reader where it ends. Raises BrokerError."""
        name = self._stream.name
        began_at = time.monotonic()
        end_marker = new_id()
        await self._write(end_marker, b"null")
        async with await self._connect("notes", has_replica(name)) as connection:
            start = "first" if self._contents.offset is None else self._contents.offset + 1
            browser = await QueueBrowser.on(connection, name, PREFETCH, start)
            add = self._contents.add
            await read_until(browser, name, lambda entry: entry.message.id == end_marker, add, STALL_TIMEOUT)
            self._read_at = began_at

    def _forget(self) -> None:
        self._contents = StreamContents()
