"""The shards of a queue in one session: which of them it takes from, and how it gives one up.

A queue with ``order_by`` or limits has 16 shards, and all events of a key go to the same one. A shard is taken from
by one session at a time. Each session takes up shards that nobody consumes until it has its share of them, and gives
up what it has beyond that, so the shares adapt when sessions come and go. If two take up one shard at the same time,
RabbitMQ hands its events to one of them only, so the order is kept, and the other one gives it up.

The urgent events of a shard are in a second queue, for which RabbitMQ may choose the other session. So a session
passes urgent events on only after an event from the shard itself has shown that it is the shard's active consumer.
"""

import asyncio
import math
import random
from collections.abc import Sequence
from typing import Final

from postroom.brokers.base import Delivery

from . import delays, topology
from .amqp.connection import Channel, Connection
from .amqp.frames import Delivered
from .declaring import probably_exists
from .declaring import queue as declared
from .subscription import Owner, Subscription, Tag

WINDOW: Final = 256
"""How many events of a shard are in hand at most. If so many wait behind one that is retried, the other keys of its
shard wait too."""

TURN: Final = 1.0  # seconds, on average, between two adjustments of the shares
LEAVING: Final = 0.02  # seconds between looks whether all that is worked on has ended
LOOKED_AT: Final = 8  # shards whose consumers are counted in one adjustment
TAKEOVER: Final = 3.0
"""Seconds for which a session passes nothing on from a shard whose events another consumer had in hand. If that one
has lost its connection, it needs this time to stop them."""

STANDBY: Final = 2.0
"""Seconds for which a session with urgent events of a shard waits for an event from the shard itself. If none comes,
another session is the active consumer."""

MOVES: Final = 3
"""When a shard is given up, RabbitMQ counts a return for each event that was in hand. So many returns after the first
do not mean a crash yet."""


class Shard(Subscription):
    """The subscription to one shard. To give the shard up, it waits until none of its events is being worked on, and
    closes the channel: then all that was in hand returns in its order. If it cancelled the consumer, lowered the
    prefetch or returned a single event, another consumer could get later events of a key before earlier ones."""

    def __init__(self, queue: str, events_of: str, session: Owner) -> None:
        self._kept = 0  # events that the listener gave back, or never got
        self._leaving = False
        self._waiting: list[Delivery] = []  # in hand, and not passed on yet
        self._deadline: asyncio.TimerHandle | None = None  # of that wait
        self._probe: str | None = None  # the id of the urgent event that was moved into the shard
        self._had: dict[tuple[str, int], Tag] = {}  # recent deliveries, by the event's id and its returns
        self._inherited = False  # events have come that another consumer had in hand
        self._taken_over = 0.0  # when the former consumer has stopped its events, by the loop's clock
        self._urgent_keys = (topology.urgent(queue).encode(), delays.word(topology.urgent(queue)).encode())
        super().__init__(queue, session)
        self.events_of = events_of
        self.came = False  # an event, since the last adjustment
        self._active = False  # an event has come from the shard itself, so RabbitMQ gives them to no other consumer
        self.beyond = 1  # whatever the limits let start may start

    @property
    def idle(self) -> bool:
        """This session does not take from it. It may have a channel for it: if the shard was given up before the
        subscription."""
        return self.wanted is None and self._consumer is None and not self.doubtful

    @property
    def in_hand(self) -> int:
        return self._acks.in_hand

    @property
    def free(self) -> bool:
        """As for any subscription; but RabbitMQ owes nothing to a consumer that may not be the active one."""
        return self._active and super().free

    def give_back(self, tags: Sequence[Tag]) -> None:
        """Returns these events by giving up the whole shard, so that their order stays."""
        self._kept += sum(self.holds(tag) for tag in tags)
        if not self._leaving:
            self.give_up()

    def give_up(self) -> None:
        """Takes no more from it."""
        self.wanted = None
        self._session.realign(self)

    async def _leave(self, channel: Channel, consumer: str | None) -> None:
        """Waits until the shard has all acknowledgements: see ``Channel.close``. The consumer must not be cancelled
        for that, because what is on its way to it would return before the rest does. So a second one subscribes,
        which gets nothing, and is cancelled."""
        if consumer is not None:
            standby = self._next_tag()
            await channel.call("basic_consume", queue=self.queue, consumer_tag=standby)
            await channel.call("basic_cancel", consumer_tag=standby)
        await self._cancel_urgent()

    async def give_back_when_aligned(self, tags: Sequence[Tag]) -> None:
        self.give_back(tags)

    def _clear(self) -> None:
        super()._clear()
        self._kept = 0
        self.came = self._active = self._inherited = False
        self._probe = None
        self._end_wait()

    def _on_messages(self, channel: Channel, taken: list[Delivered]) -> None:
        if channel is not self._channel:
            return
        self.came = True
        if not self._active and not all(key.endswith(self._urgent_keys) for *_, key in taken):
            self._active = True
            self._taken_over = channel.connection.loop.time() + TAKEOVER
        super()._on_messages(channel, taken)

    def _pass_on(self, deliveries: list[Delivery]) -> None:
        """Keeps the events until this session is the only one that works on the shard."""
        loop = asyncio.get_running_loop()
        self._note_returns(deliveries)
        if self._leaving or self.wanted is None or self.paused is not False:
            self._kept += len(deliveries)
            return
        if not self._active:
            self._waiting += deliveries
            self._deadline = self._deadline or loop.call_later(STANDBY, self.give_up)
            self._session.realign(self)
            return
        deliveries = self._end_wait() + deliveries
        if self._probe is not None:  # it was the first of the urgent events
            deliveries.sort(key=lambda delivery: delivery.message.id != self._probe)
        if self._inherited and loop.time() < self._taken_over:
            self._waiting = deliveries
            self._deadline = loop.call_at(self._taken_over, self._pass_on, [])
        else:
            self._probe = None
            super()._pass_on(deliveries)

    def _note_returns(self, deliveries: list[Delivery]) -> None:
        """Notices events that another consumer had last, and takes ``MOVES`` off their returns."""
        for delivery in deliveries:
            count = delivery.returns
            self._had[delivery.message.id, count] = delivery.tag
            if count:
                self._inherited = self._inherited or (delivery.message.id, count - 1) not in self._had
                delivery.returns = max(1, count - MOVES)
        if len(self._had) > 4 * WINDOW:
            self._had = {event: tag for event, tag in self._had.items() if self.holds(tag)}

    def _end_wait(self) -> list[Delivery]:
        """Removes and returns the events that wait."""
        if self._deadline is not None:
            self._deadline.cancel()
        waiting, self._waiting, self._deadline = self._waiting, [], None
        return waiting

    async def align(self, connection: Connection) -> None:
        """Also finds out whether this session is the active consumer, if only urgent events have come. RabbitMQ does
        not tell that. So if the shard is empty, the first urgent event moves there, where only that consumer gets
        it."""
        await super().align(connection)
        if self._needs_probe:
            ready, _ = await self._session.count(connection, self.queue)
            if not ready and self._needs_probe:
                probe = self._waiting.pop(0)
                self._probe = probe.message.id
                self._session.move_into_shard(probe)

    @property
    def _needs_probe(self) -> bool:
        return bool(self._waiting) and not self._active and self._probe is None and self.aligned

    async def _declare(self, connection: Connection) -> None:
        # The share has declared all of them. That takes long, and need not be done for each.
        if not await probably_exists(declared(self.queue, {}), connection):
            await topology.declare_shards(connection, self.events_of)

    async def _cancel(self, consumer: str | None) -> None:
        channel = self._channel
        self._leaving = True
        self._kept += len(self._end_wait())
        try:
            self._session.listener.recalled(self.events_of, lambda delivery: delivery.tag.subscription is self)
            while channel is self._channel and self._acks.in_hand > self._kept:
                await asyncio.sleep(LEAVING)
            if channel is self._channel:
                await self.close()
        finally:
            self._leaving = False

    async def _change(self, limit: int) -> None:
        await self._cancel(self._consumer)


class Share:
    """One session's share of the shards of a queue. ``inlet`` is its subscription to the queue itself, where events
    without a key wait. ``window``: how many events of a shard are in hand at most."""

    def __init__(self, inlet: Subscription, shards: list[Shard], window: int, session: Owner) -> None:
        self._inlet = inlet
        self.shards = shards
        self._window = window
        self._session = session
        self._membership: Channel | None = None
        self.gets_delayed = False  # events straight from the delay queues

    @property
    def joined(self) -> bool:
        """This session is counted as one that takes shards."""
        return self._membership is not None and self._membership.open

    async def look(self, connection: Connection) -> None:
        """Takes up shards, or gives some up. Raises BrokerError."""
        if self._inlet.wanted is None or self._inlet.paused is not False:
            if self._membership is not None:
                await self._membership.close()
            return
        if not self.joined:
            await self._join(connection)
        _, sessions = await self._session.count(connection, topology.members(self._inlet.queue))
        share = math.ceil(len(self.shards) / max(1, sessions))
        mine = [shard for shard in self.shards if shard.wanted is not None]
        quiet = [shard for shard in mine if not shard.came and not shard.in_hand]
        for shard in mine:
            shard.came = False
        if len(mine) > share:
            for shard in sorted(mine, key=lambda shard: shard.in_hand)[: len(mine) - share]:
                shard.give_up()
        elif len(mine) < share:
            await self._take_up(share - len(mine), connection)
        elif quiet and await self._take_up(1, connection):
            # Some shard had no consumer, so another may have two. The second gets nothing, and may be this session.
            random.choice(quiet).give_up()

    async def _take_up(self, most: int, connection: Connection) -> int:
        """Takes up shards that nobody consumes. RabbitMQ counts only the active consumer of a shard."""
        free = [shard for shard in self.shards if shard.idle]
        taken = 0
        for shard in random.sample(free, min(len(free), LOOKED_AT)):
            if taken == most:
                break
            _, consumers = await self._session.count(connection, shard.queue)
            if not consumers and self._inlet.wanted is not None:
                taken += 1
                shard.paused = self._inlet.paused
                shard.wanted = self._window
                self._session.realign(shard)
        return taken

    async def _join(self, connection: Connection) -> None:
        self.gets_delayed = await topology.declare_shards(connection, self._inlet.queue)
        self._membership = await connection.channel()
        await self._membership.call(
            "basic_consume",
            queue=topology.members(self._inlet.queue),
            consumer_tag=self._session.name,
        )
