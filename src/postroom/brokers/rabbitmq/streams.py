"""Streams: append-only logs that RabbitMQ replicates (https://www.rabbitmq.com/docs/streams).

Readers depend on this undocumented behaviour:
- A subscription at a deleted offset silently starts at the oldest entry, and one beyond the end gets nothing. So
  after a lost connection, the last known entry is read again and compared.
- Offsets have gaps, so counting them does not show whether an entry is missing.
- Only nodes with a replica of a stream can serve it. In a cluster of more than three nodes, some have none.
- Unconfirmed entries can be lost when a node dies. Postroom's publishers always wait for the publisher confirm.
"""

import asyncio
import time
from collections.abc import Callable
from contextlib import suppress
from datetime import UTC, datetime
from typing import Final

from postroom.base.wire.message import new_id
from postroom.base.wire.stream import Entry, PageCallback, StreamChanged
from postroom.errors import BrokerError, SettingsError

from . import messages, topology
from .amqp.connection import AMQPConnection, NotFound
from .amqp.frames import Delivered
from .browse import OFFSET, QueueBrowser, Start
from .connecting import ConnectionFactory, NodeCheck, backoffs, log

PREFETCH: Final = 5000
DELIVERY_TIMEOUT: Final = 5.0  # seconds in which an entry that exists is delivered
EMPTY_TIMEOUT: Final = 0.5  # seconds without a delivery after which a stream counts as empty
REST_OF_CHUNK_TIMEOUT: Final = 0.02


def has_replica(stream: str) -> NodeCheck:
    """Returns a check for ``connect`` that accepts nodes that serve the stream, or all if it does not exist."""

    async def ask(connection: AMQPConnection) -> None:
        if stream in connection.readable_streams:
            return
        with suppress(NotFound):
            browser = await QueueBrowser.on(connection, stream, prefetch=1, start="next")
            await browser.channel.close()
            connection.readable_streams.add(stream)

    return ask


async def newest(connection: AMQPConnection, stream: str) -> Entry:
    """Returns the stream's ``last`` entry. Declares the stream if it has none. Raises BrokerError."""
    if stream in connection.readable_streams:
        with suppress(NotFound):
            browser = await QueueBrowser.on(connection, stream, 1, "last")
            page = await browser.page(timeout=EMPTY_TIMEOUT)
            await browser.channel.close()
            if page:
                return _entry(page[0])
    await topology.declare_stream(connection, stream)
    return await last(connection, stream)


async def last(connection: AMQPConnection, stream: str) -> Entry:
    """Returns the newest entry or one shortly before it, because RabbitMQ starts at the beginning of the last chunk.
    Adds a first entry to an empty stream. Raises BrokerError."""
    browser = await QueueBrowser.on(connection, stream, 1, "last")
    page = await browser.page(timeout=EMPTY_TIMEOUT)
    if not page:
        browser.channel.publish(
            topology.EXCHANGE, stream, b"null", message_id=new_id(), delivery_mode=2, timestamp=int(time.time())
        )
        page = await browser.page(timeout=DELIVERY_TIMEOUT)
    if not page:
        raise BrokerError(f"RabbitMQ does not hand out the stream {stream!r}: it may have no leader")
    await browser.channel.close()
    return _entry(page[0])


async def read_range(connection: AMQPConnection, stream: str, start: Start, last: int, take: PageCallback) -> None:
    """Passes the entries from ``start`` to ``take``, until the chunk with the offset ``last`` has ended."""
    browser = await QueueBrowser.on(connection, stream, PREFETCH, start)
    await read_until(browser, stream, lambda entry: entry.offset >= last, take)
    if page := await browser.page(timeout=REST_OF_CHUNK_TIMEOUT):
        take(entries(browser, page))


async def read_until(
    browser: QueueBrowser,
    stream: str,
    is_last: Callable[[Entry], bool],
    take: PageCallback,
    timeout: float = DELIVERY_TIMEOUT,
) -> None:
    """Passes pages to ``take`` until one has had the last entry. Raises BrokerError after ``timeout`` without any."""
    while page := await browser.page(timeout=timeout):
        page_entries = entries(browser, page)
        take(page_entries)
        if any(map(is_last, page_entries)):
            return
    raise BrokerError(f"RabbitMQ did not deliver the stream {stream!r} within {timeout:g} s: it may have no leader")


class RabbitMQStreamReader:
    """Implements ``wire.stream.StreamReader``."""

    def __init__(self, stream: str, start: int | datetime, connect: ConnectionFactory) -> None:
        self.lost_since: float | None = time.monotonic()
        self._worked = False
        self._stream = stream
        self._start = start
        self._connect = connect
        self._connection: AMQPConnection | None = None
        self._browser: QueueBrowser | None = None
        self._last: Entry | None = None  # the last entry that was read

    async def read(self) -> list[Entry]:
        page: list[Delivered] = []
        while not page:
            browser = self._browser or await self._open()
            try:
                page = await browser.page(timeout=None)
            except BrokerError:
                self._browser = None
        page_entries = entries(browser, page)
        self._last = page_entries[-1]
        return page_entries

    async def close(self) -> None:
        if self._connection is not None:
            await self._connection.close()

    async def _open(self) -> QueueBrowser:
        """Subscribes on a new connection, retrying with backoff, and returns the browser. Raises StreamChanged, and a
        permanent error if no subscription has worked yet."""
        if self.lost_since is None:
            self.lost_since = time.monotonic()
        logged_error = ""
        backoff = backoffs()
        while True:
            try:
                if self._connection is not None:
                    self._connection.abort("the subscription to a stream ended")
                self._connection = await self._connect("stream", has_replica(self._stream))
                self._browser = await self._resume(self._connection)
            except StreamChanged:
                raise
            except (BrokerError, SettingsError) as error:
                # After a first success no error is permanent: passwords and host names change while programs run.
                if not self._worked and (isinstance(error, SettingsError) or error.permanent):
                    raise
                if str(error) != logged_error:
                    logged_error = str(error)
                    log.warning(
                        "the stream %s cannot be read, so the notices in it (such as live events or revoked tasks) "
                        "reach this process late: %s. Postroom keeps trying. If this lasts, check RabbitMQ",
                        self._stream,
                        logged_error,
                    )
                await asyncio.sleep(next(backoff))
            else:
                if logged_error:
                    log.info("stream %s: connected to RabbitMQ again", self._stream)
                self.lost_since, self._worked = None, True
                return self._browser

    async def _resume(self, connection: AMQPConnection) -> QueueBrowser:
        await topology.declare_stream(connection, self._stream)
        last = self._last
        start = self._start if last is None else last.offset
        browser = await QueueBrowser.on(connection, self._stream, PREFETCH, start)
        browser.channel.on_cancelled = lambda: connection.abort(f"RabbitMQ ended the subscription to {self._stream}")
        if last is None:
            return browser
        page = await browser.page(1, DELIVERY_TIMEOUT)
        if not page:
            # RabbitMQ may just have started and deliver nothing yet. Then this raises BrokerError.
            await newest(connection, self._stream)
            page = await browser.page(1, timeout=0)
        if not page:
            raise StreamChanged(f"the stream {self._stream!r} ends before offset {last.offset}, which was read")
        first = _entry(page[0])
        if (first.offset, first.message.id) != (last.offset, last.message.id):
            raise StreamChanged(f"the stream {self._stream!r} no longer has the entry at offset {last.offset}")
        return browser


def entries(browser: QueueBrowser, page: list[Delivered]) -> list[Entry]:
    """Acknowledges a page of deliveries, so that RabbitMQ sends more, and returns them as entries."""
    last_tag = page[-1][0]
    browser.channel.ack(last_tag, multiple=True)
    return [_entry(delivered) for delivered in page]


def _entry(delivered: Delivered) -> Entry:
    _, properties, body, *_ = delivered
    decoded = messages.decode(properties, body)
    message = decoded.message
    offset = message.headers.pop(OFFSET)
    assert isinstance(offset, int)
    if not decoded.named:  # each reader would give it another id
        message.id = f"at-{offset}"
    return Entry(offset, message)


def moment(seconds_ago: float) -> datetime:
    """Returns the time ``seconds_ago``, as a starting point for reading a stream."""
    return datetime.fromtimestamp(time.time() - seconds_ago, UTC)
