"""A connection to RabbitMQ: login, heartbeats, and its channels."""

import asyncio
import itertools
import socket
from collections.abc import Callable
from typing import Any, Final, Self

from pika import frame, spec

from postroom.errors import BrokerError

from . import frames
from .frames import MAX_FRAME_SIZE, Decoder, Receiver, Transport, ignore
from .names import Names

MOST_CHANNELS: Final = 65_535  # the broker may lower it
REPLY_TIMEOUT: Final = 10.0  # for each request to the broker
# In heartbeats. RabbitMQ sends something twice in each (https://www.rabbitmq.com/docs/heartbeats).
SILENCE: Final = 1.5
TICK: Final = 0.25

_CAPABILITIES = dict.fromkeys(
    (
        "authentication_failure_close",
        "basic.nack",
        "connection.blocked",
        "consumer_cancel_notify",
        "publisher_confirms",
    ),
    True,
)
_HEARTBEAT = frame.Heartbeat().marshal()


class Connection:
    """``lost`` is done, with the reason, as soon as the connection has ended. ``blocked``: the broker
    is low on memory or disk, and reads nothing more from a connection that has published; ``on_unblocked`` is called
    when that is over."""

    def __init__(self, loop: asyncio.AbstractEventLoop, sock: socket.socket) -> None:
        self.loop = loop
        self.lost: asyncio.Future[str] = loop.create_future()
        self.blocked = False
        self.closing = False
        self.on_unblocked: Callable[[], None] = ignore
        self.version = ""  # of the broker
        self.names = Names()
        self.max_frame = MAX_FRAME_SIZE
        self.max_channels = 0
        self.max_body: int | None = None  # bytes of a message; known after the broker has refused a larger one
        self._room = asyncio.Semaphore(0)  # for more channels
        self._control = Channel(self, 0)
        self._channels = {0: self._control}
        self._decoder = Decoder(self._channels, self._on_method)
        self._transport = Transport(loop, sock, self._decoder, self._end)
        self.write = self._transport.write

    async def greet(self) -> None:
        """Begins the conversation: the broker says its version. Raises BrokerError."""
        start = await self._control.ask(frame.ProtocolHeader(), "the greeting")
        self.version = str(start.server_properties.get("version", ""))

    async def log_in(
        self, user: str, password: str, vhost: str, heartbeat: int, name: str, namespace: str = ""
    ) -> None:
        """After ``greet``. ``name`` is shown in RabbitMQ's list of connections; ``heartbeat`` is in seconds. Raises
        ChannelClosed with the broker's code if it refuses."""
        self.names = Names(namespace)
        properties = {"product": "Postroom", "connection_name": name, "capabilities": _CAPABILITIES}
        tune = await self._control.ask(
            spec.Connection.StartOk(properties, "PLAIN", f"\0{user}\0{password}"), "the login"
        )
        self.max_frame = min(tune.frame_max or MAX_FRAME_SIZE, MAX_FRAME_SIZE)
        self.max_channels = min(tune.channel_max or MOST_CHANNELS, MOST_CHANNELS)
        self._room = asyncio.Semaphore(self.max_channels)
        self._control.send(spec.Connection.TuneOk(self.max_channels, self.max_frame, heartbeat))
        await self._control.ask(spec.Connection.Open(vhost), "connection.open")
        self._beat(heartbeat, self.loop.time(), 0)

    @property
    def alive(self) -> bool:
        return not self.lost.done()

    @property
    def max_properties(self) -> int:
        """Bytes of a message's properties, which travel in one frame. Over a longer one RabbitMQ closes the
        connection."""
        return self.max_frame - frames.AROUND_PROPERTIES

    async def channel(self, call_timeout: float = REPLY_TIMEOUT) -> "Channel":
        """A new channel. If the broker allows no more of them, waits until one is closed. Raises BrokerError."""
        try:
            async with asyncio.timeout(REPLY_TIMEOUT):
                await self._room.acquire()
        except TimeoutError:
            raise BrokerError(
                f"RabbitMQ allows {self.max_channels} channels on a connection, and all are in use: raise channel_max"
                " in rabbitmq.conf"
            ) from None
        if not self.alive:
            raise BrokerError(f"the connection to RabbitMQ is gone: {self.lost.result()}")
        if self.closing:
            raise BrokerError("the connection to RabbitMQ is closing")
        number = next(number for number in itertools.count(1) if number not in self._channels)
        channel = self._channels[number] = Channel(self, number, call_timeout)
        await channel.ask(spec.Channel.Open(), "channel.open")
        return channel

    async def find(self, kind: str, name: str) -> Any:
        """As ``Channel.find``. Raises BrokerError."""
        channel = await self.channel()
        found = await channel.find(kind, name)
        if found is not None:
            await channel.close()
        return found

    async def counts(self, queue: str) -> tuple[int, int] | None:
        """Ready messages and consumers of a queue; None if it does not exist. Raises BrokerError."""
        found = await self.find("queue", queue)
        return None if found is None else (found.message_count, found.consumer_count)

    def abort(self, why: str) -> None:
        """Ends the connection without telling the broker, unless it is being closed already."""
        if not self.closing:
            self._end(why)

    async def close(self, timeout: float = 2.0) -> None:
        """Closes it and waits for the broker's answer, so all that was sent before has arrived; ends it after
        ``timeout``."""
        if self.alive and self.max_channels:  # it has logged in
            self.closing = True
            self._control.send(spec.Connection.Close(200, "", 0, 0))
            await asyncio.wait([self.lost], timeout=timeout)
        self._end("closed by this program")

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    def release(self, channel: "Channel") -> None:
        """The channel is closed on both sides, so its number may be used again."""
        if self._channels.pop(channel.number, None) is not None:
            self._room.release()

    def _on_method(self, number: int, method: Any, properties: bytes) -> None:
        if isinstance(method, spec.Connection.Close):
            self._control.send(spec.Connection.CloseOk())
            self._end(method.reply_text, method.reply_code or 0)
        elif isinstance(method, spec.Connection.CloseOk):
            self._end("closed by this program")
        elif isinstance(method, spec.Connection.Blocked):
            self.blocked = True
        elif isinstance(method, spec.Connection.Unblocked):
            self.blocked = False
            self.on_unblocked()
        elif number in self._channels:
            self._channels[number].received(method, properties)

    def _end(self, why: str, code: int = 0) -> None:
        """``code`` is the broker's, if that has closed the connection."""
        if not self.alive:
            return
        self.lost.set_result(f"{why} ({code})" if code else why)
        self._transport.close()
        for channel in list(self._channels.values()):
            channel.end(code if channel is self._control else 0, self.lost.result())

    def _beat(self, heartbeat: int, heard: float, tick: int) -> None:
        """Sends a heartbeat in every second tick, and ends the connection if nothing has come for too long."""
        if not self.alive:
            return
        now = self.loop.time()
        if self._transport.heard:
            self._transport.heard, heard = False, now
        elif now - heard > SILENCE * heartbeat:
            self.abort(f"RabbitMQ has been silent for {now - heard:.0f} seconds")
            return
        if tick % 2 == 0:
            self.write([_HEARTBEAT])
        self.loop.call_later(TICK * heartbeat, self._beat, heartbeat, heard, tick + 1)


class ChannelClosed(BrokerError):
    """A channel is gone: the broker closed it, with an AMQP reply code, or, with code 0, its connection is lost."""

    def __init__(self, code: int, text: str) -> None:
        super().__init__(f"RabbitMQ refused: {text} ({code})" if code else text)
        self.code = code


class NotFound(ChannelClosed):
    """There is no such queue or exchange. RabbitMQ also says this if a queue's node is down, or has just started."""


class NotPermitted(ChannelClosed):
    """This account lacks a permission."""


_BY_CODE = {403: NotPermitted, 404: NotFound}


class NoAnswer(BrokerError):
    """The broker did not answer a request in time, so the connection was given up."""


class Channel(Receiver):
    """A channel of a connection. Every request on it is awaited, with a deadline.

    ``on_return`` gets a ``basic.return`` and the properties of its message. ``on_cancelled`` is called when the
    broker ends a subscription, ``on_closed`` when anything but ``close`` closes the channel. ``patience``: seconds
    within which a reply must come.
    """

    def __init__(self, connection: Connection, number: int, call_timeout: float = REPLY_TIMEOUT) -> None:
        super().__init__()
        self.connection = connection
        self.number = number
        self.open = True
        self._call_timeout = call_timeout
        self.on_return: Callable[[Any, bytes], None] = ignore
        self.on_cancelled: Callable[[], None] = ignore
        self.on_closed: Callable[[ChannelClosed], None] = ignore
        self._reply: asyncio.Future[Any] | None = None  # to the request that is under way

    async def call(self, name: str, **arguments: Any) -> Any:
        """Sends a request, by its name and arguments in AMQP (``queue_declare`` is ``queue.declare``), and returns
        the reply. One request at a time: others wait.

        Raises ChannelClosed, or NoAnswer after ``patience``; then the connection is given up.
        """
        group, verb = name.title().split("_")
        request = getattr(getattr(spec, group), verb)(**self.connection.names.request(arguments))
        return await self.ask(request, f"{name} {arguments.get('queue', '')}".rstrip(), self._call_timeout)

    async def ask(self, request: Any, name: str, timeout: float = REPLY_TIMEOUT) -> Any:
        """As ``call``, for a request that pika can encode."""
        try:
            async with asyncio.timeout(timeout):
                while self._reply is not None:
                    await asyncio.wait([self._reply])
                if not self.open:
                    raise BrokerError(f"RabbitMQ's channel is closed, so {name} was not sent")
                reply = self._reply = self.connection.loop.create_future()
                self.open = not isinstance(request, spec.Channel.Close)
                self.send(request)
                # Not cancelled with the task that asks, because the reply comes anyway.
                await asyncio.wait([reply])
        except TimeoutError:
            why = f"RabbitMQ did not answer {name} within {timeout:.0f} seconds"
            self.connection.abort(why)
            hint = "; the queue may have no leader: see rabbitmq-queues quorum_status" if self.number else ""
            raise NoAnswer(why + hint) from None
        answer = reply.result()
        if isinstance(answer, ChannelClosed):
            raise answer
        return answer

    def send(self, method: Any) -> None:
        """Sends a method that pika can encode, or the protocol header."""
        encoded = method if isinstance(method, frame.ProtocolHeader) else frame.Method(self.number, method)
        self.connection.write([encoded.marshal()])

    async def find(self, kind: str, name: str) -> Any:
        """What RabbitMQ says of an exchange or a queue; None, and the channel is closed, if it does not exist."""
        try:
            return await self.call(f"{kind}_declare", **{kind: name}, passive=True)
        except NotFound:
            return None

    def publish(self, exchange: str, key: str, body: bytes, **properties: Any) -> None:
        """Publishes without a confirm; dropped where no queue takes it. ``properties`` by their names in AMQP."""
        exchange = self.connection.names.full(exchange)
        method = frame.Method(self.number, spec.Basic.Publish(exchange=exchange, routing_key=key)).marshal()
        pieces = [method]
        encoded = b"".join(spec.BasicProperties(**properties).encode())
        frames.add_content(pieces, self.number, encoded, body, self.connection.max_frame - 8)
        self.connection.write(pieces)

    def ack(self, tag: int) -> None:
        """Acknowledges one message."""
        self.connection.write([frames.ack(self.number, tag)])

    def reject(self, tag: int) -> None:
        """Has RabbitMQ dead-letter one message."""
        self.send(spec.Basic.Reject(tag, requeue=False))

    async def close(self) -> None:
        """Gives back what is unacknowledged, in its order.

        Quorum queues may forget acknowledgements that come right before this, if there are many. To cancel the
        consumer first helps: RabbitMQ answers that when the queue has them.
        """
        if self.open:
            self.on_messages = self.on_cancelled = self.on_closed = ignore
            await self.ask(spec.Channel.Close(200, "", 0, 0), "channel.close")

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, kind: object, *_: object) -> None:
        if kind is None:
            await self.close()

    # What the connection calls

    def received(self, method: Any, properties: bytes) -> None:
        """A method that is neither a delivery nor a confirm."""
        if isinstance(method, spec.Basic.Return):
            self.on_return(method, properties)
        elif isinstance(method, spec.Basic.Cancel):
            self.on_cancelled()
        elif isinstance(method, spec.Channel.Close):
            self.send(spec.Channel.CloseOk())
            if self.open:  # else the broker still answers our own channel.close
                self.end(method.reply_code or 0, method.reply_text)
        else:
            if isinstance(method, spec.Channel.CloseOk):
                self.connection.release(self)
            self._answer(method)

    def end(self, code: int, text: str) -> None:
        """It is gone; see ``ChannelClosed``."""
        reason = _BY_CODE.get(code, ChannelClosed)(code, text)
        self.open = False
        self.connection.release(self)
        self._answer(reason)
        self.on_closed(reason)

    def _answer(self, answer: object) -> None:
        reply, self._reply = self._reply, None
        if reply is not None:
            reply.set_result(answer)
