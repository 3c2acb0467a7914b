"""Chooses what the ``ConsumerLog`` says about the outcome of an attempt, and adds that outcome to its queue's
``FailureTracker``."""

import time
from collections.abc import Mapping, Sequence
from enum import Enum, auto
from typing import Final

from postroom.base.policy.failures import FailureTracker, Fate
from postroom.base.policy.verdict import AckVerdict, BuryVerdict, FailureKind, RescheduleVerdict, Verdict
from postroom.base.wire import headers as h
from postroom.brokers.session import Delivery
from postroom.core.consumer.queue_state import QueueState
from postroom.core.consumer.recording.log import ConsumerLog, format_run_time
from postroom.core.consumer.state.in_flight import InFlightEvent
from postroom.core.executor.protocol import Failed

_NO_EXCEPTIONS: Final = {
    FailureKind.UNDECODABLE: "a payload that is not of the queue's type",
    FailureKind.RETRY: "Retry",
}


class CancelStage(Enum):
    """How far an event had come when its cancellation took effect."""

    UNSTARTED = auto()
    """It was waiting in the consumer."""
    TAKEN_BACK = auto()
    """It came back from an executor without an outcome, and may have started there."""
    RUNNING = auto()
    """It was running, and has ended with a failure."""
    KILLED = auto()
    """It was running, and ended only with its executor."""


def cancellation_reason(stage: CancelStage, failed: Failed | None) -> str:
    """Describes a cancellation. ``failed`` is the outcome of an event that was ``RUNNING``."""
    if stage is CancelStage.UNSTARTED:
        return "it was cancelled before it started"
    if stage is CancelStage.KILLED:
        return "it was cancelled, and its process was killed, because it did not end"
    if stage is CancelStage.RUNNING and failed is not None:
        return f"it was cancelled after {format_run_time(failed.seconds)}"
    return "it was cancelled"


def fate_of(verdict: Verdict) -> Fate:
    if isinstance(verdict, BuryVerdict):
        return "buried"
    if isinstance(verdict, RescheduleVerdict):
        return "retried"
    return ""


class OutcomeLog:
    """Logs and counts the outcomes that a ``Settlement`` settles."""

    def __init__(self, log: ConsumerLog, queues: Mapping[str, QueueState]) -> None:
        self._log = log
        self._queues = queues

    def succeeded(self, events: Sequence[InFlightEvent], seconds: float | None) -> None:
        """Logs and counts successful events of one queue. ``seconds`` is the run time of each, if known."""
        self._log.consumed([event.delivery for event in events], seconds)
        failures = self._failures_of(events[0].delivery)
        failures.consumed(time.monotonic(), len(events))
        if failures.has_retries:
            failures.end_retries({h.name_of(event.delivery.message.headers) for event in events})

    def failed(self, delivery: Delivery, failed: Failed, verdict: Verdict) -> None:
        """Logs and counts an attempt that did not succeed, together with its verdict."""
        if failed.kind is FailureKind.DROP:
            self._log.dropped(delivery, failed.error, failed.seconds)
        elif failed.kind is FailureKind.REPUBLISHED:
            self._log.republished(delivery, failed.error, failed.traceback, failed.seconds)
            if failed.traceback:
                self.count_failure(delivery, failed.info.type or "Retry", failed.error, "retried")
        elif failed.kind is FailureKind.EXPIRED:
            self._log.expired(delivery, failed.error)
            self._failures_of(delivery).expired(time.monotonic(), h.name_of(delivery.message.headers))
        elif failed.kind is FailureKind.NEWER:
            self._queues[delivery.queue].failures.newer(time.monotonic())
            if isinstance(verdict, RescheduleVerdict):
                self._log.needs_newer_code(delivery, failed.error, verdict.delay)
            else:
                self._log.verdict(delivery, verdict)
        elif failed.kind is FailureKind.RETRY and isinstance(verdict, RescheduleVerdict):
            self._log.retry_requested(delivery, verdict.delay, failed.error, failed.seconds)
            if failed.max_attempts is None:
                job_name = h.name_of(delivery.message.headers)
                failures = self._queues[delivery.queue].failures
                failures.retried(time.monotonic(), delivery.message.id, job_name, failed.error, verdict.delay)
        else:
            self._log_error(delivery, failed, verdict)

    def _log_error(self, delivery: Delivery, failed: Failed, verdict: Verdict) -> None:
        is_deliberate = failed.kind is FailureKind.BURY
        traceback = "" if is_deliberate else failed.traceback
        # The first word of a handler's own reason could pass for a type, so the history gets the burial's reason.
        is_own_reason = failed.kind in (FailureKind.BURY, FailureKind.RETRY) and not failed.info.type
        error = "" if is_own_reason else failed.error
        self._log.verdict(delivery, verdict, failed.seconds, traceback, error)
        if isinstance(verdict, AckVerdict):
            self._log.request_failed(delivery, failed.error, failed.traceback, failed.seconds)
        if not is_deliberate:
            self.count_failure(delivery, _error_type(failed), failed.error, fate_of(verdict), step=failed.step)

    def count_failure(
        self, delivery: Delivery, error_type: str, message: str = "", fate: Fate = "", step: str = ""
    ) -> None:
        """Adds a failure to those of the event's queue, without logging it."""
        job_name = h.name_of(delivery.message.headers)
        if job_name:
            error_type += f" in {job_name}"
        failures = self._failures_of(delivery)
        failures.failed(time.monotonic(), delivery.message.id, error_type, message, fate, job_name, step)

    def _failures_of(self, delivery: Delivery) -> FailureTracker:
        """Returns the failures of the event's queue for an update, which the next record of the metrics stores."""
        failures = self._queues[delivery.queue].failures
        self._log.metrics.failures[delivery.queue] = failures
        return failures


def _error_type(failed: Failed) -> str:
    """Returns the name under which ``FailureTracker`` counts this failure."""
    if failed.kind in _NO_EXCEPTIONS:
        return _NO_EXCEPTIONS[failed.kind]
    if failed.steps is not None and failed.steps.error_type:
        return failed.steps.error_type
    return failed.info.type or "NeedsNewerCode"
