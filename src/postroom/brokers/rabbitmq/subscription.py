"""A session's subscription to one queue: a channel, the AMQP consumers on it, and the unsettled deliveries."""

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from contextlib import suppress
from typing import Any, Final, Protocol

from msgspec import Struct

from postroom.base.policy.key_rules import Throttle
from postroom.base.wire import headers as h
from postroom.base.wire.message import Headers
from postroom.base.wire.reserved_names import records_starts
from postroom.brokers.session import Delivery, Listener
from postroom.errors import BrokerError, SettingsError

from . import adoption, delays, due_times, messages, topology
from .ack_timeout import CONSUMER_TIMEOUT
from .acks import Acks, AckSender
from .amqp import frames
from .amqp.connection import AMQPConnection, Channel, NotPermitted, RequestTimeout
from .amqp.frames import Delivered
from .connecting import backoffs
from .notes import Notes
from .session_link import SessionLink
from .window import Window, Windows

MAX_BACKOFF: Final = 15.0  # between attempts to subscribe
QUIET_TIMEOUT: Final = 0.05  # seconds in which the deliveries in flight arrive
QUIET_INTERVAL: Final = 0.002  # seconds between checks whether they have
REQUEUE_BATCH_SIZE: Final = 16
REQUEUE_INTERVAL: Final = 0.02  # seconds between two batches, in which RabbitMQ stores the first
HEALTHY_AFTER: Final = 5.0  # a subscription that lasted this many seconds resets the backoff


class Tag(Struct, eq=False):
    """A delivery tag, with the channel on which it is valid. ``returns`` is RabbitMQ's count, which includes the
    harmless ones. ``headers`` are those that RabbitMQ has, without any note."""

    subscription: RabbitMQSubscription
    channel: Channel
    number: int
    returns: int
    headers: Headers


class ArrivalHandler(Protocol):
    """The part of ``Arrivals`` that subscriptions use."""

    def withhold(self, work: Coroutine[Any, Any, None]) -> None: ...
    def arrived(self, deliveries: list[Delivery]) -> None: ...
    def move_into_shard(self, delivery: Delivery) -> None: ...
    def count_return(self, delivery: Delivery) -> None: ...
    def wait_again(self, delivery: Delivery, due: float, is_crowded_out: bool) -> None: ...


class SubscriptionOwner(Protocol):
    """The part of ``Subscriptions`` that each subscription uses."""

    link: SessionLink
    listener: Listener
    notes: Notes

    @property
    def arrivals(self) -> ArrivalHandler: ...
    def realign(self, subscription: RabbitMQSubscription) -> None: ...
    async def wait_for_outboxes(self, connection: AMQPConnection) -> None: ...
    def taken_back(self, subscription: RabbitMQSubscription, channel: Channel, why: str) -> None: ...
    def throttle_of(self, queue: str) -> Throttle | None: ...


class Pause:
    """What a subscription knows about a pause of its queue."""

    def __init__(self) -> None:
        self.is_paused: bool | None = None  # not known yet
        self.is_reported = False  # to the listener
        self.asking = asyncio.Lock()  # keeps the checks in order


class RetryTimer:
    """Times the attempts to subscribe. The backoff grows with each failure in a row."""

    def __init__(self) -> None:
        self._timer: asyncio.TimerHandle | None = None
        self._since = 0.0  # when the subscription was confirmed
        self._backoff = backoffs(MAX_BACKOFF)

    def note_success(self, now: float) -> None:
        self._since = self._since or now

    def schedule(self, attempt: Callable[[], None]) -> None:
        """Calls ``attempt`` after the backoff, unless an attempt is already scheduled."""
        if self._timer is not None:
            return
        loop = asyncio.get_running_loop()
        if self._since and loop.time() - self._since > HEALTHY_AFTER:
            self._backoff = backoffs(MAX_BACKOFF)
        self._since = 0.0
        self._timer = loop.call_later(next(self._backoff), self._run, attempt)

    def _run(self, attempt: Callable[[], None]) -> None:
        self._timer = None
        attempt()


class RabbitMQSubscription:
    """Consumes one queue. The session sets ``wanted`` to a prefetch, or to None to stop, and ``align`` applies it."""

    def __init__(self, queue: str, owner: SubscriptionOwner) -> None:
        self.queue = queue
        self.position = 0  # among the session's subscriptions, which decides its connection
        self.events_of = queue  # the queue's name for the listener
        self.wanted: int | None = None
        self.windows = Windows(queue, self._resize_soon)
        self.pause = Pause()
        self.retry = RetryTimer()
        self.form: str | None = None  # set if the queue is known to be adopted
        self._has_refused_timeout = False  # this reveals a classic queue to an account that may not declare it
        self.unresponsive = ""  # a queue that has not answered, and is first probed on another connection
        self._owner = owner
        self._void: asyncio.Future[None] | None = None
        self._align_lock = asyncio.Lock()
        self._declaring_urgent = asyncio.Lock()  # keeps the callers of ``ensure_urgent`` in order
        self._consumers = 0
        self._ack_sender = AckSender(lambda: self.channel, self._is_lowering_prefetch)
        self.channel: Channel | None = None
        self._may_not_take_urgent = False
        self._clear()

    def _clear(self) -> None:
        self.channel = None
        self.windows.clear()
        self._is_urgent_declared: bool | None = None  # not tried yet
        if self._may_not_take_urgent:
            self.windows.update(has_urgent=False)
        self._must_resize = False
        self._is_replacing_consumers = False
        self._vacated: Window | None = None  # its consumer is cancelled, and the next one has not subscribed yet
        self._acks = Acks()
        self._ack_sender.reset(self._acks)
        self._unexamined: list[Delivery] = []  # these wait for their notes, or behind an event that does
        self._is_closing = False
        self._returning: list[Delivery] = []  # ``align`` requeues these

    def lose(self) -> Channel | None:
        """Invalidates all deliveries. Returns the channel, which the caller must close if it is still open."""
        channel = self.channel
        self._clear()
        if self._void is not None:
            self._void.set_result(None)
            self._void = None
        return channel

    @property
    def void(self) -> asyncio.Future[None]:
        """A future that completes when the current deliveries become invalid."""
        if self._void is None:
            self._void = asyncio.get_running_loop().create_future()
        return self._void

    def holds(self, tag: Tag) -> bool:
        """Returns whether the delivery is still in hand, on an open channel."""
        return tag.channel is self.channel and tag.channel.open and tag.number in self._acks

    @property
    def is_main(self) -> bool:
        """Whether this consumes the queue itself, and not one of its shards."""
        return self.queue == self.events_of

    @property
    def should_consume(self) -> bool:
        """Whether the session wants events, and the queue is known not to be paused."""
        return self.wanted is not None and self.pause.is_paused is False

    @property
    def _target(self) -> int | None:
        """The prefetch that should be in force, or None for no subscription."""
        if self.should_consume:
            return self.wanted
        return None

    @property
    def aligned(self) -> bool:
        """Whether the prefetch in RabbitMQ matches ``wanted`` and ``pause``."""
        return not self._align_lock.locked() and self.windows.demand.prefetch == self._target

    def _is_lowering_prefetch(self) -> bool:
        return self.wanted is not None and self.wanted < (self.windows.demand.prefetch or 0)

    @property
    def is_present(self) -> bool:
        """Whether the subscription counts as a worker of its queue."""
        return self.windows.main.capacity > 0 or self._is_replacing_consumers

    @property
    def free(self) -> bool:
        """Whether the subscription is active and below its prefetch, so that RabbitMQ may deliver more."""
        return self.windows.demand.prefetch is not None and self.aligned and not self._is_full(self.windows.main)

    def _is_full(self, window: Window) -> bool:
        return len(window.deliveries) + self._acks.unsent >= window.prefetch

    # Subscribing

    async def align(self, connection: AMQPConnection) -> None:
        """Subscribes, cancels or changes the prefetch, as ``wanted`` says, and requeues what was given back. Raises
        BrokerError."""
        async with self._align_lock:
            while connection.alive and not connection.closing:
                limit = self._target
                if self.channel is None:
                    if limit is None:
                        return
                    await self._open(connection)
                elif self.windows.demand.has_urgent is None and limit is not None:
                    await self._find_urgent(connection)
                elif self.windows.demand.prefetch != limit:
                    await self._change(limit)
                elif self._must_resize:
                    await self._resize()
                elif self._returning:  # Any earlier, RabbitMQ would deliver them here again.
                    await self._requeue()
                elif small_windows := self.windows.find(lambda plan: plan.must_grow):
                    await self._grow(small_windows[0])
                else:
                    self._ack_sender.is_holding_back = False
                    self._ack_sender.send_soon()
                    self.windows.start_timer()
                    return

    async def _open(self, connection: AMQPConnection) -> None:
        await self._declare(connection)
        channel = await connection.channel()
        # The session handles a lost connection for all queues.
        channel.on_closed = lambda reason: self._on_lost(channel, str(reason)) if connection.alive else None
        channel.on_messages = lambda delivered: self._on_messages(channel, delivered)
        channel.on_cancelled = lambda: self._on_lost(channel, "RabbitMQ ended the subscription")
        self._clear()
        self.channel = channel

    async def _declare(self, connection: AMQPConnection) -> None:
        form = await topology.declare_queue(connection, self.queue)
        self.form = form or (adoption.CLASSIC if self._has_refused_timeout else None)
        self.windows.update(is_classic=self.form == adoption.CLASSIC)

    def _on_lost(self, channel: Channel, why: str) -> None:
        if channel is self.channel:
            refused = "invalid arg 'x-consumer-timeout'" in why
            self._has_refused_timeout |= refused
            # That refusal is not reported as an outage, because redeliveries after an outage do not count as crashes.
            is_outage = not refused or self._acks.in_hand > 0
            self.lose()
            if is_outage:
                self._owner.taken_back(self, channel, why)

    def look_for_urgent(self) -> None:
        """Makes the next ``align`` check whether the urgent queue has been created."""
        if not self._may_not_take_urgent:
            self.windows.update(has_urgent=self.windows.demand.has_urgent or None)

    async def ensure_urgent(self, connect: Callable[[], Awaitable[AMQPConnection]]) -> bool:
        """Declares the urgent queue if necessary, and returns whether this account can use it."""
        async with self._declaring_urgent:
            if self._may_not_take_urgent:
                return False
            if self.windows.demand.has_urgent:
                return True
            if self._is_urgent_declared is None:
                with suppress(BrokerError, SettingsError):
                    self._is_urgent_declared = await topology.declare_urgent(await connect(), self.queue)
            return bool(self._is_urgent_declared)

    async def _find_urgent(self, connection: AMQPConnection) -> None:
        name = self.windows.urgent.queue
        self.windows.update(has_urgent=await self._owner.link.may_use(connection, name))
        if self.windows.demand.has_urgent:  # The first urgent publish creates that queue, at any time.
            await topology.wait_until_started(connection, name)

    async def _change(self, limit: int | None) -> None:
        """Puts a new prefetch into force, or cancels all AMQP consumers. Held deliveries stay valid."""
        self.windows.update(prefetch=limit)
        self._must_resize = limit is not None
        if limit is None:
            await self._cancel(self.windows.urgent)
            await self._cancel(self.windows.main)

    # The size of the windows

    def _resize_soon(self) -> None:
        self._must_resize = True
        self._owner.realign(self)

    async def _resize(self) -> None:
        self._must_resize = False
        for window in self.windows.find(lambda plan: plan.is_outdated):
            await self._replace_consumers(window)

    async def _grow(self, window: Window) -> None:
        if window.consumers:
            await self._replace_consumers(window)
        else:
            await self._consume(window, self.windows.plan(window).prefetch)
        self._ack_sender.is_holding_back = False
        self._ack_sender.send()  # The window may go on growing for a while.

    async def _replace_consumers(self, window: Window) -> None:
        """Replaces the window's consumers by the one of its plan.

        Acknowledgements are held back meanwhile, so that the old consumers get no new events. RabbitMQ would requeue
        those that are in flight to a cancelled consumer.
        """
        self._ack_sender.is_holding_back = True
        self._is_replacing_consumers = True
        try:
            await self._wait_until_quiet(window)
            if self._may_cancel_first(window):
                self._vacated = window
                await self._cancel(window)
            old_consumers = list(window.consumers)
            if prefetch := self.windows.plan(window).prefetch:
                await self._consume(window, prefetch)
            self._vacated = None
            await self._cancel(window, old_consumers)
        finally:
            self._is_replacing_consumers = False
        self._must_resize |= self.windows.plan(window).must_shrink  # An old consumer may have received more.

    def _may_cancel_first(self, window: Window) -> bool:
        """Returns whether the window can do without a consumer for a moment. That keeps the order, which a quorum
        queue does not keep between two consumers.

        RabbitMQ must go on counting the worker, or a check would report it as missing. Only a quorum queue counts a
        cancelled consumer, and only until its deliveries are acknowledged. A shard could go to another session.
        """
        demand = self.windows.demand
        if demand.is_shard or demand.is_classic:
            return False
        return window.in_hand > 0 or self._acks.is_unsent(window.last_tag)

    async def _wait_until_quiet(self, window: Window) -> None:
        """Waits briefly until no delivery can be in flight, and until quick events have left their room."""
        loop = asyncio.get_running_loop()
        deadline = loop.time() + QUIET_TIMEOUT
        while loop.time() < deadline and (
            not self._is_full(window) or window.in_hand > self.windows.demand.slot_count
        ):
            await asyncio.sleep(QUIET_INTERVAL)

    def _room_changed(self) -> None:
        """Lets a window grow if an event has left room that no consumer has. Other changes wait for a standstill."""
        self.windows.stop_timer()
        if not self.windows.find(lambda plan: plan.must_grow):
            self.windows.start_timer()
        elif not self._ack_sender.is_holding_back:
            # An acknowledgement triggers the next delivery. Hold it back until that can be an urgent event.
            self._ack_sender.is_holding_back = True
            self._owner.realign(self)

    # AMQP consumers

    def _next_tag(self) -> str:
        # Never reuse a consumer tag on a channel: RabbitMQ 3.10 would close the connection (541).
        self._consumers += 1
        return f"{self._owner.link.name}-{self._consumers}"

    async def _consume(self, window: Window, prefetch: int) -> None:
        """Adds a consumer to the window."""
        # RabbitMQ 4.3 refuses this argument for a classic queue.
        is_classic = self.windows.demand.is_classic and window.queue == self.queue
        arguments = {} if is_classic else {"x-consumer-timeout": CONSUMER_TIMEOUT}
        channel = self._get_channel()
        await channel.call("basic_qos", prefetch_count=prefetch)
        consumer = self._next_tag()
        window.add_consumer(consumer.encode(), prefetch)
        try:
            await channel.call("basic_consume", queue=window.queue, consumer_tag=consumer, arguments=arguments)
        except BrokerError as error:
            if isinstance(error, NotPermitted) and window.queue != self.queue:
                self._may_not_take_urgent = True  # This has closed the channel, so it is tried only once.
            if may_lack_leader(error, channel.connection):
                self.unresponsive = window.queue
            raise
        self.retry.note_success(channel.connection.loop.time())

    async def _cancel(self, window: Window, consumers: list[bytes] | None = None) -> None:
        """Cancels these consumers of the window, or all. Deliveries in flight arrive or count as redelivered."""
        for consumer in list(window.consumers) if consumers is None else consumers:
            channel = self._get_channel()
            await channel.call("basic_cancel", consumer_tag=consumer.decode())
            window.remove_consumer(consumer, channel.connection.loop.time())

    def _get_channel(self) -> Channel:
        if self.channel is None:
            raise BrokerError("its channel was closed while the worker changed its subscription")
        return self.channel

    # Receiving

    def _on_messages(self, channel: Channel, delivered: list[Delivered]) -> None:
        if channel is not self.channel:
            return
        self._acks.delivered([raw_message[0] for raw_message in delivered])
        deliveries = []
        has_returns = False
        for tag, properties, body, key, redelivered, consumer in delivered:
            self.windows.receive(tag, consumer)
            decoded = messages.decode(properties, body)
            message, count = decoded.message, decoded.returns
            own_tag = Tag(self, channel, tag, count, message.headers)
            delivery = Delivery(self.events_of, message, count, own_tag, named=decoded.named)
            # A delayed event's routing key begins with a digit and a dot for each delay queue.
            if len(key) > 2 * delays.RUNGS and (due := due_times.if_early(key, properties, message)):
                self._owner.arrivals.wait_again(
                    delivery, due, is_crowded_out="maxlen" in messages.death_reasons(properties)
                )
                continue
            if redelivered:
                is_replaced = self._count_redelivery(delivery, properties)
                if is_replaced:
                    continue
            if delivery.returns:
                has_returns = True
            deliveries.append(delivery)
        self._room_changed()
        if has_returns or self._unexamined:
            self._await_notes(deliveries)
        elif deliveries:
            self._pass_on(deliveries)

    def _count_redelivery(self, delivery: Delivery, properties: bytes) -> bool:
        """Counts a redelivery if the queue does not, and starts to replace the event by a copy if an adopted queue
        needs that: see ``adoption``. Returns whether the event is replaced."""
        needs_copy = self.is_near_limit(delivery)
        if not needs_copy and (self.form == adoption.CLASSIC or adoption.is_uncounted(properties)):
            delivery.returns += 1
            needs_copy = delivery.returns == 1 and self.should_consume and not h.is_suspect(delivery.message.headers)
        if needs_copy:
            self._owner.arrivals.count_return(delivery)
        return needs_copy

    def _await_notes(self, deliveries: list[Delivery]) -> None:
        """Has ``_examine`` pass the deliveries on. If the queue records starts, new events do not wait for the
        others, whose notes may be unavailable throughout an alarm."""
        if records_starts(self.events_of):
            if new_deliveries := [delivery for delivery in deliveries if not delivery.returns]:
                self._pass_on(new_deliveries)
            deliveries = [delivery for delivery in deliveries if delivery.returns]
        if self._unexamined:
            self._unexamined += deliveries
        else:
            self._unexamined = deliveries
            self._owner.arrivals.withhold(self._examine(deliveries))

    async def _examine(self, unexamined: list[Delivery]) -> None:
        """Passes the deliveries on in order, the redelivered ones with their notes. The list grows meanwhile."""
        notes = self._owner.notes
        while unexamined and unexamined is self._unexamined:
            deliveries = unexamined.copy()
            redeliveries = [delivery for delivery in deliveries if delivery.returns]
            is_restored = bool(redeliveries) and await notes.restore(redeliveries)
            if is_restored and self.should_consume and not self._is_closing:
                await notes.hold(redeliveries)
            del unexamined[: len(deliveries)]
            if unexamined is self._unexamined:  # Otherwise the channel was lost.
                self._pass_on(deliveries)

    def is_near_limit(self, delivery: Delivery) -> bool:
        """Returns whether an adopted queue has redelivered this event so often that it may soon delete it."""
        return self.form is not None and delivery.tag.returns >= adoption.MAX_RETURNS

    def _pass_on(self, deliveries: list[Delivery]) -> None:
        if self.should_consume:
            self._owner.arrivals.arrived(deliveries)
        else:  # They arrived after unsubscribing.
            self.give_back(deliveries)

    # Settling

    def finish(self, tags: Sequence[Tag]) -> None:
        """Acknowledges the deliveries in the next batch. Skips invalid tags, because their ack can lose an event."""
        channel = self.channel
        if channel is not None and channel.open:
            numbers = [tag.number for tag in tags if tag.channel is channel]
            now = channel.connection.loop.time()
            self._acks.finish(numbers, now)
            self.windows.settle(numbers, now, are_finished=True)
            self._room_changed()
            self._ack_sender.send_soon()

    def replaced(self, tag: Tag) -> None:
        """Acknowledges a delivery immediately, because its copy is already queued and may run and kill this process.
        As a result, one more ordinary event may arrive before urgent ones. While the prefetch changes, the
        acknowledgement waits for the next batch."""
        channel = self.channel
        if channel is None or self._is_replacing_consumers or not self.holds(tag):
            self.finish([tag])
        else:
            channel.ack(tag.number)
            self._drop([tag.number], are_finished=True)

    def reject(self, tag: Tag) -> None:
        """Rejects a delivery, so that RabbitMQ dead-letters it unchanged."""
        if self.holds(tag):
            tag.channel.reject(tag.number)
            self._drop([tag.number])

    def give_back(self, deliveries: Sequence[Delivery]) -> None:
        """Has ``align`` requeue the deliveries, after it has shrunk a window through which too many would return."""
        self._returning += [delivery for delivery in deliveries if self.holds(delivery.tag)]
        self._must_resize |= bool(self.windows.find(lambda plan: plan.must_shrink))
        self._owner.realign(self)

    async def _requeue(self) -> None:
        """Requeues the deliveries that were given back. One that may be near a policy's delivery limit is replaced by
        a copy instead.

        A busy quorum queue merges requests to requeue, and shuffles the events if it merges more than 32. So after
        unsubscribing, when all prefetched events return, this requeues them in small batches."""
        # Events that arrived after unsubscribing may have been given back before those that the listener had.
        deliveries = sorted(self._returning, key=lambda delivery: delivery.tag.number)
        self._returning = []
        await self._owner.notes.release(deliveries)
        while self.windows.demand.prefetch is None and len(deliveries) > REQUEUE_BATCH_SIZE:
            self._requeue_now(deliveries[:REQUEUE_BATCH_SIZE])
            del deliveries[:REQUEUE_BATCH_SIZE]
            await asyncio.sleep(REQUEUE_INTERVAL)
        self._requeue_now(deliveries)

    def _requeue_now(self, deliveries: list[Delivery]) -> None:
        numbers = []
        for delivery in deliveries:
            if not self.holds(delivery.tag):
                continue
            if self.form is None and delivery.tag.returns >= adoption.MAX_RETURNS:
                self._owner.arrivals.count_return(delivery)
            else:
                numbers.append(delivery.tag.number)
        if numbers:
            channel = self._get_channel()
            channel.connection.write([frames.requeue(channel.number, number) for number in numbers])
            self._drop(numbers)

    def _drop(self, numbers: list[int], *, are_finished: bool = False) -> None:
        """Forgets deliveries that were settled one by one."""
        for number in numbers:
            self._acks.drop(number)
        self.windows.settle(numbers, asyncio.get_running_loop().time(), are_finished=are_finished)
        self._room_changed()

    async def close(self) -> None:
        """Sends all acknowledgements and closes the channel, which requeues the other deliveries."""
        channel = self.channel
        if channel is None or not channel.open:
            return
        self._ack_sender.write(channel, float("inf"))
        self._is_closing = True
        notes = self._owner.notes
        try:
            await self._leave(channel)
            noted = [delivery for delivery in notes.held if delivery.tag.channel is channel]
            await notes.release({*noted, *self._find_unstarted()})
            self._clear()
            await channel.close()
        except BrokerError:
            return  # the channel is closed anyway

    def _find_unstarted(self) -> list[Delivery]:
        """Returns the deliveries in hand that the listener has given back, or has never got."""
        return self._returning + self._unexamined

    async def _leave(self, channel: Channel) -> None:
        """Cancels the AMQP consumers before the channel is closed (see ``Channel.close``)."""
        self.wanted = None
        if self._vacated is not None:  # The close has interrupted a replacement, and there must be one to cancel.
            await self._consume(self._vacated, 1)
        await self._change(None)


def acknowledge(deliveries: Sequence[Delivery]) -> None:
    for subscription, own_deliveries in by_subscription(deliveries).items():
        subscription.finish([delivery.tag for delivery in own_deliveries])


def by_subscription(deliveries: Sequence[Delivery]) -> dict[RabbitMQSubscription, list[Delivery]]:
    grouped: dict[RabbitMQSubscription, list[Delivery]] = {}
    for delivery in deliveries:
        grouped.setdefault(delivery.tag.subscription, []).append(delivery)
    return grouped


def may_lack_leader(error: BrokerError, connection: AMQPConnection) -> bool:
    """Returns whether subscribing has failed as it does for a queue without a leader: RabbitMQ either does not
    answer, or closes the whole connection."""
    return isinstance(error, RequestTimeout) or connection.crashed
