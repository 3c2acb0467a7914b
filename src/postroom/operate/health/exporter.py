"""Answers Prometheus's scrapes in time, however long the broker takes."""

import asyncio
import time
from collections.abc import Callable
from typing import Final

from postroom.base.system.threads import in_background
from postroom.brokers.base import Broker
from postroom.operate.events.outbox import read_outboxes

from .prometheus import format_broker_up, incomplete_text

SCRAPE_TIMEOUT: Final = 8.0
"""Seconds in which a scrape is answered. Prometheus waits for 10 by default."""
MAX_AGE: Final = 90.0
"""Seconds for which the previous metrics are served while the broker answers, but slowly."""


class Exporter:
    """Serves the metrics that ``collect`` returns. Concurrent scrapes share one call of it."""

    def __init__(self, broker: Broker, collect: Callable[[], str]) -> None:
        self._metrics = _SharedCall(collect)
        self._ping = _SharedCall(broker.delayed)
        self._outboxes = _SharedCall(read_outboxes)

    async def scrape(self) -> str:
        """Returns the metrics within ``SCRAPE_TIMEOUT``, or as much as is known by then. Raises what ``collect``
        raises."""
        metrics = self._metrics.start()
        await asyncio.wait([metrics], timeout=SCRAPE_TIMEOUT * 0.25)
        if metrics.done():
            return metrics.result()
        # One short request distinguishes a silent broker from a collection that is only slow.
        ping = self._ping.start()
        outboxes = self._outboxes.start()
        await asyncio.wait([metrics], timeout=SCRAPE_TIMEOUT * 0.75)
        if metrics.done():
            return metrics.result()
        is_up = _has_succeeded(ping)
        previous_text = self._metrics.recent_result()
        if is_up and previous_text and previous_text.startswith(format_broker_up(up=True)):
            return previous_text
        return incomplete_text(up=is_up, outboxes=outboxes.result() if _has_succeeded(outboxes) else [])


class _SharedCall[T]:
    """Calls a blocking function on a daemon thread, never twice at the same time."""

    def __init__(self, function: Callable[[], T]) -> None:
        self._function = function
        self._call: asyncio.Future[T] | None = None
        self._result: T | None = None
        self._finished_at = 0.0

    def start(self) -> asyncio.Future[T]:
        """Returns the call in flight, or else starts one."""
        if self._call is None or self._call.done():
            self._call = asyncio.wrap_future(in_background(self._function, "postroom-scrape"))
            self._call.add_done_callback(self._store_result)
        return self._call

    def recent_result(self) -> T | None:
        """Returns the result of the latest call, or None if it has failed or is older than ``MAX_AGE``."""
        return self._result if time.monotonic() - self._finished_at < MAX_AGE else None

    def _store_result(self, call: asyncio.Future[T]) -> None:
        self._result = call.result() if _has_succeeded(call) else None
        self._finished_at = time.monotonic()


def _has_succeeded[T](call: asyncio.Future[T]) -> bool:
    return call.done() and call.exception() is None
