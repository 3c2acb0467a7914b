"""Answers what other processes ask a consumer: its reports, the status of an event, or to cancel one."""

import time
from collections.abc import Callable, Collection, Mapping
from functools import partial
from typing import Final

from msgspec import Struct, json, structs

from postroom.base.policy.report import MAX_PAYLOAD_BYTES, ConsumerReport, HeldEventReport, RunningEventReport
from postroom.base.wire import headers as h
from postroom.base.wire.encryption import masked_json
from postroom.base.wire.old_data import is_former_job
from postroom.base.wire.tenants import MARK, tenant_of
from postroom.brokers.merged_reports import merged
from postroom.brokers.questions import (
    Answer,
    CancelMode,
    CancelQuestion,
    DetailsQuestion,
    Question,
    StatusQuestion,
)
from postroom.core.consumer.cycle.settlement import Settlement
from postroom.core.consumer.processes.executors import Executors
from postroom.core.consumer.processes.slot_report import report_slot
from postroom.core.consumer.queue_state import QueueState
from postroom.core.consumer.recording.log import ConsumerLog
from postroom.core.consumer.state.in_flight import InFlightEvent, InFlightEvents, InFlightState, PendingCancellation

MAX_ANSWER_BYTES: Final = 60_000  # The details of an event must fit into one datagram on SQLite.
MAX_STACK_LENGTH: Final = 5000


class QuestionResponder(Struct, frozen=True, kw_only=True):
    """Answers the questions that reach the consumer ``name`` through the broker.

    ``report`` returns the reports of the named queues. ``executors`` is None if handlers run in this process.
    """

    name: str
    queues: Mapping[str, QueueState]
    in_flight: InFlightEvents
    settlement: Settlement
    executors: Executors | None
    log: ConsumerLog
    report: Callable[[Collection[str]], list[ConsumerReport]]

    def answer(self, question: Question) -> Answer:
        if isinstance(question, StatusQuestion):
            return self._find_status(question)
        if isinstance(question, CancelQuestion):
            if question.how not in tuple(CancelMode):  # A later release may ask for a mode that is unknown here.
                return False
            if question.how == CancelMode.ITEMS:
                return self._discard_items(question.queue, question.event)
            return self._cancel(question)
        reports = self.report(question.queues or self.queues)
        if question.wants_ids:
            reports = [structs.replace(report, unfinished=self._list_unfinished(report.queue)) for report in reports]
        return merged(reports) if question.accepts_merged else reports

    def _list_unfinished(self, queue: str) -> list[str]:
        return self.in_flight.ids_in(queue) + self.settlement.delayed_ticks.ids_in(queue)

    def _find_events(self, queue: str, event_id: str) -> list[InFlightEvent]:
        """Returns the events that an id means. There are several if it was published more than once."""
        held_events = self.in_flight.in_queue(queue)
        events = [event for event in held_events if event.delivery.message.id == event_id]
        if held_events and MARK in event_id:
            is_former = partial(is_former_job, has_schemas=self.queues[queue].declaration.has_schemas)
            events += [event for event in held_events if is_former(event.delivery.message, event_id)]
        return events

    def _find_status(self, question: StatusQuestion) -> HeldEventReport | None:
        events = self._find_events(question.queue, question.event)
        if not events:
            return None
        event = events[0]
        headers = event.delivery.message.headers
        status = HeldEventReport(
            running=self._is_running(event),
            attempt=h.number(headers, h.ATTEMPTS) + 1,
            error=h.text(headers, h.LAST_ERROR),
            progress=event.progress,
            tenant=str(tenant_of(headers)),
        )
        return self._with_details(status, event) if isinstance(question, DetailsQuestion) else status

    def _with_details(self, status: HeldEventReport, event: InFlightEvent) -> HeldEventReport:
        """Adds what the consumer has in memory. It asks no executor, so that watching an event cannot slow it."""
        message = event.delivery.message
        log = self.log.latest_log(event.delivery.queue, message.id)
        payload = masked_json(message.body)[:MAX_PAYLOAD_BYTES].decode(errors="replace")
        if len(message.body) > MAX_PAYLOAD_BYTES:
            payload += "…"
        details = structs.replace(
            status,
            consumer=self.name,
            name=h.name_of(message.headers),
            payload=payload,
            execution=self._find_execution(event),
            log=[(line.at, line.level, line.text) for line in log],
        )
        excess_bytes = len(json.encode(details)) - MAX_ANSWER_BYTES
        kept_log = list(details.log)
        while kept_log and excess_bytes > 0:
            excess_bytes -= len(json.encode(kept_log.pop(0)))
        return structs.replace(details, log=kept_log)

    def _find_execution(self, event: InFlightEvent) -> RunningEventReport | None:
        """Returns the report of the slot in which the event runs, alone or in a batch."""
        if self.executors is None:
            return None
        for executor in self.executors.all:
            if not executor.ready or event not in executor.workload.events.values():
                continue
            batch = next((batch for batch in executor.workload.running() if event in batch), [])
            for slot in executor.workload.busy():
                if slot.event in batch:
                    report = report_slot(executor, slot, self.queues[slot.queue.name].timing.tally.mean)
                    return structs.replace(report, stack=h.without_middle(report.stack, MAX_STACK_LENGTH))
        return None

    def _is_running(self, event: InFlightEvent) -> bool:
        if event in self.queues[event.delivery.queue].recovery.undecided:  # It has started in another consumer.
            return True
        if event.state is InFlightState.WAITING or event.delivery.is_duplicate:
            return False
        if self.executors is None:
            return True
        return event not in self.executors.unstarted_events()

    def _discard_items(self, queue_name: str, prefix: str) -> bool:
        """Discards the unstarted items of a parallel step. Returns whether this consumer serves their queue."""
        queue = self.queues.get(queue_name)
        if queue is None:
            return False
        # The newest go first, so that the end of an item does not give the turn to the next one of its key.
        for event in reversed(self.in_flight.abandon_step(queue_name, prefix)):
            if event.state is InFlightState.WAITING and event not in queue.recovery.undecided:
                queue.remove(event)
                self.settlement.discard_item(event)
        if self.executors is not None and not queue.is_batch:
            self.executors.recall_unstarted(queue_name, self.in_flight.is_abandoned)  # They go to ``wait_again``.
        return True

    def _cancel(self, question: CancelQuestion) -> bool | None:
        """Cancels the events with this id. Returns True if any was cancelled, False if it is too late for that, and
        None if the answer must come from another consumer."""
        mode = CancelMode(question.how)
        cancellation = PendingCancellation(time.monotonic(), bury=mode is CancelMode.BURY)
        results = []
        for event in self._find_events(question.queue, question.event):
            if question.requested_at is not None and event.delivery.message.published > question.requested_at:
                continue
            queue = self.queues[question.queue]
            if event not in queue.recovery.undecided:
                results.append(self._cancel_event(queue, event, cancellation, mode))
            elif mode is CancelMode.UNSTARTED:
                results.append(False)  # It has started in another consumer, and only that one can stop it.
        if not results:
            return None
        return any(results)

    def _cancel_event(
        self, queue: QueueState, event: InFlightEvent, cancellation: PendingCancellation, mode: CancelMode
    ) -> bool:
        """Cancels an event that this consumer holds, and returns whether that was possible."""
        if event.state is InFlightState.WAITING:
            queue.remove(event)
            self.settlement.settle_cancellation(event, cancellation, "it was cancelled before it started")
            return True
        if event.state is not InFlightState.RUNNING or queue.is_batch or self.executors is None:
            return False
        can_cancel = self.executors.recall(event, mode)
        if can_cancel:
            event.cancel(cancellation)  # If the event has started, TimeLimits ends it.
        return can_cancel
