"""Delayed events wait in a ladder of 25 queues, which all queues share: one queue for each binary digit of the delay.

Each rung is a topic exchange and a queue whose messages expire after 2ⁿ seconds. An event's routing key begins with
the digits of its delay, highest first. A rung's exchange looks at its own digit: 1 routes the event into the rung's
queue, which dead-letters it to the next lower exchange when it expires, and 0 routes it straight there. Below the
last rung, the exchange ``postroom.due`` routes by the rest of the key, which is the queue's name. All events in a
rung have the same TTL, so none is held up behind an event that waits longer.

RabbitMQ keeps an expired event until a queue has accepted it, and dead-letters 32 at a time. So unroutable events
would block those of all other queues. Therefore ``postroom.due`` also routes the events of every queue that was ever
declared to the exchange ``KNOWN``. The same queues are bound to that exchange, and an event still arrives only once.
But if its queue is gone, the alternate exchange of ``KNOWN`` puts the event into the queue ``UNROUTABLE``, where it
waits until its queue exists again: see ``unroutable``.
"""

import math
import re
from contextlib import suppress
from typing import Any, Final
from urllib.parse import quote, unquote

from postroom.errors import BrokerError, Unsupported

from . import readers
from .amqp.connection import AMQPConnection, ChannelClosed, NotPermitted
from .declaring import QUORUM, Declaration, declare_all, exchange, is_queue_limit, probably_exists, queue

RUNGS: Final = 25
MAX_DELAY: Final = 2**RUNGS - 1  # seconds: 388 days
SPARE_QUEUES: Final = 3  # places that new rungs leave free under max-queues: each consumer needs one to start
LADDER: Final = "postroom.delay."
DUE: Final = "postroom.due"
KNOWN: Final = LADDER + "known"
UNROUTABLE: Final = LADDER + "unroutable"
"""The name of the queue, and of its exchange, for events whose own queue was missing when they became due."""
PROBES: Final = LADDER + "probes"
"""The queue that accepts and discards all ``probes``, so that one whose sender has left blocks nothing."""
FREED: Final = exchange(LADDER + "freed", "fanout")
"""A marker exchange. If it exists, no events of a version without ``KNOWN`` are stuck in the delay queues."""

_DIGITS: Final = re.compile(rb"(?:[01]\.){%d}" % RUNGS)


def rung(level: int) -> str:
    """Returns the name of the exchange and queue whose events wait ``2 ** level`` seconds."""
    return f"{LADDER}{level:02}"


def is_rung(name: str) -> bool:
    return name.startswith(LADDER) and name.removeprefix(LADDER).isdecimal()


def route(queue: str, delay: float) -> tuple[str, str]:
    """Returns the exchange and routing key that deliver an event to ``queue`` after ``delay`` seconds, rounded up.
    Raises Unsupported if the delay is too long."""
    seconds = math.ceil(delay)
    if seconds > MAX_DELAY:
        raise Unsupported(f"a delay of {delay:,.0f} seconds is too long: {MAX_DELAY:,} (388 days) is the longest")
    digits = ".".join(f"{seconds:0{RUNGS}b}")
    return rung(seconds.bit_length() - 1), f"{digits}.{word(queue)}"


def delay_of(key: bytes) -> int | None:
    """Returns the delay that a routing key spells, or None if it is not that of a delayed event."""
    # The key begins like "0.1.1.", so every second byte is a binary digit.
    return int(key[: 2 * RUNGS : 2], 2) if _DIGITS.match(key) else None


def next_level(key: str, level: int) -> int:
    """Returns the rung that an event with this routing key enters after ``level``, or -1 if it is then due."""
    digits = key.split(".", RUNGS)[:RUNGS]
    for lower in reversed(range(level)):
        if digits[RUNGS - 1 - lower] == "1":
            return lower
    return -1


def due_binding(name: str) -> str:
    """Returns the routing key that binds the queue ``name`` to ``postroom.due``."""
    return "*." * RUNGS + word(name)


def word(queue: str) -> str:
    """Returns the queue's name as it appears in a delayed event's routing key."""
    # Dots can stay, because bindings match an exact number of words. * and # are wildcards, so they are quoted.
    return quote(queue, safe="")


def destination(key: str) -> str:
    """Returns the RabbitMQ queue that a delayed event with this routing key is addressed to."""
    return unquote(key.split(".", RUNGS)[-1])


def rungs_needed(first: str) -> int:
    """Returns the number of rungs that an event needs if it is published to the exchange ``first``."""
    return int(first.removeprefix(LADDER)) + 1 if first.startswith(LADDER) else 0


async def declare_ladder(connection: AMQPConnection, rungs: int = RUNGS) -> None:
    """Declares the lowest ``rungs`` delay queues and their exchanges, lowest first. Declares none if the virtual host
    has no room for all of them. Raises BrokerError."""
    existing_rungs = rungs
    while existing_rungs and not await probably_exists(queue(rung(existing_rungs - 1), {}), connection):
        existing_rungs -= 1
        connection.on_progress()
    if existing_rungs < rungs:
        await _check_room(connection, rungs, rungs - existing_rungs)
    if not existing_rungs:
        await declare_all(connection, [FREED])  # first, so that a half-declared ladder does not look like an old one
    declarations = [exchange(DUE, "topic", [(rung(0), _digit(0, 0))])]
    for level in range(rungs):
        name = rung(level)
        arguments: dict[str, Any] = {
            **QUORUM,
            "x-message-ttl": 2**level * 1000,
            "x-dead-letter-exchange": rung(level - 1) if level else DUE,
            "x-dead-letter-strategy": "at-least-once",
            "x-overflow": "reject-publish",
        }
        bindings = [(rung(level + 1), _digit(level + 1, 0))] if level + 1 < rungs else []
        declarations += [exchange(name, "topic", bindings), queue(name, arguments, [(name, _digit(level, 1))])]
    await declare_all(connection, declarations, needed=declarations[-2:-1])  # the exchange of the highest rung


async def _check_room(connection: AMQPConnection, rungs: int, missing: int) -> None:
    """Raises BrokerError unless the virtual host has room for the missing rungs and ``SPARE_QUEUES``. This is checked
    first, because a rung can never be deleted safely."""
    needed = missing + SPARE_QUEUES
    if (free := await room(connection, needed)) < needed:
        raise BrokerError(
            f"delays of {2 ** (rungs - 1):,} s and more need {missing} more delay queues, and {SPARE_QUEUES} places"
            f" must stay free for workers, but the virtual host's limit max-queues leaves room for {free}:"
            f" have it raised by {needed - free}, delete unused queues, or use a shorter delay"
        )


async def room(connection: AMQPConnection, wanted: int) -> int:
    """Returns how many of ``wanted`` more queues the virtual host's limit allows, or all if this account may not find
    out. AMQP does not show the limit, so this tries it with temporary queues. Raises BrokerError."""
    names: list[str] = []
    try:
        with suppress(NotPermitted):
            async with await connection.channel() as channel:
                for _ in range(wanted):
                    names.append((await channel.call("queue_declare", queue="", exclusive=True)).queue)
                    connection.on_progress()
    except ChannelClosed as error:
        if not is_queue_limit(error):
            raise
        return len(names)
    finally:
        if names and connection.alive:
            async with await connection.channel() as channel:
                for name in names:
                    await channel.call("queue_delete", queue=name)
                    connection.on_progress()
    return wanted


async def is_free(connection: AMQPConnection) -> bool:
    """Returns True if no events of release 0.1 can be stuck in the delay queues."""
    return await probably_exists(FREED, connection) or not await probably_exists(queue(rung(0), {}), connection)


def known(key: str) -> Declaration:
    """Returns the binding that routes events with this key to the existing exchange ``KNOWN``. Bind their queue to
    ``KNOWN`` first, or an event would end up both in its queue and in ``UNROUTABLE``."""
    return exchange(KNOWN, "topic", [(DUE, key)], passive=True)


async def protect(connection: AMQPConnection, name: str) -> None:
    """Adds the bindings that send due events to ``UNROUTABLE`` while the queue ``name`` is missing."""
    await declare_unroutable(connection)
    exists = await connection.counts(name) is not None
    async with await connection.channel() as channel:
        if exists:
            await queue(name, {}, [(KNOWN, due_binding(name))]).bind(channel)
        await known(due_binding(name)).bind(channel)


async def declare_unroutable(connection: AMQPConnection) -> None:
    """Declares ``KNOWN``, its alternate exchange, and the queue ``UNROUTABLE``. Raises BrokerError."""
    declarations = [
        exchange(UNROUTABLE, "fanout"),
        exchange(KNOWN, "topic", arguments={"alternate-exchange": UNROUTABLE}),
        queue(UNROUTABLE, QUORUM, [(UNROUTABLE, "")]),
    ]
    await declare_all(connection, declarations)


def _digit(level: int, value: int) -> str:
    """Returns the binding key that matches delays whose binary digit at ``level`` is ``value``."""
    return "*." * (RUNGS - 1 - level) + f"{value}.#"


async def count(connection: AMQPConnection) -> int:
    """Returns the number of events in the delay queues and in ``UNROUTABLE``."""
    total = await count_unroutable(connection) or 0
    for level in range(RUNGS):
        waiting = await readers.count(connection, rung(level))
        if waiting is None:  # they are declared lowest first, so there are no higher ones either
            break
        total += waiting
    return total


async def count_unroutable(connection: AMQPConnection) -> int | None:
    """Returns the number of events in ``UNROUTABLE``, or None if it is missing or this account may not ask."""
    try:
        return await readers.count(connection, UNROUTABLE)
    except NotPermitted:
        return None
