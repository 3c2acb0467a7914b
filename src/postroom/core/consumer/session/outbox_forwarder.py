"""Forwards the outboxes after an outage, so that a committed replacement or cancellation precedes its old event."""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Collection
from typing import Final

from msgspec import Struct

log = logging.getLogger("postroom")

TIMEOUT: Final = 30.0  # seconds after which the consumer takes events although rows may still wait
RETRY_INTERVAL: Final = 0.5

DrainOutboxes = Callable[[list[str]], Awaitable[str]]
"""Publishes the outboxes' rows for these queues. Returns why that has failed, or an empty string."""


class OutboxForwarder(Struct, frozen=True):
    """Empties the outboxes for a consumer's ``queues``."""

    queues: Collection[str]
    drain: DrainOutboxes

    async def forward(self) -> None:
        """Returns when the broker has all committed rows, or logs a warning after ``TIMEOUT`` seconds."""
        problem = "that is taking too long"
        try:
            async with asyncio.timeout(TIMEOUT):
                while problem := await self.drain(list(self.queues)):
                    await asyncio.sleep(RETRY_INTERVAL)
        except TimeoutError:
            log.warning(
                "the worker takes jobs again, although it could not empty the outbox within %g s: %s. A job that "
                "was replaced or cancelled during the outage may still run",
                TIMEOUT,
                problem,
            )
