"""Decides which shards of a queue a session consumes, and hands shards over between sessions.

A queue with ``order_by`` or limits has 16 shards, and all events of a key go to the same shard. Each session takes
unconsumed shards until it has its share, and gives up any beyond that, so the shares adapt as sessions come and go.
Shards have a single active consumer. If two sessions take the same shard, RabbitMQ delivers to only one of them,
which keeps the order, and the other gives the shard up.

A shard's urgent events are in a second queue, whose active consumer may be the other session. So a session passes
urgent events on only after a delivery from the shard itself has proved that it is the shard's active consumer.

A session keeps the shard of an ordered queue until its running events have ended. For other queues, see ``offers``.
Their shares also shift from a busy session to one that has room: see ``transfers``.

Where accounts that may not create a queue cannot declare it passively either (RabbitMQ 4.2.6 and 4.3.0), one session
may get all shards.
"""

import asyncio
import math
import random
from collections import Counter
from collections.abc import Iterable, Sequence
from contextlib import nullcontext, suppress
from typing import Final

from msgspec import Struct

from postroom.base.policy.key_rules import KeyRules
from postroom.base.wire import headers as h
from postroom.base.wire.message import new_id
from postroom.brokers.session import Delivery
from postroom.errors import BrokerError, SettingsError

from . import absences, delays, offers, topology, transfers
from .amqp.connection import AMQPConnection, Channel, NotPermitted
from .amqp.frames import Delivered
from .connecting import backoffs
from .declaring import probably_exists
from .declaring import queue as declared
from .offers import OFFER_INTERVAL, Offer, Predecessors
from .subscription import MAX_BACKOFF, RabbitMQSubscription, SubscriptionOwner, Tag, may_lack_leader

SHARD_PREFETCH: Final = 256
"""The maximum prefetch of a shard. If this many events wait behind a retry, the shard's other keys wait too."""

LEFTOVER_PREFETCH: Final = 8  # for each shard of a queue that has keys only in another release
REBALANCE_INTERVAL: Final = 1.0  # seconds, on average
JOIN_INTERVAL: Final = 0.1  # seconds between attempts to join the sessions that share a queue's shards
DRAIN_INTERVAL: Final = 0.02  # seconds between checks whether a shard's running events have ended
MAX_SHARDS_CHECKED: Final = 8  # shards whose consumers are counted in one search for a vacant shard
MAX_VACANCIES: Final = 3  # rebalancings in a row that may find a vacant shard before a session exceeds its share
TAKEOVER_DELAY: Final = 3.0
"""Seconds for which a session holds back a shard's events if another consumer had some of them in hand. That consumer
may have lost its connection, and needs this time to stop them."""

STANDBY_TIMEOUT: Final = 2.0
"""Seconds that a session waits for a delivery from a shard, if it has the shard's urgent events or has accepted an
offer. If none arrives, another session may be the active consumer."""


def needs_shards(rules: KeyRules) -> bool:
    return rules.ordered or rules.throttle is not None


def choose_prefetch(rules: KeyRules, queue_prefetch: int) -> int:
    """Returns the prefetch for each shard of a queue with these rules."""
    if rules.ordered:
        return SHARD_PREFETCH
    if rules.throttle is not None:
        return min(queue_prefetch, SHARD_PREFETCH)
    return LEFTOVER_PREFETCH


class Shard(RabbitMQSubscription):
    """The subscription to one shard. To give the shard up, it waits until none of its events is running and then
    closes the channel, which requeues all deliveries in order. Cancelling the consumer, lowering the prefetch or
    requeueing a single event could let another consumer get the later events of a key before the earlier ones."""

    def __init__(self, queue: str, events_of: str, owner: SubscriptionOwner) -> None:
        self._kept: list[Delivery] = []  # events that the listener gave back, or never got
        self._passed_on: dict[Tag, str] = {}  # the limit key of each event that the listener has got
        self.predecessors = Predecessors()
        self._leaving = False
        self._waiting: list[Delivery] = []  # in hand, and not passed on yet
        self._deadline: asyncio.TimerHandle | None = None  # of that wait
        self._probe: str | None = None  # the id of the urgent event that was moved into the shard: see ``align``
        self._recent: dict[tuple[str, int], Tag] = {}  # recent deliveries, by the event's id and its returns
        self._inherited = False  # events have come that another consumer had in hand
        self._taken_over = 0.0  # when the former consumer has stopped its events, by the loop's clock
        self._urgent_keys = (topology.urgent(queue).encode(), delays.word(topology.urgent(queue)).encode())
        super().__init__(queue, owner)
        self.windows.update(is_shard=True)
        self.events_of = events_of
        self.received = False  # an event has arrived since the last rebalancing
        self.is_offered = False  # the next subscription follows an offer, which other sessions may accept too
        self._active = False  # a delivery from the shard itself has proved that this is the active consumer

    @property
    def idle(self) -> bool:
        """Whether this session does not consume the shard. A channel may be left from an abandoned attempt."""
        return (
            self.wanted is None and self.windows.demand.prefetch is None and not (self._leaving or self.unresponsive)
        )

    @property
    def in_hand(self) -> int:
        return self._acks.in_hand

    @property
    def free(self) -> bool:
        """Whether RabbitMQ may deliver more. False until this session is known to be the single active consumer."""
        return self._active and super().free

    def give_back(self, deliveries: Sequence[Delivery]) -> None:
        """Requeues these deliveries by giving up the whole shard, which preserves their order."""
        self._kept += [delivery for delivery in deliveries if self.holds(delivery.tag)]
        if not self._leaving:
            self.give_up()

    def give_up(self) -> None:
        """Stops consuming the shard, once its running events have ended."""
        self.wanted = None
        self._owner.realign(self)

    def _expect_delivery(self) -> None:
        """Gives the shard up, unless a delivery soon proves that this session is its active consumer."""
        if self._deadline is None:
            self._deadline = asyncio.get_running_loop().call_later(STANDBY_TIMEOUT, self.give_up)

    def _find_unstarted(self) -> list[Delivery]:
        return super()._find_unstarted() + self._kept + self._waiting

    async def _leave(self, channel: Channel) -> None:
        """Waits until the shard has all acknowledgements (see ``Channel.close``), and cancels the consumer of urgent
        events. Cancelling the shard's own consumer would requeue its deliveries in flight ahead of the rest, so this
        adds a standby consumer and cancels that."""
        if self.windows.main.consumers:
            standby = self._next_tag()
            await channel.call("basic_consume", queue=self.queue, consumer_tag=standby)
            await channel.call("basic_cancel", consumer_tag=standby)
        await self._cancel(self.windows.urgent)

    def _clear(self) -> None:
        super()._clear()
        self._kept = []
        self._passed_on = {}
        self.received = self._active = self._inherited = False
        self._probe = None
        self._end_wait()

    def _on_messages(self, channel: Channel, delivered: list[Delivered]) -> None:
        if channel is not self.channel:
            return
        self.received = True
        if not self._active and not all(key.endswith(self._urgent_keys) for _, _, _, key, *_ in delivered):
            self._active = True
            self._taken_over = channel.connection.loop.time() + TAKEOVER_DELAY
        super()._on_messages(channel, delivered)

    def _pass_on(self, deliveries: list[Delivery]) -> None:
        """Passes the deliveries to the session, or holds them back until no other session can be working on the
        shard. While the shard is paused or being given up, they stay in hand until the channel closes."""
        loop = asyncio.get_running_loop()
        self._note_inheritance(deliveries)
        if self._leaving or not self.should_consume:
            self._kept += deliveries
            return
        if not self._active:
            self._waiting += deliveries
            self._expect_delivery()
            self._owner.realign(self)
            return
        deliveries = self._end_wait() + deliveries
        if self._probe is not None:  # it was the first of the urgent events
            deliveries.sort(key=lambda delivery: delivery.message.id != self._probe)
        if self._inherited and loop.time() < self._taken_over:
            self._waiting = deliveries
            self._deadline = loop.call_at(self._taken_over, self._pass_on, [])
        else:
            self._probe = None
            super()._pass_on(self._admit(deliveries))

    def _admit(self, deliveries: list[Delivery]) -> list[Delivery]:
        """Returns the deliveries that the listener may get. It counts only its own events against the limit, so
        those that would exceed the limit together with the predecessors' events wait here."""
        throttle = self._owner.throttle_of(self.events_of)
        if throttle is None or not throttle.at_once:
            return deliveries
        elsewhere = self.predecessors.count_by_key()
        running = elsewhere.copy()
        if elsewhere or len(self._passed_on) > 2 * SHARD_PREFETCH:
            self._passed_on = self._find_running()
            running.update(self._passed_on.values())
        admitted = []
        for delivery in deliveries:
            key = h.text(delivery.message.headers, h.LIMIT_KEY)
            if key in elsewhere and running[key] >= throttle.at_once:
                self._waiting.append(delivery)
            else:
                running[key] += 1
                self._passed_on[delivery.tag] = key
                admitted.append(delivery)
        if self._waiting:
            self._deadline = asyncio.get_running_loop().call_later(DRAIN_INTERVAL, self._pass_on, [])
        return admitted

    def _find_running(self) -> dict[Tag, str]:
        """Returns the limit key of each event that the listener has neither settled nor given back."""
        kept = {delivery.tag for delivery in self._kept}
        return {tag: key for tag, key in self._passed_on.items() if self.holds(tag) and tag not in kept}

    def _note_inheritance(self, deliveries: list[Delivery]) -> None:
        """Notes whether another consumer had any of these events last."""
        for delivery in deliveries:
            count = delivery.tag.returns
            self._recent[delivery.message.id, count] = delivery.tag
            if count:
                self._inherited = self._inherited or (delivery.message.id, count - 1) not in self._recent
        if len(self._recent) > 4 * SHARD_PREFETCH:
            self._recent = {event: tag for event, tag in self._recent.items() if self.holds(tag)}

    def _end_wait(self) -> list[Delivery]:
        """Removes and returns the deliveries that were held back."""
        if self._deadline is not None:
            self._deadline.cancel()
        waiting = self._waiting
        self._waiting = []
        self._deadline = None
        return waiting

    async def align(self, connection: AMQPConnection) -> None:
        """Aligns the subscription. If only urgent events have arrived, also tests whether this session is the single
        active consumer, which RabbitMQ does not report: if the shard is empty, the first urgent event is moved into
        it, where only the active consumer receives it."""
        await super().align(connection)
        if self.is_offered and not self._active:
            self._expect_delivery()
        self.is_offered = False
        if self._needs_probe:
            ready, _ = await self._owner.link.count(connection, self.queue)
            if not ready and self._needs_probe:
                probe = self._waiting.pop(0)
                self._probe = probe.message.id
                self._owner.arrivals.move_into_shard(probe)

    @property
    def _needs_probe(self) -> bool:
        return bool(self._waiting) and not self._active and self._probe is None and self.aligned

    async def _declare(self, connection: AMQPConnection) -> None:
        # ``ShardShare`` has declared all shards. That is slow, so it is repeated only if this one is missing.
        if not await probably_exists(declared(self.queue, {}), connection):
            await topology.declare_shards(connection, self.events_of)

    async def _change(self, limit: int | None) -> None:
        """Takes the shard with this prefetch, or gives it up if it has been taken."""
        if self.windows.demand.prefetch is None:
            await super()._change(limit)
            return
        channel = self._get_channel()
        self._leaving = True
        self._kept += self._end_wait()
        try:
            self._owner.listener.on_recall(self.events_of, lambda delivery: delivery.tag.subscription is self)
            handover = new_id()
            while not await self._drain(channel, OFFER_INTERVAL):
                if await self._may_release(channel, handover):
                    await self._offer_until_drained(channel, handover)
            if channel is self.channel:
                await self.close()
        finally:
            self._leaving = False

    async def _drain(self, channel: Channel, timeout: float) -> bool:
        """Waits until none of the channel's events is running. Returns False if one still is after ``timeout``."""
        loop = channel.connection.loop
        deadline = loop.time() + timeout
        while channel is self.channel and self._acks.in_hand > len(self._kept):
            if loop.time() >= deadline:
                return False
            await asyncio.sleep(DRAIN_INTERVAL)
        return True

    async def _may_release(self, channel: Channel, handover: str) -> bool:
        """Returns whether no other session could exceed the limit if it got the shard now."""
        throttle = self._owner.throttle_of(self.events_of)
        if throttle is None:
            return False
        if not throttle.at_once:
            return True
        if self.is_urgent(self._find_running()):
            return False  # RabbitMQ would not count this session as a consumer of the shard itself.
        with suppress(BrokerError):
            _, sessions = await self._owner.link.count(channel.connection, topology.members(self.events_of))
            # Any session may be a standby, which gets the shard at once. So all must confirm that they know the
            # running events. An account that may not count gets 0.
            _, consumers = await self._owner.link.count(channel.connection, self.queue)
            return consumers > 0 and await self._offer(channel, handover, is_vacant=False, reader_count=sessions)
        return False

    def is_urgent(self, tags: Iterable[Tag]) -> bool:
        """Returns whether any of these deliveries has come from this shard's queue of urgent events."""
        return any(tag.subscription is self and tag.number in self.windows.urgent.deliveries for tag in tags)

    async def _offer_until_drained(self, channel: Channel, handover: str) -> None:
        """Cancels the consumers and requeues the events that have not started. Until the running ones have ended, it
        says which they are, and whether the count of consumers shows no successor."""
        fewest_consumers = math.inf
        is_drained = False
        while not is_drained:
            await super()._change(None)
            self._passed_on = self._find_running()
            self._returning += self._kept
            self._kept = []
            await self._requeue()
            with suppress(BrokerError):  # The running events stay valid, and the next pass tries again.
                _, consumers = await self._owner.link.count(channel.connection, self.queue)
                fewest_consumers = min(consumers, fewest_consumers)
                await self._offer(channel, handover, is_vacant=consumers == fewest_consumers)
            is_drained = await self._drain(channel, OFFER_INTERVAL)

    async def _offer(self, channel: Channel, handover: str, *, is_vacant: bool, reader_count: int = 0) -> bool:
        if channel is not self.channel:  # Its events are forgotten here, but they may still run.
            return False
        running = {**self.predecessors.running, handover: list(self._find_running().values())}
        link = self._owner.link
        offer = Offer(self.queue, handover, running, is_vacant)
        sending = link.background.start(offers.send(link.republisher.connection, offer, reader_count))
        await asyncio.wait([sending], timeout=OFFER_INTERVAL)
        return sending.done() and not sending.cancelled() and sending.result()

    async def check_predecessors(self, connection: AMQPConnection) -> None:
        if self.predecessors.running:
            _, consumers = await self._owner.link.count(connection, self.queue)
            self.predecessors.expire(consumers - 1, connection.loop.time(), TAKEOVER_DELAY)


class ShardShare:
    """One session's share of a queue's shards. ``main`` is the subscription to the main queue, which has the events
    without a key. ``prefetch`` is the prefetch of each shard."""

    def __init__(
        self, main: RabbitMQSubscription, shards: list[Shard], prefetch: int, owner: SubscriptionOwner
    ) -> None:
        self.id = new_id()
        self._main = main
        self.shards = shards
        self._prefetch = prefetch
        self._owner = owner
        self._membership: Channel | None = None
        self._session_count = 0  # at the latest rebalancing
        self._vacancies = 0  # rebalancings in a row that have found a vacant shard, although this session had enough
        self._surplus = 0  # shards that it keeps beyond its share, or below, until the number of sessions changes
        self.unresponsive = False  # the members queue has not answered, so the session does not join
        self._is_probing = False
        self.gets_delayed = False  # the delay queues can route directly to the shards
        self.declared = asyncio.Event()  # set once the shards exist
        self.declaring = asyncio.Lock()  # held while events may arrive although ``gets_delayed`` is not known yet

    @property
    def joined(self) -> bool:
        """Whether this session consumes the members queue, and so counts when the shards are divided."""
        return self._membership is not None and self._membership.open

    @property
    def must_join(self) -> bool:
        """Whether the next ``rebalance`` declares the shards and joins the members queue."""
        return self._main.should_consume and not (self.joined or self.unresponsive)

    def set_prefetch(self, prefetch: int) -> None:
        """Sets the prefetch for the shards that are taken from now on, and gives up those that have a lower one."""
        self._prefetch = prefetch
        for shard in self.shards:
            if shard.wanted is not None and shard.wanted < prefetch:
                shard.give_up()

    async def keep(self, joining: asyncio.Semaphore) -> None:
        """Rebalances the queue's shards periodically, until cancelled. It holds ``joining`` while it joins."""
        link = self._owner.link
        while True:
            connection = link.connection
            if connection is not None and self.must_join:  # Other sessions keep the shards meanwhile.
                await self._owner.wait_for_outboxes(connection)
            if connection is not None and connection.alive and not connection.closing:
                try:
                    async with joining if self.must_join else nullcontext():
                        await self.rebalance(connection)
                except BrokerError as error:
                    link.warn_once(
                        f"the jobs of {self._main.queue!r} may be delayed, because its keys cannot be distributed "
                        f"among the workers: {error}"
                    )
                    if self.unresponsive and not self._is_probing:
                        self._is_probing = True
                        link.background.start(self._wait_for_members())
            if self.joined or self.unresponsive:
                await asyncio.sleep(random.uniform(0.5 * REBALANCE_INTERVAL, 1.5 * REBALANCE_INTERVAL))
            else:
                await asyncio.sleep(JOIN_INTERVAL)

    async def _wait_for_members(self) -> None:
        """Probes the members queue with a backoff until it can be consumed, and then lets the share join it again."""
        link = self._owner.link
        members = topology.members(self._main.queue)
        for seconds in backoffs(MAX_BACKOFF):
            await asyncio.sleep(seconds)
            try:
                await link.probe(members)
            except (BrokerError, SettingsError) as error:
                link.warn_once(
                    f"the queue {members!r} cannot be read, so some workers may get more jobs than others: {error}"
                )
            else:
                self._is_probing = False
                self.unresponsive = False
                return

    async def rebalance(self, connection: AMQPConnection) -> None:
        """Joins the members queue, and takes or gives up shards to reach this session's share. While it cannot join,
        it takes all shards that have no consumer. If the queue is paused or unsubscribed, it only leaves the members
        queue. Raises BrokerError."""
        if not self._main.should_consume:
            if self._membership is not None:
                await self._membership.close()
            return
        if self.must_join:
            await self._join(connection)
        sessions = 1
        if not self.unresponsive:
            _, sessions = await self._owner.link.count(connection, topology.members(self._main.queue))
        if sessions != self._session_count:
            self._session_count = sessions
            self._vacancies = self._surplus = 0
        share = math.ceil(len(self.shards) / max(1, sessions)) + self._surplus
        for shard in self.shards:
            await shard.check_predecessors(connection)
        own_shards = [shard for shard in self.shards if shard.wanted is not None]
        quiet_shards = [shard for shard in own_shards if not shard.received and not shard.in_hand]
        for shard in own_shards:
            shard.received = False
        if len(own_shards) > share:
            for shard in sorted(own_shards, key=lambda shard: shard.in_hand)[: len(own_shards) - share]:
                shard.give_up()
        elif len(own_shards) < share:
            for _ in range(share - len(own_shards)):
                if (vacant_shard := await self._find_vacant(connection)) is None:
                    break
                self._take(vacant_shard)
        else:
            self._fill_vacancy(await self._find_vacant(connection), quiet_shards)

    def _fill_vacancy(self, shard: Shard | None, quiet_shards: list[Shard]) -> None:
        """Takes a vacant shard although this session has its share, unless another session may yet do that."""
        self._vacancies = 0 if shard is None else self._vacancies + 1
        if shard is not None and self._vacancies > MAX_VACANCIES:
            # Some of the sessions take no shards. RabbitMQ counts those of a lost node, for example.
            self._surplus += 1
            self._take(shard)
        elif shard is not None and quiet_shards:
            # Another shard may have two consumers, and this session may be the inactive one.
            self._take(shard)
            random.choice(quiet_shards).give_up()

    def accept(self, shard: Shard) -> None:
        """Takes a shard that another session offers. If several sessions accept it, all but one give it up again."""
        if shard.idle and self._main.should_consume:
            shard.is_offered = True
            self._take(shard)

    async def transfer(self, startable: Sequence[Delivery], running: Sequence[Delivery], busy_slots: int) -> None:
        """Moves shards with ``startable`` events to a session that has more room for them. Raises BrokerError and
        SettingsError."""
        if self._session_count < 2:
            return
        connection = await self._owner.link.republisher.connection()
        room = await transfers.find_room(connection, self._main.queue, self._session_count)
        if room is None or room.share_id == self.id:
            return
        tags = [delivery.tag for delivery in running]
        # A shard cannot be offered while one of its urgent events runs.
        movable = {shard.queue: shard for shard in self.shards if shard.should_consume and not shard.is_urgent(tags)}
        startable_counts = _count_by_shard(delivery for delivery in startable if _shard_of(delivery) in movable)
        names = transfers.choose_shards(startable_counts, _count_by_shard(running), busy_slots, room.slots)
        if names and await transfers.send(connection, transfers.Transfer(self._main.queue, room.share_id, names)):
            self._surplus -= len(names)
            for name in names:
                movable[name].give_up()

    def accept_transfer(self, names: list[str]) -> bool:
        """Adds these shards to this session's share, and returns whether it could."""
        shards = [shard for shard in self.shards if shard.queue in names]
        if not self._main.should_consume or not all(shard.idle for shard in shards):
            return False
        self._surplus += len(shards)
        for shard in shards:
            self.accept(shard)
        return True

    def receive(self, shard: Shard, offer: Offer) -> bool:
        """Handles an offer of the shard, and returns whether its sender has counted this session as a reader."""
        shard.predecessors.update(offer, asyncio.get_running_loop().time())
        if offer.is_vacant:
            self.accept(shard)
        return self.joined

    async def _find_vacant(self, connection: AMQPConnection) -> Shard | None:
        """Returns a shard without a consumer, if a sample has one. RabbitMQ does not count standby consumers."""
        others = [shard for shard in self.shards if shard.idle]
        for shard in random.sample(others, min(len(others), MAX_SHARDS_CHECKED)):
            _, consumers = await self._owner.link.count(connection, shard.queue)
            if not consumers and self._main.wanted is not None:
                return shard
        return None

    def _take(self, shard: Shard) -> None:
        shard.pause.is_paused = self._main.pause.is_paused
        shard.wanted = self._prefetch
        self._owner.realign(shard)

    async def _take_up_backlog(self, connection: AMQPConnection) -> None:
        """Takes the shards whose events wait while no session has joined, as after a restart. They need not wait
        until all shards are declared again."""
        with suppress(NotPermitted):
            members = await connection.counts(topology.members(self._main.queue))
            if members is None:
                return
            _, sessions = members
            if sessions:
                return
            async with await connection.channel() as channel:
                for shard in self.shards:
                    if (counts := await channel.counts(shard.queue)) is None:
                        return
                    ready, consumers = counts
                    if ready and not consumers and shard.idle and self._main.wanted is not None:
                        self._take(shard)

    async def _join(self, connection: AMQPConnection) -> None:
        members = topology.members(self._main.queue)
        self._session_count = 0  # The others have seen the number change, and have reset their shares.
        async with self.declaring:
            await self._take_up_backlog(connection)
            self.gets_delayed = await topology.declare_shards(connection, self._main.queue)
        self.declared.set()
        self._owner.link.tell_workers(absences.InUse([members]))
        self._membership = await connection.channel()
        try:
            await self._membership.call("basic_consume", queue=members, consumer_tag=self._owner.link.name)
        except BrokerError as error:
            self.unresponsive = may_lack_leader(error, connection)
            raise


class ConsumedQueue(Struct):
    """A queue that a session has subscribed to, with its latest ``rules``. It has a ``share`` if it has shards."""

    main: RabbitMQSubscription
    rules: KeyRules
    share: ShardShare | None = None

    @property
    def shards(self) -> list[Shard]:
        return [] if self.share is None else self.share.shards

    @property
    def parts(self) -> list[RabbitMQSubscription]:
        return [self.main, *self.shards]


def _count_by_shard(deliveries: Iterable[Delivery]) -> Counter[str]:
    return Counter(map(_shard_of, deliveries))


def _shard_of(delivery: Delivery) -> str:
    return str(delivery.tag.subscription.queue)
