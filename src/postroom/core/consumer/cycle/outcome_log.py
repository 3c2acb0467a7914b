"""Chooses what the ``ConsumerLog`` says about the outcome of an attempt, and adds that outcome to its queue's
``FailureTracker``."""

import time
from collections.abc import Mapping, Sequence
from typing import Final

from postroom.base.policy.failures import FailureTracker, Fate
from postroom.base.policy.verdict import AckVerdict, BuryVerdict, FailureKind, RescheduleVerdict, Verdict
from postroom.base.wire import headers as h
from postroom.brokers.session import Delivery
from postroom.core.consumer.queue_state import QueueState
from postroom.core.consumer.recording.log import ConsumerLog
from postroom.core.consumer.state.in_flight import InFlightEvent
from postroom.core.executor.protocol import Failed
from postroom.errors import FlowChanged

_ERROR_TYPES_BY_KIND: Final = {
    FailureKind.UNDECODABLE: "a payload that is not of the queue's type",
    FailureKind.RETRY: "Retry",
}


def _fate_of(verdict: Verdict | None) -> Fate:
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

    def record_successes(self, events: Sequence[InFlightEvent], seconds: float | None) -> None:
        """Logs and counts successful events of one queue. ``seconds`` is the run time of each, if known."""
        self._log.consumed([event.delivery for event in events], seconds)
        failures = self._failures_for_update(events[0].delivery)
        keys = [h.tenant_key(event.delivery.message.headers) for event in events]
        failures.consumed(time.monotonic(), len(events), keys)
        if failures.has_retries:
            failures.end_retries({h.name_of(event.delivery.message.headers) for event in events})

    def record_failure(self, delivery: Delivery, failure: Failed, verdict: Verdict) -> None:
        """Logs and counts an attempt that did not succeed, together with its verdict."""
        if failure.kind is FailureKind.DROP:
            self._log.dropped(delivery, failure.error, failure.seconds)
        elif failure.kind is FailureKind.REPUBLISHED:
            self._log.republished(delivery, failure.error, failure.traceback, failure.seconds)
            if failure.traceback:
                own_retry = RescheduleVerdict({}, delay=0.0)  # The handler has published it, with an unknown delay.
                self.count_failure(delivery, failure.info.type or "Retry", failure.error, own_retry)
        elif failure.kind is FailureKind.EXPIRED:
            self._log.expired(delivery, failure.error)
            self._failures_for_update(delivery).expired(time.monotonic(), h.name_of(delivery.message.headers))
        elif failure.kind is FailureKind.NEWER:
            self._queues[delivery.queue].failures.newer(time.monotonic())
            if isinstance(verdict, RescheduleVerdict):
                self._log.needs_newer_code(delivery, failure.error, verdict.delay)
            else:
                self._log.record_verdict(delivery, verdict)
        elif failure.is_paused and isinstance(verdict, RescheduleVerdict):
            self._log.paused(delivery, failure.error, failure.seconds, has_run_steps=failure.checkpointed)
        elif failure.kind is FailureKind.RETRY and isinstance(verdict, RescheduleVerdict):
            self._log.retry_requested(delivery, verdict.delay, failure.error, failure.seconds)
            if failure.is_uncounted_retry:
                job_name = h.name_of(delivery.message.headers)
                failures = self._queues[delivery.queue].failures
                failures.retried(
                    time.monotonic(),
                    delivery.message.id,
                    job_name,
                    failure.error,
                    verdict.delay,
                    failure.outage_seconds,
                )
        else:
            self._log_error(delivery, failure, verdict)

    def _log_error(self, delivery: Delivery, failure: Failed, verdict: Verdict) -> None:
        is_deliberate = failure.kind is FailureKind.BURY
        traceback = "" if is_deliberate else failure.traceback
        # The first word of a handler's own reason could pass for a type, so the history gets the burial's reason.
        is_own_reason = failure.kind in (FailureKind.BURY, FailureKind.RETRY) and not failure.info.type
        error = "" if is_own_reason else failure.error
        self._log.record_verdict(delivery, verdict, failure.seconds, traceback, error)
        if isinstance(verdict, AckVerdict):
            self._log.request_failed(delivery, failure.error, failure.traceback, failure.seconds)
        if not is_deliberate:
            self.count_failure(delivery, _error_type(failure), failure.error, verdict, step=failure.step)
        if failure.info.type == FlowChanged.__name__ and isinstance(verdict, RescheduleVerdict):
            # Only other code can help it, however well the queue's other events run.
            self._queues[delivery.queue].failures.newer(time.monotonic())

    def count_failure(
        self, delivery: Delivery, error_type: str, message: str = "", verdict: Verdict | None = None, step: str = ""
    ) -> None:
        """Adds a failure to those of the event's queue, without logging it."""
        job_name = h.name_of(delivery.message.headers)
        if job_name:
            error_type += f" in {job_name}"
        failures = self._failures_for_update(delivery)
        key = h.tenant_key(delivery.message.headers)
        fate = _fate_of(verdict)
        delay = verdict.delay if isinstance(verdict, RescheduleVerdict) else 0.0
        first_failed = h.moment(delivery.message.headers, h.FIRST_FAILED)
        lasted = 0.0 if first_failed is None else max(0.0, time.time() - first_failed)
        failures.failed(
            time.monotonic(), delivery.message.id, error_type, message, fate, job_name, step, key, delay, lasted
        )

    def _failures_for_update(self, delivery: Delivery) -> FailureTracker:
        """Returns the failures of the event's queue for an update, which the next record of the metrics stores."""
        failures = self._queues[delivery.queue].failures
        self._log.metrics.include_failures(delivery.queue, failures)
        return failures


def _error_type(failure: Failed) -> str:
    """Returns the name under which ``FailureTracker`` counts this failure."""
    if failure.kind in _ERROR_TYPES_BY_KIND:
        return _ERROR_TYPES_BY_KIND[failure.kind]
    if failure.steps is not None and failure.steps.error_type:
        return failure.steps.error_type
    return failure.info.type or "NeedsNewerCode"
