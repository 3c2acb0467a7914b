"""Replaces a session's events by copies: retries, dead letters, and events that move to another RabbitMQ queue."""

from collections.abc import Mapping
from functools import partial
from typing import Final

from postroom.base.wire import headers as h
from postroom.base.wire.message import Headers
from postroom.brokers.interface.publishing import ValueRefused
from postroom.brokers.session import Delivery

from . import topology
from .dropped_letters import DroppedLetters
from .session_link import SessionLink
from .shards import ConsumedQueue

FULL_QUEUE_DELAY: Final = 1.0  # seconds by which a copy is delayed if its queue is full


class Copies:
    """Chooses the RabbitMQ queue for each copy, and has the ``Republisher`` publish it."""

    def __init__(self, link: SessionLink, queues: Mapping[str, ConsumedQueue]) -> None:
        self._link = link
        self._queues = queues
        self._dropped = DroppedLetters(lambda: link.connection)

    async def reschedule(self, delivery: Delivery, headers: Headers, delay: float) -> bool:
        """Replaces the event by a copy with these headers, due in ``delay`` seconds. Returns False if the delivery
        became invalid first. If the queue is full, the copy is delayed briefly. Raises Refused if the delay queues
        are full."""
        return await self.replace(delivery, headers, await self._target(delivery, headers), delay)

    async def put_back(self, delivery: Delivery, headers: Headers) -> bool:
        """Replaces the event by a copy, because the note of its start cannot be withdrawn. The copy goes to the
        urgent queue, unless other programs may consume the main queue alone."""
        source = delivery.tag.subscription
        goes_first = source.form is None and await source.ensure_urgent(self._link.republisher.connection)
        target = await self._target(delivery, headers, goes_first=goes_first)
        return await self.replace(delivery, headers, target, 0.0)

    async def _target(self, delivery: Delivery, headers: Headers, *, goes_first: bool = False) -> str:
        """Returns the RabbitMQ queue for a copy of this event: its main queue or shard, or the urgent queue of
        either. It is always one that the delay queues can route to."""
        share = self._queues[delivery.queue].share
        sharded = False
        if share is not None:
            async with share.declaring:
                sharded = share.gets_delayed
        target = topology.target(delivery.queue, headers) if sharded else delivery.queue
        source = delivery.tag.subscription
        is_urgent = goes_first or (h.urgent(headers) and source.windows.demand.has_urgent)
        return topology.urgent(target) if is_urgent and source.queue == target else target

    async def replace(self, delivery: Delivery, headers: Headers, target: str, delay: float) -> bool:
        try:
            return await self._link.republisher.replace(delivery, headers, target, delay)
        except ValueRefused:
            if delay > 0:
                raise
        # The queue is full, and only its consumers can make room. So the copy waits in a delay queue, not in hand.
        return await self._link.republisher.replace(
            delivery, headers, await self._target(delivery, headers), FULL_QUEUE_DELAY
        )

    async def bury(self, delivery: Delivery, headers: Headers) -> bool:
        """Replaces the event by a dead letter with these headers, whose long texts are truncated to fit, and returns
        whether it did. If the dead-letter queue is full, rejects the event instead: RabbitMQ then keeps it, without
        these headers, until there is room."""
        replace = partial(self._link.republisher.replace, delivery, headers, topology.dead(delivery.queue))
        try:
            return await self._dropped.watch(delivery.queue, replace)
        except ValueRefused as error:
            return self._link.republisher.reject(delivery, error)
