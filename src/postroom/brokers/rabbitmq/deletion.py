"""Finds a queue by its name, and deletes it with all its RabbitMQ queues and exchanges.

Its bindings from ``delays.DUE`` to ``delays.KNOWN`` stay. A publisher with old code may still delay an event for it,
which RabbitMQ would drop without them."""

from contextlib import suppress

from postroom.base.wire.reserved_names import records_starts

from . import note_stream, topology
from .amqp.connection import AMQPConnection, NotPermitted
from .declaring import flush


async def has_queue(connection: AMQPConnection, queue: str) -> bool:
    """Recognises a queue by its dead-letter queue, which shards, delay queues and other programs' queues lack."""
    return _is_valid(queue) and await _exists(connection, topology.dead(queue))


async def has_foreign_queue(connection: AMQPConnection, queue: str) -> bool:
    """Implements ``Broker.has_foreign_queue``."""
    if not _is_valid(queue) or topology.is_internal(queue):
        return False
    return await _exists(connection, queue) and not await has_queue(connection, queue)


def _is_valid(queue: str) -> bool:
    return queue.isprintable() and 0 < len(queue.encode()) <= topology.MAX_NAME_SIZE


async def _exists(connection: AMQPConnection, name: str) -> bool:
    with suppress(NotPermitted):
        return await connection.counts(name) is not None
    return False


async def delete_queue(connection: AMQPConnection, queue: str) -> bool:
    """Implements ``Broker.delete_queue``. It counts first, because quorum queues have no conditional deletion."""
    targets = [queue]
    if await connection.counts(topology.members(queue)) is not None:
        targets = [*topology.shards(queue), queue]
    # A queue by which others are found comes after them, so that an interrupted deletion can be repeated.
    names = [*map(topology.urgent, targets), *targets, topology.members(queue), topology.dead(queue)]
    for name in names:
        if await connection.counts(name) not in (None, (0, 0)):
            return False
    if records_starts(queue):
        names.insert(0, note_stream.stream_of(queue))
    async with await connection.channel() as channel:
        await channel.call("exchange_delete", exchange=topology.marker(queue))
        for name in names:
            await channel.call("queue_delete", queue=name)
            connection.on_progress()
        await flush(channel)
    return True
