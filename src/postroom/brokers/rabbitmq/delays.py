"""Delayed events wait in a ladder of 25 queues, which all queues share: one queue for each binary digit of the delay.

Each rung is a topic exchange and a queue whose events expire after 2ⁿ seconds. An event's routing key begins with the
digits of its delay, highest first. A rung's exchange looks at its own digit: 1 sends the event into the rung's queue,
from which it expires into the next lower exchange, and 0 sends it straight there. Below the last rung the exchange
``postroom.due`` knows each queue by the rest of the key. All events in one queue of the ladder wait equally long, so
none is held up behind one that waits longer.

RabbitMQ keeps an expired event until a queue has taken it, and handles 32 at a time. So events that no queue takes
would stop those of all other queues. Therefore ``postroom.due`` also sends the events of each queue that was ever
declared to the exchange ``KNOWN``. It knows the same queues, and the event still reaches its queue once. But if the
queue is gone, the alternate exchange of ``KNOWN`` takes the event, and it waits in the queue ``UNROUTABLE`` until
its queue exists again: see ``unroutable``.
"""

import math
from typing import Any, Final
from urllib.parse import quote, unquote

from postroom.errors import Unsupported

from .amqp.connection import Connection, NotPermitted
from .declaring import QUORUM, Thing, exchange, make, probably_exists, queue

RUNGS: Final = 25
LONGEST: Final = 2**RUNGS - 1  # seconds: 388 days
LADDER: Final = "postroom.delay."
DUE: Final = "postroom.due"
KNOWN: Final = LADDER + "known"
UNROUTABLE: Final = LADDER + "unroutable"
"""Both a queue and the exchange that leads to it. It has the events that were due when their queue was missing."""
FREED: Final = exchange(LADDER + "freed", "fanout")
"""Exists if no version without ``KNOWN`` has left events in the delay queues."""


def rung(level: int) -> str:
    """The name of both the exchange and the queue whose events wait 2 to the power of ``level`` seconds."""
    return f"{LADDER}{level:02}"


def way_in(queue: str, delay: float) -> tuple[str, str]:
    """The exchange and the routing key by which an event reaches ``queue`` after ``delay`` seconds, which are rounded
    up. Raises Unsupported if they are too many."""
    seconds = math.ceil(delay)
    if seconds > LONGEST:
        raise Unsupported(f"a delay of {delay:,.0f} seconds is too long: {LONGEST:,} (388 days) is the longest")
    digits = ".".join(f"{seconds:0{RUNGS}b}")
    return rung(seconds.bit_length() - 1), f"{digits}.{word(queue)}"


def next_level(key: str, level: int) -> int:
    """The rung in which an event with this routing key waits after that of ``level``. -1: it is due."""
    digits = key.split(".", RUNGS)[:RUNGS]
    return next((lower for lower in reversed(range(level)) if digits[RUNGS - 1 - lower] == "1"), -1)


def due_binding(name: str) -> str:
    """The routing key that binds the queue ``name`` to ``postroom.due``."""
    return "*." * RUNGS + word(name)


def word(queue: str) -> str:
    """The queue's part of a delayed event's routing key."""
    # Dots stay, as the number of words must fit exactly; * and # are quoted, as they mean something to a topic.
    return quote(queue, safe="")


def goal(key: str) -> str:
    """The queue in RabbitMQ to which a delayed event with this routing key goes: a queue, or a shard of one."""
    return unquote(key.split(".", RUNGS)[-1])


async def declare_ladder(connection: Connection) -> None:
    """Takes about a third of a second the first time. Raises BrokerError."""
    if not await probably_exists(queue(rung(0), {}), connection):
        await make(connection, [FREED])  # first: if this is interrupted, it does not look like an older version's
    things = [exchange(DUE, "topic", [(rung(0), _digit(0, 0))])]
    for level in range(RUNGS):
        name = rung(level)
        arguments: dict[str, Any] = {
            **QUORUM,
            "x-message-ttl": 2**level * 1000,
            "x-dead-letter-exchange": rung(level - 1) if level else DUE,
            "x-dead-letter-strategy": "at-least-once",
            "x-overflow": "reject-publish",
        }
        above = [(rung(level + 1), _digit(level + 1, 0))] if level + 1 < RUNGS else []
        things += [exchange(name, "topic", above), queue(name, arguments, [(name, _digit(level, 1))])]
    await make(connection, things, needed=things[-2:-1])


async def is_free(connection: Connection) -> bool:
    """Whether no events of an older version can be stuck in the delay queues."""
    return await probably_exists(FREED, connection) or not await probably_exists(queue(rung(0), {}), connection)


def known(key: str) -> Thing:
    """``KNOWN``, which must exist, with the binding that gives it the events with this routing key. Bind their queue
    to it first, or an event would be both in its queue and in ``UNROUTABLE``."""
    return exchange(KNOWN, "topic", [(DUE, key)], passive=True)


async def protect(connection: Connection, name: str) -> None:
    """Has the delayed events of ``name`` wait in ``UNROUTABLE`` if this queue does not exist. Raises BrokerError."""
    await declare_unroutable(connection)
    exists = await connection.counts(name) is not None
    async with await connection.channel() as channel:
        if exists:
            await queue(name, {}, [(KNOWN, due_binding(name))]).bind(channel)
        await known(due_binding(name)).bind(channel)


async def declare_unroutable(connection: Connection) -> None:
    """``KNOWN``, and where it sends the events of missing queues. Raises BrokerError."""
    things = [
        exchange(UNROUTABLE, "fanout"),
        exchange(KNOWN, "topic", arguments={"alternate-exchange": UNROUTABLE}),
        queue(UNROUTABLE, QUORUM, [(UNROUTABLE, "")]),
    ]
    await make(connection, things)


def _digit(level: int, value: int) -> str:
    """The routing keys of events whose delay has this binary digit at this level."""
    return "*." * (RUNGS - 1 - level) + f"{value}.#"


async def count(connection: Connection) -> int:
    """How many events are delayed, or were due when their queue did not exist."""
    total = await count_unroutable(connection) or 0
    for level in range(RUNGS):
        counts = await connection.counts(rung(level))
        if counts is None:  # they are declared lowest first, so there are no higher ones either
            break
        total += counts[0]
    return total


async def count_unroutable(connection: Connection) -> int | None:
    """How many events were due when their queue did not exist. None if nothing keeps them, or this account may not
    know."""
    try:
        counts = await connection.counts(UNROUTABLE)
    except NotPermitted:
        return None
    return None if counts is None else counts[0]
