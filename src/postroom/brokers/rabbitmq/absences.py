"""Remembers which optional queues and exchanges do not exist, because RabbitMQ logs each request as an error.

AMQP has no other way to find a pause marker, an urgent queue, shards or the highest delay queue. So the workers
remember what was missing, for themselves and for short-lived programs such as the checks. Four messages reach them
through the queue in which they get their ``notices``, and therefore in order with those:

- A program sends a ``Lookup``, and trusts the first answer. Without an answer, it asks RabbitMQ for everything.
- It then reports what else it has found ``Missing``. A worker ignores that if the queue has changed since the lookup.
- A publisher says which queues are ``InUse``, before it first publishes to them.
- A worker reports a ``Conflict`` if a queue has arguments with which it cannot be used.

Verifying the arguments of an adopted queue causes errors too, so the absence of a conflict is remembered likewise.

Another program may create a queue without a notice, so absences also expire.
"""

import time
from collections.abc import AsyncGenerator, Awaitable, Callable, Collection, Iterable
from contextlib import aclosing, suppress
from typing import Final

import msgspec
from msgspec import Struct

from postroom.base.wire.message import new_id
from postroom.errors import BrokerError

from . import delays, topology
from .amqp.connection import AMQPConnection, NotFound, Resource
from .browse import QueueBrowser

ROUTING_KEY: Final = "postroom.absences"
CONFLICT: Final = "conflict"  # the kind of resource that is missing if an adopted queue has been verified
MAX_AGE: Final = 86_400.0  # seconds for which an absence is remembered
MAX_AGE_OF_DELAY_QUEUE: Final = 900.0
MAX_OPEN_LOOKUPS: Final = 64  # a worker ignores the reports that follow older lookups
ANSWER_TIMEOUT: Final = 1.0
POLL_INTERVAL: Final = 0.005  # seconds between checks whether RabbitMQ has returned or blocked a lookup


class Lookup(Struct, tag=True):
    """Asks what is missing of these queues. ``delays.LADDER`` stands for the delay queues."""

    id: str
    queues: list[str]


class Missing(Struct, tag=True):
    lookup_id: str
    resources: list[Resource]


class InUse(Struct, tag=True):
    names: list[str]


class Conflict(Struct, tag=True):
    queue: str


Update = Missing | InUse | Conflict

_message_decoder: msgspec.json.Decoder[Lookup | Update] = msgspec.json.Decoder(Lookup | Update)


class Absences:
    """What one worker knows to be missing. It is valid only while that worker gets all notices. ``on_use``
    gets the name of each RabbitMQ queue that is announced."""

    def __init__(self, on_use: Callable[[str], None]) -> None:
        self._on_use = on_use
        self.is_listening = False
        self._expiries: dict[str, dict[Resource, float]] = {}  # by queue
        self._unchanged: dict[str, set[str]] = {}  # the queues of each recent lookup that have had no notice since

    async def unless_missing[T](
        self, resource: Resource, connection: AMQPConnection, find: Callable[[], Awaitable[T]]
    ) -> T | bool:
        """Returns False if the resource is known to be missing, and otherwise the result of ``find``."""
        lookup = Lookup(new_id(), [owner(resource[1])])
        try:
            if resource in self._answer(lookup):
                return False
            result = await find()
            if self.is_listening and resource in connection.found_missing:
                self._remember(Missing(lookup.id, [resource]))
            return result
        finally:
            self._unchanged.pop(lookup.id, None)

    def receive(self, body: bytes) -> bytes | None:
        """Handles a message, and returns the answer if it needs one."""
        with suppress(msgspec.MsgspecError):  # It may be from a later release.
            match _message_decoder.decode(body):
                case Lookup() as lookup:
                    return msgspec.json.encode(self._answer(lookup))
                case Missing() as report:
                    self._remember(report)
                case InUse(names):
                    for name in names:
                        self._note_use(name)
                        self._on_use(name)
                case Conflict(queue):
                    self._expiries.get(queue, {}).pop((CONFLICT, queue), None)
                    self._note_change(queue)
        return None

    def forget(self, queue: str) -> None:
        self._expiries.pop(queue, None)
        self._note_change(queue)

    def _answer(self, lookup: Lookup) -> list[Resource]:
        self._unchanged[lookup.id] = set(lookup.queues)
        if len(self._unchanged) > MAX_OPEN_LOOKUPS:
            del self._unchanged[next(iter(self._unchanged))]
        now = time.monotonic()
        known = (self._expiries.get(queue, {}) for queue in lookup.queues)
        return [resource for expiries in known for resource, expiry in expiries.items() if now < expiry]

    def _remember(self, report: Missing) -> None:
        unchanged = self._unchanged.pop(report.lookup_id, set())
        for resource in report.resources:
            queue = owner(resource[1])
            if queue in unchanged:
                max_age = MAX_AGE_OF_DELAY_QUEUE if queue == delays.LADDER else MAX_AGE
                self._expiries.setdefault(queue, {})[resource] = time.monotonic() + max_age

    def _note_use(self, name: str) -> None:
        queue = owner(name)
        if ("queue", name) in self._expiries.get(queue, {}):
            self.forget(queue)
        else:
            self._note_change(queue)

    def _note_change(self, queue: str) -> None:
        for unchanged in self._unchanged.values():
            unchanged.discard(queue)


def owner(name: str) -> str:
    """Returns the queue that a RabbitMQ queue or pause marker belongs to."""
    if name.startswith(delays.LADDER):
        return delays.LADDER
    return topology.queue_of(name.removeprefix(topology.marker("")).removesuffix(topology.members("")))


def is_optional(name: str) -> bool:
    """Returns whether this is a part that is created on demand, and whose first use is announced."""
    prefixes = (topology.URGENT, topology.marker(""))
    return delays.is_rung(name) or name.startswith(prefixes) or name.endswith(topology.members(""))


async def look_up(connection: AMQPConnection, lookup: Lookup) -> set[Resource] | None:
    """Returns what a worker knows to be missing, or None if no worker listens. Raises BrokerError."""
    question = msgspec.json.encode(lookup)
    deadline = time.monotonic() + ANSWER_TIMEOUT
    with suppress(msgspec.MsgspecError):
        async with aclosing(broadcast(connection, topology.EXCHANGE, question, ANSWER_TIMEOUT)) as pages:
            async for page in pages:
                if page:
                    return msgspec.json.decode(page[0], type=set[Resource])
    if time.monotonic() >= deadline:
        raise BrokerError("no worker has said which queues are missing")
    return None


async def broadcast(
    connection: AMQPConnection, exchange: str, question: bytes, seconds: float
) -> AsyncGenerator[list[bytes]]:
    """Sends a question to all workers, and yields the new answers every few milliseconds, for up to ``seconds``. It
    ends at once if no worker listens. Raises BrokerError."""
    answers = await QueueBrowser.on(connection, topology.REPLIES, 0, no_ack=True)
    returned = []
    answers.channel.on_return = lambda method, _: returned.append(method)
    answers.channel.publish(exchange, ROUTING_KEY, question, mandatory=True, reply_to=topology.REPLIES)
    deadline = time.monotonic() + seconds
    with suppress(NotFound):
        while not returned and time.monotonic() < deadline:
            yield [body for _, _, body, *_ in await answers.page(timeout=POLL_INTERVAL)]
            if connection.blocked:
                connection.abort("RabbitMQ has an alarm")


async def report(connection: AMQPConnection, lookup: Lookup, resources: Collection[Resource]) -> None:
    """Tells the workers what was found missing since the lookup, if that is possible."""
    if resources:
        with suppress(BrokerError):
            await send(connection, Missing(lookup.id, list(resources)))


async def announce(connection: AMQPConnection, names: Iterable[str]) -> None:
    """Tells the workers that these RabbitMQ queues exist. Raises BrokerError."""
    await send(connection, InUse(list(names)))


async def send(connection: AMQPConnection, message: Update) -> None:
    """Sends the message to all workers. Raises BrokerError."""
    channel = await connection.channel()
    channel.publish(topology.EXCHANGE, ROUTING_KEY, msgspec.json.encode(message))
    channel.abandon("its message is sent")  # During an alarm, RabbitMQ would not confirm the close.
