"""Recovers delayed events whose queue did not exist when they became due. They wait in ``delays.UNROUTABLE``."""

import asyncio
import random
from collections.abc import AsyncIterator, Awaitable, Callable, Collection
from contextlib import asynccontextmanager
from functools import partial
from typing import Final

from msgspec import Struct

from postroom.base.policy.retry import backoff
from postroom.brokers.interface.dead_letters import SweepAction
from postroom.errors import BrokerError, SettingsError

from . import delays
from .amqp.connection import AMQPConnection
from .browse import BrowsedEvent
from .connecting import log
from .delayed_events import queue_in, visit_unroutable
from .rotation import CarefulReader

Connect = Callable[[str], Awaitable[AMQPConnection]]

CHECK_INTERVAL: Final = 10.0  # seconds, on average
MAX_CHECK_INTERVAL: Final = 600.0  # limits the backoff while the queue is missing: this account may not create it
FAILURES: Final = (BrokerError, SettingsError, ValueError)  # ValueError: a routing key that is not UTF-8


class _Backlog(Struct):
    """The number of unroutable events, and the consumer's queues. After a pass, another is useless until either
    changes."""

    count: int | None
    own_queues: set[str]


async def recover(
    connect: Connect, current: Callable[[], AMQPConnection | None], queues: Callable[[], Collection[str]]
) -> None:
    """Periodically moves unroutable events into their queue, if it is one of this consumer's ``queues``. Runs until
    cancelled. ``current`` returns the consumer's connection, which is used to count the waiting events."""
    after_last_pass: _Backlog | None = None
    misses = 0  # checks in a row that could not count ``UNROUTABLE``
    while True:
        connection = current()
        waiting: int | None = 0
        try:
            if connection is not None and connection.alive and not connection.closing:
                waiting = await delays.count_unroutable(connection)
                if waiting:
                    backlog = _Backlog(waiting, set(queues()))
                    if backlog != after_last_pass:
                        await _make_pass(connect, backlog.own_queues)
                        after_last_pass = _Backlog(await delays.count_unroutable(connection), backlog.own_queues)
        except FAILURES as error:
            log.warning(
                "some delayed jobs became due while their queue did not exist, and cannot be moved into it yet. "
                "Postroom keeps trying. Reason: %s",
                error,
            )
        if waiting is None:
            misses += 1
        else:
            misses = 0
        await asyncio.sleep(random.uniform(0.5, 1.5) * backoff(misses + 1, CHECK_INTERVAL, 1.0, MAX_CHECK_INTERVAL))


async def _make_pass(connect: Connect, own_queues: set[str]) -> None:
    async with await connect("unroutable events") as connection:
        reader = CarefulReader(partial(temporary, connect))
        await visit_unroutable(connection, reader, partial(_requeue_own, own_queues))


async def _requeue_own(queues: set[str], page: list[BrowsedEvent]) -> list[SweepAction]:
    return [SweepAction.REQUEUE if queue_in(event.key) in queues else SweepAction.KEEP for event in page]


@asynccontextmanager
async def temporary(connect: Connect) -> AsyncIterator[AMQPConnection]:
    """Yields a new connection, and closes it afterwards."""
    async with await connect("control") as connection:
        yield connection
