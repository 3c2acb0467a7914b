"""The usual recovery: an interrupted event runs again. If it may be the cause, it runs alone: see ``quarantine``."""

import asyncio
from collections.abc import Sequence
from typing import Final

from postroom.base.policy import prefetch
from postroom.base.policy.blame import ExitCause, ExitKind
from postroom.base.wire import headers as h
from postroom.core.consumer.cycle.settlement import Settlement
from postroom.core.consumer.processes.executor_process import ExecutorProcess
from postroom.core.consumer.queue_state import QueueState
from postroom.core.consumer.recovery import NotSent, Recovery
from postroom.core.consumer.state.in_flight import InFlightEvent, InFlightEvents
from postroom.core.executor.protocol import Work

SUSPECT_RETURNS: Final = 2  # redeliveries that make an event a suspect if the broker cannot note its starts


class Isolation(Recovery):
    """Runs interrupted events again, and isolates those that may have caused a crash.

    A redelivery proves nothing, because a consumer also holds events that have not started. It only means that the
    event's next start is noted at the broker. An event that then comes back without an outcome is a suspect.
    """

    isolates_suspects = True

    def __init__(self, queue: QueueState, settlement: Settlement, in_flight: InFlightEvents) -> None:
        super().__init__(settlement.tasks)
        self._queue = queue
        self._settlement = settlement
        self._in_flight = in_flight
        self._is_after_outage = False
        self._exceeds_broker_timeout = False

    def note_outage(self) -> None:
        self._is_after_outage = True

    def note_broker_timeout(self) -> None:
        self._exceeds_broker_timeout = True

    def divert(self, event: InFlightEvent) -> bool:
        """Counts a crash for the event, or quarantines it."""
        queue = self._queue
        delivery = event.delivery
        is_suspect = h.is_suspect(delivery.message.headers) or queue.suspects.is_remembered(event)
        if not is_suspect and not delivery.returns:
            self._is_after_outage = False
            return False
        # After an outage all unacknowledged events are redelivered, and none of them is to blame.
        is_blameless = self._is_after_outage or self._exceeds_broker_timeout
        returns = 0 if is_blameless else self._in_flight.returns_by_others(delivery)
        headers = dict(delivery.message.headers)
        # ``Settlement.note_start``, ``note_accompanied`` or ``note_alone`` has written one of these three headers.
        has_started = headers.pop(h.STARTED, False)
        has_started_accompanied = 0 < h.number(headers, h.NEEDS_WORKER) <= delivery.returns
        has_started_alone = 0 < h.number(headers, h.SUSPECT) <= delivery.returns
        if returns > 0 and has_started_accompanied:
            headers[h.NEEDS_WORKER] = True
        event.replace_headers(headers)
        if returns > 0 and has_started_alone:
            self._settlement.settle_crash(event, ExitCause(ExitKind.CONSUMER_DIED))
        elif is_suspect:
            queue.run_alone(event)
        elif returns > 0 and has_started:
            event.add_headers({h.SUSPECT: True})
            queue.run_alone(event)
        elif delivery.keeps_notes or returns < SUSPECT_RETURNS:
            return False
        elif not queue.gate.keeps_place(event):  # A marked copy would lose the position of an ordered event.
            self._settlement.mark_suspect(event)
        else:
            queue.run_alone(event)
        return True

    def events_ahead(self, slots: int) -> int:
        waiting = self._queue.waiting
        if self._unsent_count or (waiting and waiting[0].delivery.returns):
            return 0  # An event whose start is noted must not wait in the executor.
        return prefetch.ahead_count(self._queue.timing.mean, slots)

    def send(self, executor: ExecutorProcess, events: list[InFlightEvent], work: Work, not_sent: NotSent) -> None:
        if executor.is_quarantine or not any(event.delivery.returns for event in events):
            executor.socket.buffer(work)
        else:
            super().send(executor, events, work, not_sent)

    async def record_starts(self, events: Sequence[InFlightEvent]) -> bool:
        """Notes the starts of the redelivered events. They may start even if the broker cannot store that now."""
        redelivered_events = [event for event in events if event.delivery.returns and event.delivery.keeps_notes]
        if not redelivered_events:
            return True
        await asyncio.gather(*map(self._settlement.note_start, redelivered_events))
        return all(event.is_delivery_valid for event in events)
