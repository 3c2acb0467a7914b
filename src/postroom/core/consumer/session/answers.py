"""Answers what other processes ask a consumer: its reports, the status of an event, or to cancel one."""

import time
from collections.abc import Callable, Collection, Mapping

from msgspec import structs

from postroom.base.policy.report import ConsumerReport, HeldEventReport
from postroom.base.wire import headers as h
from postroom.brokers.merged_reports import ACCEPTS_MERGED, merged
from postroom.brokers.questions import WANTS_IDS, Answer, CancelMode, CancelQuestion, Question, StatusQuestion
from postroom.core.consumer.cycle.outcome_log import CancelStage
from postroom.core.consumer.cycle.settlement import Settlement
from postroom.core.consumer.processes.executors import Executors
from postroom.core.consumer.queue_state import QueueState
from postroom.core.consumer.state.in_flight import InFlightEvents, InFlightState, PendingCancellation


class QuestionResponder:
    """``report`` returns the reports of the named queues. ``executors`` is None if handlers run in this process."""

    def __init__(
        self,
        *,
        queues: Mapping[str, QueueState],
        in_flight: InFlightEvents,
        settlement: Settlement,
        executors: Executors | None,
        report: Callable[[Collection[str]], list[ConsumerReport]],
    ) -> None:
        self._queues = queues
        self._in_flight = in_flight
        self._settlement = settlement
        self._executors = executors
        self._report = report

    def answer(self, question: Question) -> Answer:
        if isinstance(question, StatusQuestion):
            return self._find_status(question.queue, question.event)
        if isinstance(question, CancelQuestion):
            if question.how not in tuple(CancelMode):  # a later version's
                return False
            return self._cancel(question.queue, question.event, CancelMode(question.how))
        queues = [name for name in question if name not in (ACCEPTS_MERGED, WANTS_IDS)]
        reports = self._report(queues or self._queues)
        if WANTS_IDS in question:
            reports = [structs.replace(report, unfinished=self._list_unfinished(report.queue)) for report in reports]
        return merged(reports) if ACCEPTS_MERGED in question else reports

    def _list_unfinished(self, queue: str) -> list[str]:
        return self._in_flight.ids_in(queue) + self._settlement.delayed_ticks.ids_in(queue)

    def _find_status(self, queue: str, event_id: str) -> HeldEventReport | None:
        for event in self._in_flight.find(queue, event_id):
            headers = event.delivery.message.headers
            unstarted = self._executors is not None and self._executors.has_not_started(event)
            running = event.state is not InFlightState.WAITING and not unstarted and not event.delivery.is_duplicate
            running |= event in self._queues[queue].recovery.undecided
            attempt, error = h.number(headers, h.ATTEMPTS) + 1, h.text(headers, h.LAST_ERROR)
            return HeldEventReport(running, attempt, error, event.progress)
        return None

    def _cancel(self, queue: str, event_id: str, how: CancelMode) -> bool | None:
        found: bool | None = None
        cancel = PendingCancellation(time.monotonic(), how is CancelMode.BURY)
        for event in self._in_flight.find(queue, event_id):
            if event in self._queues[queue].recovery.undecided:  # only the consumer that runs it can stop it
                if how is CancelMode.UNSTARTED:
                    found = found or False
            elif event.state is InFlightState.WAITING:
                self._queues[queue].remove(event)
                self._settlement.settle_cancellation(event, cancel, CancelStage.UNSTARTED)
                found = True
            elif (
                event.state is InFlightState.RUNNING
                and not self._queues[queue].is_batch
                and self._executors is not None
                and self._executors.recall(event, how)
            ):
                event.cancelled = event.cancelled or cancel  # if it has started, TimeLimits ends it
                found = True
            else:
                found = found or False
        return found
