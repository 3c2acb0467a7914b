"""Recovers delayed events whose queue did not exist when they became due.

They wait in the queue ``delays.UNROUTABLE``. Release 0.1 left them in the delay queues, where they block the
events of all queues. ``free_stuck`` repairs that, once for each virtual host.
"""

import asyncio
import random
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Collection
from contextlib import asynccontextmanager, suppress
from functools import partial
from typing import Final

from postroom.base.policy.retry import backoff
from postroom.brokers.interface.dead_letters import SweepAction
from postroom.errors import BrokerError, SettingsError

from . import delays
from .amqp.connection import AMQPConnection
from .browse import IDLE_TIMEOUT, BrowsedEvent, lock, visit
from .confirms import ConfirmChannel
from .connecting import log
from .declaring import QUORUM, declare_all, queue
from .delayed_events import queue_in, visit_unroutable
from .rotation import CarefulReader

Connect = Callable[[str], Awaitable[AMQPConnection]]

CHECK_INTERVAL: Final = 10.0  # seconds, on average
MAX_CHECK_INTERVAL: Final = 600.0  # limits the backoff while the queue is missing: this account may not create it
START_DELAY: Final = 5.0  # seconds; a process that has run this long will probably keep running
DEAD_LETTER_RETRY: Final = 200.0  # seconds; every 180, RabbitMQ retries dead-lettering an unroutable event
MAX_ATTEMPTS: Final = 10
FAILURES: Final = (BrokerError, SettingsError, ValueError)  # ValueError: a routing key that is not UTF-8

CAUGHT: Final = queue(
    f"{delays.LADDER}caught",
    {**QUORUM, "x-expires": 86_400_000},  # in case no process is left to empty it
)
"""While ``free_stuck`` runs, this queue gets a copy of every delayed event that becomes due."""

SINCE_START: Final = f"{delays.LADDER}since-start"  # a transient exchange, which disappears when RabbitMQ restarts


async def recover(
    connect: Connect, current: Callable[[], AMQPConnection | None], queues: Callable[[], Collection[str]]
) -> None:
    """Periodically moves unroutable events into their queue, if it is one of this consumer's ``queues``. Runs until
    cancelled. ``current`` returns the consumer's connection, which is used to count the waiting events."""
    # The number of events that the last pass has left, and its queues. Another pass is useless until either changes.
    last_pass: tuple[int | None, set[str]] = None, set()
    misses = 0  # checks in a row that could not count ``UNROUTABLE``
    while True:
        connection = current()
        waiting: int | None = 0
        try:
            if connection is not None and connection.alive and not connection.closing:
                waiting = await delays.count_unroutable(connection)
                own_queues = set(queues()) if waiting else set()
                if waiting and (waiting, own_queues) != last_pass:
                    async with await connect("unroutable events") as second_connection:
                        reader = CarefulReader(partial(temporary, connect))
                        await visit_unroutable(second_connection, reader, partial(_requeue_own, own_queues))
                    last_pass = await delays.count_unroutable(connection), own_queues
        except FAILURES as error:
            log.warning(
                "some delayed jobs became due while their queue did not exist, and cannot be moved into it yet. "
                "Postroom keeps trying. Reason: %s",
                error,
            )
        misses = misses + 1 if waiting is None else 0
        await asyncio.sleep(random.uniform(0.5, 1.5) * backoff(misses + 1, CHECK_INTERVAL, 1.0, MAX_CHECK_INTERVAL))


async def _requeue_own(queues: set[str], page: list[BrowsedEvent]) -> list[SweepAction]:
    return [SweepAction.REQUEUE if queue_in(event.key) in queues else SweepAction.KEEP for event in page]


async def free(connection: AMQPConnection, connect: Connect) -> None:
    """Calls ``free_stuck`` if release 0.1 may have left events stuck in the delay queues. Ignores BrokerError."""
    with suppress(BrokerError):
        if not await delays.is_free(connection):
            await free_stuck(connect)


async def free_stuck(connect: Connect) -> None:
    """Moves events whose queue is gone from the delay queues to ``UNROUTABLE``, retrying after failures. This takes
    about three minutes, runs in one process at a time, and needs the permission to declare queues."""
    for _ in range(MAX_ATTEMPTS):
        await asyncio.sleep(random.uniform(1, 2) * START_DELAY)
        try:
            async with await connect("stuck events") as connection:
                if not await delays.is_free(connection) and await lock(connection, CAUGHT.name, timeout=0):
                    await _free(connection)
            return
        except FAILURES:
            await asyncio.sleep(DEAD_LETTER_RETRY / 4)  # another process does it, or the connection was lost


async def _free(connection: AMQPConnection) -> None:
    """Moves the stuck events to ``UNROUTABLE``, adds bindings that route later events of their queues there, and
    declares the marker ``delays.FREED``.

    Events that are not due yet can be browsed, and their routing keys show which queues may be missing. Stuck events
    cannot be browsed, so ``CAUGHT`` gets a copy of all due events for a while."""
    interrupted = await CAUGHT.exists(connection)
    destinations: set[str] = set()

    async def note(page: list[BrowsedEvent]) -> list[SweepAction]:
        destinations.update(delays.destination(event.key) for event in page)
        return [SweepAction.KEEP] * len(page)

    for level in range(delays.RUNGS):
        await visit(connection, delays.rung(level), note)
    for name in destinations:
        await delays.protect(connection, name)
    protected = set() if interrupted else destinations  # their events reach ``UNROUTABLE`` by themselves
    confirms = await ConfirmChannel.on(connection)
    channel = await connection.channel()
    missing: set[str] = set()
    until = time.monotonic() + DEAD_LETTER_RETRY

    async def keep_missing(page: list[BrowsedEvent]) -> list[SweepAction]:
        """Requeues the events of missing queues. Drops the others, which are duplicates."""
        nonlocal until
        names = {delays.destination(event.key) for event in page} - protected
        if missing_now := {name for name in names if await connection.counts(name) is None}:
            missing.update(missing_now)
            until = max(until, time.monotonic() + CHECK_INTERVAL)
        return [
            SweepAction.REQUEUE if delays.destination(event.key) in missing_now else SweepAction.DROP
            for event in page
        ]

    async def keep(event: BrowsedEvent) -> None:
        await confirms.republish(event.message, event.message.headers, delays.UNROUTABLE, event.key)

    async def keep_all(page: list[BrowsedEvent]) -> list[SweepAction]:
        return [SweepAction.REQUEUE] * len(page)

    if interrupted and await connection.find("exchange", SINCE_START) is None:
        # A starting RabbitMQ routes events before it knows all queues, so these may be the only copies.
        await visit(connection, CAUGHT.name, keep_all, keep)
    await channel.call("exchange_declare", exchange=SINCE_START, type="fanout", durable=False)
    catch_all_binding = {"queue": CAUGHT.name, "exchange": delays.DUE, "routing_key": "#"}
    await declare_all(connection, [CAUGHT])
    try:
        await channel.call("queue_bind", **catch_all_binding)
        while time.monotonic() < until:
            await visit(connection, CAUGHT.name, keep_missing, keep)
            await asyncio.sleep(IDLE_TIMEOUT)
    finally:  # also on exit: if release 0.1 runs next, the duplicates would pile up
        await channel.call("queue_unbind", **catch_all_binding)
    await asyncio.sleep(IDLE_TIMEOUT)  # for events in flight, which would be deleted with the queue
    await visit(connection, CAUGHT.name, keep_missing, keep)
    for name in missing:
        await delays.protect(connection, name)
    await channel.call("queue_delete", queue=CAUGHT.name)
    await channel.call("exchange_delete", exchange=SINCE_START)
    await declare_all(connection, [delays.FREED])
    if missing:
        log.warning(
            "delayed jobs were set aside, because their queues do not exist and they blocked other delayed jobs. "
            "They run once a worker serves these queues again: %s",
            sorted(missing),
        )


@asynccontextmanager
async def temporary(connect: Connect) -> AsyncIterator[AMQPConnection]:
    """Yields a new connection, and closes it afterwards."""
    async with await connect("control") as connection:
        yield connection
