"""Keeps a policy with ``expires`` from deleting the queues that have no consumer: delay queues and dead letters.

RabbitMQ counts only consuming as a use of a quorum queue. Publishing does not count, and neither does declaring it
again (rabbitmq-server#5894). AMQP shows no policies, so every consumer subscribes to these queues now and then. That
delivers their events, so it must be rare, and it cannot outrun a policy of minutes or hours. The checks report what
such a policy has done: see ``deleted_rung``.
"""

import asyncio
import random
from collections.abc import Callable, Collection
from contextlib import suppress
from typing import Final

from postroom.errors import BrokerError, SettingsError

from . import delays, topology
from .amqp.connection import AMQPConnection, NotPermitted
from .browse import QueueBrowser
from .connecting import ConnectionFactory, log
from .declaring import probably_exists, queue
from .rotation import CarefulReader, keep_all

MAX_INTERVAL: Final = 86_400.0
"""The most seconds between two renewals by one consumer. The time is random, so that consumers take turns, and so
that those which never run for a whole day renew too."""

_FAILURE: Final = (
    'Postroom could not mark %s as in use, and will try again. This matters only if a policy with "expires" deletes '
    "unused queues. Reason: %s"
)


async def keep_renewing(
    connect: ConnectionFactory, reader: CarefulReader, queues: Callable[[], Collection[str]]
) -> None:
    """Periodically renews the shared queues, and the dead-letter queues of ``queues``. Runs until cancelled."""
    while True:
        await asyncio.sleep(random.uniform(0, MAX_INTERVAL))
        try:
            async with await connect("renewal") as connection:
                await _renew(connection, reader, queues())
        except (BrokerError, SettingsError, ValueError) as error:
            log.warning(_FAILURE, "its RabbitMQ queues", error)


async def _renew(connection: AMQPConnection, reader: CarefulReader, queues: Collection[str]) -> None:
    """Renews each queue that exists and that this account may read. Raises BrokerError."""
    for name in (*map(delays.rung, range(delays.RUNGS)), *map(topology.dead, queues), delays.UNROUTABLE):
        try:
            with suppress(NotPermitted):
                await _renew_queue(connection, reader, name)
        except BrokerError as error:  # It must not stop the renewal of the others.
            if not connection.alive:
                raise
            log.warning(_FAILURE, f"the RabbitMQ queue {name!r}", error)


async def _renew_queue(connection: AMQPConnection, reader: CarefulReader, name: str) -> None:
    """Renews a queue, unless somebody is reading it or it cannot be read safely. Returning the first event of a delay
    queue is harmless (see ``due_times``), but the other queues could delete it (see ``rotation``)."""
    counts = await connection.counts(name)
    if counts is None:
        return
    ready, consumers = counts
    if consumers:
        return
    if not ready or delays.is_rung(name):
        browser = await QueueBrowser.on(connection, name, 1)
        await browser.stop()
        await browser.channel.close()
    elif await reader.risk(name) is None:
        await reader.visit(connection, name, keep_all)


async def deleted_rung(connection: AMQPConnection) -> str | None:
    """Returns the name of the lowest delay queue that has been deleted, or None. Exchanges do not expire,
    and a rung's exchange is declared after all lower queues, so it proves that they have existed. Raises
    BrokerError."""
    for level in range(delays.RUNGS - 1):
        rung = queue(delays.rung(level), {})
        if await probably_exists(rung, connection):
            continue
        with suppress(NotPermitted):
            has_existed = await connection.find("exchange", delays.rung(level + 1)) is not None
            if not has_existed:
                break
            connection.assumed_missing.clear()
            if not await rung.exists(connection):  # another process may have just declared both
                return rung.name
        break
    return None
