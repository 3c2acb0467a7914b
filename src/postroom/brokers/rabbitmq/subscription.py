"""A session's subscription to one queue: a channel, the consumer on it, and the deliveries that are not settled
yet."""

import asyncio
import re
from collections import OrderedDict, deque
from collections.abc import Iterable, Sequence
from typing import Final, Protocol

from msgspec import Struct

from postroom.brokers.base import Delivery, InHandLimit, Listener
from postroom.errors import BrokerError
from postroom.wire import headers as h

from . import messages, topology
from .amqp import frames
from .amqp.connection import Channel, Connection, NotPermitted
from .amqp.frames import Delivered
from .connecting import pauses

TOGETHER: Final = 100  # acknowledgements that are sent at once without waiting for more
GATHERING: Final = 0.005  # seconds in which acknowledgements are gathered
ALONE: Final = 0.05  # seconds that an acknowledgement waits for earlier deliveries, to be sent together with theirs
LONGEST_PAUSE: Final = 15.0  # between attempts to subscribe
BUSY: Final = 0.25  # seconds without room and without progress, after which urgent events are left to others
SOUND: Final = 5.0  # seconds after which a subscription that is lost counts as the first in a row


# RabbitMQ takes an event back that a consumer does not acknowledge within its consumer_timeout. Postroom's consumers
# ask for the longest one that every version takes, in milliseconds: the worker's own time limit decides how long a
# job runs.
CONSUMER_TIMEOUT: Final = 2**31 - 1
DEFAULT_TIMEOUT: Final = 1800.0  # seconds: RabbitMQ's own setting. A client cannot read it
LIFTED_SINCE: Final = (4, 3)  # from this version on, a consumer may set its own

_SETTING: Final = (
    "set consumer_timeout in rabbitmq.conf to more milliseconds than a job takes (consumer_timeout = 86400000 is a"
    " day) and restart the node, or, from RabbitMQ 3.12 on, set a policy with consumer-timeout"
)
ADVICE: Final = (
    f". A job took longer than that. It goes on, and its outcome counts when the event comes back; {_SETTING}"
)


class Tag(Struct, eq=False):
    """The broker's handle of a delivery: a number that means something on one channel only."""

    subscription: "Subscription"
    channel: Channel
    number: int


class Owner(Protocol):
    """The part of ``RabbitMQSession`` that its subscriptions and shards use."""

    name: str
    listener: Listener

    def arrived(self, deliveries: list[Delivery]) -> None: ...
    def give_back(self, deliveries: Sequence[Delivery]) -> None: ...
    def move_into_shard(self, delivery: Delivery) -> None: ...
    def realign(self, subscription: "Subscription") -> None: ...
    def taken_back(self, subscription: "Subscription", channel: Channel, why: str) -> None: ...
    async def count(self, connection: Connection, queue: str) -> tuple[int, int]: ...


class Subscription:
    """``wanted`` is the prefetch that the session asks for, or None for no deliveries; ``align`` tells RabbitMQ."""

    def __init__(self, queue: str, session: Owner) -> None:
        self.queue = queue
        self.events_of = queue  # what the listener knows it by
        self.wanted: int | None = None
        self.beyond = 0  # see ``Session.subscribe``
        self.paused: bool | None = None  # not known yet
        self.told_paused = False
        self.asking = asyncio.Lock()  # so that answers are taken in the order of the questions
        self.doubtful = False  # the queue did not answer the last time, so it is tried apart before ``align``
        self._session = session
        self._void: asyncio.Future[None] | None = None
        self.attempt: asyncio.TimerHandle | None = None  # to take from it again
        self._since = 0.0  # when the subscription was confirmed
        self._waits = pauses(LONGEST_PAUSE)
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
        # Whether there is a queue for urgent events. None: not known.
        self.has_urgent: bool | None = False if self._may_not_take_urgent else None
        self._urgent: str | None = None  # the consumer of that queue
        self._holding_back = self._changes = False
        self._acks = Acks()
        self._late: list[int] = []  # suspects that came after the subscription had ended
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        self._cancel_busy()

    def lose(self) -> Channel | None:
        """All that was delivered is void. Returns the channel, which must be closed if the broker has not done so."""
        channel = self._channel
        self._clear()
        if self._void is not None:
            self._void.set_result(None)
            self._void = None
        return channel

    @property
    def void(self) -> "asyncio.Future[None]":
        """Done when what is in hand now becomes void."""
        if self._void is None:
            self._void = asyncio.get_running_loop().create_future()
        return self._void

    def holds(self, tag: Tag) -> bool:
        """Whether the delivery is still in hand, on an open channel."""
        return tag.channel is self._channel and tag.channel.open and tag.number in self._acks

    @property
    def aligned(self) -> bool:
        """RabbitMQ knows what is wanted."""
        limit = self.wanted if self.paused is False else None
        return not self._align_lock.locked() and self._limit == limit

    @property
    def free(self) -> bool:
        """It is subscribed, and the broker may hand out more to it."""
        unsettled = self._acks.in_hand + self._acks.unsent
        return self._limit is not None and self.aligned and unsettled < self._limit

    # What is consumed

    async def align(self, connection: Connection) -> None:
        """Subscribes, cancels or changes the prefetch, as ``wanted`` says. Raises BrokerError."""
        async with self._align_lock:
            while connection.alive and not connection.closing:
                limit = self.wanted if self.paused is False else None
                if self._channel is None:
                    if limit is None:
                        return
                    await self._open(connection)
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

    async def _open(self, connection: Connection) -> None:
        await self._declare(connection)
        channel = await connection.channel()
        # Without a code the connection is gone, and all queues with it.
        channel.on_closed = lambda reason: self._on_lost(channel, str(reason)) if reason.code else None
        channel.on_messages = lambda taken: self._on_messages(channel, taken)
        channel.on_cancelled = lambda: self._on_lost(channel, "RabbitMQ ended the subscription")
        self._clear()
        self._channel = channel

    async def _declare(self, connection: Connection) -> None:
        await topology.declare_queue(connection, self.queue)

    def _on_lost(self, channel: Channel, why: str) -> None:
        if channel is self._channel:
            self.lose()
            self._session.taken_back(self, channel, why)

    async def _consume(self, limit: int) -> None:
        assert self._channel is not None
        self._limit = limit
        await self._channel.call("basic_qos", prefetch_count=limit)
        await self._align_urgent()
        self._consumer = self._next_tag()
        await self._consume_from(self.queue, self._consumer)
        self._since = self._channel.connection.loop.time()

    def _next_tag(self) -> str:
        # A tag is never used twice on a channel: RabbitMQ 3.10 closes the connection over it (541).
        self._consumers += 1
        return f"{self._session.name}-{self._consumers}"

    async def _consume_from(self, queue: str, tag: str) -> None:
        assert self._channel is not None
        arguments = {"x-consumer-timeout": CONSUMER_TIMEOUT}
        await self._channel.call("basic_consume", queue=queue, consumer_tag=tag, arguments=arguments)

    # Urgent events have a queue of their own. A second consumer on the same channel takes them, with as large a
    # prefetch. So they arrive also while the first one may hold no more.

    def look_for_urgent(self) -> None:
        """Somebody may have made that queue. ``align`` looks."""
        if not self._may_not_take_urgent:
            self.has_urgent = self.has_urgent or None

    async def _align_urgent(self) -> None:
        channel = self._channel
        assert channel is not None
        name = topology.urgent(self.queue)
        if self.has_urgent is None:
            self.has_urgent = await topology.may_use(channel.connection, name)
        if not self.has_urgent or self._takes_urgent is (self._urgent is not None):
            return
        if self._urgent is None:
            self._urgent = self._next_tag()
            try:
                await self._consume_from(name, self._urgent)
            except NotPermitted:  # which costs the channel, so it is tried once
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
        """Whether an urgent event could start soon. If all that are in hand run, others may be free earlier."""
        return self._limit is not None and (self.beyond > 0 or self._acks.in_hand < self._limit)

    def _room_changed(self) -> None:
        """An event was delivered or settled."""
        if not self.has_urgent:
            return
        self._cancel_busy()
        if self._takes_urgent and self._urgent is None:
            # An acknowledgement makes room for the next event. So it waits until RabbitMQ knows whether that may be
            # urgent.
            self._holding_back = True
            self._session.realign(self)
        elif not self._takes_urgent and self._urgent is not None:
            # RabbitMQ counts a return for what is on its way to a cancelled consumer, and two returns make a suspect.
            # So the subscription stays while events keep finishing.
            self._busy = asyncio.get_running_loop().call_later(BUSY, self._stayed_busy)

    def _stayed_busy(self) -> None:
        self._busy = None
        self._session.realign(self)

    def _cancel_busy(self) -> None:
        if self._busy is not None:
            self._busy.cancel()
            self._busy = None

    def pause(self) -> float:
        """Seconds until the next attempt to subscribe: few after a subscription that lasted, then more and more."""
        if self._since and asyncio.get_running_loop().time() - self._since > SOUND:
            self._waits = pauses(LONGEST_PAUSE)
        self._since = 0.0
        return next(self._waits)

    async def _cancel(self, consumer: str | None) -> None:
        """Deliveries in hand stay. Those on their way still arrive, or RabbitMQ returns them and counts that."""
        assert self._channel is not None
        if consumer == self._consumer:
            self._consumer, self._limit = None, None
            await self._cancel_urgent()
        await self._channel.call("basic_cancel", consumer_tag=consumer)

    async def _change(self, limit: int) -> None:
        """A consumer keeps its prefetch to its end, so a new consumer takes over.

        Meanwhile no acknowledgements are sent. So the old one gets no further events, and all that was sent to it has
        arrived when RabbitMQ confirms the new one. Otherwise RabbitMQ would count them as returned.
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

    def _on_messages(self, channel: Channel, taken: list[Delivered]) -> None:
        if channel is not self._channel:
            return
        deliveries = []
        for tag, properties, body, _ in taken:
            message, returns, named = messages.decode(properties, body)
            deliveries.append(Delivery(self.events_of, message, returns, Tag(self, channel, tag), named))
        self._acks.delivered([each[0] for each in taken])
        self._room_changed()
        self._pass_on(deliveries)

    def _pass_on(self, deliveries: list[Delivery]) -> None:
        if self.wanted is None or self.paused is not False:
            deliveries = self._give_late_back(deliveries)
        self._session.arrived(deliveries)

    def _give_late_back(self, deliveries: list[Delivery]) -> list[Delivery]:
        """These came after the subscription had ended. The suspects among them are left for the listener, which
        replaces them by copies, because older versions count RabbitMQ's return as a crash."""
        marked = [each for each in deliveries if h.marked(each.message.headers)]
        self._late = [tag for tag in self._late if tag in self._acks] + [each.tag.number for each in marked]
        self._session.give_back([each for each in deliveries if not h.marked(each.message.headers)])
        return marked

    # What is settled

    def finish(self, tags: Sequence[Tag]) -> None:
        """Acknowledges them soon. Void tags are ignored: a late acknowledgement can lose an event."""
        channel = self._channel
        if channel is not None and channel.open:
            numbers = [tag.number for tag in tags if tag.channel is channel]
            self._acks.finish(numbers, channel.connection.loop.time())
            self._room_changed()
            self._send_soon()

    def replaced(self, tag: Tag) -> None:
        """Acknowledges it at once, because its copy is already in the queue: it may run now, and kill this process.
        So one more event may come before urgent ones."""
        channel = self._channel
        if channel is None or self._changes or not self.holds(tag):
            self.finish([tag])
        else:
            self._acks.drop(tag.number)
            channel.connection.write([frames.ack(channel.number, tag.number)])
            self._room_changed()

    def reject(self, tag: Tag) -> None:
        """Has RabbitMQ itself make it a dead letter, as it is."""
        if self._channel is not None and self.holds(tag):
            self._acks.drop(tag.number)
            self._channel.reject(tag.number)
            self._room_changed()

    def give_back(self, tags: Sequence[Tag]) -> None:
        """Returns them to their places in the queue."""
        held = [tag.number for tag in tags if self.holds(tag)]
        for number in held:
            self._acks.drop(number)
        if held and self._channel is not None:
            self._send_back(self._channel, held)
            self._room_changed()

    def _send_back(self, channel: Channel, numbers: Sequence[int]) -> None:
        if channel.open:
            channel.connection.write([frames.requeue(channel.number, number) for number in numbers])

    async def give_back_when_aligned(self, tags: Sequence[Tag]) -> None:
        """As ``give_back``, but after RabbitMQ has ended or narrowed the subscription. Before, it would hand them to
        this consumer again, and count that too."""
        async with self._align_lock:
            self.give_back(tags)

    def _send_soon(self) -> None:
        """Sends acknowledgements: at once if there are many, or nothing else is in hand; else within 5 ms."""
        if self._holding_back:
            return
        if self._acks.unsent >= TOGETHER or self._acks.in_hand == 0:
            self.send()
        elif self._timer is None and self._channel is not None and self._acks.unsent:
            self._timer = self._channel.connection.loop.call_later(GATHERING, self.send)

    def send(self) -> None:
        """Sends the acknowledgements that are due."""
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
            self._timer = loop.call_at(max(due, loop.time() + GATHERING), self.send)

    def _acknowledge(self, channel: Channel, now: float) -> None:
        prefix, alone = self._acks.take(now)
        written = [] if prefix is None else [frames.ack(channel.number, prefix, multiple=True)]
        written += [frames.ack(channel.number, tag) for tag in alone]
        if written:
            channel.connection.write(written)

    async def close(self) -> None:
        """Sends all acknowledgements and gives the rest back."""
        channel, consumer = self._channel, self._consumer
        if channel is None or not channel.open:
            return
        self._acknowledge(channel, float("inf"))
        try:
            await self._leave(channel, consumer)
            self._clear()
            await channel.close()
        except BrokerError:
            return  # gone anyway, and all that was in hand with it

    async def _leave(self, channel: Channel, consumer: str | None) -> None:
        """Ends the subscription, and waits until the listener has replaced the marked events that came late."""
        self.wanted = None
        if consumer is not None:
            await self._cancel(consumer)  # see Channel.close
        while channel.open and any(tag in self._acks for tag in self._late):
            await asyncio.sleep(0.005)


class Acks:
    """The delivery tags of one channel that are not settled yet, and which of them can be acknowledged together.
    Numbers in, numbers out."""

    def __init__(self) -> None:
        self._order: deque[int] = deque()  # of delivery; settled ones stay while they are behind an unfinished one
        self._in_hand: set[int] = set()
        self._finished: OrderedDict[int, float] = OrderedDict()  # and when, earliest first

    def __contains__(self, tag: int) -> bool:
        return tag in self._in_hand

    @property
    def in_hand(self) -> int:
        """How many are neither finished nor settled otherwise."""
        return len(self._in_hand)

    @property
    def unsent(self) -> int:
        """How many are finished and not yet taken."""
        return len(self._finished)

    def delivered(self, tags: Sequence[int]) -> None:
        """These are in hand now, in this order."""
        self._order.extend(tags)
        self._in_hand.update(tags)

    def finish(self, tags: Iterable[int], now: float) -> None:
        """Those of them that are in hand are to be acknowledged."""
        finished = self._in_hand.intersection(tags)
        self._in_hand -= finished
        self._finished.update(dict.fromkeys(sorted(finished), now))

    def drop(self, tag: int) -> None:
        """It has been settled in another way."""
        self._in_hand.remove(tag)

    def take(self, now: float) -> tuple[int | None, list[int]]:
        """What to acknowledge: the last tag of a prefix that is finished whole, if there is one, and the tags
        that have waited too long behind an unfinished one. They count as sent."""
        prefix = None
        order, in_hand, finished = self._order, self._in_hand, self._finished
        while order and order[0] not in in_hand:
            tag = order.popleft()
            if finished.pop(tag, None) is not None:
                prefix = tag
        alone = []
        while self._finished:
            tag, since = next(iter(self._finished.items()))
            if now - since < ALONE:
                break
            del self._finished[tag]
            alone.append(tag)
        return prefix, alone

    def next_due(self) -> float | None:
        """When the earliest unsent one will have waited long enough; None when there is none."""
        for since in self._finished.values():
            return since + ALONE
        return None


def numbers(version: str) -> tuple[int, ...]:
    """The first two: 3 and 10 of ``3.10.8``."""
    return tuple(int(number) for number in re.findall(r"\d+", version)[:2])


def in_hand_limit(version: str) -> InHandLimit | None:
    """The limit of a RabbitMQ of this version; None if Postroom's consumers can lift it."""
    if numbers(version) >= LIFTED_SINCE:
        return None
    return InHandLimit(
        DEFAULT_TIMEOUT,
        f"RabbitMQ {version} hands an event out again that is in hand for longer than its consumer_timeout, which is"
        f" 30 minutes unless you have raised it: {_SETTING}, or give the worker a lower timeout",
    )
