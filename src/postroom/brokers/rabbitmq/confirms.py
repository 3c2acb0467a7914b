"""A channel on which the broker confirms what is published, one by one or many at once, in any order."""

import asyncio
import enum
import re
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any

from msgspec import Struct

from postroom.brokers.base import Refused
from postroom.errors import BrokerError
from postroom.threads import Lock, new_lock
from postroom.wire.message import Headers, Message

from . import messages
from .amqp import frames
from .amqp.connection import Channel, ChannelClosed, Connection


class Outcome(enum.Enum):
    """What became of a publish."""

    CONFIRMED = "RabbitMQ has confirmed it"
    REFUSED = "RabbitMQ refused it: the queue is full or being deleted"
    RETURNED = "RabbitMQ has no such queue"
    LOST = "the connection was lost before RabbitMQ confirmed"  # it may be in the queue or not


class TooLarge(BrokerError):
    """The broker will never take this message."""


class Outgoing(Struct, eq=False):
    """A message to publish. ``properties`` are encoded."""

    id: str
    exchange: str
    key: str
    properties: bytes
    body: bytes
    returned: bool = False


class _Copy(Outgoing, eq=False, kw_only=True):
    outcome: asyncio.Future[Outcome]


def _resolve(copy: _Copy, outcome: Outcome) -> None:
    if not copy.outcome.done():
        copy.outcome.set_result(outcome)


class ConfirmChannel:
    """Publishes in order. ``settled`` is called exactly once for each message, on the loop's thread.

    Each queue gets a channel of its own: RabbitMQ stops a whole channel while one queue has no leader.
    ``orphans`` counts messages that nobody waits for any more, which the sender does. ``lock`` is held while messages
    are numbered and sent. ``end`` says why the channel was closed.
    """

    def __init__(self, channel: Channel, lock: Lock, settled: Callable[[Any, Outcome], None]) -> None:
        self.channel = channel
        self.lock = lock
        self.orphans = 0
        self._settled = settled
        self.end = "the connection was lost"
        self._next = 1
        self._lowest = 1  # no tag below it is open
        self._open: dict[int, Outgoing] = {}
        self._method: tuple[str, str, bytes] = ("", "", b"")  # the latest exchange, key and frame for them
        channel.on_confirm, channel.on_return, channel.on_closed = self.resolve, self._on_return, self._on_closed

    @classmethod
    async def on(
        cls, connection: Connection, lock: Lock | None = None, settled: Callable[[Any, Outcome], None] = _resolve
    ) -> "ConfirmChannel":
        """A new channel of ``connection``. Raises BrokerError."""
        confirms = cls(await connection.channel(), lock or new_lock(), settled)
        await confirms.channel.call("confirm_select")
        return confirms

    @property
    def open(self) -> bool:
        """It can publish."""
        return self.channel.open

    @property
    def idle(self) -> bool:
        """Nothing is on its way."""
        return not self._open

    def refusal(self, batch: Sequence[Outgoing]) -> str:
        """Why the broker would close the connection or the channel over one of these messages of a publisher; mostly
        empty."""
        connection = self.channel.connection
        most = connection.max_properties - messages.FOR_RETRIES
        if most < messages.MAX_PROPERTIES:  # else they fit: see ``messages.encode``
            longest = max(len(message.properties) for message in batch)
            if longest > most:
                return f"{messages.too_long(longest, most)}, by frame_max in rabbitmq.conf"
        if connection.max_body is not None:
            largest = max(len(message.body) for message in batch)
            if largest > connection.max_body:
                return _too_large(largest, connection.max_body)
        return ""

    # Writing: any thread, with the lock

    def frames(self, batch: Sequence[Outgoing]) -> list[bytes]:
        """The messages' frames, to be written at once and in order: they are numbered now."""
        number, room = self.channel.number, self.channel.connection.max_frame - 8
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
        """Publishes a copy with these headers, in which long texts are cut to fit. Returns when RabbitMQ has
        confirmed it: only then may the original be acknowledged. Raises BrokerError: TooLarge if it never will,
        Refused if the queue is full."""
        if not self.open:
            raise BrokerError(self.end)
        most = self.channel.connection.max_body
        if most is not None and len(message.body) > most:
            raise TooLarge(_too_large(len(message.body), most))
        connection = self.channel.connection
        properties = messages.encode_shortened(message, headers, connection.max_properties)
        copy = _Copy(message.id, exchange, key, properties, message.body, outcome=connection.loop.create_future())
        with self.lock:
            connection.write(self.frames([copy]))
        outcome = await copy.outcome
        if outcome is not Outcome.CONFIRMED:
            raise (Refused if outcome is Outcome.REFUSED else BrokerError)(outcome.value)

    # Resolving: the loop's thread

    def resolve(self, tag: int, multiple: bool, positive: bool) -> None:
        """The broker has confirmed a tag, or all up to it, or refused them."""
        outcome = Outcome.CONFIRMED if positive else Outcome.REFUSED
        if not multiple:
            self._settle(tag, outcome)
            return
        for each in range(self._lowest, tag + 1):
            self._settle(each, outcome)
        self._lowest = max(self._lowest, tag + 1)

    def _settle(self, tag: int, outcome: Outcome) -> None:
        message = self._open.pop(tag, None)
        if message is not None:
            self._settled(message, Outcome.RETURNED if message.returned else outcome)

    def _on_return(self, method: Any, properties: bytes) -> None:
        # A return names no tag. It precedes the confirm of its message, which will then mean "returned".
        identity = messages.decode(properties, b"")[0].id
        for message in list(self._open.values()):
            same = message.id == identity and message.key == method.routing_key
            exchange = self.channel.connection.names.full(message.exchange)
            if same and exchange == method.exchange and not message.returned:
                message.returned = True
                return

    async def close(self) -> None:
        """When it is idle."""
        with suppress(BrokerError):  # gone with its connection
            await self.channel.close()

    def _on_closed(self, reason: ChannelClosed) -> None:
        if reason.code:
            self.end = str(reason)
        most = _LIMIT.search(self.end)
        if most is not None:
            self.channel.connection.max_body = int(most[1])
        with self.lock:
            lost, self._open = self._open, {}
        for message in lost.values():
            refused = most is not None and len(message.body) > int(most[1])
            self._settled(message, Outcome.REFUSED if refused else Outcome.LOST)


_LIMIT = re.compile(r"message size \d+ is larger than .*max size (\d+)")


def _too_large(size: int, most: int) -> str:
    return f"a payload is {size:,} bytes, and RabbitMQ takes {most:,} at most, by max_message_size in rabbitmq.conf"
