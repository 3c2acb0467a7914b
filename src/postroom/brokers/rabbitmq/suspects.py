"""Records which suspects (events that may have crashed a consumer) have started to run in isolation.

RabbitMQ counts a redelivery whenever a subscription or connection ends, so that count does not prove a crash. Nor can
the headers of a delivered event be changed. So a consumer writes a note to a queue before it starts a suspect, and
the next consumer that receives the suspect looks for the note. Notes are never deleted, because a suspect that
finishes is deleted or replaced by a copy of another generation.
"""

import asyncio
import hashlib
import time
from collections.abc import Sequence
from typing import Final

from postroom.base.wire import headers as h
from postroom.base.wire.message import Message
from postroom.brokers.interface.dead_letters import SweepAction
from postroom.brokers.session import Delivery
from postroom.errors import BrokerError, SettingsError

from . import browse, topology
from .amqp.connection import AMQPConnection, NotPermitted
from .confirms import ConfirmChannel
from .connecting import ConnectionFactory, log
from .declaring import QUORUM, declare_all
from .declaring import queue as declared

QUEUE: Final = "postroom.suspects"
MAX_NOTES: Final = 1000  # RabbitMQ drops the oldest
NOTES_TIMEOUT: Final = 10.0  # seconds to write or read


async def declare(connection: AMQPConnection) -> None:
    """Declares the queue for the notes. The exchanges must exist. Raises BrokerError."""
    notes = declared(QUEUE, {**QUORUM, "x-max-length": MAX_NOTES}, [(topology.EXCHANGE, QUEUE)])
    await declare_all(connection, [notes])


class SuspectNotes:
    """Writes and reads notes, each time on a new connection, so that an alarm or a lost leader blocks only that."""

    def __init__(self, connect: ConnectionFactory) -> None:
        self._connect = connect
        self._reading = asyncio.Lock()

    async def write(self, delivery: Delivery) -> bool:
        """Notes that this event is about to run alone, and returns whether that worked. A failure is logged."""
        note = Message(_note_id(delivery), b"null", {}, time.time())
        try:
            async with asyncio.timeout(NOTES_TIMEOUT), await self._connect("suspects") as connection:
                await declare(connection)
                confirms = await ConfirmChannel.on(connection)
                await confirms.republish(note, {}, topology.EXCHANGE, QUEUE)
        except (BrokerError, SettingsError, TimeoutError) as error:
            why = str(error) or "RabbitMQ does not answer"
            log.warning(
                "job %s %s may have caused an earlier crash, and its new start cannot be recorded in RabbitMQ. If it "
                "crashes this worker, that crash may not count towards max_crashes. Reason: %s",
                delivery.queue,
                delivery.message.id,
                why,
            )
            return False
        return True

    async def started(self, deliveries: Sequence[Delivery]) -> Sequence[Delivery]:
        """Returns the deliveries that have a note, or none if the notes are unavailable. Returns all of them if this
        account may not use notes, because an event that kills consumers must still be buried."""
        noted: set[str] = set()

        async def collect(notes: list[browse.BrowsedEvent]) -> list[SweepAction]:
            noted.update(note.message.id for note in notes)
            return [SweepAction.KEEP] * len(notes)

        try:
            async with self._reading, asyncio.timeout(NOTES_TIMEOUT), await self._connect("suspects") as connection:
                await declare(connection)
                await browse.visit(connection, QUEUE, collect)
        except (BrokerError, SettingsError, TimeoutError) as error:
            log.warning(
                "the queue %r cannot be read, so Postroom cannot tell which job was running when a worker crashed. "
                "Reason: %s",
                QUEUE,
                str(error) or "RabbitMQ does not answer",
            )
            if isinstance(error, NotPermitted) or isinstance(error.__cause__, NotPermitted):
                return deliveries
        return [delivery for delivery in deliveries if _note_id(delivery) in noted]


def _note_id(delivery: Delivery) -> str:
    message = delivery.message
    event = (delivery.queue, message.id, h.number(message.headers, h.GENERATION), message.published)
    return hashlib.sha256(ascii(event).encode()).hexdigest()
