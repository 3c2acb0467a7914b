"""Tells the redeliveries that may follow a crash from those that are harmless.

RabbitMQ counts every return of an event: by a consumer that has died, but also by one that restarts or has no room,
and by a command that only looks. So from the second return on, a session notes in a stream that it holds the event,
and notes again if it returns the event by choice. Only a first note without a second is evidence of a crash.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Sequence
from typing import Final

from postroom.base.wire import headers as h
from postroom.base.wire.reserved_names import records_starts
from postroom.brokers.session import Delivery
from postroom.errors import BrokerError, SettingsError

from . import adoption, note_stream
from .amqp.connection import AMQPConnection
from .connecting import ConnectionFactory
from .note_stream import NoteStream, digest

STREAM: Final = note_stream.declaration("postroom.returns", max_bytes=1 << 20)
HOLD_TIMEOUT: Final = 10.0  # seconds to read the notes and write the first one, which may create the stream
RETURN_TIMEOUT: Final = 1.0  # seconds to write the second one, which a shutdown waits for
FREE_RETURNS: Final = 3  # that are taken for harmless if the notes are unavailable
MIN_PRUNED: Final = 1000  # noted deliveries from which the settled ones are forgotten


def is_doubtful(delivery: Delivery) -> bool:
    """Returns whether the event has returned often enough to become a suspect, and has no notes of another kind."""
    return delivery.returns > 1 and not h.is_suspect(delivery.message.headers) and not records_starts(delivery.queue)


class ReturnNotes:
    """Writes and reads the notes of one session. It calls ``warn`` with the reason if they are unavailable."""

    def __init__(
        self,
        connection: Callable[[], Awaitable[AMQPConnection]],
        connect: ConnectionFactory,
        warn: Callable[[str], None],
    ) -> None:
        self._stream = NoteStream(STREAM, connection, connect)
        self._warn = warn
        self._noted: dict[Delivery, None] = {}
        self._prune_at = MIN_PRUNED

    async def note_held(self, deliveries: Sequence[Delivery]) -> None:
        """Notes that this session holds these events. Lowers the ``returns`` of each to one, plus one for each
        session that has lost it since."""
        try:
            async with asyncio.timeout(HOLD_TIMEOUT):
                notes = await self._stream.read()
                losses = [notes.count(_held(delivery)) - notes.count(_returned(delivery)) for delivery in deliveries]
                self._remember(deliveries)
                await self._stream.write(b"".join(map(_held, deliveries)))
        except (BrokerError, SettingsError, TimeoutError) as error:
            self._report(error)
            for delivery in deliveries:
                if delivery.tag.subscription.form != adoption.CLASSIC:  # A classic queue counts only up to two.
                    delivery.returns = max(1, delivery.returns - FREE_RETURNS)
            return
        for delivery, loss_count in zip(deliveries, losses, strict=True):
            delivery.returns = 1 + max(0, loss_count)

    def _remember(self, deliveries: Iterable[Delivery]) -> None:
        if len(self._noted) >= self._prune_at:
            self._noted = dict.fromkeys(self.held)
            self._prune_at = MIN_PRUNED + 2 * len(self._noted)
        self._noted.update(dict.fromkeys(deliveries))

    @property
    def held(self) -> list[Delivery]:
        """The deliveries that have only the first note, and are still in hand."""
        return [delivery for delivery in self._noted if delivery.tag.subscription.holds(delivery.tag)]

    async def note_returned(self, deliveries: Iterable[Delivery]) -> None:
        """Notes that this session is about to return these events by choice. Skips those without a first note."""
        noted = [delivery for delivery in deliveries if delivery in self._noted]
        if not noted:
            return
        for delivery in noted:
            del self._noted[delivery]
        try:
            async with asyncio.timeout(RETURN_TIMEOUT):
                await self._stream.write(b"".join(map(_returned, noted)))
        except (BrokerError, SettingsError, TimeoutError) as error:
            self._report(error)

    def _report(self, error: Exception) -> None:
        why = str(error) or "RabbitMQ does not answer"
        self._warn(
            "healthy jobs may be suspected of a crash and run one at a time, which is slower. The RabbitMQ stream "
            f"{STREAM.name!r} is unavailable: {why}"
        )


def _held(delivery: Delivery) -> bytes:
    return digest(delivery.message, f"held {delivery.queue} ")


def _returned(delivery: Delivery) -> bytes:
    return digest(delivery.message, f"returned {delivery.queue} ")
