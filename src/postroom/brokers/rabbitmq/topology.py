"""The exchanges and queues of Postroom in a broker, and what they are called.

The arguments of a queue are constants. No setting of a program becomes one: RabbitMQ refuses a declaration
that differs from the first, so that a change would stop half the processes of a rolling deployment.

An account that may not declare finds that everything exists: see ``declaring.make``.
"""

import asyncio
from collections.abc import Mapping
from contextlib import suppress
from typing import Any, Final

from msgspec import structs

from postroom.brokers.base import DEAD_SUFFIX, RECENT_SUFFIX, STREAM_RETENTION, MissingQueue, is_stream
from postroom.errors import BrokerError
from postroom.wire import headers as h
from postroom.wire.message import Header

from . import delays
from .amqp.connection import ChannelClosed, Connection, NotFound, NotPermitted
from .declaring import QUORUM, Thing, exchange, make, probably_exists
from .declaring import queue as declared

EXCHANGE: Final = "postroom"
CONTROL: Final = "postroom.control"
LONGEST_NAME: Final = 150  # bytes; a routing key has 255, and a delayed event's begins with 50 of its own

SHARDS: Final = 16
"""Of each queue whose events have keys. The number is in their names: with another one they would be others."""

# Constants, as for queues. RabbitMQ deletes whole segments only, so these are small.
STREAM: Final[dict[str, Any]] = {
    "x-queue-type": "stream",
    "x-max-age": f"{STREAM_RETENTION / 86400:.0f}D",
    "x-max-length-bytes": 4_000_000_000,
    "x-stream-max-segment-size-bytes": 16_000_000,
    "x-initial-cluster-size": 3,
    "x-queue-leader-locator": "least-leaders",
}
RECENT: Final = {**STREAM, "x-max-length-bytes": 400_000_000}

URGENT: Final = "postroom.urgent."

RESTARTING: Final = 5.0
"""Seconds in which a node that has just started finds its streams. Until then it says that they are not there."""


def dead(queue: str) -> str:
    """The queue for the dead letters of ``queue``."""
    return queue + DEAD_SUFFIX


def shard(queue: str, number: int) -> str:
    """One of the queues among which the keys of a queue are spread."""
    return f"{queue}.{SHARDS}.{number}"


def shards(queue: str) -> list[str]:
    """All of them."""
    return [shard(queue, number) for number in range(SHARDS)]


def members(queue: str) -> str:
    """The queue, always empty, whose consumers are those that share the shards of ``queue``."""
    return f"{queue}.{SHARDS}.members"


def place(queue: str, headers: Mapping[str, Header]) -> str:
    """Where an event of ``queue`` waits: in the shard of its key, or in the queue itself if it has none."""
    number = h.shard(headers, SHARDS)
    return queue if number is None else shard(queue, number)


def queue_of(name: str) -> str:
    """The queue whose events wait in this one of RabbitMQ's queues: itself, or the one that it is a shard of, or has
    the urgent events of."""
    name = name.removeprefix(URGENT)
    queue, _, number = name.rpartition(f".{SHARDS}.")
    return queue if queue and number.isdecimal() else name


def urgent(place: str) -> str:
    """Where urgent events wait, beside ``place``. It exists since the first of them was published."""
    return URGENT + place


def marker(queue: str) -> str:
    """The exchange that exists while ``queue`` is paused."""
    return f"postroom.paused.{queue}"


def sweeping(queue: str) -> str:
    """The queue, always empty, that exists while a program looks at the dead letters of ``queue``."""
    return f"postroom.sweeping.{queue}"


def main_queue(queue: str, *further: tuple[str, str]) -> Thing:
    """The queue of this name. ``further`` bindings come before the one for delayed events."""
    bindings = [(EXCHANGE, queue), *further, (delays.DUE, delays.due_binding(queue))]
    return declared(queue, _main_arguments(queue), bindings)


def dead_queue(queue: str) -> Thing:
    """The queue for its dead letters."""
    return declared(dead(queue), QUORUM, [(EXCHANGE, dead(queue))])


def _main_arguments(queue: str) -> dict[str, Any]:
    # Dead-lettering by the broker is a second safety net: Postroom buries events by publishing them.
    return {
        **QUORUM,
        "x-dead-letter-exchange": "",
        "x-dead-letter-routing-key": dead(queue),
        "x-dead-letter-strategy": "at-least-once",
        "x-overflow": "reject-publish",
    }


async def declare_exchanges(connection: Connection) -> None:
    """What all queues share, except for the delay queues. Raises BrokerError."""
    await make(connection, [exchange(EXCHANGE, "direct"), exchange(delays.DUE, "topic")])


async def declare_control(connection: Connection) -> None:
    """The exchange that carries notices to consumers. Raises BrokerError."""
    await make(connection, [exchange(CONTROL, "fanout")])


async def declare_stream(connection: Connection, stream: str) -> None:
    """A stream and its binding, and the exchanges. Raises BrokerError."""
    await declare_exchanges(connection)
    arguments = RECENT if stream.endswith(RECENT_SUFFIX) else STREAM
    until = connection.loop.time() + RESTARTING
    while True:
        try:
            await make(connection, [declared(stream, arguments, [(EXCHANGE, stream)])])
            return
        except NotFound:
            if connection.loop.time() > until:
                raise
        await asyncio.sleep(0.1)


async def declare_queue(connection: Connection, queue: str) -> None:
    """A queue, its dead letters and their bindings, or a stream; the exchanges exist. Raises BrokerError."""
    if is_stream(queue):
        await declare_stream(connection, queue)
        return
    if not queue or len(queue.encode()) > LONGEST_NAME or queue.startswith("amq."):
        raise BrokerError(
            f"{queue!r} cannot be a queue's name on RabbitMQ: 1 to {LONGEST_NAME} bytes, not starting with amq."
        )
    # In this order, because another process that finds the last one publishes at once, perhaps before the flush: by
    # then RabbitMQ must have written the first.
    key = delays.due_binding(queue)
    await _make_known(connection, key, [main_queue(queue, (delays.KNOWN, key)), dead_queue(queue)])


async def declare_shards(connection: Connection, queue: str) -> bool:
    """What a queue whose events have keys has beside itself: see ``shards``. Returns whether delayed events reach
    the shards: not if another account declares them, perhaps with an older version. Raises BrokerError."""
    arguments = {**_main_arguments(queue), "x-single-active-consumer": True}
    things = [
        declared(name, arguments, [(EXCHANGE, name), (delays.KNOWN, delays.due_binding(name))])
        for name in shards(queue)
    ]
    things.append(declared(members(queue), QUORUM))
    all_shards = delays.due_binding(queue) + f".{SHARDS}.*"
    return await _make_known(connection, all_shards, things)


async def _make_known(connection: Connection, key: str, things: list[Thing]) -> bool:
    """Makes queues that are bound to ``delays.KNOWN``, and has that get the events with this routing key. An older
    version has not made this exchange. If this account may not either, the queues do without. Returns whether this
    account could do all of it. Raises BrokerError."""
    with_known = [delays.known(key), *things]
    try:
        return await make(connection, with_known, needed=things)
    except NotFound:
        try:
            await delays.declare_unroutable(connection)
        except BrokerError:  # this account may make its own queues only
            await make(connection, [_without_known(thing) for thing in things])
            return False
        return await make(connection, with_known, needed=things)


def _without_known(thing: Thing) -> Thing:
    return structs.replace(thing, bindings=[each for each in thing.bindings if each[0] != delays.KNOWN])


async def declare_urgent(connection: Connection, place: str) -> bool:
    """The queue for the urgent events of ``place``, a queue or a shard. If it is new, tells the consumers. Returns
    false if this account may not make it: then they wait with the others. Raises BrokerError."""
    queue, name = queue_of(place), urgent(place)
    arguments = _main_arguments(queue)
    if place != queue:
        arguments["x-single-active-consumer"] = True
        await declare_urgent(connection, queue)  # so that one look tells whether there are any
    due = delays.due_binding(name)
    thing = declared(name, arguments, [(EXCHANGE, name), (delays.KNOWN, due)])
    new = not await probably_exists(thing, connection)
    try:
        await make(connection, [delays.known(due), thing], needed=[thing])
    except BrokerError as error:
        if isinstance(error, NotFound) or isinstance(error.__cause__, NotPermitted):
            return False
        raise
    if new:
        await notify(connection, queue)
    return True


async def notify(connection: Connection, queue: str) -> None:
    """Has the consumers of this queue look what has changed. They also look by themselves, each minute."""
    with suppress(ChannelClosed):  # there was never a consumer, or this account may not write to it
        async with await connection.channel() as channel:
            channel.publish(CONTROL, "", queue.encode(), content_type="text/plain", type="pause")


async def counts(connection: Connection, queue: str) -> tuple[int, int]:
    """Ready events and consumers. Raises MissingQueue."""
    numbers = await connection.counts(queue)
    if numbers is None:
        raise MissingQueue(
            f"the queue {queue!r} does not exist in RabbitMQ: it is made when a worker or publisher uses it"
        )
    return numbers


async def may_use(connection: Connection, name: str) -> bool:
    """Whether this one of RabbitMQ's queues exists, and this account may take from it. Raises BrokerError."""
    with suppress(NotPermitted):
        return await connection.counts(name) is not None
    # See ``Thing.exists``. If an event comes of this subscription, it returns.
    try:
        async with await connection.channel() as channel:
            await channel.call("basic_qos", prefetch_count=1)
            await channel.call("basic_consume", queue=name)
    except (NotFound, NotPermitted):
        return False
    return True
