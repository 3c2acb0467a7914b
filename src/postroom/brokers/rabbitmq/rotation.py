"""Reads a queue that has no dead-letter exchange, without ever returning an event to it.

RabbitMQ counts a returned event as redelivered, and deletes it when that count exceeds the queue's delivery limit. A
policy can set a low limit, which AMQP does not reveal. So this reader replaces each event that it keeps by a
confirmed copy. After a whole pass, the queue has the same events in the same order.

No copies are made if the management API shows that the queue has no limit. None can be made during an alarm, or by an
account that may not publish: then reading is refused if the API shows a limit, and without the API the deliveries
count. They also count if the reader is killed, or if a full queue refuses the copies. Each copy starts a
``message-ttl`` anew, so dead letters that are read regularly do not expire.
"""

import asyncio
import time
from collections.abc import Callable, Sequence
from contextlib import AbstractAsyncContextManager, suppress
from typing import Final

from postroom.base.wire import headers as h
from postroom.brokers.interface.dead_letters import SweepAction
from postroom.brokers.interface.publishing import ValueRefused
from postroom.errors import BrokerError

from . import delays, messages, readers, topology
from .amqp.connection import AlarmError, AMQPConnection, NotPermitted
from .browse import (
    COPIES_AT_ONCE,
    PAGE_SIZE,
    PREFETCH,
    BrowsedEvent,
    Copy,
    Judge,
    QueueBrowser,
    confirmed,
    seen,
    settle,
    until_requeued,
    visit,
)
from .confirms import ConfirmChannel, TooLarge
from .connecting import log

MAX_RETURNS: Final = 100_000
"""How often an event is returned to a queue without a policy. The queue's own delivery limit is ten times as high."""


class CarefulReader:
    """Decides how to read a queue that has no dead-letter exchange. ``has_limit`` tells whether a policy limits the
    deliveries of a RabbitMQ queue, or returns None if that is unknown."""

    def __init__(
        self,
        connect: Callable[[], AbstractAsyncContextManager[AMQPConnection]],
        has_limit: Callable[[str], bool | None] = lambda _: None,
    ) -> None:
        self._connect = connect
        self._has_limit = has_limit

    async def visit(self, connection: AMQPConnection, queue: str, judge: Judge, copy: Copy | None = None) -> None:
        """Passes the queue's events to ``judge`` and applies its actions, as ``browse.visit`` does. Unless the queue
        is known to have no delivery limit, kept events are replaced by copies.

        If no copies can be published, it raises BrokerError when a delivery limit is known. When that is unknown, it
        requeues the events, and logs a warning if any had been delivered before: their delivery count shows only once
        requeueing can no longer be avoided."""
        if not any(await connection.counts(queue) or ()):
            return
        has_limit = await asyncio.to_thread(self._has_limit, queue)
        obstacle = None if has_limit is False else await self.obstacle(queue)
        if has_limit is not False and obstacle is None:
            await rotate(connection, queue, judge, copy)
            return
        if has_limit:
            raise BrokerError(_describe_risk(queue, obstacle, has_limit=has_limit))
        returns = 0

        async def counting(page: list[BrowsedEvent]) -> Sequence[SweepAction]:
            nonlocal returns
            returns = max(returns, *(event.decoded.returns for event in page))
            return await judge(page)

        try:
            await visit(connection, queue, counting, copy)
        finally:
            if returns and obstacle:
                log.warning(
                    "%s (deliveries so far: %d)", _describe_risk(queue, obstacle, has_limit=has_limit), returns + 1
                )
        if returns > MAX_RETURNS and not await self.obstacle(queue):
            await rotate(connection, queue, keep_all, copy)

    async def risk(self, queue: str) -> str | None:
        """Returns why reading the queue could delete its events, or None if it is harmless."""
        has_limit = await asyncio.to_thread(self._has_limit, queue)
        obstacle = None if has_limit is False else await self.obstacle(queue)
        if obstacle is None:
            return None
        return _describe_risk(queue, obstacle, has_limit=has_limit)

    async def obstacle(self, queue: str) -> str | None:
        """Returns why no copies can be published to the queue (an alarm or a missing permission), or None. It tries a
        publish in a transaction that is rolled back, on a separate connection, because an alarm blocks the
        connection."""
        exchange = _exchange_of(queue)
        async with self._connect() as connection:
            channel = await connection.channel()
            await channel.call("tx_select")
            channel.publish(exchange, queue, b"null")
            try:
                await connection.unless_blocked(channel.call("tx_rollback"))
            except AlarmError:
                connection.abort("RabbitMQ has an alarm")
                return "RabbitMQ has an alarm"
            except NotPermitted:
                return f"this account may not write to the exchange {exchange!r}"
        return None


def _exchange_of(queue: str) -> str:
    return delays.UNROUTABLE if queue == delays.UNROUTABLE else topology.EXCHANGE


def _describe_risk(queue: str, obstacle: str | None, has_limit: bool | None) -> str:
    cause = f"{obstacle}, so each read of the RabbitMQ queue {queue!r} counts as a delivery of its jobs"
    if has_limit:
        return (
            f"{cause}. Its policy's delivery-limit deletes jobs after too many deliveries, so do not list or search "
            "this queue until that is fixed"
        )
    return (
        f"{cause}. A policy with delivery-limit would eventually delete them. Set the setting management, so that "
        "Postroom can check for such a policy"
    )


async def keep_all(page: list[BrowsedEvent]) -> list[SweepAction]:
    """A judge that keeps every event, and ends a visit as early as it can."""
    return []


async def rotate(connection: AMQPConnection, queue: str, judge: Judge, copy: Copy | None) -> None:
    """Passes each of the queue's events to ``judge`` once and applies its actions, replacing kept events by copies.
    Waits for other readers first. Raises BrokerError.

    If ``judge`` or ``copy`` raises, or the caller is cancelled, the remaining events are kept first."""
    deadline = time.monotonic() + readers.TIMEOUT
    rotation = _Rotation(await ConfirmChannel.on(connection), queue, judge, copy)
    while ready := await readers.wait_for_turn(connection, queue, deadline):
        if await rotation.attempt(ready):
            return
        await readers.pause()


class _Rotation:
    """One pass through a queue."""

    def __init__(self, confirms: ConfirmChannel, queue: str, judge: Judge, copy: Copy | None) -> None:
        self._connection = confirms.channel.connection
        self._confirms = confirms
        self._queue = queue
        self._exchange = _exchange_of(queue)
        self._judge = judge
        self._copy = copy
        self._error: BaseException | None = None
        self._redelivered: set[int] = set()
        # The kept events for whose copies the queue has no room yet.
        self._refused: list[tuple[QueueBrowser, BrowsedEvent]] = []

    async def attempt(self, left: int) -> bool:
        """Makes the pass through ``left`` events and returns True, or returns False if another reader has subscribed
        too. An error of the judge, or a first cancellation as by Ctrl-C, is raised only when no event is held any
        more."""
        task = asyncio.ensure_future(self._attempt(left))
        try:
            await asyncio.wait([task])
        except asyncio.CancelledError as cancellation:
            self._error = cancellation
            with suppress(BrokerError):
                await task
            raise
        is_done = task.result()
        if self._error is not None:
            raise self._error
        return is_done

    async def _attempt(self, left: int) -> bool:
        browser = await QueueBrowser.on(self._connection, self._queue, min(left, PREFETCH))
        is_alone = await browser.is_alone(self._queue)
        if is_alone:
            await self._run(browser, left)
        else:
            await self._retreat(browser)
        return is_alone

    async def _run(self, first: QueueBrowser, left: int) -> None:
        """Receives, judges and settles ``left`` events, with a new consumer for each ``PREFETCH`` of them, and then
        closes the channels. Each consumer is cancelled before its events are acknowledged, so that none receives a
        copy."""
        browsers = [first]  # The loop appends to this list.
        for browser in browsers:
            wanted = min(left, PREFETCH)
            events = seen(await browser.take(self._queue, wanted))
            await browser.stop()
            events += seen(await browser.page(timeout=0))  # any that came just before the cancellation
            left -= len(events)
            if left and len(events) == wanted:  # at once, so that the queue never seems free to another reader
                browsers.append(await QueueBrowser.on(self._connection, self._queue, min(left, PREFETCH)))
            events = _sort_by_burial(events)
            for start in range(0, len(events), PAGE_SIZE):
                page = events[start : start + PAGE_SIZE]
                await self._settle(browser, page, await self._actions(page))
        holders = await self._keep_refused()
        for holder in holders:
            await holder.channel.close()
        await until_requeued(self._connection, self._queue, 0)  # which shows that the acknowledgements have arrived
        for browser in browsers:
            await browser.channel.close()

    async def _keep_refused(self) -> list[QueueBrowser]:
        """Makes room in a full queue, publishes the refused copies again, and returns the consumers that hold events
        to make that room. Raises BrokerError if the queue refuses the copies even when it has no ready events.

        A length limit counts only ready events, so these consumers hold the copies that were accepted. Their return
        counts as a delivery, but always as the first, because the next pass replaces them again."""
        holders = []
        while self._refused:
            ready, _ = await self._connection.counts(self._queue) or (0, 0)
            if wanted := min(ready, PREFETCH):
                holders.append(await QueueBrowser.on(self._connection, self._queue, wanted))
                await holders[-1].take(self._queue, wanted)
                await holders[-1].stop()
            await self._confirms.close()  # RabbitMQ tells only a new channel at once that there is room
            self._confirms = await ConfirmChannel.on(self._connection)
            waiting, self._refused = self._refused, []
            for start in range(0, len(waiting), PAGE_SIZE):
                await self._keep(waiting[start : start + PAGE_SIZE])
            if not ready and len(self._refused) == len(waiting):
                raise BrokerError(
                    f"the RabbitMQ queue {self._queue!r} refuses the copies of {len(waiting):,} jobs, so this read"
                    " counts as a delivery of them, and a policy's delivery-limit would delete them: raise the"
                    " queue's length limit before you read it again"
                )
        return holders

    async def _retreat(self, browser: QueueBrowser) -> None:
        """Cancels the consumer, replaces the events that it has received by copies, and closes its channel. This
        leaves the queue to a reader that has subscribed at the same moment."""
        await browser.stop()
        events = seen(await browser.page(timeout=0))
        for start in range(0, len(events), COPIES_AT_ONCE):
            await self._keep([(browser, event) for event in events[start : start + COPIES_AT_ONCE]])
        self._refused.clear()  # they return: making room would take events that the other reader has not seen
        await browser.channel.close()

    async def _actions(self, page: list[BrowsedEvent]) -> list[SweepAction]:
        """Returns an action for each event. Duplicates are dropped, and events without a verdict are kept."""
        duplicates = {event.tag for event in page if self._is_duplicate(event)}
        verdicts: Sequence[SweepAction] = []
        if self._error is None:
            try:
                verdicts = await self._judge([event for event in page if event.tag not in duplicates])
            except asyncio.CancelledError:
                raise
            except BaseException as error:  # noqa: BLE001 - ``attempt`` raises it
                self._error = self._error or error
        remaining_verdicts = iter(verdicts)
        return [
            SweepAction.DROP if event.tag in duplicates else next(remaining_verdicts, SweepAction.KEEP)
            for event in page
        ]

    def _is_duplicate(self, event: BrowsedEvent) -> bool:
        """Returns whether the event is a copy of a redelivered event of this pass, and remembers redelivered events
        for that. Both exist if a reader died before it acknowledged the original."""
        if not event.redelivered and not self._redelivered:
            return False
        message = event.message
        fingerprint = hash((message.id, message.published, message.body, *sorted(map(str, message.headers.items()))))
        if event.redelivered:
            self._redelivered.add(fingerprint)
            return False
        is_copy = fingerprint in self._redelivered
        self._redelivered.discard(fingerprint)
        return is_copy

    async def _settle(self, browser: QueueBrowser, page: list[BrowsedEvent], actions: Sequence[SweepAction]) -> None:
        """Applies the actions, and replaces the kept events by copies. An event that cannot be requeued is kept, and
        so are all later pages."""
        removed_tags = {event.tag for event, action in zip(page, actions, strict=True) if action is SweepAction.DROP}

        async def requeue(event: BrowsedEvent) -> None:
            assert self._copy is not None, "a judge that requeues needs a way to copy"
            await self._copy(event)
            removed_tags.add(event.tag)

        try:
            await settle(browser, page, actions, requeue)
        except Exception as error:
            if not browser.channel.open:
                raise
            self._error = self._error or error
        await self._keep([(browser, event) for event in page if event.tag not in removed_tags])

    async def _keep(self, held: list[tuple[QueueBrowser, BrowsedEvent]]) -> None:
        """Replaces the events by copies. Those that a full queue refuses wait in ``_refused``, as do the events of
        all later calls, which preserves their order. An event that is too large to copy is only logged."""

        async def keep(browser: QueueBrowser, event: BrowsedEvent) -> None:
            try:
                await self._publish_again(event)
            except ValueRefused:
                self._refused.append((browser, event))
            except TooLarge as error:
                log.warning(
                    "each read of %r counts as a delivery of job %s, so a policy with delivery-limit may delete "
                    "that job. Postroom cannot reset its count: %s",
                    self._queue,
                    event.message.id,
                    error,
                )
            else:
                browser.ack(event.tag)

        if self._refused:
            self._refused += held
        else:
            await confirmed([keep(browser, event) for browser, event in held])

    async def _publish_again(self, event: BrowsedEvent) -> None:
        message = event.message
        # Only ``delays.UNROUTABLE`` has an exchange of its own name. Its events need their keys to find their queues.
        key = event.key if self._exchange == self._queue else self._queue
        if event.decoded.named and messages.can_publish_again(event.properties):
            await self._confirms.send(message.id, self._exchange, key, event.properties, message.body)
        else:
            await self._confirms.republish(message, message.headers, self._exchange, key)


def _sort_by_burial(events: list[BrowsedEvent]) -> list[BrowsedEvent]:
    """Returns the events sorted by their time of burial; one without that time stays behind its predecessor. A letter
    that arrives during a pass would otherwise stay ahead of older ones."""
    buried_at = 0.0
    burial_times = {}
    for event in events:
        buried_at = h.moment(event.message.headers, h.DIED) or buried_at
        burial_times[event.tag] = buried_at
    return sorted(events, key=lambda event: burial_times[event.tag])
