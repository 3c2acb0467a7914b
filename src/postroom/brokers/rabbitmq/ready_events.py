"""Reads the first ready events of a queue, and deletes some of them.

An event that a read pushes over a policy's ``delivery-limit`` is put back at the end of its queue. It stays a dead
letter if the reader cannot publish. On an adopted quorum queue, a read can count as a delivery.
"""

import asyncio
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Final

from postroom.base.wire import headers as h
from postroom.base.wire.message import Message
from postroom.brokers.interface.inspection import MAX_PEEKED
from postroom.errors import BrokerError

from . import dead_letters, due_times, topology
from .amqp.connection import AMQPConnection
from .browse import COPIES_AT_ONCE, REQUEUE_TIMEOUT, BrowsedEvent, QueueBrowser, confirmed, seen, until_requeued
from .confirms import ConfirmChannel
from .declaring import DeclarationConflict
from .rotation import CarefulReader

DEAD_LETTER_DELAY: Final = 0.25
"""Seconds within which RabbitMQ normally dead-letters an event."""
DEAD_LETTER_INTERVAL: Final = 0.02


async def peek(connection: AMQPConnection, reader: CarefulReader, queue: str, limit: int) -> list[Message]:
    """Returns the first ``limit`` ready events, urgent ones first, without removing them. Events in shards are not
    included. Raises MissingQueue."""
    await topology.counts(connection, queue)
    urgent = await _read_first(connection, reader, topology.urgent(queue), limit)
    return urgent + await _read_first(connection, reader, queue, limit - len(urgent))


async def delete_ready(
    connection: AMQPConnection, reader: CarefulReader, queue: str, which: Callable[[Message], bool]
) -> int:
    """Deletes the events that ``which`` selects among those that ``peek`` can show, and returns their number. No
    consumer can get one of them in between."""
    deleted = 0

    def choose(event: Message) -> bool:
        nonlocal deleted
        is_chosen = which(event)
        deleted += is_chosen
        return is_chosen

    for name in (topology.urgent(queue), queue):
        await _read_first(connection, reader, name, MAX_PEEKED, choose)
    return deleted


async def _read_first(
    connection: AMQPConnection,
    reader: CarefulReader,
    name: str,
    limit: int,
    delete: Callable[[Message], bool] = lambda _: False,
) -> list[Message]:
    """Returns the first ``limit`` events of a RabbitMQ queue. Deletes those that ``delete`` selects, and requeues the
    others, or copies of them. Puts back any that a delivery limit dead-letters because of this read."""
    ready, consumers = await connection.counts(name) or (0, 0)
    wanted = min(limit, ready, 65_535)  # AMQP allows no higher prefetch.
    if wanted <= 0:
        return []
    letters = await _count_ready(connection, topology.dead(topology.queue_of(name)))
    browser = await QueueBrowser.on(connection, name, wanted)
    events = seen(await browser.take(name, wanted))
    deleted_tags = {event.tag for event in events if delete(event.message)}
    for tag in sorted(deleted_tags):
        browser.ack(tag)
    await browser.stop()  # or the copies would come here
    extra_events = seen(await browser.page(timeout=0))  # the acknowledgements have made room for these
    kept = [event for event in events + extra_events if event.tag not in deleted_tags]
    returned = await _replace_endangered(browser, reader, name, kept)
    await browser.channel.close()
    await until_requeued(connection, name, consumers)
    is_short = await _count_ready(connection, name) < ready - len(deleted_tags)
    if returned and (is_short or any(event.redelivered for event in returned)):
        patience = REQUEUE_TIMEOUT if is_short and not consumers else DEAD_LETTER_DELAY
        await _undo_burials(connection, reader, name, returned, letters, patience)
    return [event.message for event in events]


async def _replace_endangered(
    browser: QueueBrowser, reader: CarefulReader, name: str, events: list[BrowsedEvent]
) -> list[BrowsedEvent]:
    """Replaces by copies the events that one more redelivery could harm, and returns the events that were not
    replaced. A redelivery counts against a suspect, and an adopted quorum queue deletes an event at its delivery
    limit."""
    connection = browser.channel.connection
    is_adopted = False
    if name == topology.queue_of(name) and any(event.decoded.returns for event in events):
        with suppress(DeclarationConflict):
            is_adopted = bool(await topology.check_queue(connection, name))
    unreplaced = {event.tag: event for event in events}

    async def replace(event: BrowsedEvent) -> None:
        await due_times.put_back(confirms, event.message, name, event.early)
        browser.ack(event.tag)
        del unreplaced[event.tag]

    if endangered := [event for event in events if is_adopted or h.is_suspect(event.message.headers)]:
        confirms = await ConfirmChannel.on(connection)
        with suppress(BrokerError):  # they are then returned
            if not await reader.obstacle(name):
                for start in range(0, len(endangered), COPIES_AT_ONCE):
                    await confirmed([replace(event) for event in endangered[start : start + COPIES_AT_ONCE]])
    return list(unreplaced.values())


async def _undo_burials(
    connection: AMQPConnection,
    reader: CarefulReader,
    name: str,
    returned: list[BrowsedEvent],
    letters: int,
    patience: float,
) -> None:
    """Puts back the ``returned`` events that RabbitMQ dead-letters within ``patience`` seconds because of a policy's
    delivery limit. ``letters`` is the number of dead letters before the read. Copying all events instead would
    reorder queues without a limit."""
    dead = topology.dead(topology.queue_of(name))
    waiting = returned
    deadline = time.monotonic() + patience
    while waiting and time.monotonic() < deadline:
        await asyncio.sleep(DEAD_LETTER_INTERVAL)
        if await _count_ready(connection, dead) > letters:
            count_before = len(waiting)
            waiting = await dead_letters.put_back(connection, reader, name, waiting)
            letters = await _count_ready(connection, dead)
            # more may follow, and those that came during the sweep are in ``letters``.
            if len(waiting) < count_before:
                letters = 0
                deadline = time.monotonic() + DEAD_LETTER_DELAY


async def _count_ready(connection: AMQPConnection, name: str) -> int:
    ready, _ = await connection.counts(name) or (0, 0)
    return ready
