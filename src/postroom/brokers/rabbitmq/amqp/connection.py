"""A connection to RabbitMQ: login, heartbeats, and its channels."""

import asyncio
import socket
from collections.abc import Callable, Coroutine
from typing import Any, Final, Self

from pika import frame, spec

from postroom.errors import BrokerError

from . import frames
from .frames import MAX_FRAME_SIZE, ChannelReceiver, Decoder, SocketTransport, ignore
from .names import Names

MAX_CHANNELS: Final = 65_535  # the broker may lower it
REPLY_TIMEOUT: Final = 10.0  # for each request to the broker
# Both in heartbeat intervals. RabbitMQ sends twice per interval (https://www.rabbitmq.com/docs/heartbeats).
MAX_SILENCE: Final = 1.5
HEARTBEAT_TICK: Final = 0.25
SLOW_COUNT: Final = 0.2  # seconds beyond a round trip; it is a little less than RabbitMQ waits for a queue
RECOUNT_TIMEOUT: Final = 2.0  # seconds for which a queue that answers slowly is counted again
BLOCKED_CHECK_INTERVAL: Final = 0.05  # seconds between checks whether RabbitMQ has blocked the connection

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

Resource = tuple[str, str]
"""The kind, such as "queue" or "exchange", and a name."""


class AMQPConnection:
    """An AMQP connection. When it ends, the future ``lost`` gets the reason. ``blocked`` is true during a memory or
    disk alarm, when RabbitMQ stops reading from publishing connections. ``on_unblocked`` is called afterwards.

    A request that is not answered in time aborts the connection. With ``isolates_timeouts``, it only ends its
    channel, as long as the broker answers on other channels."""

    def __init__(self, loop: asyncio.AbstractEventLoop, sock: socket.socket) -> None:
        self.loop = loop
        self.lost: asyncio.Future[str] = loop.create_future()
        self.crashed = False  # the broker has closed the connection because of an internal error
        self.blocked = False
        self.closing = False
        self.isolates_timeouts = False
        self.answered = 0.0  # when the broker last answered a request, by the loop's clock
        self.on_unblocked: Callable[[], None] = ignore
        self.on_progress: Callable[[], None] = ignore  # called after each step of creating a new queue
        self.version = ""  # of the broker
        self.names = Names()
        self.adopted: dict[str, str | None] = {}  # the forms of queues, shared by all connections of a ``Broker``
        self.locks: set[str] = set()  # the exclusive queues that ``reset`` deletes
        self.assumed_missing: set[Resource] = set()  # RabbitMQ is not asked for these until ``reset``
        self.found_missing: set[Resource] = set()  # those that certainly did not exist when they were last asked for
        self.readable_streams: set[str] = set()  # those of which this node is known to have a replica
        self._spare: Channel | None = None
        self.max_frame = MAX_FRAME_SIZE
        self.max_channels = 0
        self.max_body: int | None = None  # bytes of a message; known after the broker has refused a larger one
        self.round_trip = REPLY_TIMEOUT  # seconds that the fastest request has taken
        self._free_channels = asyncio.Semaphore(0)  # counts the unused channel numbers
        self._released: list[int] = []  # channel numbers that were used before, and are free again
        self._control = Channel(self, 0)
        self._channels = {0: self._control}
        self._decoder = Decoder(self._channels, self._on_method)
        self._transport = SocketTransport(loop, sock, self._decoder, self._end)
        self.write = self._transport.write
        self.write_soon = self._transport.write_soon

    async def greet(self) -> None:
        """Sends the protocol header and reads the broker's version. Raises BrokerError."""
        start = await self._control.ask(frame.ProtocolHeader(), "the greeting")
        self.version = str(start.server_properties.get("version", ""))

    async def log_in(
        self, user: str, password: str, vhost: str, heartbeat: int, name: str, namespace: str = ""
    ) -> None:
        """Logs in, after ``greet``. ``name`` appears in RabbitMQ's list of connections, and ``heartbeat`` is in
        seconds. Raises ChannelClosed with the reply code if the broker refuses."""
        self.names = Names(namespace)
        properties = {"product": "Postroom", "connection_name": name, "capabilities": _CAPABILITIES}
        tune = await self._control.ask(
            spec.Connection.StartOk(properties, "PLAIN", f"\0{user}\0{password}"), "the login"
        )
        self.max_frame = min(tune.frame_max or MAX_FRAME_SIZE, MAX_FRAME_SIZE)
        self.max_channels = min(tune.channel_max or MAX_CHANNELS, MAX_CHANNELS)
        self._free_channels = asyncio.Semaphore(self.max_channels)
        self._control.send(spec.Connection.TuneOk(self.max_channels, self.max_frame, heartbeat))
        await self._control.ask(spec.Connection.Open(vhost), "connection.open")
        self._heartbeat(heartbeat, self.loop.time(), 0)

    @property
    def alive(self) -> bool:
        return not self.lost.done()

    @property
    def max_properties(self) -> int:
        """The size limit for a message's properties. RabbitMQ closes the connection if they exceed one frame."""
        return self.max_frame - frames.PROPERTIES_OVERHEAD

    async def channel(self, call_timeout: float = REPLY_TIMEOUT) -> Channel:
        """Opens a channel. If ``channel_max`` is reached, waits until another one is closed. Raises BrokerError."""
        spare, self._spare = self._spare, None
        if spare is not None and spare.open and not self.closing:
            spare.call_timeout = call_timeout
            return spare
        try:
            async with asyncio.timeout(REPLY_TIMEOUT):
                await self._free_channels.acquire()
        except TimeoutError:
            raise BrokerError(
                f"RabbitMQ allows {self.max_channels} channels on a connection, and all are in use: raise channel_max"
                " in rabbitmq.conf"
            ) from None
        if not self.alive:
            raise BrokerError(f"the connection to RabbitMQ is gone: {self.lost.result()}")
        if self.closing:
            raise BrokerError("the connection to RabbitMQ is closing")
        number = self._released.pop() if self._released else len(self._channels)
        channel = self._channels[number] = Channel(self, number, call_timeout)
        await channel.ask(spec.Channel.Open(), "channel.open")
        return channel

    async def put_back(self, channel: Channel) -> None:
        """Keeps a channel without consumers or settings for the next call of ``channel``, or closes it."""
        if channel.open and self._spare is None and not self._free_channels.locked():
            self._spare = channel
        else:
            await channel.close()

    async def call(self, name: str, **arguments: Any) -> Any:
        """Does what ``Channel.call`` does, on a temporary channel."""
        async with await self.channel() as channel:
            return await channel.call(name, **arguments)

    async def find(self, kind: str, name: str) -> Any:
        """Returns RabbitMQ's reply to a passive declaration, or None if the queue or exchange is missing. ``kind`` is
        "queue" or "exchange". Uses a temporary channel. Raises BrokerError."""
        if (kind, name) in self.assumed_missing:
            return None
        channel = await self.channel()
        found = await channel.find(kind, name)
        await self.put_back(channel)
        return found

    async def counts(self, queue: str) -> tuple[int, int] | None:
        """Returns a queue's numbers of ready messages and consumers, or None if it does not exist. Uses a temporary
        channel."""
        if ("queue", queue) in self.assumed_missing:
            return None
        channel = await self.channel()
        counts = await channel.counts(queue)
        await self.put_back(channel)
        return counts

    async def unless_blocked[T](self, work: Coroutine[Any, Any, T]) -> T:
        """Returns the result of ``work``. If the connection is blocked first, cancels it and raises AlarmError."""
        task = asyncio.ensure_future(work)
        try:
            while not task.done():
                if self.blocked:
                    raise AlarmError("RabbitMQ has a memory or disk alarm")
                await asyncio.wait([task], timeout=BLOCKED_CHECK_INTERVAL)
            return task.result()
        finally:
            task.cancel()

    async def reset(self) -> None:
        """Closes all channels and releases all locks, as closing the connection would. Raises BrokerError if the
        connection cannot be used again."""
        if self.blocked or not self.alive:
            raise BrokerError("the connection to RabbitMQ is blocked or gone")
        self.assumed_missing = set()
        self.found_missing = set()
        for channel in list(self._channels.values()):
            if channel is not self._control:
                await channel.close()
        while self.locks:
            await self.call("queue_delete", queue=self.locks.pop())

    def abort(self, why: str) -> None:
        """Drops the connection without telling the broker. Does nothing while ``close`` is in progress."""
        if not self.closing:
            self._end(why)

    async def close(self, timeout: float = 2.0) -> None:
        """Closes the connection. Waits up to ``timeout`` for the reply, which proves that all sent data arrived."""
        if self.alive and self.max_channels:  # it has logged in
            self.closing = True
            self._control.send(spec.Connection.Close(200, "", 0, 0))
            await asyncio.wait([self.lost], timeout=timeout)
        self._end("closed by this program")

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    def release(self, channel: Channel) -> None:
        """Frees the number of a channel that both sides have closed."""
        if self._channels.get(channel.number) is channel:
            del self._channels[channel.number]
            self._released.append(channel.number)
            self._free_channels.release()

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
        """Closes the socket and all channels. ``code`` is the reply code, if the broker closed the connection."""
        if not self.alive:
            return
        self.crashed = code == spec.INTERNAL_ERROR
        self.lost.set_result(f"{why} ({code})" if code else why)
        self._transport.close()
        for channel in list(self._channels.values()):
            channel.end(code if channel is self._control else 0, self.lost.result())

    def _heartbeat(self, heartbeat: int, heard: float, tick: int) -> None:
        """Sends a heartbeat on every second tick, aborts the connection if the broker is silent for too long, and
        schedules the next tick. ``heartbeat`` is the interval in seconds, and ``heard`` is when data last arrived."""
        if not self.alive:
            return
        now = self.loop.time()
        if self._transport.heard:
            self._transport.heard, heard = False, now
        elif now - heard > MAX_SILENCE * heartbeat:
            self.abort(f"RabbitMQ has been silent for {now - heard:.0f} seconds")
            return
        if tick % 2 == 0:
            self.write([_HEARTBEAT])
        self.loop.call_later(HEARTBEAT_TICK * heartbeat, self._heartbeat, heartbeat, heard, tick + 1)


class ChannelClosed(BrokerError):
    """The broker closed the channel with the AMQP reply ``code``. Code 0 means that the connection was lost, or that
    a request was not answered."""

    def __init__(self, code: int, text: str) -> None:
        super().__init__(f"RabbitMQ refused: {text} ({code})" if code else text)
        self.code = code


class NotFound(ChannelClosed):
    """The queue or exchange does not exist. RabbitMQ also reports this if a queue's node is down or just started."""


class NotPermitted(ChannelClosed):
    """This account lacks a permission."""


_BY_CODE = {403: NotPermitted, 404: NotFound}


class AlarmError(BrokerError):
    """RabbitMQ accepts no publishes for now."""


class RequestTimeout(BrokerError):
    """The broker did not answer a request in time, so its channel was closed or the connection was aborted."""


class Channel(ChannelReceiver):
    """An AMQP channel. ``call_timeout`` is the seconds that ``call`` waits for a reply.

    ``on_return`` receives a ``basic.return`` and the properties of its message. ``on_cancelled`` is called when the
    broker cancels a consumer, and ``on_closed`` when anything other than ``close`` closes the channel.
    """

    def __init__(self, connection: AMQPConnection, number: int, call_timeout: float = REPLY_TIMEOUT) -> None:
        super().__init__()
        self.connection = connection
        self.number = number
        self.open = True
        self.call_timeout = call_timeout
        self.on_return: Callable[[Any, bytes], None] = ignore
        self.on_cancelled: Callable[[], None] = ignore
        self.on_closed: Callable[[ChannelClosed], None] = ignore
        self._reply: asyncio.Future[Any] | None = None  # to the request in flight
        self._count_lock = asyncio.Lock()

    async def call(self, name: str, **arguments: Any) -> Any:
        """Sends an AMQP method (``queue_declare`` is ``queue.declare``) and returns the reply. Concurrent calls wait
        for their turn. Raises ChannelClosed, or RequestTimeout after a timeout: see ``AMQPConnection``."""
        group, verb = name.title().split("_")
        request = getattr(getattr(spec, group), verb)(**self.connection.names.request(arguments))
        return await self.ask(request, f"{name} {arguments.get('queue', '')}".rstrip(), self.call_timeout)

    async def ask(self, request: Any, name: str, timeout: float = REPLY_TIMEOUT) -> Any:
        """Sends one of pika's method objects and returns the reply. Waits for its turn and raises as ``call`` does.
        ``name`` is for error messages."""
        asked = self.connection.loop.time()
        try:
            async with asyncio.timeout(timeout):
                while self._reply is not None:
                    await asyncio.wait([self._reply])
                if not self.open:
                    raise BrokerError(f"RabbitMQ's channel is closed, so {name} was not sent")
                reply = self._reply = self.connection.loop.create_future()
                self.open = not isinstance(request, spec.Channel.Close)
                self.connection.write_soon(self._encode(request))
                sent = self.connection.loop.time()
                # Cancelling the caller must not cancel the future, because the reply still arrives.
                await asyncio.wait([reply])
        except TimeoutError:
            why = f"RabbitMQ did not answer {name} within {timeout:.0f} seconds"
            # Opening a channel involves no queue, so only a broken connection leaves that and all else unanswered.
            is_broken = isinstance(request, spec.Channel.Open) and self.connection.answered < asked
            if self.connection.isolates_timeouts and not is_broken:
                self.abandon(why)
            else:
                self.connection.abort(why)
            hint = "; the queue may have no leader: see rabbitmq-queues quorum_status" if self.number else ""
            raise RequestTimeout(why + hint) from None
        answer = reply.result()
        if isinstance(answer, BrokerError):
            raise answer
        self.connection.answered = self.connection.loop.time()
        self.connection.round_trip = min(self.connection.round_trip, self.connection.loop.time() - sent)
        return answer

    def abandon(self, why: str) -> None:
        """Closes the channel without waiting. Its number stays taken until the broker confirms that, so a late answer
        reaches no other channel."""
        self._answer(RequestTimeout(why))
        if self.open:
            on_closed = self.on_closed
            self.on_messages = self.on_cancelled = self.on_closed = ignore
            self.open = False
            self.send(spec.Channel.Close(200, "", 0, 0))
            on_closed(ChannelClosed(0, why))

    def send(self, method: Any) -> None:
        """Sends a method that has no reply."""
        self.connection.write([self._encode(method)])

    def _encode(self, method: Any) -> bytes:
        """Returns the frame for one of pika's method objects, or for the protocol header."""
        encoded = method if isinstance(method, frame.ProtocolHeader) else frame.Method(self.number, method)
        return bytes(encoded.marshal())

    async def find(self, kind: str, name: str) -> Any:
        """Declares an exchange or queue passively, and returns RabbitMQ's reply. ``kind`` is "exchange" or "queue".
        If it is missing, returns None, and the channel is closed."""
        self.connection.found_missing.discard((kind, name))
        try:
            return await self.call(f"{kind}_declare", **{kind: name}, passive=True)
        except NotFound as error:
            if f"no {kind} '" in str(error):  # Otherwise its node is down.
                self.connection.found_missing.add((kind, name))
            return None

    async def counts(self, queue: str) -> tuple[int, int] | None:
        """Returns a queue's numbers of ready messages and consumers. If the queue is missing, returns None, and the
        channel is closed.

        RabbitMQ reports two zeros for a quorum queue that does not answer within 250 ms. So if zeros arrive that
        late, this asks again, for up to ``RECOUNT_TIMEOUT``."""
        clock = self.connection.loop.time
        deadline = clock() + RECOUNT_TIMEOUT
        while True:
            async with self._count_lock:  # Waiting for other counts must not make this reply seem late.
                asked = clock()
                found = await self.find("queue", queue)
            if found is None:
                return None
            counts, now = (found.message_count, found.consumer_count), clock()
            if any(counts) or now - asked < self.connection.round_trip + SLOW_COUNT or now > deadline:
                return counts

    def publish(self, exchange: str, key: str, body: bytes, *, mandatory: bool = False, **properties: Any) -> None:
        """Publishes without a publisher confirm. RabbitMQ drops an unroutable message unless it is ``mandatory``."""
        pieces = [frames.publish(self.number, self.connection.names.full(exchange), key, mandatory=mandatory)]
        encoded = b"".join(spec.BasicProperties(**properties).encode())
        frames.add_content(pieces, self.number, encoded, body, self.connection.max_frame - 8)
        self.connection.write(pieces)

    def ack(self, tag: int, *, multiple: bool = False) -> None:
        self.connection.write([frames.ack(self.number, tag, multiple)])

    def reject(self, tag: int) -> None:
        """Rejects one message without requeueing it, so that RabbitMQ dead-letters it."""
        self.send(spec.Basic.Reject(tag, requeue=False))

    async def close(self) -> None:
        """Closes the channel. RabbitMQ requeues its unacknowledged messages in order.

        Quorum queues may lose acknowledgements if many are sent right before the close. To avoid that, cancel the
        consumer first: RabbitMQ confirms the cancellation only after the queue has received them.
        """
        if self.open:
            self.on_messages = self.on_cancelled = self.on_closed = ignore
            await self.ask(spec.Channel.Close(200, "", 0, 0), "channel.close")

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, kind: object, *_: object) -> None:
        if kind is None:
            await self.close()

    # Called by the connection

    def received(self, method: Any, properties: bytes) -> None:
        """Handles a method that is neither a delivery nor a publisher confirm: a returned message with its
        ``properties``, a cancelled consumer, the broker's closing of the channel, or the reply to the request in
        flight."""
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
        """Marks the channel as closed, fails the request in flight, and calls ``on_closed``."""
        reason = _BY_CODE.get(code, ChannelClosed)(code, text)
        self.open = False
        self.connection.release(self)
        self._answer(reason)
        self.on_closed(reason)

    def _answer(self, answer: object) -> None:
        reply, self._reply = self._reply, None
        if reply is not None:
            reply.set_result(answer)
