"""A stream in which consumers leave short notes about events for each other, because RabbitMQ cannot change the
headers of a delivered event."""

import asyncio
import hashlib
import time
from collections.abc import Awaitable, Callable
from typing import Final

from postroom.base.wire import headers as h
from postroom.base.wire.message import Message, new_id
from postroom.errors import BrokerError

from . import topology
from .amqp.connection import AMQPConnection
from .browse import STALL_TIMEOUT, QueueBrowser
from .confirms import ConfirmChannel
from .connecting import ConnectionFactory
from .declaring import Declaration, declare_in_turn
from .declaring import queue as declared
from .streams import PREFETCH, entries, has_replica

ALARM_INTERVAL: Final = 0.5  # seconds between checks whether an alarm holds up a note
CACHE_SECONDS: Final = 10.0  # for which the notes stay in memory after the latest read


class AlarmError(BrokerError):
    """RabbitMQ accepts no publishes for now."""


def declaration(name: str, max_bytes: int) -> Declaration:
    """Returns the declaration of a stream of notes. RabbitMQ deletes the oldest ones beyond ``max_bytes``."""
    arguments = {
        "x-queue-type": "stream",
        "x-max-length-bytes": max_bytes,
        "x-stream-max-segment-size-bytes": max_bytes // 8,
    }
    return declared(name, arguments, [(topology.EXCHANGE, name)])


def digest(message: Message, context: str = "") -> bytes:
    """Returns the eight bytes that stand for an event in a note. They differ for each retry and each ``context``."""
    event = f"{context}{message.id} {h.number(message.headers, h.GENERATION)} {message.published}"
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
        self._notes = bytearray()  # those up to ``_offset``
        self._offset: int | None = None
        self._read_at = 0.0
        self._expiry: asyncio.TimerHandle | None = None

    async def write(self, note: bytes) -> None:
        """Appends a note, and waits until RabbitMQ has confirmed it. Raises BrokerError, such as AlarmError."""
        connection = await self._connection()
        if connection.blocked:
            raise AlarmError("RabbitMQ has a memory or disk alarm")
        sending = asyncio.ensure_future(self._send(connection, Message("note", note, {}, time.time())))
        try:
            while True:
                done, _ = await asyncio.wait([sending], timeout=ALARM_INTERVAL)
                if done:
                    break
                if connection.blocked:
                    raise AlarmError("RabbitMQ has a memory or disk alarm")
            sending.result()
        except BrokerError:
            self._confirms = None  # the stream may have been deleted
            raise
        finally:
            sending.cancel()

    async def _send(self, connection: AMQPConnection, note: Message) -> None:
        async with self._opening:
            confirms = self._confirms
            if confirms is None or not confirms.open:
                await declare_in_turn(connection, self._stream)
                confirms = self._confirms = await ConfirmChannel.on(connection)
        await confirms.republish(note, {}, topology.EXCHANGE, self._stream.name)

    async def read(self) -> bytearray:
        """Returns all notes that were confirmed before this call, one after the other. Raises BrokerError."""
        asked_at = time.monotonic()
        async with self._reading:
            if self._expiry is not None:
                self._expiry.cancel()
            try:
                if self._read_at <= asked_at:
                    await self._catch_up()
            finally:
                self._expiry = asyncio.get_running_loop().call_later(CACHE_SECONDS, self._forget)
            return self._notes

    async def _catch_up(self) -> None:
        """Adds the stream's new notes to the cache, up to an end marker that it publishes first, because a stream
        does not tell a reader where it ends. Raises BrokerError."""
        name = self._stream.name
        began_at = time.monotonic()
        end_marker = new_id().encode()
        await self.write(end_marker)
        async with await self._connect("notes", has_replica(name)) as connection:
            start = "first" if self._offset is None else self._offset + 1
            browser = await QueueBrowser.on(connection, name, PREFETCH, start)
            while page := await browser.page(timeout=STALL_TIMEOUT):
                notes = entries(browser, page)
                self._notes += b"".join(note.message.body for note in notes)
                self._offset = notes[-1].offset
                if any(note.message.body == end_marker for note in notes):
                    self._read_at = began_at
                    return
        raise BrokerError(f"RabbitMQ does not hand out the stream {name!r}: it may have no leader")

    def _forget(self) -> None:
        self._notes = bytearray()
        self._offset = None
