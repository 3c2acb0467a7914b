"""A session's subscription to one queue: a channel, the AMQP consumer on it, and the unsettled deliveries."""

import asyncio
from collections.abc import Sequence
from typing import Final, Protocol

from msgspec import Struct

from postroom.base.wire import headers as h
from postroom.brokers.session import Delivery, Listener
from postroom.errors import BrokerError

from . import adoption, delays, due_times, messages, topology
from .ack_timeout import CONSUMER_TIMEOUT
from .acks import Acks
from .amqp import frames
from .amqp.connection import AMQPConnection, Channel, NotPermitted, RequestTimeout
from .amqp.frames import Delivered
from .connecting import backoffs

ACK_BATCH_SIZE: Final = 100  # this many acknowledgements are sent without waiting for more
ACK_BATCH_DELAY: Final = 0.005  # seconds for which acknowledgements are collected
MAX_BACKOFF: Final = 15.0  # between attempts to subscribe
BUSY_TIMEOUT: Final = 0.25  # seconds at full prefetch without progress; then other consumers get urgent events
HEALTHY_AFTER: Final = 5.0  # a subscription that lasted this many seconds resets the backoff


class Tag(Struct, eq=False):
    """A delivery tag, with the channel on which it is valid."""

    subscription: "RabbitMQSubscription"
    channel: Channel
    number: int


class SubscriptionOwner(Protocol):
    """The part of ``RabbitMQSession`` that its subscriptions and shards use."""

    name: str
    listener: Listener

    def arrived(self, deliveries: list[Delivery]) -> None: ...
    def give_back(self, deliveries: Sequence[Delivery]) -> None: ...
    def move_into_shard(self, delivery: Delivery) -> None: ...
    def count_return(self, delivery: Delivery) -> None: ...
    def wait_again(self, delivery: Delivery, due: float, is_crowded_out: bool) -> None: ...
    def realign(self, subscription: "RabbitMQSubscription") -> None: ...
    def taken_back(self, subscription: "RabbitMQSubscription", channel: Channel, why: str) -> None: ...
    async def may_use(self, connection: AMQPConnection, name: str) -> bool: ...
    def announce(self, name: str) -> None: ...
    async def count(self, connection: AMQPConnection, queue: str) -> tuple[int, int]: ...


class RabbitMQSubscription:
    """Consumes one queue. The session sets ``wanted`` to a prefetch, or to None to stop, and ``align`` applies it."""

    def __init__(self, queue: str, session: SubscriptionOwner) -> None:
        self.queue = queue
        self.position = 0  # among the session's subscriptions, which decides its connection
        self.events_of = queue  # the queue's name for the listener
        self.wanted: int | None = None
        self.beyond = 0  # see ``Session.subscribe``
        self.paused: bool | None = None  # not known yet
        self.reported_paused = False
        self.form: str | None = None  # set if the queue is known to be adopted
        self._has_refused_timeout = False  # this reveals a classic queue to an account that may not declare it
        self.asking = asyncio.Lock()  # keeps the checks for a pause in order
        self.unresponsive = ""  # a queue that has not answered, and is first probed on another connection
        self._session = session
        self._void: asyncio.Future[None] | None = None
        self.attempt: asyncio.TimerHandle | None = None  # the next attempt to subscribe
        self._since = 0.0  # when the subscription was confirmed
        self._backoff = backoffs(MAX_BACKOFF)
        self._align_lock = asyncio.Lock()
        self._consumers = 0
        self._timer: asyncio.TimerHandle | None = None
        self._busy: asyncio.TimerHandle | None = None  # ends the subscription to urgent events
        self._channel: Channel | None = None
        self._may_not_take_urgent = False
        self._clear()

    def _clear(self) -> None:
        self._channel = None
        self._consumer: str | None = None
        self._limit: int | None = None
        # Whether the urgent queue exists, or None if that is unknown.
        self.has_urgent: bool | None = False if self._may_not_take_urgent else None
        self._urgent: str | None = None  # the consumer tag for that queue
        self._holding_back = self._changes = False
        self._acks = Acks()
        self._late: list[int] = []  # suspects that came after the subscription had ended
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        self._cancel_busy()

    def lose(self) -> Channel | None:
        """Invalidates all deliveries. Returns the channel, which the caller must close if it is still open."""
        channel = self._channel
        self._clear()
        if self._void is not None:
            self._void.set_result(None)
            self._void = None
        return channel

    @property
    def void(self) -> "asyncio.Future[None]":
        """A future that completes when the current deliveries become invalid."""
        if self._void is None:
            self._void = asyncio.get_running_loop().create_future()
        return self._void

    def holds(self, tag: Tag) -> bool:
        """Returns whether the delivery is still in hand, on an open channel."""
        return tag.channel is self._channel and tag.channel.open and tag.number in self._acks

    @property
    def channel(self) -> Channel | None:
        return self._channel

    @property
    def aligned(self) -> bool:
        """Whether the prefetch in RabbitMQ matches ``wanted`` and ``paused``."""
        limit = self.wanted if self.paused is False else None
        return not self._align_lock.locked() and self._limit == limit

    @property
    def free(self) -> bool:
        """Whether the subscription is active and below its prefetch, so that RabbitMQ may deliver more."""
        unsettled = self._acks.in_hand + self._acks.unsent
        return self._limit is not None and self.aligned and unsettled < self._limit

    # Subscribing

    async def align(self, connection: AMQPConnection) -> None:
        """Subscribes, cancels or changes the prefetch, as ``wanted`` says. Raises BrokerError."""
        async with self._align_lock:
            while connection.alive and not connection.closing:
                limit = self.wanted if self.paused is False else None
                if self._channel is None:
                    if limit is None:
                        return
                    await self._open(connection)
                elif self.has_urgent is None and limit is not None:
                    await self._find_urgent(connection)
                elif self._limit == limit:
                    await self._align_urgent()
                    self._holding_back = False
                    self._send_soon()
                    return
                elif limit is None:
                    await self._cancel(self._consumer)
                elif self._consumer is None:
                    await self._consume(limit)
                else:
                    await self._change(limit)

    async def _open(self, connection: AMQPConnection) -> None:
        await self._declare(connection)
        channel = await connection.channel()
        # The session handles a lost connection for all queues.
        channel.on_closed = lambda reason: self._on_lost(channel, str(reason)) if connection.alive else None
        channel.on_messages = lambda delivered: self._on_messages(channel, delivered)
        channel.on_cancelled = lambda: self._on_lost(channel, "RabbitMQ ended the subscription")
        self._clear()
        self._channel = channel

    async def _declare(self, connection: AMQPConnection) -> None:
        form = await topology.declare_queue(connection, self.queue)
        self.form = form or (adoption.CLASSIC if self._has_refused_timeout else None)

    def _on_lost(self, channel: Channel, why: str) -> None:
        if channel is self._channel:
            refused = "invalid arg 'x-consumer-timeout'" in why
            self._has_refused_timeout |= refused
            # That refusal is not reported as an outage, because redeliveries after an outage do not count as crashes.
            is_outage = not refused or self._acks.in_hand > 0
            self.lose()
            if is_outage:
                self._session.taken_back(self, channel, why)

    async def _consume(self, limit: int) -> None:
        assert self._channel is not None
        self._limit = limit
        await self._channel.call("basic_qos", prefetch_count=limit)
        await self._align_urgent()
        self._consumer = self._next_tag()
        await self._consume_from(self.queue, self._consumer)
        self._since = asyncio.get_running_loop().time()

    def _next_tag(self) -> str:
        # Never reuse a consumer tag on a channel: RabbitMQ 3.10 would close the connection (541).
        self._consumers += 1
        return f"{self._session.name}-{self._consumers}"

    async def _consume_from(self, queue: str, tag: str) -> None:
        channel = self._channel
        if channel is None:
            raise BrokerError("its channel was closed while the worker subscribed")
        # RabbitMQ 4.3 refuses this argument for a classic queue.
        is_classic = self.form == adoption.CLASSIC and queue == self.queue
        arguments = {} if is_classic else {"x-consumer-timeout": CONSUMER_TIMEOUT}
        try:
            await channel.call("basic_consume", queue=queue, consumer_tag=tag, arguments=arguments)
        except BrokerError as error:
            if may_lack_leader(error, channel.connection):
                self.unresponsive = queue
            raise

    # Urgent events have their own queue. A second AMQP consumer on the same channel reads it, with the same prefetch,
    # so they still arrive when the first consumer's prefetch is full.

    def look_for_urgent(self) -> None:
        """Makes the next ``align`` check whether the urgent queue has been created."""
        if not self._may_not_take_urgent:
            self.has_urgent = self.has_urgent or None

    async def _find_urgent(self, connection: AMQPConnection) -> None:
        name = topology.urgent(self.queue)
        self.has_urgent = await self._session.may_use(connection, name)
        if self.has_urgent:  # The first urgent publish creates that queue, at any time.
            await topology.wait_until_started(connection, name)

    async def _align_urgent(self) -> None:
        is_subscribed = self._urgent is not None
        if not self.has_urgent or self._takes_urgent is is_subscribed:
            return
        if self._urgent is None:
            self._urgent = self._next_tag()
            try:
                await self._consume_from(topology.urgent(self.queue), self._urgent)
            except NotPermitted:  # this closes the channel, so it is tried only once
                self._may_not_take_urgent = True
                raise
        elif self._busy is None:
            await self._cancel_urgent()

    async def _cancel_urgent(self) -> None:
        consumer, self._urgent = self._urgent, None
        if consumer is not None and self._channel is not None:
            await self._channel.call("basic_cancel", consumer_tag=consumer)

    @property
    def _takes_urgent(self) -> bool:
        """Whether an urgent event could start soon: the subscription is active, and is below its prefetch or may
        exceed it. If not, another consumer may be able to start the event earlier."""
        return self._limit is not None and (self.beyond > 0 or self._acks.in_hand < self._limit)

    def _room_changed(self) -> None:
        """Starts or stops consuming urgent events as needed, after an event was delivered or settled."""
        if not self.has_urgent:
            return
        self._cancel_busy()
        if self._takes_urgent and self._urgent is None:
            # An acknowledgement triggers the next delivery. Hold it back until that can be an urgent event.
            self._holding_back = True
            self._session.realign(self)
        elif not self._takes_urgent and self._urgent is not None:
            # RabbitMQ counts a redelivery for events in flight to a cancelled consumer, and two redeliveries make a
            # suspect. So the subscription stays while events keep finishing.
            self._busy = asyncio.get_running_loop().call_later(BUSY_TIMEOUT, self._stayed_busy)

    def _stayed_busy(self) -> None:
        self._busy = None
        self._session.realign(self)

    def _cancel_busy(self) -> None:
        if self._busy is not None:
            self._busy.cancel()
            self._busy = None

    def next_backoff(self) -> float:
        """Returns the seconds until the next attempt to subscribe. They grow with each failure in a row."""
        if self._since and asyncio.get_running_loop().time() - self._since > HEALTHY_AFTER:
            self._backoff = backoffs(MAX_BACKOFF)
        self._since = 0.0
        return next(self._backoff)

    async def _cancel(self, consumer: str | None) -> None:
        """Cancels an AMQP consumer and, if it is the current one, also the consumer of urgent events. Held deliveries
        stay valid. Those in flight arrive or count as redelivered."""
        assert self._channel is not None
        if consumer == self._consumer:
            self._consumer, self._limit = None, None
            await self._cancel_urgent()
        await self._channel.call("basic_cancel", consumer_tag=consumer)

    async def _change(self, limit: int) -> None:
        """Changes the prefetch by replacing the AMQP consumer, because a consumer's prefetch is fixed.

        Acknowledgements are held back meanwhile, so the old consumer gets no new events, and none is in flight to it
        once RabbitMQ confirms the new one. Otherwise RabbitMQ would count those events as redelivered.
        """
        old = self._consumer
        self._holding_back = self._changes = True
        try:
            await self._cancel_urgent()
            await self._consume(limit)
            await self._cancel(old)
        finally:
            self._holding_back = self._changes = False
        self._send_soon()

    def _on_messages(self, channel: Channel, delivered: list[Delivered]) -> None:
        if channel is not self._channel:
            return
        self._acks.delivered([raw_message[0] for raw_message in delivered])
        deliveries = []
        for tag, properties, body, key, redelivered in delivered:
            message, returns, named = messages.decode(properties, body)
            delivery = Delivery(self.events_of, message, returns, Tag(self, channel, tag), named=named)
            # A delayed event's routing key begins with a digit and a dot for each delay queue.
            if len(key) > 2 * delays.RUNGS and (due := due_times.if_early(key, properties, message)):
                self._session.wait_again(delivery, due, is_crowded_out="maxlen" in messages.death_reasons(properties))
                continue
            if self.is_near_limit(delivery):
                self._session.count_return(delivery)
                continue
            if redelivered and (self.form == adoption.CLASSIC or adoption.is_uncounted(properties)):
                delivery.returns += 1
                is_consuming = self.wanted is not None and self.paused is False
                if not returns and not h.is_suspect(message.headers) and is_consuming:
                    self._session.count_return(delivery)
                    continue
            deliveries.append(delivery)
        self._room_changed()
        if deliveries:
            self._pass_on(deliveries)

    def is_near_limit(self, delivery: Delivery) -> bool:
        """Returns whether an adopted queue has redelivered this event so often that it may soon delete it."""
        return self.form is not None and delivery.returns >= adoption.MAX_RETURNS

    def _pass_on(self, deliveries: list[Delivery]) -> None:
        if self.wanted is None or self.paused is not False:
            deliveries = self._give_late_back(deliveries)
        self._session.arrived(deliveries)

    def _give_late_back(self, deliveries: list[Delivery]) -> list[Delivery]:
        """Requeues events that arrived after unsubscribing, except for suspects, which it returns. The listener
        replaces those by copies, because release 0.2 and earlier count a redelivery as a crash."""
        suspects = [delivery for delivery in deliveries if h.is_suspect(delivery.message.headers)]
        self._late = [tag for tag in self._late if tag in self._acks] + [delivery.tag.number for delivery in suspects]
        self._session.give_back([delivery for delivery in deliveries if not h.is_suspect(delivery.message.headers)])
        return suspects

    # Settling

    def finish(self, tags: Sequence[Tag]) -> None:
        """Acknowledges the deliveries in the next batch. Skips invalid tags, because their ack can lose an event."""
        channel = self._channel
        if channel is not None and channel.open:
            numbers = [tag.number for tag in tags if tag.channel is channel]
            self._acks.finish(numbers, channel.connection.loop.time())
            self._room_changed()
            self._send_soon()

    def replaced(self, tag: Tag) -> None:
        """Acknowledges a delivery immediately, because its copy is already queued and may run and kill this process.
        As a result, one more ordinary event may arrive before urgent ones. While the prefetch changes, the
        acknowledgement waits for the next batch."""
        channel = self._channel
        if channel is None or self._changes or not self.holds(tag):
            self.finish([tag])
        else:
            self._acks.drop(tag.number)
            channel.connection.write([frames.ack(channel.number, tag.number)])
            self._room_changed()

    def reject(self, tag: Tag) -> None:
        """Rejects a delivery, so that RabbitMQ dead-letters it unchanged."""
        if self._channel is not None and self.holds(tag):
            self._acks.drop(tag.number)
            self._channel.reject(tag.number)
            self._room_changed()

    def give_back(self, tags: Sequence[Tag]) -> None:
        """Requeues the deliveries."""
        held = [tag.number for tag in tags if self.holds(tag)]
        for number in held:
            self._acks.drop(number)
        if held and self._channel is not None:
            self._channel.connection.write([frames.requeue(self._channel.number, number) for number in held])
            self._room_changed()

    async def give_back_when_aligned(self, tags: Sequence[Tag]) -> None:
        """Requeues the deliveries once a running ``align`` has finished. Any earlier, RabbitMQ would redeliver them
        to this consumer, and count that too."""
        async with self._align_lock:
            self.give_back(tags)

    def _send_soon(self) -> None:
        """Sends acknowledgements now if the batch is full or nothing else is in hand, and otherwise within 5 ms. Does
        nothing while they are held back."""
        if self._holding_back:
            return
        if self._acks.unsent >= ACK_BATCH_SIZE or self._acks.in_hand == 0:
            self.send()
        elif self._timer is None and self._channel is not None and self._acks.unsent:
            self._timer = self._channel.connection.loop.call_later(ACK_BATCH_DELAY, self.send)

    def send(self) -> None:
        """Sends the acknowledgements that are due, unless they are held back, and sets a timer for the rest."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        channel = self._channel
        if channel is None or not channel.open or self._holding_back:
            return
        loop = channel.connection.loop
        self._acknowledge(channel, loop.time())
        due = self._acks.next_due()
        if due is not None:
            self._timer = loop.call_at(max(due, loop.time() + ACK_BATCH_DELAY), self.send)

    def _acknowledge(self, channel: Channel, now: float) -> None:
        multiple_tag, single_tags = self._acks.take(now)
        ack_frames = [] if multiple_tag is None else [frames.ack(channel.number, multiple_tag, multiple=True)]
        ack_frames += [frames.ack(channel.number, tag) for tag in single_tags]
        if ack_frames:
            channel.connection.write(ack_frames)

    async def close(self) -> None:
        """Sends all acknowledgements and closes the channel, which requeues the other deliveries."""
        channel = self._channel
        consumer = self._consumer
        if channel is None or not channel.open:
            return
        self._acknowledge(channel, float("inf"))
        try:
            await self._leave(channel, consumer)
            self._clear()
            await channel.close()
        except BrokerError:
            return  # the channel is closed anyway

    async def _leave(self, channel: Channel, consumer: str | None) -> None:
        """Cancels the AMQP consumer. Then waits until each suspect that was delivered after unsubscribing has been
        republished as a copy and acknowledged, so that closing the channel does not redeliver it."""
        self.wanted = None
        if consumer is not None:
            await self._cancel(consumer)  # see Channel.close
        while channel.open and any(tag in self._acks for tag in self._late):
            await asyncio.sleep(0.005)


def may_lack_leader(error: BrokerError, connection: AMQPConnection) -> bool:
    """Returns whether subscribing has failed as it does for a queue without a leader: RabbitMQ either does not
    answer, or closes the whole connection."""
    return isinstance(error, RequestTimeout) or connection.crashed
