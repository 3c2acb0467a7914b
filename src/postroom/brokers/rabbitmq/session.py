"""A consumer's session: a connection that is restored after every failure, and its subscriptions to queues.

Retries, burials and replies go out on a second connection: see ``republish``.
"""

import asyncio
import random
from collections.abc import Sequence
from typing import Final

import msgspec

from postroom.brokers.base import Cancel, Cancelling, Delivery, InHandLimit, Listener, Refused, Session
from postroom.errors import BrokerError, SettingsError
from postroom.wire import headers as h
from postroom.wire.message import Headers
from postroom.wire.reply import Reply

from . import notices, topology, unroutable
from .amqp.connection import Channel, Connection, NoAnswer, NotPermitted
from .background import Background
from .browse import Browser
from .cancelled import CancelledEvent, CancelledEvents
from .connecting import Connect, log, pauses
from .republish import Republisher
from .shards import TURN, WINDOW, Shard, Share
from .subscription import ADVICE, Subscription, Tag, in_hand_limit
from .suspects import SuspectNotes

POLL: Final = 60.0  # seconds between questions about pauses: a notice can be lost
OLD_WINDOW: Final = 8  # events from each shard that a queue without keys still has
WHILE_FULL: Final = 1.0  # seconds by which a copy is delayed if its queue is full
COUNT_TIMEOUT: Final = 60.0  # longer than for other requests: a count is no reason to give up the connection


class RabbitMQSession(Session):
    """See ``brokers.base.Session``. ``connect`` makes a connection for the role it is given."""

    def __init__(self, loop: asyncio.AbstractEventLoop, listener: Listener, name: str, connect: Connect) -> None:
        self._loop = loop
        self.listener = listener
        self.name = name
        self._connect = connect
        self._republisher = Republisher(lambda: connect(f"{name} retries"), self._warn_once)
        # After a bug in one of its tasks this session may take nothing more, so the consumer ends the process.
        self._background = Background(loop)
        self._connection: Connection | None = None
        self._further: list[Connection] = []  # for queues that find no room on the first
        self._connecting = asyncio.Lock()
        self._counting: Channel | None = None
        self._untold: dict[str, float] = {}  # queues that we may not count, and when we ask again
        self._subscriptions: dict[str, Subscription] = {}  # by the queue's name in RabbitMQ
        self._shares: dict[str, Share] = {}  # of queues whose events have keys
        self._limited: set[str] = set()
        self._ordered: set[str] = set()
        self._notes = SuspectNotes(connect)
        self._cancelled = CancelledEvents(connect)
        self._closing = False
        self._said: set[str] = set()  # what has been logged since the last good connection

    # The connection

    async def open(self) -> None:
        """As ``Session.open``."""
        waits = pauses()
        while self._connection is None:
            try:
                self._connection = await self._prepared()
            except BrokerError as error:
                if error.permanent:
                    raise BrokerError(f"{self.name}: {error}") from error
                self._warn_once(str(error))
                await asyncio.sleep(next(waits))
        self._background.start(self._keep())
        self._background.start(self._poll_pauses())
        self._background.start(unroutable.free(self._connection, self._connect))
        self._background.start(
            unroutable.bring_back(self._connect, lambda: self._connection, lambda: self._subscriptions)
        )
        for subscription in self._subscriptions.values():
            self.realign(subscription, fresh=True)

    async def _prepared(self) -> Connection:
        """A connection on which the exchanges exist and pauses are noticed. There is none until we know which events
        were cancelled while they waited."""
        connection = await self._connect(self.name)
        try:
            await topology.declare_exchanges(connection)
            await notices.listen(connection, self._heard)
            try:
                await self._cancelled.read()
            except NotPermitted as error:
                self._warn_once(f"events that were cancelled while they waited may run: {error}")
        except BaseException:
            connection.abort("the connection could not be prepared")
            raise
        return connection

    async def _keep(self) -> None:
        while not self._closing:
            assert self._connection is not None
            why = await asyncio.shield(self._connection.lost)
            log.warning("%s: the connection to RabbitMQ was lost: %s", self.name, why)
            self._lose_all()
            self.listener.lost(why)
            await self._reconnect()
            # A queue that did not answer the last time is tried apart.
            sound = [subscription for subscription in self._subscriptions.values() if not subscription.doubtful]
            await asyncio.gather(*(self._align(subscription, fresh=True) for subscription in sound))
            if self._connection.alive:
                log.info("%s: connected to RabbitMQ again", self.name)
                self._said.clear()
                self.listener.regained()

    async def _reconnect(self) -> None:
        for seconds in pauses():
            await asyncio.sleep(seconds)
            try:
                self._connection = await self._prepared()
            except (BrokerError, SettingsError) as error:
                self._warn_once(str(error))
            else:
                return

    def _lose_all(self) -> None:
        """The connection is gone, and all that was delivered is void."""
        for further in self._further:
            further.abort("the consumer's first connection was lost")
        self._further.clear()
        for subscription in self._subscriptions.values():
            subscription.lose()
            if isinstance(subscription, Shard):
                subscription.wanted = None

    def _warn_once(self, sentence: str) -> None:
        if sentence not in self._said:
            self._said.add(sentence)
            log.warning("%s: %s; trying again until it succeeds", self.name, sentence)

    @property
    def in_hand_limit(self) -> InHandLimit | None:
        """As ``Session.in_hand_limit``."""
        return None if self._connection is None else in_hand_limit(self._connection.version)

    async def close(self) -> None:
        """As ``Session.close``."""
        self._closing = True
        self._background.cancel()
        if self._connection is not None and self._connection.alive:
            closing = [self._loop.create_task(each.close()) for each in self._subscriptions.values()]
            if closing:
                await asyncio.wait(closing, timeout=2)
            await asyncio.gather(*(each.close() for each in (self._connection, *self._further)))
        await self._republisher.close()
        self._lose_all()

    # Deliveries, and what becomes of them

    def arrived(self, deliveries: list[Delivery]) -> None:
        if self._cancelled.known:
            deliveries = self._without_cancelled(deliveries)
        if deliveries and deliveries[0].queue in self._limited:
            # Those of other programs, and of accounts that may not bind the shards, come through the queue itself.
            for delivery in deliveries:
                if not isinstance(delivery.tag.subscription, Shard):
                    self.move_into_shard(delivery)
            deliveries = [each for each in deliveries if isinstance(each.tag.subscription, Shard)]
        if suspects := [each for each in deliveries if each.returns and self._needs_note(each)]:
            self._background.start(self._deliver_with_notes(suspects))
            deliveries = [each for each in deliveries if each not in suspects]
        if deliveries:
            self.listener.delivered(deliveries)

    def _needs_note(self, delivery: Delivery) -> bool:
        return h.marked(delivery.message.headers) and not self._keeps_place(delivery)

    def _keeps_place(self, delivery: Delivery) -> bool:
        return delivery.queue in self._ordered and h.KEY in delivery.message.headers

    async def _deliver_with_notes(self, suspects: list[Delivery]) -> None:
        """Delivers marked events that have come back. Those that had begun to run alone get the header that says
        so."""
        for delivery in await self._notes.started(suspects):
            delivery.message.headers[h.SUSPECT] = delivery.returns
        if held := self._without_cancelled([each for each in suspects if each.tag.subscription.holds(each.tag)]):
            self.listener.delivered(held)

    async def note(self, delivery: Delivery, headers: Headers) -> bool:
        """As ``Session.note``, but only for the start of a suspect without a key: see ``suspects``."""
        if self._keeps_place(delivery) or not h.number(headers, h.SUSPECT):
            return False
        return delivery.tag.subscription.holds(delivery.tag) and await self._notes.write(delivery)

    def _without_cancelled(self, deliveries: list[Delivery]) -> list[Delivery]:
        """Deletes the events that were cancelled, and returns the others."""
        gone = [each for each in deliveries if CancelledEvent(each.queue, each.message.id) in self._cancelled.known]
        for delivery in gone:
            log.info("%s %s is deleted: it was cancelled while it waited", delivery.queue, delivery.message.id)
        self.ack(gone)
        return [each for each in deliveries if each not in gone] if gone else deliveries

    def move_into_shard(self, delivery: Delivery) -> None:
        """Moves an event of a limited queue to the shard of its key. Those of other programs get an empty key."""
        self._background.start(self._into_shard(delivery))

    async def _into_shard(self, delivery: Delivery) -> None:
        headers = {h.LIMIT_KEY: "", **delivery.message.headers}
        try:
            await self._replace(delivery, headers, topology.place(delivery.queue, headers), 0.0)
        except (Refused, ValueError) as error:
            self._republisher.reject(delivery, error)

    def ack(self, deliveries: Sequence[Delivery]) -> None:
        """As ``Session.ack``."""
        for subscription, tags in _by_subscription(deliveries).items():
            subscription.finish(tags)

    def give_back(self, deliveries: Sequence[Delivery]) -> None:
        """As ``Session.give_back``."""
        in_order = sorted(deliveries, key=lambda delivery: delivery.tag.number)
        for subscription, tags in _by_subscription(in_order).items():
            if subscription.aligned:
                subscription.give_back(tags)
            else:
                self._background.start(subscription.give_back_when_aligned(tags))

    async def reschedule(self, delivery: Delivery, headers: Headers, delay: float) -> bool:
        """As ``Session.reschedule``; see ``Republisher.replace``. Raises Refused if the delay queues are full."""
        return await self._replace(delivery, headers, self._place(delivery, headers), delay)

    def _place(self, delivery: Delivery, headers: Headers) -> str:
        """The queue in RabbitMQ for a copy of this event. The delay queues can reach it."""
        share = self._shares.get(delivery.queue)
        sharded = share is not None and share.gets_delayed
        place = topology.place(delivery.queue, headers) if sharded else delivery.queue
        its = delivery.tag.subscription
        return topology.urgent(place) if h.urgent(headers) and its.has_urgent and its.queue == place else place

    async def _replace(self, delivery: Delivery, headers: Headers, place: str, delay: float) -> bool:
        try:
            return await self._republisher.replace(delivery, headers, place, delay)
        except Refused:
            if delay > 0:
                raise
        # The queue is full, and only its consumers can make room. So the copy must not wait for that in their hands.
        return await self._republisher.replace(delivery, headers, self._place(delivery, headers), WHILE_FULL)

    async def bury(self, delivery: Delivery, headers: Headers) -> bool:
        """As ``Session.bury``; long texts in ``headers`` are cut to fit. If the queue of dead letters is full,
        RabbitMQ keeps the event, without these headers, until there is room."""
        try:
            return await self._republisher.replace(delivery, headers, topology.dead(delivery.queue))
        except Refused as error:
            return self._republisher.reject(delivery, error)

    async def reply(self, delivery: Delivery, reply: Reply) -> None:
        """As ``Session.reply``."""
        headers, request = delivery.message.headers, delivery.message.id
        correlation = h.text(headers, h.CORRELATION) or request
        to = f"the request {request} of {delivery.queue}"
        await self._republisher.reply(h.text(headers, h.REPLY_TO), correlation, reply, to)

    # Subscriptions

    def subscribe(
        self, queue: str, prefetch: int, ordered: bool = False, limited: bool = False, beyond: int = 0
    ) -> None:
        """As ``Session.subscribe``."""
        if limited:
            self._limited.add(queue)
        if ordered:
            self._ordered.add(queue)
        subscription = self._subscriptions.get(queue)
        fresh_queue = subscription is None
        if subscription is None:
            subscription = Subscription(queue, self)
            self._subscriptions[queue] = subscription
        if (ordered or limited) and queue not in self._shares:
            # It stays so, because a shard that takes fewer has to be given up first.
            window = WINDOW if ordered else min(prefetch, WINDOW)
            self._background.start(self._keep_share(subscription, self._new_share(subscription, window)))
        elif fresh_queue:
            self._background.start(self._keep_share(subscription, None))
        limit = WINDOW if ordered or limited else min(max(1, prefetch), 65_535)
        if subscription.wanted != limit or subscription.beyond != beyond:
            fresh = subscription.wanted is None
            subscription.beyond = beyond
            if fresh:
                subscription.paused = None
            subscription.wanted = limit
            self.realign(subscription, fresh)

    def unsubscribe(self, queue: str) -> None:
        """As ``Session.unsubscribe``."""
        subscription = self._subscriptions.get(queue)
        if subscription is not None and subscription.wanted is not None:
            subscription.paused = False  # and if it is paused when it is wanted again, the listener hears that again
            for each in (subscription, *self._shards(queue)):
                each.wanted = None
                self.realign(each)

    def resubscribe(self, queue: str) -> None:
        """As ``Session.resubscribe``: on a new channel."""
        subscription = self._subscriptions[queue]
        channel = subscription.lose()
        if channel is not None:
            self.taken_back(subscription, channel, "it delivered nothing although events waited")

    def realign(self, subscription: Subscription, fresh: bool = False) -> None:
        self._background.start(self._align(subscription, fresh))

    async def _align(self, subscription: Subscription, fresh: bool) -> None:
        """Subscribes as ``wanted`` says; ``fresh``: asks first whether the queue is paused."""
        connection = self._connection
        if connection is None or not connection.alive:
            if subscription.doubtful:
                self._try_later(subscription)
            return  # _keep does it for all others when there is one
        try:
            if subscription.doubtful:
                # RabbitMQ closes a connection, a minute later, over a queue that has no leader to subscribe at.
                async with await self._connect(f"{self.name} probe") as probe:
                    await Browser.on(probe, subscription.queue, 1)  # what it is handed out comes back
                subscription.doubtful = False
            subscription_connection = await self._connection_of(subscription, connection)
            if fresh and not isinstance(subscription, Shard):
                await self._ask_paused(subscription, subscription_connection)
            await subscription.align(subscription_connection)
        except (BrokerError, SettingsError) as error:
            subscription.doubtful = subscription.doubtful or isinstance(error, NoAnswer)
            if not subscription.doubtful and (not connection.alive or connection.closing):
                return
            # This queue alone cannot be consumed, perhaps for a while.
            self._warn_once(f"the queue {subscription.queue!r} cannot be consumed: {error}")
            channel = subscription.lose()
            if channel is not None and channel.open:  # RabbitMQ would go on delivering to it
                self.taken_back(subscription, channel, str(error))
            else:
                self._try_later(subscription)

    async def _connection_of(self, subscription: Subscription, connection: Connection) -> Connection:
        """Each queue takes a channel, and the broker may allow few on a connection: half of them are for queues. The
        others get further connections, which live and die with the first."""
        place = list(self._subscriptions).index(subscription.queue) // max(1, connection.max_channels // 2)
        if place == 0:
            return connection
        async with self._connecting:
            while len(self._further) < place:
                further = await self._connect(f"{self.name} {len(self._further) + 2}")
                further.lost.add_done_callback(self._on_further_lost)
                self._further.append(further)
        return self._further[place - 1]

    def _on_further_lost(self, lost: "asyncio.Future[str]") -> None:
        if self._connection is not None:
            self._connection.abort(lost.result())

    def _try_later(self, subscription: Subscription) -> None:
        """Soon: somebody may be deleting the queue, or repairing it."""

        def again() -> None:
            subscription.attempt = None
            if not self._closing:
                self.realign(subscription, fresh=True)

        if subscription.attempt is None:
            subscription.attempt = self._loop.call_later(subscription.pause(), again)

    def taken_back(self, subscription: Subscription, channel: Channel, why: str) -> None:
        """The broker ended the subscription to this queue, or its channel; the connection lives."""
        queue = subscription.events_of
        if self._closing:
            return
        outlasted = "delivery acknowledgement" in why and "timed out" in why
        log.warning(
            "%s: RabbitMQ took the queue %r from this consumer, which subscribes again: %s%s",
            self.name,
            queue,
            why,
            ADVICE if outlasted else "",
        )
        self.listener.voided(queue, why, outlasted)
        # To the listener a queue and its shards are one, and all that it had of them is void now.
        for other in [each for each in self._subscriptions.values() if each.events_of == queue]:
            left = channel if other is subscription else other.lose()
            if left is not None:
                self._background.start(self._leave(other, left))
        for shard in self._shards(queue):
            shard.wanted = None

    async def _leave(self, subscription: Subscription, channel: Channel) -> None:
        """Closes the channel of an ended subscription, and reports if the queue itself is gone."""
        try:
            await channel.close()
            for _ in range(5):
                if await channel.connection.counts(subscription.queue) is None:
                    log.warning(
                        "%s: the queue %r was deleted, with all that waited in it; it is declared again",
                        self.name,
                        subscription.queue,
                    )
                    break
                await asyncio.sleep(0.02)  # RabbitMQ 4 ends the subscription some milliseconds before the queue goes
        except BrokerError as error:
            self._warn_once(f"the queue {subscription.queue!r} cannot be looked for: {error}")
        self._try_later(subscription)

    # Queues whose events have keys

    def _new_share(self, inlet: Subscription, window: int) -> Share:
        queue = inlet.queue
        shards = [Shard(name, queue, self) for name in topology.shards(queue)]
        self._subscriptions.update((shard.queue, shard) for shard in shards)
        share = self._shares[queue] = Share(inlet, shards, window, self)
        return share

    async def _keep_share(self, inlet: Subscription, share: Share | None) -> None:
        """Without ``share`` the queue has no keys. If it had ``order_by`` or limits before, takes the events from its
        shards too."""
        while True:
            connection = self._connection
            if connection is not None and connection.alive and not connection.closing:
                try:
                    if share is None:
                        had_keys = await topology.may_use(connection, topology.members(inlet.queue))
                        if not had_keys or inlet.queue in self._shares:
                            return
                        share = self._new_share(inlet, OLD_WINDOW)
                    await share.look(connection)
                except BrokerError as error:
                    self._warn_once(f"the shards of {inlet.queue!r} cannot be shared out: {error}")
            soon = share is not None and not share.joined
            await asyncio.sleep(0.1 if soon else random.uniform(0.5 * TURN, 1.5 * TURN))

    def _shards(self, queue: str) -> list[Shard]:
        return self._shares[queue].shards if queue in self._shares else []

    # Pauses, and questions

    def _heard(self, notice: notices.Notice, address: str) -> None:
        """Somebody has paused or resumed a queue, or asks the consumers of some queues."""
        if isinstance(notice, str):
            if notice in self._subscriptions:
                self.realign(self._subscriptions[notice], fresh=True)
            return
        if self._subscriptions.keys().isdisjoint(notice if isinstance(notice, list) else [notice.queue]):
            return
        if isinstance(notice, Cancel) and notice.how == notices.WHEN_IT_ARRIVES:
            self._cancelled.add(CancelledEvent(notice.queue, notice.event))
            notice = Cancel(notice.queue, notice.event, Cancelling.UNSTARTED)  # it may have arrived by now
        answer = self.listener.asked(notice)
        if address:
            reply = Reply({}, msgspec.json.encode(answer))
            self._background.start(self._republisher.reply(address, "", reply, "a question to consumers"))

    async def _poll_pauses(self) -> None:
        while True:
            await asyncio.sleep(POLL)
            for subscription in list(self._subscriptions.values()):
                if subscription.wanted is not None and not isinstance(subscription, Shard):
                    await self._align(subscription, fresh=True)

    async def _ask_paused(self, subscription: Subscription, connection: Connection) -> None:
        async with subscription.asking:
            for each in (subscription, *self._shards(subscription.queue)):
                each.look_for_urgent()
            before = subscription.paused
            paused = await notices.is_paused(connection, subscription.queue)
            if paused is None:
                marker = topology.marker(subscription.queue)
                self._warn_once(
                    f"this account may not read {marker!r}, so its queue is consumed also while it is paused"
                )
            subscription.paused = paused or False
            for shard in self._shards(subscription.queue):
                shard.paused = subscription.paused
                self.realign(shard)
            if subscription.paused and not before:
                await subscription.align(connection)
                subscription.told_paused = True
                self.listener.paused(subscription.queue)
            elif subscription.told_paused and not subscription.paused:
                subscription.told_paused = False
                self.listener.resumed(subscription.queue)

    async def owed(self, queue: str) -> int:
        """As ``Session.owed``."""
        connection = self._connection
        subscriptions = [each for each in self._subscriptions.values() if each.events_of == queue]
        owed = 0
        if connection is not None and connection.alive:
            for subscription in subscriptions:
                if subscription.free:
                    ready, _ = await self.count(connection, subscription.queue)
                    owed += ready if subscription.free else 0
        return owed

    async def shared(self, queue: str) -> bool:
        """As ``Session.shared``."""
        connection = self._connection
        return connection is not None and connection.alive and (await self.count(connection, queue))[1] > 1

    async def count(self, connection: Connection, queue: str) -> tuple[int, int]:
        """The ready events of a queue and its consumers; none where the queue is missing, and where RabbitMQ does not
        tell this account: see ``Thing.exists``."""
        if self._loop.time() < self._untold.get(queue, 0.0):
            return 0, 0
        if self._counting is None or self._counting.connection is not connection or not self._counting.open:
            self._counting = await connection.channel(COUNT_TIMEOUT)
        try:
            found = await self._counting.find("queue", queue)
        except NotPermitted:
            self._untold[queue] = self._loop.time() + POLL
            return 0, 0
        return (0, 0) if found is None else (found.message_count, found.consumer_count)


def _by_subscription(deliveries: Sequence[Delivery]) -> dict[Subscription, list[Tag]]:
    grouped: dict[Subscription, list[Tag]] = {}
    for delivery in deliveries:
        grouped.setdefault(delivery.tag.subscription, []).append(delivery.tag)
    return grouped
