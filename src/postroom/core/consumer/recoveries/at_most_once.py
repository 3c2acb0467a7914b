"""The recovery of a queue whose ``QueuePolicy`` has ``records_starts``, as those of Celery do.

The broker records each start before the event goes to an executor. So an event that may have started always gets the
header ``CRASHES``, and its handler decides whether it runs again. A redelivered one may still run in another
consumer, which ``orphans`` finds out.
"""

import asyncio
import time
from collections.abc import Callable, Sequence
from typing import Final

from msgspec import Struct

from postroom.base.policy import prefetch
from postroom.base.policy.blame import ExitCause, ExitKind
from postroom.base.policy.verdict import FailureKind
from postroom.base.wire import headers as h
from postroom.brokers.session import Session
from postroom.core.consumer.cycle.settlement import Settlement
from postroom.core.consumer.processes.executor_process import ExecutorProcess
from postroom.core.consumer.queue_state import QueueState
from postroom.core.consumer.recovery import NotSent, Recovery
from postroom.core.consumer.state.in_flight import InFlightEvent
from postroom.core.executor.protocol import Failed, Work

from .orphans import OrphanReporter, Orphans

NOTE_RETRY_DELAY: Final = 0.1  # seconds after which events wait again if their start could not be recorded
SMOOTHING_SAMPLES: Final = 10  # about how many recordings count for their mean duration
_NOTHING_TO_RECORD: Final = (FailureKind.BURY, FailureKind.DROP, FailureKind.REPUBLISHED, FailureKind.UNDECODABLE)


class RecoveryServices(Struct, frozen=True):
    """The collaborators that all ``AtMostOnce`` recoveries of one consumer share.

    Attributes:
        has_peers: Whether the broker can have other consumers.
        update_prefetch: A function that updates a queue's prefetch at the broker.
    """

    session: Session
    settlement: Settlement
    orphans: Orphans
    reporter: OrphanReporter
    has_peers: bool
    update_prefetch: Callable[[QueueState], None]


class AtMostOnce(Recovery):
    """Records the start of each event, so that its handler knows if it may have run before."""

    isolates_suspects = False

    def __init__(self, queue: QueueState, services: RecoveryServices) -> None:
        super().__init__(services.settlement.tasks)
        self._queue = queue
        self._services = services
        self._settlement = services.settlement
        self._recording_seconds = 0.0  # the mean time that the broker takes to record a start

    # Arrivals

    def is_in_doubt(self, event: InFlightEvent) -> bool:
        return h.STARTED in event.delivery.message.headers

    def examine(self, events: list[InFlightEvent]) -> None:
        """Passes events whose start the broker has recorded to ``Orphans``. Returns them to the broker if the queue
        is unsubscribed."""
        services = self._services
        orphans = []
        for event in events:
            if not self._queue.is_subscribed:
                self._settlement.give_back([event])
            elif services.has_peers:
                orphans.append(event)
            else:
                self._settlement.settle_crash(event, ExitCause(ExitKind.CONSUMER_DIED))
        if orphans:
            services.orphans.add(orphans, self._queue)
            services.reporter.report_arrival(orphans)
            services.update_prefetch(self._queue)

    # Starts

    def events_ahead(self, slots: int) -> int:
        return prefetch.recorded_ahead_count(self._queue.timing.mean, slots, self._recording_seconds)

    def send(self, executor: ExecutorProcess, events: list[InFlightEvent], work: Work, not_sent: NotSent) -> None:
        for event in events:
            event.note_start_recorded()
        super().send(executor, events, work, not_sent)

    async def record_starts(self, events: Sequence[InFlightEvent]) -> bool:
        """Records the starts at the broker. Returns False, after a short delay, if that fails or a delivery is
        invalid."""
        for event in events:
            event.note_start_recorded()
        deliveries = [event.delivery for event in events]
        are_valid = all(event.is_delivery_valid for event in events)
        started_at = time.monotonic()
        is_recorded = are_valid and await self._services.session.note_starts(deliveries)
        if not is_recorded:
            await asyncio.sleep(NOTE_RETRY_DELAY)
        seconds = time.monotonic() - started_at
        self._recording_seconds += (seconds - self._recording_seconds) / SMOOTHING_SAMPLES
        return is_recorded

    # Endings

    def must_record_ending(self, failed: Failed | None) -> bool:
        return failed is None or failed.is_refused or failed.kind not in _NOTHING_TO_RECORD
