"""Deletes waiting events, and tells the history and the extensions, so that nobody waits for them in vain."""

import logging
import os
import time
from collections.abc import Sequence
from typing import TYPE_CHECKING, Final
lazy import socket

from postroom.base.wire import headers as h
from postroom.base.wire.message import Message
from postroom.base.wire.states import CancelOutcome, Outcome
from postroom.core.queues import registry
from postroom.core.runtime.ending import Cause, Ending, Interest
from postroom.core.runtime.event_context import call_on_ended
from postroom.core.runtime.runtime import current
from postroom.errors import PostroomError
lazy from postroom.brokers.questions import ANSWER_TIMEOUT
lazy from postroom.core.history.attempt import RecordedAttempt, storable, storable_tenant
lazy from postroom.core.history.details import OTHER_EVENTS
lazy from postroom.core.history.recorder import set_details
lazy from postroom.core.history.store import store_of

lazy from .detail_rules import detail_rules_of

if TYPE_CHECKING:
    from postroom.brokers.base import Broker

from .old_data import find_former_jobs

log = logging.getLogger("postroom")

CANCELLED: Final = "it was cancelled"
MAX_REPORTED: Final = 100_000
MAX_REPORTED_BYTES: Final = 200_000_000
"""Limits on the deleted events that one operation remembers. A purge deletes further ones without reading them."""


def extension_names(queue: str) -> tuple[str, ...]:
    """Returns the built-in extensions that may keep state for the queue's events. Its handler may be unknown here."""
    assignment = registry.find_assignment(queue)
    return current().extensions.stateful + (() if assignment is None else assignment.extensions)


class DeletedEvents:
    """Collects the events that a broker deletes, with ``add`` as its ``on_deleted``. It reports them when its block
    is left, so that the deletion is not held up. For an erasure, the history gets nothing of their payloads."""

    def __init__(self, broker: Broker, queue: str, reason: str = CANCELLED, *, is_erasure: bool = False) -> None:
        self.events: dict[str, Message] = {}
        self._broker = broker
        self._queue = queue
        self._reason = reason
        self._is_erasure = is_erasure
        self._bytes = 0

    def add(self, events: list[Message]) -> bool:
        for event in events:
            if self._has_room():
                self.events[event.id] = event
                self._bytes += len(event.body)
        return self._has_room()

    def _has_room(self) -> bool:
        return len(self.events) < MAX_REPORTED and self._bytes < MAX_REPORTED_BYTES

    def __enter__(self) -> DeletedEvents:
        return self

    def __exit__(self, *_: object) -> None:
        if not self._has_room():
            log.warning(
                "%s: only the first %d deleted jobs are recorded as cancelled. The others are deleted too, but "
                "their status will not say so",
                self._queue,
                len(self.events),
            )
        events = list(self.events.values())
        report_cancelled(self._broker, self._queue, events, Cause.DELETED, self._reason, is_erasure=self._is_erasure)


def cancel_now(
    broker: Broker,
    queue: str,
    event_id: str,
    running: bool,
    requested_at: float | None = None,
    *,
    is_erasure: bool = False,
) -> CancelOutcome:
    """Cancels an event as ``Broker.cancel`` does, and reports that. Raises BrokerError."""
    if _cancel_former_jobs(broker, queue, event_id, running=running, is_erasure=is_erasure):
        return CancelOutcome.CANCELLED
    return _cancel(broker, queue, event_id, running, requested_at, is_erasure=is_erasure)


def cancel_former_job(broker: Broker, queue: str, replacement: Message) -> None:
    """Cancels the job that release 0.11 has stored, and that a tenant's new one replaces. Raises BrokerError."""
    _cancel_former_jobs(broker, queue, replacement.id, running=False, is_erasure=False)


def _cancel_former_jobs(broker: Broker, queue: str, event_id: str, *, running: bool, is_erasure: bool) -> bool:
    """Returns whether it has cancelled a job that release 0.11 has stored for the tenant in this id."""
    jobs = find_former_jobs(broker, queue, event_id)
    if jobs is None:
        return False
    if jobs.is_id_shared:  # Nothing is reported, because that would also describe the other tenant's job.
        return broker.cancel_many(queue, jobs.includes) > 0
    return _cancel(broker, queue, jobs.id, running, None, is_erasure=is_erasure) is CancelOutcome.CANCELLED


def _cancel(
    broker: Broker, queue: str, event_id: str, running: bool, requested_at: float | None, *, is_erasure: bool
) -> CancelOutcome:
    deleted = DeletedEvents(broker, queue)
    outcome = broker.cancel(queue, event_id, running=running, on_deleted=deleted.add, requested_at=requested_at)
    if outcome in (CancelOutcome.CANCELLED, CancelOutcome.MARKED):
        event = deleted.events.get(event_id) or _unread(event_id)
        report_cancelled(broker, queue, [event], Cause.DELETED if outcome else Cause.MARKED, is_erasure=is_erasure)
    return outcome


def report_if_deleted(broker: Broker, queue: str, event_id: str, running: bool) -> None:
    """Reports an event whose cancellation a transaction has written into the broker, after that transaction has
    ended. It may have been rolled back, or the event may have started before the commit."""
    try:
        if broker.find(queue, event_id) is not None:
            return
        reports = [] if running else broker.reports({queue: 0}, ANSWER_TIMEOUT)
    except PostroomError as error:
        log.warning(
            "the outcome of cancelling job %s %s could not be read. The cancellation itself is not affected, but the "
            "job's status may not show it. No action is needed. Reason: %s",
            queue,
            event_id,
            error,
        )
        return
    if all(started.event != event_id for report in reports for started in report.running):
        report_cancelled(broker, queue, [_unread(event_id)], Cause.MARKED)


def report_cancelled(
    broker: Broker,
    queue: str,
    events: Sequence[Message],
    cause: Cause,
    reason: str = CANCELLED,
    *,
    is_erasure: bool = False,
) -> None:
    """Tells the history and the extensions. A failure is only logged, because the events are gone in any case."""
    if not events:
        return
    try:
        _record(broker, queue, events, reason, is_erasure=is_erasure)
    except PostroomError as error:
        log.warning(
            "job %s %s is cancelled, but searches and its status may not say so, because the history cannot be "
            "written. You need not cancel it again. Reason: %s",
            queue,
            events[0].id,
            error,
        )
    interests = Interest.ALL, Interest.UNSEEN
    for extension in current().extensions.interested(queue, interests, extension_names(queue)):
        try:
            for event in events:
                call_on_ended(extension, Ending(broker, queue, event, cause, reason))
        except Exception:
            log.exception(
                "job %s %s is cancelled, but a flow or caller that waits for its result was not told, and may keep "
                "waiting. The cause is the error below",
                queue,
                event.id,
            )


def _unread(event_id: str) -> Message:
    return Message(event_id, b"", {}, 0.0)


def _record(broker: Broker, queue: str, events: Sequence[Message], reason: str, *, is_erasure: bool) -> None:
    assignment = None if is_erasure else registry.find_assignment(queue)
    rules = {} if assignment is None else detail_rules_of(assignment)
    now = time.time()
    host = storable(socket.gethostname())
    attempts = []
    for event in events:
        attempt = RecordedAttempt(queue, event.id, now, None, "dropped", host=host, pid=os.getpid(), error=reason)
        attempt.final = Outcome.CANCELLED
        attempt.attempt += h.number(event.headers, h.ATTEMPTS)
        attempt.published = event.published
        attempt.name = h.name_of(event.headers)
        attempt.parent_queue, attempt.parent_id = h.parent_of(event.headers)
        if not is_erasure:
            attempt.tenant = storable_tenant(event.headers)
        if rules and event.body:
            set_details(attempt, rules.get(attempt.name, rules[OTHER_EVENTS]), event.body, event.headers)
        attempts.append(attempt)
    store_of(broker).add(attempts)
