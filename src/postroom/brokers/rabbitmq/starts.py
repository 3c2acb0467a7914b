"""Records which events of a queue may have started, for the queues whose events must not run twice.

RabbitMQ cannot change the headers of a delivered event, and it counts a redelivery also for an event that was only
prefetched. So each such queue has a stream of notes. A note lists the hashes of events that are about to start, and a
consumer that gets a redelivered event searches the stream for it.
"""

import asyncio
import hashlib
import time
from collections.abc import Awaitable, Callable, Iterable, Sequence
from typing import Final

from postroom.base.wire import headers as h
from postroom.base.wire.message import Message, new_id
from postroom.brokers.session import Delivery
from postroom.errors import BrokerError, SettingsError

from . import topology
from .amqp.connection import AMQPConnection, NotPermitted
from .browse import STALL_TIMEOUT, QueueBrowser
from .confirms import ConfirmChannel
from .connecting import ConnectionFactory, backoffs, log
from .declaring import declare_all
from .declaring import queue as declared
from .streams import PREFETCH, entries, has_replica

STREAM: Final = {"x-queue-type": "stream", "x-max-length-bytes": 16 << 20, "x-stream-max-segment-size-bytes": 2 << 20}
"""Room for some 100,000 notes. RabbitMQ deletes the oldest."""
RENEW_INTERVAL: Final = 10.0  # seconds after which the notes of events that are still held are written again
ALARM_INTERVAL: Final = 0.5  # seconds between checks whether an alarm holds up a note


def stream_of(queue: str) -> str:
    return f"postroom.starts.{queue}"


async def declare(connection: AMQPConnection, queue: str) -> None:
    """Declares the stream for a queue's notes. The exchanges must exist. Raises BrokerError."""
    stream = stream_of(queue)
    await declare_all(connection, [declared(stream, STREAM, [(topology.EXCHANGE, stream)])])


class StartNotes:
    """Writes and reads the notes of one queue. It writes on the ``connection`` of a session's publishes."""

    def __init__(
        self, queue: str, connection: Callable[[], Awaitable[AMQPConnection]], connect: ConnectionFactory
    ) -> None:
        self._queue = queue
        self._stream = stream_of(queue)
        self._connection = connection
        self._connect = connect
        self._confirms: ConfirmChannel | None = None
        self._opening = asyncio.Lock()
        self._reading = asyncio.Lock()
        self._noted: list[Delivery] = []
        self._read = bytearray()  # the notes up to ``_offset``; kept while redeliveries arrive
        self._offset: int | None = None
        self._read_at = 0.0
        self._warned = ""

    async def write(self, deliveries: Sequence[Delivery]) -> bool:
        """Notes that these events are about to start, retrying until the note is confirmed. Returns False if any
        delivery became invalid.

        During an alarm the events start without a note, because only consuming can end the alarm. They also do if
        this account may not use the stream."""
        if len(self._noted) > PREFETCH:
            self._noted = _held(self._noted)
        self._noted += deliveries
        for seconds in backoffs():
            if len(_held(deliveries)) < len(deliveries):
                break
            try:
                await self._publish(b"".join(map(_hash, deliveries)))
            except (BrokerError, SettingsError) as error:
                self._warn(error)
                if not isinstance(error, _Alarm) and not _is_forbidden(error):
                    await asyncio.sleep(seconds)
                    continue
            return len(_held(deliveries)) == len(deliveries)
        return False

    async def renew(self) -> None:
        """Periodically writes the notes of events that are still held again, so that they stay in the stream, and
        frees the cache of read notes once it is unused. Runs until cancelled."""
        while True:
            await asyncio.sleep(RENEW_INTERVAL)
            if not self._reading.locked() and time.monotonic() - self._read_at > RENEW_INTERVAL:
                self._read = bytearray()
                self._offset = None
            held = _held(self._noted)
            self._noted = []
            if held:
                await self.write(held)

    async def started(self, deliveries: Sequence[Delivery]) -> Sequence[Delivery]:
        """Returns the deliveries that have a note, or all of them if this account may not use the stream."""
        asked_at = time.monotonic()
        async with self._reading:
            for seconds in backoffs():
                if self._read_at > asked_at or not _held(deliveries):
                    break
                try:
                    await self._catch_up()
                except (BrokerError, SettingsError) as error:
                    self._warn(error)
                    if _is_forbidden(error):
                        return deliveries
                    await asyncio.sleep(seconds)
            return [delivery for delivery in deliveries if _hash(delivery) in self._read]

    async def _catch_up(self) -> None:
        """Adds the stream's new notes to the cache, up to an end marker that it publishes first, because a stream
        does not tell a reader where it ends. Raises BrokerError."""
        began_at = time.monotonic()
        end_marker = new_id().encode()
        await self._publish(end_marker)
        async with await self._connect("starts", has_replica(self._stream)) as connection:
            start = "first" if self._offset is None else self._offset + 1
            browser = await QueueBrowser.on(connection, self._stream, PREFETCH, start)
            while page := await browser.page(timeout=STALL_TIMEOUT):
                notes = entries(browser, page)
                self._read += b"".join(note.message.body for note in notes)
                self._offset = notes[-1].offset
                if any(note.message.body == end_marker for note in notes):
                    self._read_at = began_at
                    return
        raise BrokerError(f"RabbitMQ does not hand out the stream {self._stream!r}: it may have no leader")

    async def _publish(self, note: bytes) -> None:
        connection = await self._connection()
        if connection.blocked:
            raise _Alarm("RabbitMQ has a memory or disk alarm")
        sending = asyncio.ensure_future(self._send(connection, Message("note", note, {}, time.time())))
        try:
            while True:
                done, _ = await asyncio.wait([sending], timeout=ALARM_INTERVAL)
                if done:
                    break
                if connection.blocked:
                    raise _Alarm("RabbitMQ has a memory or disk alarm")
            sending.result()
        except BrokerError:
            self._confirms = None  # the stream may have been deleted
            raise
        finally:
            sending.cancel()
        self._warned = ""

    async def _send(self, connection: AMQPConnection, note: Message) -> None:
        async with self._opening:
            confirms = self._confirms
            if confirms is None or not confirms.open:
                await declare(connection, self._queue)
                confirms = self._confirms = await ConfirmChannel.on(connection)
        await confirms.republish(note, {}, topology.EXCHANGE, self._stream)

    def _warn(self, error: Exception) -> None:
        if str(error) != self._warned:
            self._warned = str(error)
            if isinstance(error, _Alarm):
                effect = "A job that starts now may run again if this worker is killed"
            elif _is_forbidden(error):
                effect = "Every redelivered job counts as started"
            else:
                effect = "Its jobs wait meanwhile"
            log.warning("the starts of %s cannot be recorded or read: %s. %s", self._queue, error, effect)


class _Alarm(BrokerError):
    """RabbitMQ accepts no publishes for now."""


def _held(deliveries: Iterable[Delivery]) -> list[Delivery]:
    return [delivery for delivery in deliveries if delivery.tag.subscription.holds(delivery.tag)]


def _is_forbidden(error: Exception) -> bool:
    return isinstance(error, NotPermitted) or isinstance(error.__cause__, NotPermitted)


def _hash(delivery: Delivery) -> bytes:
    message = delivery.message
    event = f"{message.id} {h.number(message.headers, h.GENERATION)} {message.published}"
    return hashlib.blake2b(event.encode("utf-8", "surrogatepass"), digest_size=8).digest()
