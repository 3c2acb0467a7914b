"""Going through what waits in one of RabbitMQ's queues.

RabbitMQ has no cursor for this. So a consumer takes the events, and what it does not acknowledge returns, in order,
when its channel is closed.
"""

import asyncio
import time
from collections.abc import Awaitable, Callable, Collection, Coroutine, Sequence
from contextlib import suppress
from datetime import datetime
from typing import Any, Final

from postroom.brokers.base import SweepAction
from postroom.errors import BrokerError
from postroom.wire import headers as h
from postroom.wire.message import Message

from . import messages, topology
from .amqp.connection import Channel, ChannelClosed, Connection, NotPermitted
from .amqp.frames import Delivered
from .confirms import ConfirmChannel

HANDFUL: Final = 2_000  # events that one consumer holds
PAGE: Final = 500  # events that are judged at once
SILENCE: Final = 1.0  # seconds without an event after which there are probably no more
STANDSTILL: Final = 15.0  # seconds without an event, although there are more, after which a visit fails
TURN: Final = 10.0  # seconds to wait for another program that goes through the same queue
AGAIN: Final = 0.2
LOCKED: Final = 405
CONFIRMED_WITHIN: Final = 30.0  # seconds for the copies of a page

OFFSET: Final = "x-stream-offset"
Start = int | str | datetime

Judge = Callable[[list[tuple[str, Message]]], Awaitable[Sequence[SweepAction]]]
"""Gets events, each with its routing key, and says what becomes of them. If it does not say so of all, the visit
is over, and the others are kept."""

Copy = Callable[[str, Message], Coroutine[Any, Any, None]]
"""Publishes a copy of an event, which had this routing key. Returns when it is confirmed."""


class Browser:
    """Takes events from a queue or a stream, and holds at most ``held`` of them unacknowledged."""

    def __init__(self, channel: Channel) -> None:
        self.channel = channel
        self._arrived: list[Delivered] = []
        self._news = asyncio.Event()
        self._end: ChannelClosed | None = None
        channel.on_messages, channel.on_closed = self._on_messages, self._on_closed

    @classmethod
    async def on(
        cls, connection: Connection, queue: str, held: int, start: Start | None = None, no_ack: bool = False
    ) -> "Browser":
        """``start``: where in a stream. With ``no_ack`` all is acknowledged already. Raises BrokerError."""
        channel = await connection.channel()
        browser = cls(channel)
        await channel.call("basic_qos", prefetch_count=held)
        arguments = {} if start is None else {OFFSET: start}
        await channel.call("basic_consume", queue=queue, consumer_tag="browse", no_ack=no_ack, arguments=arguments)
        return browser

    def _on_messages(self, delivered: list[Delivered]) -> None:
        self._arrived += delivered
        self._news.set()

    def _on_closed(self, reason: ChannelClosed) -> None:
        self._end = reason
        self._news.set()

    async def page(self, most: int | None = None, silence: float | None = SILENCE) -> list[Delivered]:
        """The next events, as soon as there is one; none after ``silence`` seconds. Raises ChannelClosed."""
        if not self._arrived and self._end is None:
            self._news.clear()
            with suppress(TimeoutError):
                async with asyncio.timeout(silence):
                    await self._news.wait()
        if self._end is not None:
            raise self._end
        taken, self._arrived = self._arrived[:most], self._arrived[most:] if most else []
        return taken

    async def replace(self, tag: int, copied: Awaitable[None]) -> None:
        """Acknowledges a held event when it has been ``copied``. Raises BrokerError."""
        await copied
        if self.channel.open:
            self.channel.ack(tag)

    async def stop(self) -> None:
        """Takes no more. Makes sure that RabbitMQ has all acknowledgements: see ``Channel.close``."""
        await self.channel.call("basic_cancel", consumer_tag="browse")


async def visit(
    connection: Connection, queue: str, judge: Judge, copy: Copy | None = None, awaited: Collection[str] = ()
) -> None:
    """Has ``judge`` decide about all events that are in the queue now, if there is one. What is kept returns at the
    end, in its order. What is requeued is replaced by its ``copy``; without that, RabbitMQ moves it on as if it had
    expired. ``awaited``: the ids of events that are still coming; the caller removes those that have come. Raises
    BrokerError.

    One consumer could not hold them all: RabbitMQ counts no further than 65,535, and takes "no limit" for 2,000. And
    on one channel it would look for each acknowledged event among all that are held.
    """
    left, _ = await connection.counts(queue) or (0, 0)
    browsers: list[Browser] = []
    held = HANDFUL  # by the latest of them
    silence = 0.0
    while left > 0 or awaited:
        if held == HANDFUL:
            if browsers:
                await browsers[-1].stop()
            browsers.append(await Browser.on(connection, queue, HANDFUL))
            held = 0
        if page := await browsers[-1].page(min(PAGE, max(left, len(awaited)))):
            left -= len(page)
            fates = await _settle(browsers[-1], page, judge, copy)
            if len(fates) < len(page):
                break
            held += fates.count(SweepAction.KEEP)
            silence = 0.0
            continue
        silence += SILENCE
        ready, _ = await connection.counts(queue) or (0, 0)
        if not ready:
            break  # others took or purged some
        if silence > STANDSTILL:
            raise BrokerError(f"RabbitMQ has more events and has not handed one out for {silence:.0f} seconds")
    if browsers:
        await browsers[-1].stop()
    for browser in browsers:  # the earliest first, so that the events return in their order
        await browser.channel.close()


async def _settle(browser: Browser, page: list[Delivered], judge: Judge, copy: Copy | None) -> Sequence[SweepAction]:
    events = [
        (key.decode(errors="surrogateescape"), messages.decode(properties, body)[0])
        for _, properties, body, key in page
    ]
    fates = await judge(events)
    if not browser.channel.open:
        raise BrokerError("the connection to RabbitMQ was lost meanwhile: run this again")
    copies = []
    for (tag, *_), event, fate in zip(page, events, fates, strict=False):
        if fate is SweepAction.DROP:
            browser.channel.ack(tag)
        elif fate is SweepAction.REQUEUE and copy is not None:
            copies.append(browser.replace(tag, copy(*event)))
        elif fate is SweepAction.REQUEUE:
            browser.channel.reject(tag)
    await confirmed(copies)
    return fates


async def confirmed(copies: Sequence[Coroutine[Any, Any, None]]) -> None:
    """Publishes all at the same time. Raises BrokerError unless all are confirmed."""
    try:
        async with asyncio.timeout(CONFIRMED_WITHIN):
            results = await asyncio.gather(*copies, return_exceptions=True)
    except TimeoutError:
        raise BrokerError(f"RabbitMQ has not confirmed within {CONFIRMED_WITHIN:.0f} seconds") from None
    for result in results:
        if result is not None:
            raise result


async def turn(connection: Connection, queue: str, patience: float | None = None) -> bool:
    """Waits until no other program looks through this queue, and keeps others from it until this connection ends: an
    exclusive queue belongs to one connection. False if this account may not make it. Raises Taken."""
    until = time.monotonic() + (TURN if patience is None else patience)
    waited = False
    while True:
        channel = await connection.channel()
        try:
            await channel.call("queue_declare", queue=topology.sweeping(queue), exclusive=True, auto_delete=True)
            if waited:
                await asyncio.sleep(AGAIN)  # the letters return a moment after the other program has ended
            return True
        except NotPermitted:
            return False
        except ChannelClosed as error:
            if error.code != LOCKED:
                raise
            if time.monotonic() > until:
                raise Taken(queue) from error
        waited = True
        await asyncio.sleep(AGAIN)


class Taken(BrokerError):
    """Another program looks through this queue."""

    def __init__(self, queue: str) -> None:
        super().__init__(f"another program is looking at the dead letters of {queue!r}: try again when it is done")


async def peek(connection: Connection, queue: str, limit: int) -> list[Message]:
    """As ``Broker.peek``. Raises MissingQueue."""
    await topology.counts(connection, queue)
    urgent = await _first(connection, topology.urgent(queue), limit)
    return urgent + await _first(connection, queue, limit - len(urgent))


async def _first(connection: Connection, queue: str, limit: int) -> list[Message]:
    """The first events in one of RabbitMQ's queues."""
    ready, _ = await connection.counts(queue) or (0, 0)
    wanted = min(limit, ready, 65_535)
    if wanted <= 0:
        return []
    browser = await Browser.on(connection, queue, wanted)
    taken: list[tuple[int, Message]] = []
    while len(taken) < wanted and (page := await browser.page(wanted)):
        taken += [(tag, messages.decode(properties, body)[0]) for tag, properties, body, _ in page]
    marked = [(tag, message) for tag, message in taken if h.marked(message.headers)]
    if marked:
        # Their return would be counted against them, so copies replace them. If that is not possible, they return.
        await browser.stop()  # or the copies would come here
        confirms = await ConfirmChannel.on(connection)
        with suppress(BrokerError):
            await confirmed(
                [
                    browser.replace(tag, confirms.republish(each, each.headers, topology.EXCHANGE, queue))
                    for tag, each in marked
                ]
            )
    await browser.channel.close()
    return [message for _, message in taken[:wanted]]
