"""Notices when RabbitMQ deletes a dead letter to make room for a new one.

A policy's ``max-length`` does that without a word, and a dead-letter queue cannot be given an argument against it,
because release 0.3 and earlier declare it without one. AMQP shows no policies, but the queue's length then stays
the same.
"""

import asyncio
import time
from collections.abc import Awaitable, Callable
from typing import Final

from postroom.errors import BrokerError

from . import topology
from .amqp.connection import AMQPConnection
from .connecting import log

QUIET: Final = 600.0
"""Seconds for which a queue is not watched after it was reported, or could not be counted."""


class DroppedLetters:
    """Counts a queue's dead letters before and after a burial, for one burial of each queue at a time. ``current``
    returns a connection that does not publish, so that an alarm does not block it."""

    def __init__(self, current: Callable[[], AMQPConnection | None]) -> None:
        self._current = current
        self._turn = asyncio.Lock()  # keeps burials in their order
        self._watched: set[str] = set()
        self._quiet_until: dict[str, float] = {}

    async def watch(self, queue: str, bury: Callable[[], Awaitable[bool]]) -> bool:
        """Calls ``bury`` and returns its result. Logs an error if the number of dead letters is the same afterwards,
        which suggests that RabbitMQ has deleted an older one."""
        async with self._turn:
            count_before = 0 if queue in self._watched else await self._count(queue)
        if not count_before:
            return await bury()
        self._watched.add(queue)
        try:
            is_buried = await bury()
            if is_buried and await self._count(queue) == count_before:
                self._quiet_until[queue] = time.monotonic() + QUIET
                log.error(
                    "%s still has %d dead letters after one was added, so RabbitMQ seems to delete the oldest. "
                    "Raise or remove max-length or max-length-bytes in the policy for %s, or requeue or drop some "
                    "dead letters",
                    queue,
                    count_before,
                    topology.dead(queue),
                )
            return is_buried
        finally:
            self._watched.discard(queue)

    async def _count(self, queue: str) -> int:
        """Returns the number of dead letters, or 0 if it is unknown, as while a reader holds some."""
        connection = self._current()
        if connection is None or time.monotonic() < self._quiet_until.get(queue, 0.0):
            return 0
        try:
            letters, readers = await connection.counts(topology.dead(queue)) or (0, 0)
        except BrokerError:  # which must not stop the burial
            self._quiet_until[queue] = time.monotonic() + QUIET
            return 0
        return 0 if readers else letters
