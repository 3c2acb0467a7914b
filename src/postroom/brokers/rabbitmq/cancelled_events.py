"""Events that were cancelled while they waited in their queues.

RabbitMQ cannot delete a single message, so a stream records the ids of these events. Consumers read it when they
connect, learn of new ids through ``postroom.control``, and delete such an event when it arrives. An event
that was published after the cancellation is spared, so that an id can be used again.

A consumer that can reach no replica of the stream takes no events. If RabbitMQ has lost the stream for good, an
operator must delete it.
"""

import contextlib
import time
from typing import Final

import msgspec
from msgspec import Struct

from postroom.base.wire.headers import is_continuation
from postroom.base.wire.message import Message
from postroom.base.wire.old_data import is_former_job
from postroom.base.wire.step_key import item_prefix_of
from postroom.base.wire.stream import CANCELLED, STREAM_RETENTION, Entry
from postroom.base.wire.tenants import split_id

from . import streams
from .amqp.connection import NotFound
from .browse import QueueBrowser
from .connecting import ConnectionFactory
from .messages import UndatedMessage

MAX_REMEMBERED: Final = 100_000
"""How many cancelled events a consumer remembers. Beyond that, the oldest may run. So may an event that was cancelled
more than 7 days before the consumer started."""
MAX_CLOCK_SKEW: Final = 3600.0
"""Seconds by which the clocks of publishers and broker may differ. A reader that starts too late gets nothing."""
IDLE_TIMEOUT: Final = 0.1
"""Seconds to wait for more entries after the one that RabbitMQ reported as the newest."""


class CancelledEvent(Struct, frozen=True):
    """``event`` is an event's id, or the ``item_prefix`` of a parallel step whose items are all discarded."""

    queue: str
    event: str


_decode = msgspec.json.Decoder(CancelledEvent).decode


def _without_tenant(event: CancelledEvent) -> CancelledEvent | None:
    former_id, label = split_id(event.event)
    return CancelledEvent(event.queue, former_id) if label else None


class CancelledEvents:
    """The cancelled events that one consumer knows of."""

    def __init__(self, connect: ConnectionFactory) -> None:
        self._connect = connect
        self.known: dict[CancelledEvent, float] = {}  # the time of each cancellation, the oldest first
        self._by_former_id: dict[CancelledEvent, set[CancelledEvent]] = {}
        """The known events of tenants, by their ids without the tenant, under which release 0.11 has stored jobs."""

    def add(self, event: CancelledEvent, requested_at: float) -> None:
        self.known[event] = max(requested_at, self.known.pop(event, 0.0))
        if (former := _without_tenant(event)) is not None:
            self._by_former_id.setdefault(former, set()).add(event)
        if len(self.known) > MAX_REMEMBERED:
            self._forget(next(iter(self.known)))

    def _forget(self, event: CancelledEvent) -> None:
        del self.known[event]
        if (former := _without_tenant(event)) is not None:
            self._by_former_id[former].remove(event)
            if not self._by_former_id[former]:
                del self._by_former_id[former]

    def includes(self, queue: str, event: Message, *, has_schemas: bool) -> bool:
        """Returns whether the event was cancelled. An event that continues the work of another has the same id, and
        must run even then. ``has_schemas`` is for ``is_former_job``."""
        own = CancelledEvent(queue, event.id)
        for cancelled in self._by_former_id.get(own, ()):
            if is_former_job(event, cancelled.event, has_schemas=has_schemas) and self._covers(cancelled, event):
                return True
        return self._covers(own, event)

    def _covers(self, cancelled: CancelledEvent, event: Message) -> bool:
        requested_at = self.known.get(cancelled)
        if requested_at is None or is_continuation(event.headers):
            return False
        return event.published <= requested_at or isinstance(event, UndatedMessage)

    def is_discarded_item(self, queue: str, event: Message) -> bool:
        """Returns whether the event is an item for which its flow no longer waits."""
        prefix = item_prefix_of(event)
        return bool(prefix) and CancelledEvent(queue, prefix) in self.known

    async def read(self) -> None:
        """Adds the events in the stream of cancellations to ``known``, if the stream exists. Uses a separate
        connection, because RabbitMQ may close the connection if the stream is broken. Raises BrokerError."""
        try:
            async with await self._connect("cancelled events", streams.has_replica(CANCELLED)) as connection:
                newest = await streams.last(connection, CANCELLED)
                if newest.message.published > time.time() - STREAM_RETENTION:
                    start = streams.moment(STREAM_RETENTION + MAX_CLOCK_SKEW)
                    browser = await QueueBrowser.on(connection, CANCELLED, streams.PREFETCH, start)
                    last = newest.offset
                    await streams.read_until(browser, CANCELLED, lambda entry: entry.offset >= last, self._take)
                    while page := await browser.page(timeout=IDLE_TIMEOUT):
                        self._take(streams.entries(browser, page))
        except NotFound as error:
            if "inaccessible" in str(error):  # its node is down; else nothing was ever cancelled
                raise

    def _take(self, page: list[Entry]) -> None:
        for entry in page:
            with contextlib.suppress(msgspec.MsgspecError):  # Skip the first entry and those of other programs.
                self.add(_decode(entry.message.body), entry.message.published)
