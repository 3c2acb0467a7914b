"""Brings delayed events into their queue if it did not exist when they were due, and exists again.

They wait in the queue ``delays.UNROUTABLE``. Versions of Postroom that did not have it left them in the delay queues,
where they stop the events of all queues. ``free_stuck`` ends that, once for each virtual host.
"""

import asyncio
import random
import time
from collections.abc import Awaitable, Callable, Collection
from contextlib import suppress
from functools import partial
from typing import Final

from postroom.brokers.base import SweepAction
from postroom.errors import BrokerError, SettingsError
from postroom.policy.retry import backoff
from postroom.wire.message import Message

from . import delays
from .amqp.connection import Connection
from .browse import SILENCE, turn, visit
from .confirms import ConfirmChannel
from .connecting import log
from .declaring import QUORUM, make, queue
from .delayed_events import queue_in, visit_unroutable

Connect = Callable[[str], Awaitable[Connection]]

LOOK: Final = 10.0  # seconds, on average, between two looks
SELDOM: Final = 600.0  # the same after a while, if there is no such queue: this account may not make it
SETTLED: Final = 5.0  # seconds after which a process is probably one that stays
RETRIED: Final = 200.0  # seconds; after 180, RabbitMQ tries again to pass on an event that no queue has taken
ATTEMPTS: Final = 10
FAILURES: Final = (BrokerError, SettingsError, ValueError)  # the last: another program's routing key is no UTF-8

CAUGHT: Final = queue(
    f"{delays.LADDER}caught",
    {**QUORUM, "x-expires": 86_400_000},  # if no process is left that empties it
)
"""While ``free_stuck`` runs, everything that is due comes here too."""

SINCE_START: Final = f"{delays.LADDER}since-start"  # an exchange that RabbitMQ forgets when it ends


async def bring_back(
    connect: Connect, current: Callable[[], Connection | None], queues: Callable[[], Collection[str]]
) -> None:
    """For as long as a consumer runs: moves the events that wait for one of its ``queues`` into it. ``current``: the
    consumer's connection, which tells whether any events wait."""
    done: tuple[int | None, set[str]] = None, set()
    misses = 0
    while True:
        connection, mine = current(), set(queues())
        waiting: int | None = 0
        try:
            if connection is not None and connection.alive and not connection.closing:
                waiting = await delays.count_unroutable(connection)
                if waiting and (waiting, mine) != done:
                    async with await connect("unroutable events") as other:
                        await visit_unroutable(other, partial(_bring, mine))
                    done = await delays.count_unroutable(connection), mine
        except FAILURES as error:
            log.warning("delayed events whose queue exists again are not in it yet: %s; trying again", error)
        misses = misses + 1 if waiting is None else 0
        await asyncio.sleep(random.uniform(0.5, 1.5) * backoff(misses + 1, LOOK, 1.0, SELDOM))


async def _bring(queues: set[str], page: list[tuple[str, Message]]) -> list[SweepAction]:
    return [SweepAction.REQUEUE if queue_in(key) in queues else SweepAction.KEEP for key, _ in page]


async def free(connection: Connection, connect: Connect) -> None:
    """Calls ``free_stuck`` if an older version has used the delay queues."""
    with suppress(BrokerError):
        if not await delays.is_free(connection):
            await free_stuck(connect)


async def free_stuck(connect: Connect) -> None:
    """Frees the delay queues from events whose queue is gone. It takes about three minutes, and one process at a time
    does it. Its account must be able to declare queues."""
    for _ in range(ATTEMPTS):
        await asyncio.sleep(random.uniform(1, 2) * SETTLED)
        try:
            async with await connect("stuck events") as connection:
                if not await delays.is_free(connection) and await turn(connection, CAUGHT.name, patience=0):
                    await _free(connection)
            return
        except FAILURES:
            await asyncio.sleep(RETRIED / 4)  # another process does it, or the connection was lost


async def _free(connection: Connection) -> None:
    """The routing keys of events that are not due yet tell which queues may be missing. Those of stuck events cannot
    be seen. So for a while all that is due comes to ``CAUGHT`` too, and events of missing queues are kept."""
    interrupted = await CAUGHT.exists(connection)
    delayed: set[str] = set()

    async def note(page: list[tuple[str, Message]]) -> list[SweepAction]:
        delayed.update(delays.goal(key) for key, _ in page)
        return [SweepAction.KEEP] * len(page)

    for level in range(delays.RUNGS):
        await visit(connection, delays.rung(level), note)
    for name in delayed:
        await delays.protect(connection, name)
    kept = set() if interrupted else delayed  # their events reach ``UNROUTABLE`` by themselves
    confirms = await ConfirmChannel.on(connection)
    channel = await connection.channel()
    missing: set[str] = set()
    until = time.monotonic() + RETRIED

    async def keep_missing(page: list[tuple[str, Message]]) -> list[SweepAction]:
        """The others are copies."""
        nonlocal until
        names = {delays.goal(key) for key, _ in page} - kept
        if gone := {name for name in names if await connection.counts(name) is None}:
            missing.update(gone)
            until = max(until, time.monotonic() + LOOK)
        return [SweepAction.REQUEUE if delays.goal(key) in gone else SweepAction.DROP for key, _ in page]

    async def keep(key: str, event: Message) -> None:
        await confirms.republish(event, event.headers, delays.UNROUTABLE, key)

    async def keep_all(page: list[tuple[str, Message]]) -> list[SweepAction]:
        return [SweepAction.REQUEUE] * len(page)

    if interrupted and await connection.find("exchange", SINCE_START) is None:
        # A RabbitMQ that starts passes events on before it knows all queues. So these may be no copies.
        await visit(connection, CAUGHT.name, keep_all, keep)
    await channel.call("exchange_declare", exchange=SINCE_START, type="fanout", durable=False)
    everything = {"queue": CAUGHT.name, "exchange": delays.DUE, "routing_key": "#"}
    await make(connection, [CAUGHT])
    try:
        await channel.call("queue_bind", **everything)
        while time.monotonic() < until:
            await visit(connection, CAUGHT.name, keep_missing, keep)
            await asyncio.sleep(SILENCE)
    finally:  # also if this program ends: perhaps an older version runs again, which would let the copies pile up
        await channel.call("queue_unbind", **everything)
    await asyncio.sleep(SILENCE)  # until what was on its way is there, or it would go with the queue
    await visit(connection, CAUGHT.name, keep_missing, keep)
    for name in missing:
        await delays.protect(connection, name)
    await channel.call("queue_delete", queue=CAUGHT.name)
    await channel.call("exchange_delete", exchange=SINCE_START)
    await make(connection, [delays.FREED])
    if missing:
        log.warning("delayed events of queues that do not exist stopped others, and wait apart: %s", sorted(missing))
