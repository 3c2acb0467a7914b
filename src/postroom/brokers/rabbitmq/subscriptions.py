"""All subscriptions of a session: it starts them, finds their shards and pauses, and restores those that fail."""

import asyncio
from contextlib import nullcontext
from functools import partial
from typing import Any, Final

from postroom.base.policy.key_rules import KeyRules, Throttle
from postroom.base.wire.reserved_names import ALL_QUEUES
from postroom.brokers.session import KeyDemand, Listener
from postroom.errors import BrokerError, SettingsError

from . import absences, notices, topology
from .ack_timeout import TIMEOUT_ADVICE
from .amqp.connection import AMQPConnection, Channel, RequestTimeout
from .arrivals import Arrivals
from .connecting import log
from .declaring import DeclarationConflict
from .notes import Notes
from .session_link import POLL_INTERVAL, SessionLink
from .shards import (
    LEFTOVER_PREFETCH,
    SHARD_PREFETCH,
    ConsumedQueue,
    Shard,
    ShardShare,
    choose_prefetch,
    needs_shards,
)
from .subscription import RabbitMQSubscription

MAX_PREFETCH: Final = 65_535  # the highest that AMQP allows
MAX_SUBSCRIBING: Final = 8  # queues that are declared and subscribed to at the same time
MAX_SUBSCRIBING_KEYED: Final = 32  # the same for queues with keys and their shards
NO_RULES: Final = KeyRules()


class Subscriptions:
    """Keeps each of the ``queues`` subscribed as the listener wants, unless it is paused. ``by_name`` has the
    subscriptions to main queues and shards, by their names in RabbitMQ."""

    def __init__(
        self,
        link: SessionLink,
        listener: Listener,
        queues: dict[str, ConsumedQueue],
        arrivals: Arrivals,
        notes: Notes,
    ) -> None:
        self.link = link
        self.listener = listener
        self.arrivals = arrivals
        self.notes = notes
        self.queues = queues
        self.by_name: dict[str, RabbitMQSubscription] = {}
        self.has_had_outage = False  # and the listener has not forwarded its outboxes since
        self._forwarding = asyncio.Lock()
        self._subscribing = asyncio.Semaphore(MAX_SUBSCRIBING)
        self._subscribing_keyed = asyncio.Semaphore(MAX_SUBSCRIBING_KEYED)

    # What the listener wants

    def subscribe(self, queue: str, prefetch: int, keys: KeyDemand | None = None, beyond: int = 0) -> None:
        rules = NO_RULES if keys is None else keys.rules
        if queue not in self.queues:
            self.queues[queue] = ConsumedQueue(RabbitMQSubscription(queue, self), NO_RULES)
            self._add(self.queues[queue].main)
        subscription = self.queues[queue].main
        if rules != self.queues[queue].rules:
            self._apply_rules(self.queues[queue], rules, prefetch)
        limit = SHARD_PREFETCH if needs_shards(rules) else min(max(1, prefetch), MAX_PREFETCH)
        if subscription.wanted != limit or subscription.windows.demand.beyond != beyond:
            fresh = subscription.wanted is None
            subscription.windows.update(beyond=beyond)
            if fresh:
                subscription.pause.is_paused = None
            subscription.wanted = limit
            self.realign(subscription, fresh=fresh)

    def set_slots(self, queue: str, slots: int, *, is_estimate: bool) -> None:
        subscription = self.by_name[queue]
        demand = subscription.windows.demand
        if demand.slots != slots or demand.is_estimate != is_estimate:
            subscription.windows.update(slots=slots, is_estimate=is_estimate)
            self.realign(subscription)

    def _add(self, subscription: RabbitMQSubscription) -> None:
        subscription.position = len(self.by_name)
        self.by_name[subscription.queue] = subscription

    def unsubscribe(self, queue: str) -> None:
        subscription = self.by_name.get(queue)
        if subscription is not None and subscription.wanted is not None:
            subscription.pause.is_paused = False  # so that the next subscribe reports a pause again
            for part in self.queues[queue].parts:
                part.wanted = None
                self.realign(part)

    def resubscribe(self, queue: str) -> None:
        subscription = self.by_name[queue]
        channel = subscription.lose()
        if channel is not None:
            self.taken_back(subscription, channel, "it delivered nothing although jobs waited")

    def throttle_of(self, queue: str) -> Throttle | None:
        return self.queues[queue].rules.throttle

    # Subscribing

    def realign(self, subscription: RabbitMQSubscription, fresh: bool = False) -> None:
        self.link.background.start(self.align(subscription, fresh=fresh))

    async def align(self, subscription: RabbitMQSubscription, fresh: bool) -> None:
        """Applies ``subscription.wanted`` in RabbitMQ. With ``fresh``, also looks for a pause and for new parts. If
        the queue cannot be consumed, logs that, invalidates its deliveries, and tries again later."""
        connection = self.link.connection
        if connection is None or not connection.alive:
            if subscription.unresponsive:
                self._try_later(subscription)
            return  # the others are aligned after reconnecting
        if subscription.wanted is not None:
            await self.wait_for_outboxes(connection)
        if fresh and self._may_miss_shards(subscription.events_of):
            self.link.background.start(self._find_shards(subscription, connection))
        try:
            if subscription.unresponsive:
                await self.link.probe(subscription.unresponsive)
                subscription.unresponsive = ""
            # A subscription that works does not wait for those that begin.
            async with self._semaphore_for(subscription) if subscription.channel is None else nullcontext():
                if not connection.alive:
                    raise BrokerError(f"the connection to RabbitMQ is gone: {connection.lost.result()}")
                subscription_connection = await self.link.connection_for(subscription.position, connection)
                if fresh and subscription.is_main:
                    await self._ask_paused(subscription, subscription_connection)
                await subscription.align(subscription_connection)
        except (BrokerError, SettingsError) as error:
            if isinstance(error, DeclarationConflict):
                self.link.tell_workers(absences.Conflict(subscription.events_of))
            if isinstance(error, RequestTimeout):
                if subscription.channel is not None and subscription.channel.open:  # its deliveries stay valid
                    self.link.warn_once(f"the queue {subscription.queue!r} cannot be checked: {error}")
                    self._try_later(subscription)
                    return
                subscription.unresponsive = subscription.unresponsive or subscription.queue
            if not subscription.unresponsive and (not connection.alive or connection.closing):
                return
            # This queue alone cannot be consumed, perhaps for a while.
            self.link.warn_once(
                f"the queue {subscription.unresponsive or subscription.queue!r} cannot be read: {error}"
            )
            channel = subscription.lose()
            if channel is not None and channel.open:  # RabbitMQ would go on delivering to it
                self.taken_back(subscription, channel, str(error))
            else:
                self._try_later(subscription)

    async def wait_for_outboxes(self, connection: AMQPConnection) -> None:
        """After an outage, waits until the listener has forwarded its outboxes, or this connection is lost too. They
        may have the replacements and cancellations of events that have become due meanwhile."""
        async with self._forwarding:
            if self.has_had_outage and connection.alive:
                forwarding = self.link.background.start(self.listener.forward_outboxes())
                endings: list[asyncio.Future[Any]] = [forwarding, connection.lost]
                await asyncio.wait(endings, return_when=asyncio.FIRST_COMPLETED)
                forwarding.cancel()
                self.has_had_outage = not connection.alive

    def _semaphore_for(self, subscription: RabbitMQSubscription) -> asyncio.Semaphore:
        """Returns the semaphore that limits how many subscriptions start at once. Queues with keys have their own,
        because they start in three steps, and must not wait behind all other queues for each step."""
        return self._subscribing if self.queues[subscription.events_of].share is None else self._subscribing_keyed

    def _try_later(self, subscription: RabbitMQSubscription) -> None:
        """Subscribes again after a backoff, because an operator may be deleting or repairing the queue."""

        def again() -> None:
            if not self.link.is_closing:
                self.realign(subscription, fresh=True)

        subscription.retry.schedule(again)

    # Lost subscriptions

    def lose_all(self) -> None:
        """Aborts the extra connections, and invalidates all subscriptions and their deliveries, after the first
        connection has ended."""
        while self.link.extra_connections:
            self.link.extra_connections.pop().abort("the worker's first connection was lost")
        for subscription in self.by_name.values():
            subscription.lose()
            if not subscription.is_main:
                subscription.wanted = None

    def taken_back(self, subscription: RabbitMQSubscription, channel: Channel, why: str) -> None:
        """Handles a subscription that has ended although its connection works: logs ``why``, tells the listener,
        invalidates the deliveries of the queue and all its shards, and subscribes again."""
        queue = subscription.events_of
        if self.link.is_closing:
            return
        outlasted = "delivery acknowledgement" in why and "timed out" in why
        log.warning(
            "%s: RabbitMQ took the queue %r from this worker, by ending its subscription. The worker subscribes "
            "again automatically. Reason: %s%s",
            self.link.name,
            queue,
            why,
            TIMEOUT_ADVICE if outlasted else "",
        )
        self.listener.on_subscription_lost(queue, why, outlasted=outlasted)
        # The listener sees a queue and its shards as one queue, so the deliveries of all of them are invalid now.
        for other in self.queues[queue].parts:
            lost_channel = channel if other is subscription else other.lose()
            if lost_channel is not None:
                self.link.background.start(self._leave(other, lost_channel))
        for shard in self.queues[queue].shards:
            shard.wanted = None

    async def _leave(self, subscription: RabbitMQSubscription, channel: Channel) -> None:
        """Closes the channel of an ended subscription, logs if its queue was deleted, and subscribes again later."""
        try:
            await channel.close()
            for _ in range(5):
                if await channel.connection.counts(subscription.queue) is None:
                    log.warning(
                        "%s: the queue %r was deleted in RabbitMQ, with all its waiting jobs. The worker creates it "
                        "again, but you must enqueue those jobs again",
                        self.link.name,
                        subscription.queue,
                    )
                    break
                await asyncio.sleep(0.02)  # RabbitMQ 4 ends the subscription some milliseconds before the queue goes
        except BrokerError as error:
            self.link.warn_once(f"the queue {subscription.queue!r} cannot be looked up: {error}")
        self._try_later(subscription)

    # Shards

    def _apply_rules(self, queue: ConsumedQueue, rules: KeyRules, prefetch: int) -> None:
        """Sets the prefetch of the queue's shards. Only new rules change it, because a shard must be given up for
        that. A queue that loses its keys keeps its share, since publishers with other code may still fill it."""
        queue.rules = rules
        shard_prefetch = choose_prefetch(rules, prefetch)
        if queue.share is not None:
            queue.share.set_prefetch(shard_prefetch)
        elif needs_shards(rules):
            self._start_share(queue.main, shard_prefetch)

    def on_use(self, name: str) -> None:
        """Looks for shards if another process has begun to use this RabbitMQ queue, and that suggests any."""
        queue = absences.owner(name)
        if name == topology.members(queue) and self._may_miss_shards(queue):
            self.realign(self.by_name[queue], fresh=True)

    def _may_miss_shards(self, queue: str) -> bool:
        """Returns whether this session consumes the queue without knowing of any shards."""
        return queue in self.queues and self.queues[queue].main.wanted is not None and not self.queues[queue].shards

    async def _find_shards(self, main: RabbitMQSubscription, connection: AMQPConnection) -> None:
        """Consumes the shards of a queue without keys, if an earlier or later release of the application has created
        them. After an error, the next poll or reconnection looks again."""
        try:
            async with self._subscribing:
                has_shards = await self.link.may_use(connection, topology.members(main.queue))
        except BrokerError as error:
            if connection.alive:
                self.link.warn_once(
                    f"the jobs of {main.queue!r} that have a key may be delayed, because their RabbitMQ queues "
                    f"cannot be looked up: {error}"
                )
            return
        if has_shards and self.queues[main.queue].share is None:
            self._start_share(main, LEFTOVER_PREFETCH)

    def _start_share(self, main: RabbitMQSubscription, shard_prefetch: int) -> None:
        queue = main.queue
        shards = [Shard(name, queue, self) for name in topology.shards(queue)]
        for shard in shards:
            self._add(shard)
        share = self.queues[queue].share = ShardShare(main, shards, shard_prefetch, self)
        self.link.background.start(share.keep(self._subscribing_keyed))

    # Pauses

    async def poll_pauses(self) -> None:
        while True:
            await asyncio.sleep(POLL_INTERVAL)
            for subscription in list(self.by_name.values()):
                if subscription.wanted is not None and subscription.is_main:
                    await self.align(subscription, fresh=True)

    async def _ask_paused(self, subscription: RabbitMQSubscription, connection: AMQPConnection) -> None:
        queue = self.queues[subscription.queue]
        pause = subscription.pause
        async with pause.asking:
            for part in queue.parts:
                part.look_for_urgent()
            was_paused = pause.is_paused
            are_all_paused = await self._has_marker(ALL_QUEUES, connection)
            pause.is_paused = are_all_paused or await self._has_marker(subscription.queue, connection)
            for shard in queue.shards:
                shard.pause.is_paused = pause.is_paused
                self.realign(shard)
            if pause.is_paused and not was_paused:
                await subscription.align(connection)
                pause.is_reported = True
                self.listener.on_pause(subscription.queue)
                if subscription.channel is None:  # A queue that is missing would look as if it had no worker.
                    await topology.declare_queue(connection, subscription.queue)
            elif pause.is_reported and not pause.is_paused:
                pause.is_reported = False
                self.listener.on_resume(subscription.queue)

    async def _has_marker(self, queue: str, connection: AMQPConnection) -> bool:
        marker = topology.marker(queue)
        is_paused = partial(notices.is_paused, connection, queue)
        paused = await self.link.absences.unless_missing(("exchange", marker), connection, is_paused)
        if paused is None:
            self.link.warn_once(f"this account may not read {marker!r}, so jobs run even during that pause")
        return bool(paused)
