"""A channel with publisher confirms. RabbitMQ confirms messages singly or several at once, in any order."""

import asyncio
import enum
import re
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any

from msgspec import Struct

from postroom.base.system.threads import Lock, new_lock
from postroom.base.wire.message import Headers, Message
from postroom.brokers.interface.publishing import ValueRefused
from postroom.errors import BrokerError

from . import messages
from .amqp import frames
from .amqp.connection import AMQPConnection, Channel, ChannelClosed


class PublishResult(enum.Enum):
    CONFIRMED = "RabbitMQ has confirmed it"
    REFUSED = "RabbitMQ refused it: the queue is full or being deleted, or has no leader"
    RETURNED = "RabbitMQ has no such queue"
    LOST = "the connection was lost before RabbitMQ confirmed"  # it may be in the queue or not


class TooLarge(BrokerError):
    """The broker will never take this message."""


class OutgoingMessage(Struct, eq=False):
    """A message to publish. ``properties`` are encoded."""

    id: str
    exchange: str
    key: str
    properties: bytes
    body: bytes
    returned: bool = False


class _Copy(OutgoingMessage, eq=False, kw_only=True):
    outcome: asyncio.Future[PublishResult]


def _resolve(copy: _Copy, outcome: PublishResult) -> None:
    if not copy.outcome.done():
        copy.outcome.set_result(outcome)


class ConfirmChannel:
    """Publishes messages in order, and calls ``settled`` exactly once for each, on the loop's thread.

    Each queue gets its own channel, because RabbitMQ stalls a whole channel while one of its queues has no leader.
    The sender counts in ``orphans`` the unconfirmed messages whose publishers gave up. ``lock`` is held while
    messages are numbered and sent. ``end`` says why the channel was closed.
    """

    def __init__(self, channel: Channel, lock: Lock, settled: Callable[[Any, PublishResult], None]) -> None:
        self.channel = channel
        self.lock = lock
        self.orphans = 0
        self._settled = settled
        self.end = "the connection was lost"
        self._next = 1
        self._lowest_open_tag = 1  # all delivery tags below it are settled
        self._open: dict[int, OutgoingMessage] = {}
        self._method: tuple[str, str, bytes] = ("", "", b"")  # the latest exchange, key and frame for them
        channel.on_confirm = self.resolve
        channel.on_return = self._on_return
        channel.on_closed = self._on_closed

    @classmethod
    async def on(
        cls,
        connection: AMQPConnection,
        lock: Lock | None = None,
        settled: Callable[[Any, PublishResult], None] = _resolve,
    ) -> ConfirmChannel:
        """Opens a channel and enables publisher confirms. Raises BrokerError."""
        confirms = cls(await connection.channel(), lock or new_lock(), settled)
        await confirms.channel.call("confirm_select")
        return confirms

    @property
    def open(self) -> bool:
        return self.channel.open

    @property
    def idle(self) -> bool:
        """Whether no message is waiting for its confirm."""
        return not self._open

    def refusal(self, batch: Sequence[OutgoingMessage]) -> str:
        """Returns an error text if RabbitMQ would close the channel or connection over a message's size, or ""."""
        connection = self.channel.connection
        limit = connection.max_properties - messages.RETRY_RESERVE
        if limit < messages.MAX_PROPERTIES:  # else they fit: see ``messages.encode``
            longest = max(len(message.properties) for message in batch)
            if longest > limit:
                return f"{messages.too_long(longest, limit)}, by frame_max in rabbitmq.conf"
        if connection.max_body is not None:
            largest = max(len(message.body) for message in batch)
            if largest > connection.max_body:
                return _too_large(largest, connection.max_body)
        return ""

    # Writing: any thread, with the lock

    def frames(self, batch: Sequence[OutgoingMessage]) -> list[bytes]:
        """Assigns delivery tags to the messages and returns their frames, which must be written at once, in order."""
        number = self.channel.number
        room = self.channel.connection.max_frame - 8  # A frame has a header of 7 bytes and an end byte.
        exchange, key, method = self._method
        pieces: list[bytes] = []
        for message in batch:
            if message.key != key or message.exchange != exchange:
                exchange, key = message.exchange, message.key
                method = frames.publish(number, self.channel.connection.names.full(exchange), key)
                self._method = exchange, key, method
            pieces.append(method)
            frames.add_content(pieces, number, message.properties, message.body, room)
        first, self._next = self._next, self._next + len(batch)
        self._open.update(zip(range(first, self._next), batch, strict=True))
        return pieces

    async def republish(self, message: Message, headers: Headers, exchange: str, key: str) -> None:
        """Publishes a copy with these headers, truncating long texts to fit, and waits for the confirm. Only then may
        the original be acknowledged. Raises TooLarge, Refused if the queue is full, or another BrokerError."""
        properties = messages.encode_shortened(message, headers, self.channel.connection.max_properties)
        await self.send(message.id, exchange, key, properties, message.body)

    async def send(self, event_id: str, exchange: str, key: str, properties: bytes, body: bytes) -> None:
        """Publishes a message whose properties are already encoded, and waits for the confirm. Raises TooLarge,
        Refused if the queue is full, or another BrokerError."""
        if not self.open:
            raise BrokerError(self.end)
        connection = self.channel.connection
        if connection.max_body is not None and len(body) > connection.max_body:
            raise TooLarge(_too_large(len(body), connection.max_body))
        copy = _Copy(event_id, exchange, key, properties, body, outcome=connection.loop.create_future())
        with self.lock:
            connection.write(self.frames([copy]))
        outcome = await copy.outcome
        if outcome is not PublishResult.CONFIRMED:
            error_class = ValueRefused if outcome is PublishResult.REFUSED else BrokerError
            raise error_class(outcome.value)

    # Resolving: the loop's thread

    def resolve(self, tag: int, multiple: bool, positive: bool) -> None:
        """Settles the message with this delivery tag or, with ``multiple``, all messages up to it. ``positive`` is
        true for an ack and false for a nack."""
        outcome = PublishResult.CONFIRMED if positive else PublishResult.REFUSED
        if not multiple:
            self._settle(tag, outcome)
            return
        for covered_tag in range(self._lowest_open_tag, tag + 1):
            self._settle(covered_tag, outcome)
        self._lowest_open_tag = max(self._lowest_open_tag, tag + 1)

    def _settle(self, tag: int, outcome: PublishResult) -> None:
        message = self._open.pop(tag, None)
        if message is not None:
            self._settled(message, PublishResult.RETURNED if message.returned else outcome)

    def _on_return(self, method: Any, properties: bytes) -> None:
        # A basic.return has no delivery tag. It precedes the message's confirm, which then means "unroutable".
        event_id = messages.decode(properties, b"").message.id
        for message in list(self._open.values()):
            has_id_and_key = message.id == event_id and message.key == method.routing_key
            exchange = self.channel.connection.names.full(message.exchange)
            if has_id_and_key and exchange == method.exchange and not message.returned:
                message.returned = True
                return

    async def close(self) -> None:
        """Closes the channel, which must be idle."""
        with suppress(BrokerError):  # gone with its connection
            await self.channel.close()

    def _on_closed(self, reason: ChannelClosed) -> None:
        if reason.code:
            self.end = str(reason)
        limit = _SIZE_LIMIT_ERROR.search(self.end)
        if limit is not None:
            self.channel.connection.max_body = int(limit[1])
        with self.lock:
            lost, self._open = self._open, {}
        for message in lost.values():
            refused = limit is not None and len(message.body) > int(limit[1])
            self._settled(message, PublishResult.REFUSED if refused else PublishResult.LOST)


_SIZE_LIMIT_ERROR = re.compile(r"message size \d+ is larger than .*max size (\d+)")


def _too_large(size: int, limit: int) -> str:
    return f"a payload is {size:,} bytes, and RabbitMQ takes {limit:,} at most, by max_message_size in rabbitmq.conf"
