"""Keeps programs that read the same RabbitMQ queue from misleading each other.

A reader holds the events that it has received, and RabbitMQ neither counts them as ready nor shows them to others.
Nobody else consumes dead letters or delay queues, so their consumer count reveals a reader, of any version of
Postroom and with any permissions.
"""

import asyncio
import random
import time
from typing import Final

from postroom.errors import BrokerError

from .amqp.connection import AMQPConnection

TIMEOUT: Final = 10.0
"""Seconds to wait for another reader."""
COUNT_TIMEOUT: Final = 1.0
"""Seconds for which a count waits for another reader."""
MAX_INTERVAL: Final = 0.04
"""The longest pause, in seconds, before a waiting reader checks again whether the queue is free."""


class QueueLocked(BrokerError):
    """Another program is looking at the RabbitMQ queue ``name``."""

    def __init__(self, name: str) -> None:
        super().__init__(
            f"another program is looking at the RabbitMQ queue {name!r} and hides its jobs meanwhile, so the answer"
            " would be incomplete: try again when it is done"
        )


async def wait_for_turn(connection: AMQPConnection, name: str, until: float) -> int:
    """Waits until nobody reads the queue, and returns its number of events. Raises QueueLocked at the monotonic time
    ``until``."""
    ready, readers = await _counts_when_free(connection, name, until) or (0, 0)
    if readers:
        raise QueueLocked(name)
    return ready


async def count(connection: AMQPConnection, name: str) -> int | None:
    """Returns the number of events in a queue that only readers consume, or None if it does not exist. Waits up to
    ``COUNT_TIMEOUT`` for another reader to finish. After that, the number may be too low, but is never 0."""
    counts = await _counts_when_free(connection, name, time.monotonic() + COUNT_TIMEOUT)
    if counts is None:
        return None
    ready, readers = counts
    return max(ready, 1) if readers else ready


async def pause() -> None:
    """Waits for a random time, so that rivals do not try again at the same moment."""
    await asyncio.sleep(random.uniform(0, MAX_INTERVAL))


async def _counts_when_free(connection: AMQPConnection, name: str, until: float) -> tuple[int, int] | None:
    """Returns the numbers of ready events and readers once there is no reader, or at the monotonic time ``until``."""
    while counts := await connection.counts(name):
        _, readers = counts
        if not readers or time.monotonic() >= until:
            break
        await pause()
    return counts
