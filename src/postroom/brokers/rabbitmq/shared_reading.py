"""Lets simultaneous lookups of delayed events share one reading of the delay queues, also across processes.

Each caller subscribes to the queue ``LOOKUPS``, and publishes its lookup there. The queue has a single active
consumer (https://www.rabbitmq.com/docs/consumers#single-active-consumer), so one caller receives the lookups of all.
It reads the delay queues once, answers the others by direct reply-to, and leaves. RabbitMQ then gives the lookups
that are still unanswered to the next caller, also if the first has died. So a caller waits for the current reading,
and usually for just one more.

A caller that cannot take part reads alone, and takes turns with the others: see ``readers``.
"""

import time
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager, suppress
from typing import Final

import msgspec
from msgspec import Struct, msgpack

from postroom.base.wire import headers as h
from postroom.base.wire.message import new_id
from postroom.errors import BrokerError

from .amqp.connection import BLOCKED_CHECK_INTERVAL, AMQPConnection, NotPermitted
from .browse import BrowsedEvent, QueueBrowser, seen
from .delayed_events import IdLookup, LookupResult, look_up
from .rotation import CarefulReader
from .topology import REPLIES

LOOKUPS: Final = "postroom.lookups"
TIMEOUT: Final = 30.0
"""Seconds after which a caller without an answer reads alone, and its lookup expires."""
IDLE_TIMEOUT: Final = 30.0
"""Seconds without a caller after which RabbitMQ deletes ``LOOKUPS``."""

_ARGUMENTS: Final = {
    "x-queue-type": "classic",
    "x-single-active-consumer": True,
    "x-expires": int(IDLE_TIMEOUT * 1000),
}


class _Request(Struct, frozen=True):
    """A lookup that this caller has received, with its message's id, reply address and delivery tag."""

    lookup: IdLookup
    id: str
    reply_to: str
    tag: int


class SharedReading:
    """Carries out lookups, each on a connection that ``lend_connection`` gives it."""

    def __init__(
        self, lend_connection: Callable[[], AbstractAsyncContextManager[AMQPConnection]], reader: CarefulReader
    ) -> None:
        self._lend_connection = lend_connection
        self._reader = reader
        self._is_permitted = True

    async def look_up(self, lookup: IdLookup) -> LookupResult:
        """Returns once the events that the lookup deletes are gone. Raises BrokerError."""
        if self._is_permitted:
            async with self._lend_connection() as connection:
                result = await self._look_up_together(connection, lookup)
            if result is not None:
                return result
        async with self._lend_connection() as connection:
            (result,) = await look_up(connection, self._reader, [lookup])
        return result

    async def _look_up_together(self, connection: AMQPConnection, lookup: IdLookup) -> LookupResult | None:
        """Returns None if this caller must read alone. Raises BrokerError if a reading of its own fails."""
        own_id = new_id()
        try:
            inbox = await _submit(connection, own_id, lookup)
            outcome = await _await_answer_or_turn(inbox, own_id)
        except NotPermitted:
            self._is_permitted = False  # Each refusal is an error in RabbitMQ's log.
            return None
        except BrokerError, UnicodeError, msgspec.MsgspecError:  # as when the queue's node is down
            return None
        if not isinstance(outcome, list):
            return outcome
        results = await look_up(connection, self._reader, [request.lookup for request in outcome])
        for request, result in zip(outcome, results, strict=True):
            if request.id == own_id:
                own_result = result
            elif inbox.channel.open:
                inbox.channel.publish("", request.reply_to, msgpack.encode(result))
            inbox.ack(request.tag)
        return own_result


async def _submit(connection: AMQPConnection, request_id: str, lookup: IdLookup) -> QueueBrowser:
    """Publishes the lookup, and returns the consumer that gets its answer, or else the lookups of all callers."""
    body = msgpack.encode(lookup)
    inbox = await QueueBrowser.on(connection, REPLIES, 0, no_ack=True)
    channel = inbox.channel
    channel.on_cancelled = lambda: channel.abandon(f"the queue {LOOKUPS} is gone")
    await channel.call("queue_declare", queue=LOOKUPS, durable=True, arguments=_ARGUMENTS)
    await channel.call("basic_consume", queue=LOOKUPS, consumer_tag=LOOKUPS)
    expiration = str(int(TIMEOUT * 1000))
    key = connection.names.full(LOOKUPS)
    channel.publish("", key, body, message_id=request_id, reply_to=REPLIES, expiration=expiration)
    return inbox


async def _await_answer_or_turn(inbox: QueueBrowser, own_id: str) -> LookupResult | list[_Request] | None:
    """Returns another caller's answer, or the waiting lookups once this caller has received its own. Returns None
    after ``TIMEOUT``, and during an alarm, when RabbitMQ takes no publishes."""
    connection = inbox.channel.connection
    deadline = time.monotonic() + TIMEOUT
    requests: list[_Request] = []
    while time.monotonic() < deadline and not connection.blocked:
        page = seen(await inbox.page(timeout=BLOCKED_CHECK_INTERVAL))
        for event in page:
            if event.key.startswith(REPLIES):
                return msgpack.decode(event.body, type=LookupResult)
        requests += _decode(page)
        if any(request.id == own_id for request in requests):
            on_their_way, _ = await inbox.outstanding(LOOKUPS, silence=0.0)
            return requests + (_decode(seen(await inbox.page(timeout=0))) if on_their_way else [])
    return None


def _decode(page: list[BrowsedEvent]) -> list[_Request]:
    """Skips the lookups of another version. Their callers get them in their own turn."""
    requests = []
    for event in page:
        with suppress(msgspec.MsgspecError):
            lookup = msgpack.decode(event.body, type=IdLookup)
            requests.append(_Request(lookup, event.message.id, h.text(event.message.headers, h.REPLY_TO), event.tag))
    return requests
