"""What a session does with the events that its subscriptions receive."""

import asyncio
import time
from collections.abc import Coroutine, Mapping
from contextlib import suppress
from typing import Any, Final

from postroom.base.policy.verdict import cancellation_headers
from postroom.base.system.background_tasks import BackgroundTasks
from postroom.base.wire import headers as h
from postroom.base.wire.reserved_names import records_starts
from postroom.brokers.interface.publishing import ValueRefused
from postroom.brokers.session import Delivery, Listener

from . import messages, topology
from .cancelled_events import CancelledEvents
from .connecting import log
from .copies import FULL_QUEUE_DELAY, Copies
from .notes import Notes
from .session_link import SessionLink
from .shards import ConsumedQueue
from .subscription import acknowledge

SHARDS_TIMEOUT: Final = 5.0  # seconds that a copy waits for new shards before it is published anyway


class Arrivals:
    """Passes events to the listener, unless they are cancelled or must first be replaced by a copy."""

    def __init__(
        self, link: SessionLink, listener: Listener, queues: Mapping[str, ConsumedQueue], copies: Copies, notes: Notes
    ) -> None:
        self.cancelled = CancelledEvents(link.connect)
        self.copying = BackgroundTasks()  # the session waits for these before it closes
        self._link = link
        self._listener = listener
        self._queues = queues
        self._copies = copies
        self._notes = notes
        self._undelivered: set[asyncio.Task[object]] = set()  # tasks that hold events which the listener has not seen

    def arrived(self, deliveries: list[Delivery]) -> None:
        if deliveries and self.cancelled.known:
            deliveries = self._without_cancelled(deliveries)
        if deliveries and self._queues[deliveries[0].queue].rules.throttle is not None:
            # Events from other programs, or from accounts that may not bind the shards, arrive in the main queue.
            for delivery in deliveries:
                if delivery.tag.subscription.is_main:
                    self.move_into_shard(delivery)
            deliveries = [delivery for delivery in deliveries if not delivery.tag.subscription.is_main]
        if deliveries:
            self._listener.on_deliveries(deliveries)

    def withhold(self, work: Coroutine[Any, Any, None], tasks: BackgroundTasks | None = None) -> None:
        """Starts work that holds events which the listener has not seen, as one of the ``tasks``."""
        task = (tasks or self._link.background).start(work)
        self._undelivered.add(task)
        task.add_done_callback(self._undelivered.discard)

    @property
    def has_undelivered(self) -> bool:
        return bool(self._undelivered)

    async def wait_for_undelivered(self, timeout: float) -> None:
        if self._undelivered:
            await asyncio.wait(self._undelivered, timeout=timeout)

    def _without_cancelled(self, deliveries: list[Delivery]) -> list[Delivery]:
        """Deletes the events that were cancelled, and returns the others. A flow's step and a task of Celery are
        returned as events that have ended, because only their contents say who waits for them."""
        cancelled = []
        has_schemas = self._listener.has_schemas(deliveries[0].queue)
        for delivery in deliveries:
            message = delivery.message
            if h.BURYING in message.headers:
                continue
            if self.cancelled.is_discarded_item(delivery.queue, message):
                cancelled.append(delivery)
                continue
            if not self.cancelled.includes(delivery.queue, message, has_schemas=has_schemas):
                continue
            log.info("%s %s is deleted: it was cancelled while it waited", delivery.queue, message.id)
            if h.STEP in message.headers or records_starts(delivery.queue):
                message.headers = cancellation_headers(message.headers, time.time())
            else:
                cancelled.append(delivery)
        acknowledge(cancelled)
        deleted = set(map(id, cancelled))
        return [delivery for delivery in deliveries if id(delivery) not in deleted]

    def move_into_shard(self, delivery: Delivery) -> None:
        """Moves an event to the shard of its key. An event without a limit key gets an empty one."""
        self.withhold(self._into_shard(delivery))

    async def _into_shard(self, delivery: Delivery) -> None:
        share = self._queues[delivery.queue].share
        if share is not None and delivery.tag.subscription.is_main:
            with suppress(TimeoutError):
                async with asyncio.timeout(SHARDS_TIMEOUT):
                    await share.declared.wait()
        await self._notes.release_to_copy(delivery)
        headers = {h.LIMIT_KEY: "", **delivery.message.headers}
        try:
            await self._copies.replace(delivery, headers, topology.target(delivery.queue, headers), 0.0)
        except (ValueRefused, ValueError) as error:
            self._link.republisher.reject(delivery, error)

    def count_return(self, delivery: Delivery) -> None:
        """Replaces a redelivered event by a copy that counts as returned once: see ``adoption``."""
        if not self._link.is_closing:
            self.withhold(self._count_return(delivery), self.copying)

    async def _count_return(self, delivery: Delivery) -> None:
        headers = {**delivery.message.headers, messages.RETURNED: True}
        try:
            await self._copies.reschedule(delivery, headers, 0.0)
        except ValueRefused, ValueError:  # it runs uncounted, which is better than not at all
            if delivery.tag.subscription.holds(delivery.tag):
                self.arrived([delivery])

    def wait_again(self, delivery: Delivery, due: float, is_crowded_out: bool) -> None:
        """Returns an event that has arrived early to the delay queues: see ``due_times``."""
        if not self._link.is_closing and self._without_cancelled([delivery]):
            self.withhold(self._wait_again(delivery, due, is_crowded_out=is_crowded_out), self.copying)

    async def _wait_again(self, delivery: Delivery, due: float, is_crowded_out: bool) -> None:
        if is_crowded_out:  # its copy will push out another event, which must not become a busy loop
            await asyncio.sleep(FULL_QUEUE_DELAY)
        try:
            await self._copies.reschedule(delivery, delivery.message.headers, max(0.0, due - time.time()))
        except (ValueRefused, ValueError) as error:
            self._link.republisher.reject(delivery, error)
