"""Names and declares Postroom's exchanges and queues.

Queue arguments are constants and never come from settings. RabbitMQ refuses a declaration that differs from the
first, so a changed setting would stop half the processes of a rolling deployment. For accounts that may not declare,
see ``declaring.declare_all``.

An *adopted* queue is one that another program has declared. Its *form* is its type, classic or quorum: see
``adoption``. The exchange ``delays.KNOWN`` catches delayed events whose queue was deleted: see ``delays``.
"""

import asyncio
from collections.abc import Mapping
from contextlib import suppress
from typing import Any, Final

from msgspec import structs

from postroom.base.wire import headers as h
from postroom.base.wire.message import Header
from postroom.base.wire.stream import RECENT_SUFFIX, STREAM_RETENTION, is_stream
from postroom.brokers.interface.dead_letters import DEAD_SUFFIX
from postroom.brokers.interface.inspection import MissingQueue
from postroom.errors import BrokerError

from . import adoption, delays
from .amqp.connection import AMQPConnection, ChannelClosed, NotFound, NotPermitted
from .amqp.names import SEPARATOR
from .declaring import (
    QUORUM,
    Declaration,
    DeclarationConflict,
    declare_all,
    declare_in_turn,
    exchange,
    probably_exists,
)
from .declaring import queue as queue_declaration

EXCHANGE: Final = "postroom"
CONTROL: Final = "postroom.control"
REPLIES: Final = "amq.rabbitmq.reply-to"
MAX_NAME_SIZE: Final = 150  # bytes; a routing key has 255, and a delayed event's begins with 50 of its own

SHARDS: Final = 16
"""The number of shards of a queue with keys. It is part of their names, so another number would mean other queues."""

# The arguments of a stream. RabbitMQ deletes only whole segments, so the segments are small. It never deletes the
# last one, on which the stream of the queues' owners relies to outlast the retention.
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
"""The prefix of an urgent queue's name."""

CREATION_TIMEOUT: Final = 0.25
"""Seconds in which a quorum queue starts after it has become visible. It usually takes about ten milliseconds."""
CREATION_POLL_INTERVAL: Final = 0.05

RESTART_TIMEOUT: Final = 5.0
"""Seconds that a node needs after its start to find its streams. Until then it reports them as not found."""
RESTART_POLL_INTERVAL: Final = 0.1


def dead(queue: str) -> str:
    """Returns the name of the dead-letter queue of ``queue``."""
    return queue + DEAD_SUFFIX


def shard(queue: str, number: int) -> str:
    return f"{queue}.{SHARDS}.{number}"


def shards(queue: str) -> list[str]:
    return [shard(queue, number) for number in range(SHARDS)]


def members(queue: str) -> str:
    """Returns the name of the empty queue whose consumer count is the number of sessions that share the shards."""
    return f"{queue}.{SHARDS}.members"


def target(queue: str, headers: Mapping[str, Header]) -> str:
    """Returns the RabbitMQ queue for an event of ``queue``: the shard of its key, or ``queue`` if it has no key."""
    number = h.shard(headers, SHARDS)
    return queue if number is None else shard(queue, number)


def queue_of(name: str) -> str:
    """Returns the Postroom queue that a RabbitMQ queue (a main queue, shard or urgent queue) belongs to."""
    name = name.removeprefix(URGENT)
    queue, _, number = name.rpartition(f".{SHARDS}.")
    return queue if queue and number.isdecimal() else name


def is_internal(name: str) -> bool:
    """Returns whether the name is reserved: for a shard, an urgent, members or dead-letter queue, a stream, one of
    Postroom's shared queues, or a queue in another namespace."""
    is_part = queue_of(name) != name or name.endswith((DEAD_SUFFIX, members("")))
    return is_part or is_stream(name) or name.startswith(f"{EXCHANGE}.") or SEPARATOR in name


def urgent(target: str) -> str:
    """Returns the name of the queue for the urgent events of a main queue or shard. It is declared on first use."""
    return URGENT + target


def parts(queue: str) -> list[str]:
    """Returns the names of all RabbitMQ queues that can hold ready events of ``queue``."""
    names = [queue, *shards(queue)]
    return [*names, *map(urgent, names)]


def marker(queue: str) -> str:
    """Returns the name of the exchange that exists while ``queue`` is paused."""
    return f"postroom.paused.{queue}"


def main_queue(queue: str, *extra: tuple[str, str]) -> Declaration:
    """Returns the declaration of a main queue. ``extra`` bindings come before the one for delayed events."""
    bindings = [(EXCHANGE, queue), *extra, (delays.DUE, delays.due_binding(queue))]
    return queue_declaration(queue, _main_arguments(queue), bindings)


def dead_queue(queue: str) -> Declaration:
    return queue_declaration(dead(queue), QUORUM, [(EXCHANGE, dead(queue))])


def _main_arguments(queue: str) -> dict[str, Any]:
    # Dead-lettering by the broker is a second safety net: Postroom buries events by publishing them.
    return {
        **QUORUM,
        "x-dead-letter-exchange": "",
        "x-dead-letter-routing-key": dead(queue),
        "x-dead-letter-strategy": "at-least-once",
        "x-overflow": "reject-publish",
    }


async def declare_exchanges(connection: AMQPConnection) -> None:
    """Declares the exchanges that all queues share, except those of the delay queues. Raises BrokerError."""
    await declare_all(connection, [exchange(EXCHANGE, "direct"), exchange(delays.DUE, "topic")])


async def declare_control(connection: AMQPConnection) -> None:
    """Declares the exchange that carries notices to consumers. Raises BrokerError."""
    await declare_all(connection, [exchange(CONTROL, "fanout")])


async def declare_stream(connection: AMQPConnection, stream: str) -> None:
    """Declares the shared exchanges, a stream and its binding. Raises BrokerError."""
    await declare_exchanges(connection)
    arguments = RECENT if stream.endswith(RECENT_SUFFIX) else STREAM
    deadline = connection.loop.time() + RESTART_TIMEOUT
    while True:
        try:
            await declare_in_turn(connection, queue_declaration(stream, arguments, [(EXCHANGE, stream)]))
            return
        except NotFound:
            if connection.loop.time() > deadline:
                raise
        await asyncio.sleep(RESTART_POLL_INTERVAL)


async def declare_queue(connection: AMQPConnection, queue: str) -> str | None:
    """Declares a stream, or a queue with its dead-letter queue. Returns the queue's form if it is known to be
    adopted. A queue that this process has adopted and that was deleted since is declared in that form again. The
    exchanges must exist. Raises BrokerError."""
    if is_stream(queue):
        await declare_stream(connection, queue)
        return None
    if not queue or len(queue.encode()) > MAX_NAME_SIZE or queue.startswith("amq."):
        raise BrokerError(
            f"{queue!r} cannot be a queue's name on RabbitMQ: 1 to {MAX_NAME_SIZE} bytes, not starting with amq."
        )
    # The order matters: a process that finds the last queue publishes at once, perhaps before the flush. By then
    # RabbitMQ must have written the first queue to disk.
    key = delays.due_binding(queue)
    main = main_queue(queue, (delays.KNOWN, key))
    form = connection.adopted.get(queue)
    expected = main if form is None else queue_declaration(queue, adoption.arguments(form), main.bindings)
    try:
        await _declare_with_delay_route(connection, key, [expected, dead_queue(queue)])
    except DeclarationConflict as conflict:
        if conflict.name != queue:
            raise
        # The queue exists with other arguments. Adopt it, and add only the bindings and the dead-letter queue.
        form = await check_queue(connection, queue)
        connection.adopted[queue] = form
        existing_main = structs.replace(main, options={"passive": True})
        await _declare_with_delay_route(connection, key, [existing_main, dead_queue(queue)])
    return form


async def check_queue(connection: AMQPConnection, queue: str) -> str | None:
    """Verifies the arguments of an existing main queue. Returns its form if it is known to be adopted, or else None.

    Raises DeclarationConflict if the queue is neither Postroom's own nor adoptable. Raises BrokerError."""
    try:
        await main_queue(queue).check(connection)
    except DeclarationConflict as conflict:
        return await adoption.form_of(connection, conflict)
    return None


async def declare_shards(connection: AMQPConnection, queue: str) -> bool:
    """Declares a queue's shards and its members queue. Returns whether delayed events are known to reach the shards:
    False if another account has declared them, perhaps with release 0.1. Raises BrokerError."""
    arguments = {**_main_arguments(queue), "x-single-active-consumer": True}
    declarations = [
        queue_declaration(name, arguments, [(EXCHANGE, name), (delays.KNOWN, delays.due_binding(name))])
        for name in shards(queue)
    ]
    declarations.append(queue_declaration(members(queue), QUORUM))
    all_shards = delays.due_binding(queue) + f".{SHARDS}.*"
    return await _declare_with_delay_route(connection, all_shards, declarations)


async def ensure_shards(connection: AMQPConnection, queue: str) -> None:
    """Declares a queue's shards if they are missing, and then notifies its consumers. Raises BrokerError."""
    if not await probably_exists(queue_declaration(members(queue), QUORUM), connection):
        await declare_shards(connection, queue)
        await notify(connection, queue)


async def declare_probes(connection: AMQPConnection) -> None:
    """Declares the queue ``delays.PROBES``. The exchanges must exist. Raises BrokerError."""
    key = delays.due_binding(delays.PROBES)
    bindings = [(delays.KNOWN, key), (delays.DUE, key)]
    await _declare_with_delay_route(
        connection, key, [queue_declaration(delays.PROBES, {**QUORUM, "x-message-ttl": 0}, bindings)]
    )


async def _declare_with_delay_route(connection: AMQPConnection, key: str, declarations: list[Declaration]) -> bool:
    """Declares queues that are bound to ``delays.KNOWN``, and routes the events with this key to that exchange. If
    the exchange is missing (release 0.1 lacks it) and this account may not create it, the queues are not bound to
    it. Returns whether this account could declare everything. Raises BrokerError."""
    with_known = [delays.known(key), *declarations]
    try:
        return await declare_all(connection, with_known, needed=declarations)
    except NotFound:
        try:
            await delays.declare_unroutable(connection)
        except BrokerError:  # this account may make its own queues only
            await declare_all(connection, [_without_known(declaration) for declaration in declarations])
            return False
        return await declare_all(connection, with_known, needed=declarations)


def _without_known(declaration: Declaration) -> Declaration:
    bindings = [(source, key) for source, key in declaration.bindings if source != delays.KNOWN]
    return structs.replace(declaration, bindings=bindings)


async def declare_urgent(connection: AMQPConnection, target: str) -> bool:
    """Declares the urgent queue of a main queue or shard, and notifies the consumers if it is new. Returns False if
    this account may not create it: urgent events then wait with the others. Raises BrokerError."""
    queue = queue_of(target)
    is_shard = target != queue
    name = urgent(target)
    arguments = _main_arguments(queue)
    if is_shard:
        arguments["x-single-active-consumer"] = True
        await declare_urgent(connection, queue)  # so that checking one queue shows whether any urgent queue exists
    due_key = delays.due_binding(name)
    declaration = queue_declaration(name, arguments, [(EXCHANGE, name), (delays.KNOWN, due_key)])
    is_new = not await probably_exists(declaration, connection)
    try:
        if is_shard:  # Consumers find this urgent queue only through its shard.
            await ensure_shards(connection, queue)
        await declare_all(connection, [delays.known(due_key), declaration], needed=[declaration])
    except BrokerError as error:
        if isinstance(error, NotFound) or isinstance(error.__cause__, NotPermitted):
            return False
        raise
    if is_new:
        await notify(connection, queue)
    return True


async def notify(connection: AMQPConnection, queue: str) -> None:
    """Tells the queue's consumers to check for a pause, for shards and for urgent queues."""
    with suppress(ChannelClosed):  # there was never a consumer, or this account may not write to it
        async with await connection.channel() as channel:
            channel.publish(CONTROL, "", queue.encode(), content_type="text/plain", type="pause")


async def counts(connection: AMQPConnection, queue: str) -> tuple[int, int]:
    """Returns a queue's numbers of ready events and consumers. Raises MissingQueue."""
    numbers = await connection.counts(queue)
    if numbers is None:
        raise MissingQueue(
            f"the queue {queue!r} does not exist in RabbitMQ: it is made when a worker or publisher uses it"
        )
    return numbers


async def wait_until_started(connection: AMQPConnection, name: str) -> None:
    """Waits for a queue that another process may be creating, until it has an event or a consumer, or for
    ``CREATION_TIMEOUT``. Raises BrokerError.

    RabbitMQ shows a new quorum queue as empty before it has started it. A subscription in that moment closes the
    whole connection, so that the running events of all other queues would be redelivered."""
    deadline = connection.loop.time() + CREATION_TIMEOUT
    with suppress(NotPermitted):
        while connection.loop.time() < deadline and await connection.counts(name) == (0, 0):
            await asyncio.sleep(CREATION_POLL_INTERVAL)


async def may_use(connection: AMQPConnection, name: str) -> bool:
    """Returns whether this RabbitMQ queue exists and is accessible. If this account may not count its events, tries
    to consume it instead. Raises BrokerError."""
    with suppress(NotPermitted):
        return await connection.counts(name) is not None
    # See ``Declaration.exists``. Closing the channel requeues any event that this subscription receives.
    try:
        async with await connection.channel() as channel:
            await channel.call("basic_qos", prefetch_count=1)
            await channel.call("basic_consume", queue=name)
    except NotFound, NotPermitted:
        return False
    return True
