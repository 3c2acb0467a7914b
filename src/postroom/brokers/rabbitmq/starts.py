"""Records which events of a queue may have started, for the queues whose events must not run twice.

RabbitMQ cannot change the headers of a delivered event, and it counts a redelivery also for an event that was only
prefetched. So each such queue has a stream of notes. A note lists the hashes of events that are about to start, and a
consumer that gets a redelivered event searches the stream for it.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Sequence
from typing import Final

from postroom.brokers.session import Delivery
from postroom.errors import BrokerError, SettingsError

from . import note_stream
from .amqp.connection import AMQPConnection, NotPermitted
from .connecting import ConnectionFactory, backoffs, log
from .declaring import Declaration
from .note_stream import AlarmError, NoteStream, digest
from .streams import PREFETCH

MAX_BYTES: Final = 16 << 20  # room for some 100,000 notes
RENEW_INTERVAL: Final = 10.0  # seconds after which the notes of events that are still held are written again


def stream_of(queue: str) -> str:
    return f"postroom.starts.{queue}"


def declaration(queue: str) -> Declaration:
    return note_stream.declaration(stream_of(queue), MAX_BYTES)


class StartNotes:
    """Writes and reads the notes of one queue. It writes on the ``connection`` of a session's publishes."""

    def __init__(
        self, queue: str, connection: Callable[[], Awaitable[AMQPConnection]], connect: ConnectionFactory
    ) -> None:
        self._queue = queue
        self._stream = NoteStream(declaration(queue), connection, connect)
        self._noted: list[Delivery] = []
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
                await self._stream.write(b"".join(digest(delivery.message) for delivery in deliveries))
                self._warned = ""
            except (BrokerError, SettingsError) as error:
                self._warn(error)
                if not isinstance(error, AlarmError) and not _is_forbidden(error):
                    await asyncio.sleep(seconds)
                    continue
            return len(_held(deliveries)) == len(deliveries)
        return False

    async def renew(self) -> None:
        """Periodically writes the notes of events that are still held again, so that they stay in the stream. Runs
        until cancelled."""
        while True:
            await asyncio.sleep(RENEW_INTERVAL)
            held = _held(self._noted)
            self._noted = []
            if held:
                await self.write(held)

    async def started(self, deliveries: Sequence[Delivery]) -> Sequence[Delivery]:
        """Returns the deliveries that have a note, or all of them if this account may not use the stream."""
        backoff = backoffs()
        while _held(deliveries):
            try:
                notes = await self._stream.read()
            except (BrokerError, SettingsError) as error:
                self._warn(error)
                if _is_forbidden(error):
                    return deliveries
                await asyncio.sleep(next(backoff))
            else:
                self._warned = ""
                return [delivery for delivery in deliveries if digest(delivery.message) in notes]
        return []

    def _warn(self, error: Exception) -> None:
        if str(error) != self._warned:
            self._warned = str(error)
            if isinstance(error, AlarmError):
                effect = "A job that starts now may run again if this worker is killed"
            elif _is_forbidden(error):
                effect = (
                    "Every job that RabbitMQ delivers again counts as started, even if it never ran. Check this "
                    "account's permissions"
                )
            else:
                effect = "The queue's jobs wait while Postroom keeps trying"
            log.warning(
                "%s: the worker cannot record or look up in RabbitMQ which jobs have started: %s. %s",
                self._queue,
                error,
                effect,
            )


def _held(deliveries: Iterable[Delivery]) -> list[Delivery]:
    return [delivery for delivery in deliveries if delivery.tag.subscription.holds(delivery.tag)]


def _is_forbidden(error: Exception) -> bool:
    return isinstance(error, NotPermitted) or isinstance(error.__cause__, NotPermitted)
