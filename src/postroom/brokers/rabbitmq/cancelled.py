"""Events that were cancelled while they waited in their queues.

RabbitMQ cannot delete a single message. So the ids of these events are in a stream. Consumers read it when they
connect, hear of new ones through ``postroom.control``, and delete such an event when it arrives.
"""

import contextlib
import time
from typing import Final

import msgspec
from msgspec import Struct

from postroom.brokers.base import CANCELLED, STREAM_RETENTION
from postroom.errors import BrokerError
from postroom.wire.message import Message, new_id

from . import streams
from .amqp.connection import NotFound
from .browse import Browser
from .connecting import Connect

MOST: Final = 100_000
"""Events that a consumer remembers. If there are more, the oldest may run. So may those that were cancelled over 7
days ago, if a consumer starts after that."""
READ_WITHIN: Final = 5.0
"""Seconds for the next entry, if there is one."""
CLOCKS: Final = 3600.0
"""Seconds by which those of publishers and broker may differ. Beyond a stream's end, RabbitMQ hands out nothing."""
SILENCE: Final = 0.1
"""Seconds in which entries may follow the newest one that RabbitMQ has named."""


class CancelledEvent(Struct, frozen=True):
    """An event by its queue and id."""

    queue: str
    event: str


_decode = msgspec.json.Decoder(CancelledEvent).decode


def entry(event: CancelledEvent) -> Message:
    """The stream's entry for this event."""
    return Message(new_id(), msgspec.json.encode(event), {}, time.time())


class CancelledEvents:
    """Those that one consumer knows. ``connect``: makes a connection with this role."""

    def __init__(self, connect: Connect) -> None:
        self._connect = connect
        self.known: dict[CancelledEvent, None] = {}  # the oldest first

    def add(self, event: CancelledEvent) -> None:
        """This one was cancelled."""
        self.known[event] = None
        if len(self.known) > MOST:
            del self.known[next(iter(self.known))]

    async def read(self) -> None:
        """Reads the stream, if there is one, through a connection of its own, because RabbitMQ may close that if the
        stream is broken. Raises BrokerError."""
        try:
            async with await self._connect("cancelled events", streams.has_replica(CANCELLED)) as connection:
                newest = await streams.last(connection, CANCELLED)
                if newest.message.published > time.time() - STREAM_RETENTION:
                    start = streams.moment(
                        STREAM_RETENTION + CLOCKS
                    )  # earlier than that entry also where clocks differ
                    browser = await Browser.on(connection, CANCELLED, streams.AT_ONCE, start)
                    await self._read_until(newest.offset, browser)
        except NotFound as error:
            if "inaccessible" in str(error):  # its node is down; else nothing was ever cancelled
                raise

    async def _read_until(self, offset: int, browser: Browser) -> None:
        taken = -1
        while page := await browser.page(silence=READ_WITHIN if taken < offset else SILENCE):
            for each in streams.entries(browser, page):
                taken = each.offset
                with contextlib.suppress(msgspec.MsgspecError):  # the first one, or another program's
                    self.add(_decode(each.message.body))
        if taken < offset:
            raise BrokerError(f"RabbitMQ has not handed out the stream {CANCELLED!r} within {READ_WITHIN:g} s")
