"""Browses the events that wait in a RabbitMQ queue. RabbitMQ has no cursor for this, so a consumer receives the
events, and closing its channel requeues the unacknowledged ones in order."""

import asyncio
import time
from collections.abc import Awaitable, Callable, Collection, Coroutine, Sequence
from contextlib import suppress
from datetime import datetime
from typing import Any, Final

from msgspec import Struct

from postroom.base.wire.message import Message
from postroom.brokers.interface.dead_letters import DEAD_SUFFIX, SweepAction
from postroom.errors import BrokerError

from . import due_times, messages, readers
from .amqp.connection import AMQPConnection, Channel, ChannelClosed
from .amqp.frames import Delivered
from .declaring import LOCK_RETRY_INTERVAL, take_lock

PREFETCH: Final = 2_000
PAGE_SIZE: Final = 500  # events that are judged at once
IDLE_TIMEOUT: Final = 1.0  # seconds without an event after which a reader asks whether there are more
STALL_TIMEOUT: Final = 15.0  # seconds without an event, although there are more, after which a visit fails
COPIES_AT_ONCE: Final = 10
"""A channel with 32 pending commands for a quorum queue buffers further acknowledgements, and loses them when it is
closed, which would leave both an event and its copy. The confirmation of each group of copies shows that the queue
has the acknowledgements of the group before."""
REQUEUE_TIMEOUT: Final = 2.0  # seconds to wait until RabbitMQ has requeued the events that were browsed
REQUEUE_INTERVAL: Final = 0.005
CONFIRM_TIMEOUT: Final = 30.0  # seconds for the copies of a page

OFFSET: Final = "x-stream-offset"
Start = int | str | datetime


class BrowsedEvent(Struct, gc=False):
    """An event that a reader holds. It is decoded on demand, because most events in a delay queue are those of other
    queues."""

    tag: int
    routing_key: bytes
    properties: bytes
    redelivered: bool
    body: bytes
    _decoded: messages.DecodedMessage | None = None

    @property
    def decoded(self) -> messages.DecodedMessage:
        if self._decoded is None:
            self._decoded = messages.decode(self.properties, self.body)
        return self._decoded

    @property
    def message(self) -> Message:
        return self.decoded.message

    @property
    def key(self) -> str:
        return self.routing_key.decode(errors="surrogateescape")

    @property
    def early(self) -> float | None:
        """The event's due time if it has left the delay queues too early, and otherwise None."""
        return due_times.if_early(self.routing_key, self.properties, self.message)


def seen(page: Sequence[Delivered]) -> list[BrowsedEvent]:
    return [
        BrowsedEvent(tag, key, properties, bool(redelivered), body)
        for tag, properties, body, key, redelivered, _ in page
    ]


Judge = Callable[[list[BrowsedEvent]], Awaitable[Sequence[SweepAction]]]
"""Receives a page of events, and returns an action for each. Returning fewer actions ends the visit, and keeps the
remaining events."""

Copy = Callable[[BrowsedEvent], Coroutine[Any, Any, None]]
"""Publishes a copy of an event, and waits for the publisher confirm."""


class QueueBrowser:
    """A consumer that reads a queue or a stream page by page."""

    def __init__(self, channel: Channel) -> None:
        self.channel = channel
        self._prefetch = 0
        self._arrived: list[Delivered] = []
        self._news = asyncio.Event()
        self._end: ChannelClosed | None = None
        channel.on_messages = self._on_messages
        channel.on_closed = self._on_closed

    @classmethod
    async def on(
        cls, connection: AMQPConnection, queue: str, prefetch: int, start: Start | None = None, no_ack: bool = False
    ) -> QueueBrowser:
        """Subscribes to the queue on a new channel, and returns the browser. ``start`` is a position in a stream.
        Raises BrokerError."""
        channel = await connection.channel()
        browser = cls(channel)
        browser._prefetch = prefetch
        await channel.call("basic_qos", prefetch_count=prefetch)
        arguments = {} if start is None else {OFFSET: start}
        await channel.call("basic_consume", queue=queue, consumer_tag="browse", no_ack=no_ack, arguments=arguments)
        return browser

    def _on_messages(self, delivered: list[Delivered]) -> None:
        self._arrived += delivered
        self._news.set()

    def _on_closed(self, reason: ChannelClosed) -> None:
        self._end = reason
        self._news.set()

    async def page(self, limit: int | None = None, timeout: float | None = IDLE_TIMEOUT) -> list[Delivered]:
        """Waits for deliveries and returns up to ``limit`` of them, or an empty list after ``timeout`` seconds.
        Raises ChannelClosed."""
        if not self._arrived and self._end is None:
            self._news.clear()
            with suppress(TimeoutError):
                async with asyncio.timeout(timeout):
                    await self._news.wait()
        if self._end is not None:
            raise self._end
        deliveries = self._arrived[:limit]
        self._arrived = self._arrived[limit:] if limit else []
        return deliveries

    async def take(self, queue: str, number: int) -> list[Delivered]:
        """Waits for ``number`` deliveries and returns them, or fewer if the queue has no more. Raises BrokerError."""
        deliveries: list[Delivered] = []
        silence = 0.0
        while len(deliveries) < number:
            page = await self.page(number - len(deliveries))
            deliveries += page
            if page:
                silence = 0.0
                continue
            silence += IDLE_TIMEOUT
            outstanding, _ = await self.outstanding(queue, silence)
            if not outstanding:
                break
        return deliveries

    async def outstanding(self, queue: str, silence: float) -> tuple[int, int]:
        """Returns the number of events that are ready or were on their way to this consumer, and the number of
        consumers. Raises BrokerError if there are ready events, and the ``silence`` exceeds ``STALL_TIMEOUT``."""
        ready, consumers = await self.channel.connection.counts(queue) or (0, 0)
        # This changes nothing, but its reply follows the deliveries that the count no longer includes.
        await self.channel.call("basic_qos", prefetch_count=self._prefetch)
        if ready and not self._arrived and silence > STALL_TIMEOUT:
            raise BrokerError(
                f"the RabbitMQ queue {queue!r} has more jobs and has not handed one out for {silence:.0f} seconds"
            )
        return ready + len(self._arrived), consumers

    async def is_alone(self, queue: str) -> bool:
        """Returns whether this is the queue's only consumer."""
        _, consumers = await self.channel.connection.counts(queue) or (0, 0)
        return consumers <= 1

    def ack(self, tag: int) -> None:
        if self.channel.open:
            self.channel.ack(tag)

    async def stop(self) -> None:
        """Cancels the consumer, which also ensures that RabbitMQ has all acknowledgements: see ``Channel.close``."""
        await self.channel.call("basic_cancel", consumer_tag="browse")


async def visit(
    connection: AMQPConnection,
    queue: str,
    judge: Judge,
    copy: Copy | None = None,
    awaited: Collection[str] = (),
    has_workers: bool = False,
) -> None:
    """Passes all events now in the queue, if it exists, to ``judge``, and applies its actions. Kept events
    return to the queue at the end, in order. A requeued event is replaced by its ``copy`` or, without that,
    dead-lettered as if it had expired. ``awaited`` has the ids of events still to arrive, and the caller removes
    them. Unless the queue ``has_workers``, this waits for other readers. Raises BrokerError.

    It uses several channels. A prefetch cannot exceed 65,535, and RabbitMQ treats "no limit" as 2,000. Also, RabbitMQ
    searches all unacknowledged events of a channel for each acknowledgement.
    """
    if has_workers:
        remaining, consumers = await connection.counts(queue) or (0, 0)
        first_browser = await QueueBrowser.on(connection, queue, PREFETCH) if remaining else None
    else:
        remaining, first_browser = await _subscribe_alone(connection, queue, also_if_empty=bool(awaited))
        consumers = 0
    if first_browser is None:
        return
    browsers = [first_browser]
    held = 0  # how many kept events the last browser holds
    silence = 0.0
    try:
        while remaining > 0 or awaited:
            if held == PREFETCH:
                await browsers[-1].stop()
                browsers.append(await QueueBrowser.on(connection, queue, PREFETCH))
                held = 0
            page_size = min(PAGE_SIZE, max(remaining, len(awaited)))
            page = seen(await browsers[-1].page(page_size))
            if page:
                remaining -= len(page)
                actions = await judge(page)
                await settle(browsers[-1], page, actions, copy)
                if len(actions) < len(page):
                    break
                held += actions.count(SweepAction.KEEP)
                silence = 0.0
                continue
            silence += IDLE_TIMEOUT
            ready, current_consumers = await browsers[-1].outstanding(queue, silence)
            if not ready and current_consumers <= consumers + len(browsers):
                break  # some have expired, or were taken or purged
            if not ready and silence > readers.TIMEOUT:
                raise readers.QueueLocked(queue)
    except BaseException:
        with suppress(BrokerError):  # closing at once could lose the acknowledgements of earlier pages
            await browsers[-1].stop()
        raise
    await browsers[-1].stop()
    for browser in browsers:  # the earliest first, so that the events return in their order
        await browser.channel.close()
    await until_requeued(connection, queue, consumers)


async def _subscribe_alone(
    connection: AMQPConnection, queue: str, also_if_empty: bool
) -> tuple[int, QueueBrowser | None]:
    """Waits until nobody else reads the queue, and returns its number of events and a browser that is its only
    consumer. The browser is None for an empty queue, unless ``also_if_empty``. Raises QueueLocked."""
    deadline = time.monotonic() + readers.TIMEOUT
    while (ready := await readers.wait_for_turn(connection, queue, deadline)) or also_if_empty:
        browser = await QueueBrowser.on(connection, queue, PREFETCH)
        if await browser.is_alone(queue):
            return ready, browser
        await browser.channel.close()
        await readers.pause()
    return 0, None


async def until_requeued(connection: AMQPConnection, queue: str, consumers: int) -> None:
    """Waits up to ``REQUEUE_TIMEOUT`` until the queue has at most ``consumers`` consumers, as before it was browsed.
    A quorum queue requeues the events of a closed channel only after a write to its disk, so an immediate second read
    could miss them."""
    deadline = time.monotonic() + REQUEUE_TIMEOUT  # another consumer may have subscribed
    while (await connection.counts(queue) or (0, 0))[1] > consumers and time.monotonic() < deadline:
        await asyncio.sleep(REQUEUE_INTERVAL)


async def settle(
    browser: QueueBrowser, page: list[BrowsedEvent], actions: Sequence[SweepAction], copy: Copy | None
) -> None:
    """Acknowledges the dropped events, and replaces each requeued one by its ``copy`` or, without that, rejects it.
    The browser still holds the kept events. Raises BrokerError."""
    if not browser.channel.open:
        raise BrokerError("the connection to RabbitMQ was lost meanwhile: run this again")

    async def replace(event: BrowsedEvent, copy: Copy) -> None:
        await copy(event)
        browser.ack(event.tag)

    copies = []
    for event, action in zip(page, actions, strict=False):
        if action is SweepAction.DROP:
            browser.ack(event.tag)
        elif action is SweepAction.REQUEUE and copy is not None:
            copies.append(replace(event, copy))
        elif action is SweepAction.REQUEUE:
            browser.channel.reject(event.tag)
    await confirmed(copies)


async def confirmed(copies: Sequence[Coroutine[Any, Any, None]]) -> None:
    """Runs the coroutines that publish copies concurrently. Raises the first of their errors, or BrokerError after
    ``CONFIRM_TIMEOUT``."""
    try:
        async with asyncio.timeout(CONFIRM_TIMEOUT):
            results = await asyncio.gather(*copies, return_exceptions=True)
    except TimeoutError:
        raise BrokerError(f"RabbitMQ has not confirmed within {CONFIRM_TIMEOUT:.0f} seconds") from None
    for result in results:
        if result is not None:
            raise result


async def lock(connection: AMQPConnection, queue: str, timeout: float | None = None) -> bool:
    """Takes an advisory lock on the queue until this connection ends or is reset. The lock is an exclusive queue, and
    it holds up only the programs that ask for it too.

    Returns False if this account may not declare that queue, or if the virtual host has no room for it. Readers then
    still take turns: see ``readers``. Raises QueueLocked if the lock is not free in time."""
    name = f"postroom.sweeping.{queue.removesuffix(DEAD_SUFFIX)}"
    if timeout is None:
        timeout = readers.TIMEOUT
    with suppress(TimeoutError):
        return await take_lock(connection, name, timeout=0)
    try:
        is_locked = await take_lock(connection, name, timeout)
    except TimeoutError as error:
        raise readers.QueueLocked(queue) from error
    await asyncio.sleep(LOCK_RETRY_INTERVAL)  # until RabbitMQ has requeued the other program's events
    return is_locked
