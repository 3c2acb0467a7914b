"""Declares exchanges and queues, and explains the error if RabbitMQ refuses a declaration."""

import asyncio
import re
from collections.abc import Sequence
from contextlib import suppress
from typing import Any, Final

from msgspec import Struct

from postroom.base.wire.message import new_id
from postroom.errors import BrokerError

from .amqp.connection import AMQPConnection, Channel, ChannelClosed, NotPermitted
from .amqp.frames import ignore

RESOURCE_LOCKED: Final = 405  # AMQP's reply code for an exclusive queue of another connection
PRECONDITION_FAILED: Final = 406
LOCK_RETRY_INTERVAL: Final = 0.2
STREAM_LOCK_TIMEOUT: Final = 10.0  # seconds after which a stream is declared without its lock
WRITE_DELAY: Final = 2.0  # seconds within which RabbitMQ writes a declaration to disk by itself

# The arguments of all our queues. The replica count is explicit, so that no node's default decides: three, or fewer
# in a smaller cluster. Leaders go to the nodes that have the fewest.
QUORUM: Final[dict[str, Any]] = {
    "x-queue-type": "quorum",
    "x-delivery-limit": 1_000_000,  # unreachable; by default, RabbitMQ 4 drops an event at its 21st delivery
    "x-quorum-initial-group-size": 3,
    "x-queue-leader-locator": "balanced",
}

HOW_TO_REPLACE: Final = "move its jobs away with RabbitMQ's shovel, then delete it: Postroom creates it again"

_DIFFERENCE = re.compile(r"inequivalent arg '([^']+)' for .*: received (.+) but current is (.+) \(406\)$")
_QUEUE_LIMIT = re.compile(r"queue limit in vhost '(.*)' \((\d+)\) is reached")
_TYPED_VALUE = re.compile(r"the value ('.*') of type '.*'")


class Declaration(Struct, frozen=True):
    """The declaration of an exchange or a queue. ``kind`` is "exchange" or "queue", and ``options`` has the other
    arguments of the declare method. ``bindings`` are pairs of a source exchange and a routing key."""

    kind: str
    name: str
    options: dict[str, Any]
    bindings: Sequence[tuple[str, str]] = ()

    async def declare(self, channel: Channel) -> None:
        """Creates the exchange or queue, or verifies it. Raises DeclarationConflict, QueueLimitReached or
        ChannelClosed."""
        try:
            await channel.call(f"{self.kind}_declare", **{self.kind: self.name}, durable=True, **self.options)
        except ChannelClosed as error:
            if error.code == PRECONDITION_FAILED and "inequivalent arg" in str(error):
                raise DeclarationConflict(self, error) from error
            if limit := _QUEUE_LIMIT.search(str(error)):
                raise QueueLimitReached(self.name, limit[1], int(limit[2])) from error
            raise

    async def bind(self, channel: Channel) -> None:
        for source, key in self.bindings:
            if self.kind == "queue":
                await channel.call("queue_bind", queue=self.name, exchange=source, routing_key=key)
            else:
                await channel.call("exchange_bind", destination=self.name, source=source, routing_key=key)

    async def exists(self, connection: AMQPConnection) -> bool:
        """Returns whether the exchange or queue exists, with any arguments. Raises BrokerError. RabbitMQ 4.2.6 and
        4.3.0 require the configure permission for this, later versions any permission, and earlier versions none."""
        return await connection.find(self.kind, self.name) is not None

    async def check(self, connection: AMQPConnection) -> None:
        """Declares the exchange or queue on a temporary channel, which creates it if it is missing. Raises
        DeclarationConflict if its properties in RabbitMQ differ. Does nothing if this account may not declare."""
        with suppress(NotPermitted):
            async with await connection.channel() as channel:
                await self.declare(channel)


def exchange(name: str, kind: str, bindings: Sequence[tuple[str, str]] = (), **options: Any) -> Declaration:
    """Returns the declaration of a durable exchange."""
    return Declaration("exchange", name, {"type": kind, **options}, bindings)


def queue(name: str, arguments: dict[str, Any], bindings: Sequence[tuple[str, str]] = ()) -> Declaration:
    """Returns the declaration of a durable queue."""
    return Declaration("queue", name, {"arguments": arguments}, bindings)


async def declare_all(
    connection: AMQPConnection, declarations: Sequence[Declaration], needed: Sequence[Declaration] | None = None
) -> bool:
    """Declares the exchanges and queues in order, then creates their bindings in reverse order. New queues are on
    disk when it returns. Returns whether this account could do all of that. Raises BrokerError.

    If the account may not declare, this only checks that ``needed`` (by default, everything) exists. Anything that it
    may not even check is assumed to exist: otherwise RabbitMQ will return the publish or refuse the subscription.
    """
    try:
        is_new_queue = declarations[-1].kind == "queue" and not await declarations[-1].exists(connection)
        on_progress = connection.on_progress if is_new_queue else ignore
        async with await connection.channel() as channel:
            for declaration in declarations:
                await declaration.declare(channel)
                on_progress()
            for declaration in reversed(declarations):
                await declaration.bind(channel)
                on_progress()
            if is_new_queue:
                await flush(channel)
                on_progress()
        return True
    except NotPermitted as error:
        for declaration in needed or declarations:
            if not await probably_exists(declaration, connection):
                raise BrokerError(
                    f"the {declaration.kind} {declaration.name!r} does not exist in RabbitMQ, and this account lacks"
                    f" the permission 'configure' to make it ({error}); run postroom declare with the account that"
                    " has it"
                ) from error
        return False


async def declare_in_turn(connection: AMQPConnection, stream: Declaration) -> None:
    """Declares a stream, after waiting for any other process that is creating it. Raises BrokerError.

    RabbitMQ confirms a second declaration before the stream has started. A publish in that moment closes the whole
    connection."""
    lock = f"postroom.creating.{stream.name}"
    with suppress(NotPermitted, TimeoutError):
        entry_count, _ = await connection.counts(stream.name) or (0, 0)
        if not entry_count:
            await take_lock(connection, lock, STREAM_LOCK_TIMEOUT)
    try:
        await declare_all(connection, [stream])
    finally:
        if lock in connection.locks and connection.alive:
            connection.locks.remove(lock)
            await connection.call("queue_delete", queue=lock)


async def take_lock(connection: AMQPConnection, name: str, timeout: float) -> bool:
    """Declares an exclusive queue, which serves as a lock until the connection ends or is reset. Returns False if
    this account may not declare it, or if the virtual host has no room for it. Raises TimeoutError if another
    connection keeps it."""
    deadline = connection.loop.time() + timeout
    while True:
        try:
            async with await connection.channel() as channel:
                await channel.call("queue_declare", queue=name, exclusive=True, auto_delete=True)
                connection.locks.add(name)
            return True
        except NotPermitted:
            return False
        except ChannelClosed as error:
            if is_queue_limit(error):
                return False
            if error.code != RESOURCE_LOCKED:
                raise
            if connection.loop.time() >= deadline:
                raise TimeoutError from error
        connection.on_progress()
        await asyncio.sleep(LOCK_RETRY_INTERVAL)


async def flush(channel: Channel) -> None:
    """Forces RabbitMQ to write the latest declarations, bindings and deletions to disk. Raises ChannelClosed.

    RabbitMQ confirms them at once, but for up to two seconds Mnesia keeps the outcome of the last transaction only in
    memory, and Ra the name of the last queue. If the node is killed then, it undoes the transaction, and the queue is
    empty and has no leader. Creating another queue writes both to disk, so this creates one and deletes it. If
    the virtual host has no room for it, RabbitMQ closes the channel, and this waits for those two seconds instead.

    The queue has two replicas, which are a majority of three nodes. A third might be down, and would be waited for.
    """
    name = f"postroom.flush.{new_id()}"
    try:
        await queue(name, {**QUORUM, "x-quorum-initial-group-size": 2}).declare(channel)
    except QueueLimitReached:
        await asyncio.sleep(WRITE_DELAY)
    else:
        await channel.call("queue_delete", queue=name)


def is_queue_limit(error: ChannelClosed) -> bool:
    """Returns whether RabbitMQ has refused a queue because the virtual host has reached its limit max-queues."""
    return _QUEUE_LIMIT.search(str(error)) is not None


async def probably_exists(declaration: Declaration, connection: AMQPConnection) -> bool:
    """Returns whether the exchange or queue exists, or True if this account may not ask. Raises BrokerError."""
    try:
        return await declaration.exists(connection)
    except NotPermitted:
        return True


class QueueLimitReached(BrokerError):
    """The queue ``name`` cannot be created, because the virtual host already has ``limit`` queues."""

    def __init__(self, name: str, vhost: str, limit: int) -> None:
        super().__init__(
            f"the queue {name!r} cannot be created, because the virtual host {vhost!r} has reached its limit of"
            f" {limit} queues (max-queues); delete queues that are not needed, or have the limit raised with"
            " rabbitmqctl set_vhost_limits"
        )


class DeclarationConflict(BrokerError):
    """The exchange or queue ``name`` already exists with different properties. ``difference`` is the first argument
    that differs and its current value, if RabbitMQ has named them."""

    def __init__(self, declaration: Declaration, refusal: ChannelClosed) -> None:
        difference = _DIFFERENCE.search(str(refusal))
        reason = str(refusal)
        self.name = declaration.name
        self.difference: tuple[str, str] | None = None
        if difference is not None:
            name = difference[1]
            wanted = _strip_type(difference[2])
            current = _strip_type(difference[3])
            expectation = "and must not be set" if wanted == "none" else f"not {wanted}"
            reason = f"its {name} is {current}, {expectation}"
            self.difference = name, current
        if declaration.kind == "exchange":
            remedy = "use another virtual host, or delete it while nothing publishes"
        else:
            remedy = HOW_TO_REPLACE
        super().__init__(
            f"the {declaration.kind} {declaration.name!r} exists in RabbitMQ with other properties than Postroom's:"
            f" {reason}; {remedy}"
        )


def _strip_type(value: str) -> str:
    """Shortens RabbitMQ's "the value 'quorum' of type 'longstr'" to "'quorum'"."""
    typed = _TYPED_VALUE.fullmatch(value)
    return value if typed is None else typed[1]
