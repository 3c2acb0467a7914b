"""The usual recovery: an interrupted event runs again. If it may be the cause, it runs alone: see ``quarantine``."""

from typing import Final

from postroom.base.policy import prefetch
from postroom.base.policy.blame import ExitCause, ExitKind
from postroom.base.wire import headers as h
from postroom.core.consumer.cycle.settlement import Settlement
from postroom.core.consumer.queue_state import QueueState
from postroom.core.consumer.recovery import Recovery
from postroom.core.consumer.state.in_flight import InFlightEvent, InFlightEvents

SUSPECT_RETURNS: Final = 2  # redeliveries without an outcome that make an event a suspect


class Isolation(Recovery):
    """Runs interrupted events again, and isolates those that may have caused a crash."""

    isolates_suspects = True

    def __init__(self, queue: QueueState, settlement: Settlement, in_flight: InFlightEvents) -> None:
        super().__init__()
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
        """Counts a crash for the event, quarantines it or marks it as a suspect."""
        queue = self._queue
        headers = event.delivery.message.headers
        is_suspect = h.is_suspect(headers) or queue.suspects.is_remembered(event)
        if not is_suspect and not event.delivery.returns:
            self._is_after_outage = False
            return False
        # After an outage all unacknowledged events are redelivered, and none of them is to blame.
        is_blameless = self._is_after_outage or self._exceeds_broker_timeout
        returns = 0 if is_blameless else self._in_flight.returns_by_others(event.delivery)
        # ``Settlement.note_accompanied`` or ``note_alone`` writes one of these headers just before a suspect starts.
        if returns > 0 and 0 < h.number(headers, h.NEEDS_WORKER) <= event.delivery.returns:
            event.delivery.message.headers = headers | {h.NEEDS_WORKER: True}
        has_started_alone = 0 < h.number(headers, h.SUSPECT) <= event.delivery.returns
        if returns > 0 and has_started_alone:
            self._settlement.settle_crash(event, ExitCause(ExitKind.CONSUMER_DIED))
        elif is_suspect:
            queue.run_alone(event)
        elif returns < SUSPECT_RETURNS:
            return False
        elif not queue.gate.keeps_place(event):  # A marked copy would lose the position of an ordered event.
            self._settlement.mark_suspect(event)
        else:
            queue.run_alone(event)
        return True

    def events_ahead(self, slots: int) -> int:
        return prefetch.ahead_count(self._queue.timing.mean, slots)

    def must_mark(self, event: InFlightEvent) -> bool:
        if self._queue.gate.keeps_place(event):
            return False
        return self._queue.suspects.is_remembered(event) or h.is_suspect(event.delivery.message.headers)
