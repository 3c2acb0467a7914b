"""Frees the delayed events that release 0.1 has left in the delay queues because their queue did not exist.

They block the events of all queues there. ``free_stuck`` repairs that, once for each virtual host.
"""

import asyncio
import random
import time
from contextlib import suppress
from functools import partial
from typing import Final

from postroom.brokers.interface.dead_letters import SweepAction
from postroom.errors import BrokerError

from . import delays, unroutable
from .amqp.connection import AMQPConnection
from .browse import IDLE_TIMEOUT, BrowsedEvent, lock, visit
from .confirms import ConfirmChannel
from .connecting import log
from .declaring import QUORUM, declare_all, queue
from .unroutable import FAILURES, Connect

START_DELAY: Final = 5.0  # seconds; a process that has run this long will probably keep running
DEAD_LETTER_RETRY: Final = 200.0  # seconds; every 180, RabbitMQ retries dead-lettering an unroutable event
MAX_ATTEMPTS: Final = 10

CAUGHT: Final = queue(
    f"{delays.LADDER}caught",
    {**QUORUM, "x-expires": 86_400_000},  # in case no process is left to empty it
)
"""While ``free_stuck`` runs, this queue gets a copy of every delayed event that becomes due."""

SINCE_START: Final = f"{delays.LADDER}since-start"  # a transient exchange, which disappears when RabbitMQ restarts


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
                if await delays.is_free(connection):
                    return
                has_lock = await lock(connection, CAUGHT.name, timeout=0)
                if has_lock:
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
    for level in range(delays.RUNGS):
        await visit(connection, delays.rung(level), partial(_note_destinations, destinations))
    for name in destinations:
        await delays.protect(connection, name)
    protected = set() if interrupted else destinations  # their events reach ``UNROUTABLE`` by themselves
    confirms = await ConfirmChannel.on(connection)
    channel = await connection.channel()
    caught = _CaughtEvents(connection, confirms, protected)
    if interrupted and await connection.find("exchange", SINCE_START) is None:
        # A starting RabbitMQ routes events before it knows all queues, so these may be the only copies.
        await visit(connection, CAUGHT.name, _requeue_all, caught.set_aside)
    await channel.call("exchange_declare", exchange=SINCE_START, type="fanout", durable=False)
    catch_all_binding = {"queue": CAUGHT.name, "exchange": delays.DUE, "routing_key": "#"}
    await declare_all(connection, [CAUGHT])
    try:
        await channel.call("queue_bind", **catch_all_binding)
        while time.monotonic() < caught.until:
            await visit(connection, CAUGHT.name, caught.requeue_missing, caught.set_aside)
            await asyncio.sleep(IDLE_TIMEOUT)
    finally:  # also on exit, or the duplicates would pile up
        await channel.call("queue_unbind", **catch_all_binding)
    await asyncio.sleep(IDLE_TIMEOUT)  # for events in flight, which would be deleted with the queue
    await visit(connection, CAUGHT.name, caught.requeue_missing, caught.set_aside)
    for name in caught.missing:
        await delays.protect(connection, name)
    await channel.call("queue_delete", queue=CAUGHT.name)
    await channel.call("exchange_delete", exchange=SINCE_START)
    await declare_all(connection, [delays.FREED])
    if caught.missing:
        log.warning(
            "delayed jobs were set aside, because their queues do not exist and they blocked other delayed jobs. "
            "They run once a worker serves these queues again: %s",
            sorted(caught.missing),
        )


async def _note_destinations(destinations: set[str], page: list[BrowsedEvent]) -> list[SweepAction]:
    destinations.update(delays.destination(event.key) for event in page)
    return [SweepAction.KEEP] * len(page)


async def _requeue_all(page: list[BrowsedEvent]) -> list[SweepAction]:
    return [SweepAction.REQUEUE] * len(page)


class _CaughtEvents:
    """Sorts the events in ``CAUGHT``, and collects the queues that are ``missing``, except for the ``protected``
    ones. ``until`` is the monotonic time after which no further stuck event is expected."""

    def __init__(self, connection: AMQPConnection, confirms: ConfirmChannel, protected: set[str]) -> None:
        self.missing: set[str] = set()
        self.until = time.monotonic() + DEAD_LETTER_RETRY
        self._connection = connection
        self._confirms = confirms
        self._protected = protected

    async def requeue_missing(self, page: list[BrowsedEvent]) -> list[SweepAction]:
        """Requeues the events of missing queues. Drops the others, which are duplicates."""
        names = {delays.destination(event.key) for event in page} - self._protected
        missing_now = {name for name in names if await self._connection.counts(name) is None}
        if missing_now:
            self.missing.update(missing_now)
            self.until = max(self.until, time.monotonic() + unroutable.CHECK_INTERVAL)
        return [
            SweepAction.REQUEUE if delays.destination(event.key) in missing_now else SweepAction.DROP
            for event in page
        ]

    async def set_aside(self, event: BrowsedEvent) -> None:
        await self._confirms.republish(event.message, event.message.headers, delays.UNROUTABLE, event.key)
