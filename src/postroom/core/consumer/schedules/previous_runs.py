"""Asks the broker about the previous runs of all schedules that are due together, in one request."""

import asyncio
from collections.abc import Callable
from typing import Final

from msgspec import Struct

from postroom.base.policy.overlap import UnfinishedEvents
from postroom.brokers.base import Broker
from postroom.brokers.interface.inspection import Figures
from postroom.errors import BrokerError

BATCH_DELAY: Final = 0.005
"""Seconds within which the schedules of one due time wake up."""


class _LookupRequest(Struct):
    queue: str
    event_id: str
    needs_events: Callable[[Figures], bool]


class _LookupResult(Struct):
    """The broker's answers to a batch of requests, by queue."""

    figures: dict[str, Figures | BrokerError]
    unfinished_events: dict[str, UnfinishedEvents]


class PreviousRunLookups:
    """Collects lookups for a moment, and sends them to the broker as one batch, while it holds the semaphore."""

    def __init__(self, broker: Broker, semaphore: asyncio.Semaphore) -> None:
        self._broker = broker
        self._semaphore = semaphore
        self._requests: list[_LookupRequest] = []
        self._next_batch: asyncio.Task[_LookupResult] | None = None

    async def look_up(
        self, queue: str, event_id: str, needs_events: Callable[[Figures], bool]
    ) -> tuple[Figures, UnfinishedEvents]:
        """Returns the queue's figures and, if ``needs_events`` is true of those, whether the event is unfinished.
        Raises BrokerError."""
        self._requests.append(_LookupRequest(queue, event_id, needs_events))
        if self._next_batch is None:
            self._next_batch = asyncio.create_task(self._run_batch())
        result = await asyncio.shield(self._next_batch)
        figures = result.figures[queue]
        if isinstance(figures, BrokerError):
            raise figures
        return figures, result.unfinished_events.get(queue, UnfinishedEvents())

    async def _run_batch(self) -> _LookupResult:
        await asyncio.sleep(BATCH_DELAY)
        async with self._semaphore:
            requests = self._requests
            self._requests = []
            self._next_batch = None
            return await asyncio.to_thread(self._ask_broker, requests)

    def _ask_broker(self, requests: list[_LookupRequest]) -> _LookupResult:
        answers = self._broker.all_figures([request.queue for request in requests])
        figures = {queue: answer for queue, answer in answers.items() if isinstance(answer, Figures)}
        event_ids = {}
        for request in requests:
            if request.queue in figures and request.needs_events(figures[request.queue]):
                event_ids[request.queue] = [request.event_id]
        return _LookupResult(answers, self._broker.all_unfinished(event_ids, figures))
