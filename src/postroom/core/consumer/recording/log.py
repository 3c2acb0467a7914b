"""What a consumer logs, counts and records in the history."""

import asyncio
import logging
import sys
import time
from collections import OrderedDict
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Final

from msgspec import structs

from postroom.base.formatting import describe_duration, format_names
from postroom.base.policy.blame import Crash, ExitCause
from postroom.base.policy.failures import traceback_locations
from postroom.base.policy.report import HistoryProgress
from postroom.base.policy.verdict import AckVerdict, BuryVerdict, Verdict
from postroom.base.settings import HISTORY_OFF
from postroom.base.text.advice import GIVE_UP_BY_TIME
from postroom.base.text.printable import json_line, safe
from postroom.base.text.shell import shell_command
from postroom.base.wire import headers as h
from postroom.base.wire.flow_queues import QueueRole, role_by_name
from postroom.base.wire.states import Outcome
from postroom.base.wire.steps import StepReport
from postroom.brokers.base import Broker
from postroom.brokers.session import Delivery
from postroom.core.executor.protocol import Declared, LogFailure, Logged, QueueDeclaration
from postroom.core.history.attempt import LogLine
from postroom.core.history.recorder import HistoryRecorder, RecordOptions
from postroom.core.history.store import HistoryStore

from .metrics import Metrics

_log = logging.getLogger("postroom")

TRACEBACK_INTERVAL: Final = 3600.0  # seconds before the same traceback is logged again
MAX_TRACEBACKS: Final = 1000  # distinct tracebacks to remember
FLUSH_TIMEOUT: Final = 2.0  # seconds for which a shutdown waits for the history
ROUNDS_TO_A_SECOND: Final = 0.9995  # the least duration whose milliseconds do not fit into three digits


class ConsumerLog:
    """Logs what happens to events and executors, counts it in ``metrics`` and records it, so that all agree.
    ``prints`` also writes a line to stdout for every consumed event. In all methods, ``seconds`` is the duration of
    one attempt, or None if that is unknown.

    ``forward`` receives each failed attempt and dead letter, with its queue, for the application's log."""

    def __init__(
        self,
        *,
        prints: bool = False,
        as_json: bool = False,
        forward: Callable[[str, LogFailure], None] = lambda queue, failure: None,
    ) -> None:
        self._forward = forward
        self._as_json = as_json
        self.metrics = Metrics()
        self._logs_successes = prints or _log.isEnabledFor(logging.DEBUG)
        self._prints = prints
        self._tracebacks: OrderedDict[tuple[str, int], float] = OrderedDict()  # when each kind was last written
        self._history: HistoryRecorder | None = None
        self._suspended_delivery: Delivery | None = None  # the latest event whose flow has only begun to wait
        self._roles: dict[str, QueueRole | None] = {}
        self._thread_hazards: set[str] = set()

    def keep_history(self, broker: Broker, declared: Declared, queues: Sequence[QueueDeclaration]) -> None:
        """Begins to record the attempts of these queues, unless the history is turned off. A later call, after a
        reload, updates the queues' options and the release."""
        options = {queue.name: RecordOptions(queue.detail_rules, queue.role) for queue in queues}
        self._roles |= {queue.name: queue.role for queue in queues}
        if self._history is not None:
            self._history.reload(options, declared.release)
        elif declared.history.url != HISTORY_OFF:
            self._history = HistoryRecorder(HistoryStore(broker, declared.history), options, declared.release)
        self.metrics.adopt_release(declared.release, keeps_history=self._history is not None)

    def thread_hazard(self, text: str) -> None:
        """Warns about code that may not be thread-safe, once for all executors."""
        if text not in self._thread_hazards:
            self._thread_hazards.add(text)
            _log.warning("%s", text)

    def history_progress(self) -> HistoryProgress:
        return HistoryProgress() if self._history is None else self._history.progress()

    async def finish(self) -> None:
        """Writes the rest of the history at shutdown."""
        if self._history is not None:
            await asyncio.to_thread(self._history.close, FLUSH_TIMEOUT)

    # Events

    def consumed(self, deliveries: Sequence[Delivery], seconds: float | None) -> None:
        """Counts, records and logs successful events of one queue."""
        self.metrics.consumed(deliveries, seconds)
        if self._history is not None:
            self._history.record(deliveries, seconds, "consumed")
        if not self._logs_successes:
            return
        is_suspension = len(deliveries) == 1 and deliveries[0] is self._suspended_delivery
        outcome = "suspended" if is_suspension else "succeeded"
        if seconds is not None:
            outcome += f" in {format_run_time(seconds)}"
        for delivery in deliveries:
            self._write(logging.DEBUG, delivery, "%s", outcome)
        if self._prints and not is_suspension:  # The flow logs what it waits for.
            # The events are done even if printing fails: the terminal or pipe may be closed, or the disk full.
            with suppress(OSError):
                sys.stdout.write("".join(f"{self._success_line(delivery, outcome)}\n" for delivery in deliveries))
                sys.stdout.flush()

    def _success_line(self, delivery: Delivery, outcome: str) -> str:
        if not self._as_json:
            return f"{safe(describe_event(delivery))} {outcome}"
        fields = {"time": round(time.time(), 3), "level": "info", "message": f"{describe_event(delivery)} {outcome}"}
        return json_line(fields | {"queue": delivery.queue, "event": delivery.message.id})

    def record_steps(self, delivery: Delivery, report: StepReport, seconds: float, *, is_done: bool) -> None:
        """Records the steps of a flow's attempt. Call it before the attempt's outcome is logged.

        Each failure that the flow has caught is logged, counted and recorded as a failed attempt. With ``is_done``,
        the last of them stands for the outcome of the event.
        """
        if is_done and not report.caught:
            if h.STEP_OPTIONS in delivery.message.headers:  # In its own queue, the job has succeeded like any other.
                return
            role = self._roles.get(delivery.queue) or role_by_name(delivery.queue)
            if report.step and not report.ending and role is not QueueRole.STEPS:
                self._suspended_delivery = delivery
        if report.ending == "done":
            self.metrics.flow_ended(delivery.queue, report.failed_steps)
        for failure in report.caught:
            step_report = StepReport()
            run_time = None
            final_outcome = ""
            if is_done and failure is report.caught[-1]:  # This failure is the outcome of the attempt.
                step_report = report
                run_time = seconds
                if h.STEP_OPTIONS in delivery.message.headers:
                    final_outcome = Outcome.FAILED
            self._annotate(delivery, structs.replace(step_report, step=failure.step))
            error = str(failure.error)
            self._record_unsuccessful(delivery, run_time, "failed", error, failure.traceback, final_outcome)
            text = "step %s has failed permanently, and the flow has caught the error: %s"
            self._write_failure(
                logging.WARNING, delivery, text, (failure.step, error), failure.traceback, step=failure.step
            )
        if not (is_done and report.caught):
            self._annotate(delivery, report)

    def _annotate(self, delivery: Delivery, report: StepReport) -> None:
        if self._history is not None:
            self._history.annotate(delivery, report)

    def record_verdict(
        self,
        delivery: Delivery,
        verdict: Verdict,
        seconds: float | None = None,
        traceback: str = "",
        error: str = "",
    ) -> None:
        """Logs, counts and records that a failed or crashed event was buried or will be retried. Ignores an
        ``AckVerdict``. ``error`` replaces the reason for a burial in the history."""
        if isinstance(verdict, AckVerdict):
            return
        headers = verdict.headers
        if isinstance(verdict, BuryVerdict):
            reason = h.text(headers, h.REASON).rstrip(".")
            self._record_unsuccessful(delivery, seconds, "buried", error or reason, traceback)
            text = "is a dead letter: %s. It is not retried unless you requeue it. For details, run: %s"
            command = shell_command(t"postroom dead show {delivery.queue} {delivery.message.id}")
            self._write_failure(logging.ERROR, delivery, text, (reason, command), traceback)
            return
        attempt = h.number(headers, h.ATTEMPTS)
        delay = verdict.delay
        error = h.text(headers, h.LAST_ERROR)
        self._record_unsuccessful(delivery, seconds, "failed", error, traceback)
        text = "attempt %d failed, next in %s: %s"
        values = attempt, _describe_delay(delay), error
        self._write_failure(logging.WARNING, delivery, text, values, traceback, attempt=attempt, next_try=delay)

    def request_failed(self, delivery: Delivery, error: str, traceback: str, seconds: float) -> None:
        """Counts and records a failed request as dropped. Logs it only if its traceback is new, because the
        caller gets the error, and may expect it."""
        self._record_unsuccessful(delivery, seconds, "dropped", error, traceback, Outcome.FAILED)
        new_traceback = self._traceback_if_new(delivery, traceback)
        if new_traceback:
            text = "failed and is not retried, because it is a request and its caller gets the error: %s"
            self._write(logging.WARNING, delivery, text, error, traceback=new_traceback)

    def needs_newer_code(self, delivery: Delivery, reason: str, delay: float) -> None:
        """Records that the event waits for newer code. Only its first try is a warning."""
        self._record_unsuccessful(delivery, 0.0, "retried", f"it waits for newer code: {reason}")
        level = logging.DEBUG if h.NEWER_SINCE in delivery.message.headers else logging.WARNING
        self._write(
            level,
            delivery,
            "waits for newer code, which is normal during a deploy. The next try is in %s. Reason: %s",
            _describe_delay(delay),
            reason,
            next_try=delay,
        )

    def retry_requested(self, delivery: Delivery, delay: float, reason: str, seconds: float | None) -> None:
        """Records that the handler raised ``Retry``."""
        self._record_unsuccessful(delivery, seconds, "retried", reason)
        self._write(logging.INFO, delivery, "runs again in %s: %s", _describe_delay(delay), reason)

    def paused(self, delivery: Delivery, reason: str, seconds: float, *, has_run_steps: bool) -> None:
        """Notes that a pause has postponed the event. The history gets only an attempt that has run steps."""
        if has_run_steps and self._history is not None:
            self._history.record([delivery], seconds, "retried", reason)
        self._write(logging.DEBUG, delivery, "is postponed: %s", reason)

    def republished(self, delivery: Delivery, reason: str, traceback: str, seconds: float) -> None:
        """Records an attempt whose handler has published and logged its retry. Only a failure has a ``traceback``."""
        outcome = "failed" if traceback else "retried"
        self._record_unsuccessful(delivery, seconds, outcome, reason, traceback)

    def dropped(self, delivery: Delivery, reason: str, seconds: float | None) -> None:
        """Records that the handler raised ``Drop``."""
        self._record_unsuccessful(delivery, seconds, "dropped", reason)
        self._write(logging.WARNING, delivery, "dropped: %s", reason)

    def cancelled(self, delivery: Delivery, reason: str) -> None:
        """Records that the event was dropped because of a cancellation."""
        self._record_unsuccessful(delivery, None, "dropped", reason, final_outcome=Outcome.CANCELLED)
        self._write(logging.WARNING, delivery, "dropped: %s", reason)

    def expired(self, delivery: Delivery, reason: str) -> None:
        """Records that the event expired before it started."""
        self._record_unsuccessful(delivery, 0.0, "dropped", reason)
        headers = delivery.message.headers
        has_failed = h.number(headers, h.ATTEMPTS) > 0
        if has_failed and (h.DEADLINE in headers or h.LIFETIME in headers):
            text = "is dropped between its retries, and leaves no dead letter: %s. %s"
            self._write(logging.WARNING, delivery, text, reason, GIVE_UP_BY_TIME)
        else:
            self._write(logging.INFO, delivery, "is not started: %s", reason)

    def replaced(self, delivery: Delivery, reason: str) -> None:
        """Records that ``unique_by`` dropped the event in favour of another with the same key."""
        self._record_unsuccessful(delivery, 0.0, "dropped", reason, final_outcome=Outcome.DROPPED)
        self._write(logging.DEBUG, delivery, "is dropped: %s", reason)

    def interrupted(self, deliveries: Sequence[Delivery], reason: str, seconds: float | None = None) -> None:
        """Records that events of one queue have run without an outcome, and will run again."""
        if self._history is not None:
            self._history.record(deliveries, seconds, "interrupted", reason)

    def logged(self, logged: Logged) -> None:
        """Keeps the log lines of running events for the history."""
        if self._history is not None:
            for event_ids, lines in logged.lines:
                for event_id in event_ids:
                    self._history.logged(logged.queue, event_id, lines)

    def latest_log(self, queue: str, event_id: str) -> list[LogLine]:
        """Returns the latest log lines of a running event, oldest first. It has none unless its details are kept."""
        return [] if self._history is None else self._history.latest_log(queue, event_id)

    def answered(self, delivery: Delivery, error: str) -> None:
        """Logs that a request was answered with an error. ``error`` is the name of the exception."""
        self._write(logging.INFO, delivery, "is answered with %s", error)

    def runs_alone(self, deliveries: Sequence[Delivery], crash: Crash | None) -> None:
        """Names suspects before they start. If they take the consumer down with them, as running out of memory does
        on Kubernetes, nothing else in the log says which events were running. ``crash`` is None if the
        suspects come from the broker."""
        if crash is not None:
            reason = f"it was running when {crash.cause.describe('its process')}"
        elif h.number(deliveries[0].message.headers, h.CRASHES):
            reason = "its process crashed in an earlier attempt"
        else:
            reason = "the workers that had it before died or lost their connection"
        company = "alone"
        if len(deliveries) > 1:
            company = f"apart in a batch of {len(deliveries)}"
        text = (
            "is suspected of causing a crash, because %s. It now runs %s, to show whether it is at fault. No action "
            "is needed unless it becomes a dead letter"
        )
        self._write(logging.WARNING, deliveries[0], text, reason, company)

    def reserves_worker(self, delivery: Delivery) -> None:
        text = (
            "may have killed a worker. To show whether it is at fault, this worker lets its running jobs end, and "
            "starts no others until this one has ended too"
        )
        self._write(logging.WARNING, delivery, text)

    def runs_long(self, delivery: Delivery, seconds: float, limit: float, stack: str) -> None:
        """Warns that the event has used half of its time limit, and shows where its handler is."""
        self._write(
            logging.WARNING,
            delivery,
            "has run for %s of its %s timeout, and will be interrupted if it reaches that",
            _describe_delay(seconds),
            _describe_delay(limit),
            traceback=stack.rstrip(),
        )

    def _record_unsuccessful(
        self,
        delivery: Delivery,
        seconds: float | None,
        outcome: str,
        error: str,
        traceback: str = "",
        final_outcome: str = "",
    ) -> None:
        self.metrics.not_consumed(delivery, outcome)
        if self._history is not None:
            self._history.record([delivery], seconds, outcome, error, traceback, final_outcome)

    def _write_failure(
        self, level: int, delivery: Delivery, text: str, values: tuple[object, ...], traceback: str, **fields: object
    ) -> None:
        """Logs a failure, with its traceback only if that is new, and forwards it with its traceback."""
        self._write(level, delivery, text, *values, traceback=self._traceback_if_new(delivery, traceback), **fields)
        fields |= {"queue": delivery.queue, "event": delivery.message.id}
        self._forward(
            delivery.queue,
            LogFailure(level, f"{describe_event(delivery)} {text % values}", traceback.rstrip(), fields),
        )

    def _write(
        self, level: int, delivery: Delivery, text: str, *values: object, traceback: str = "", **fields: object
    ) -> None:
        """Logs a line about the event. ``traceback`` is text, because the exception was raised in another process."""
        if not _log.isEnabledFor(level):
            return
        extra = {"queue": delivery.queue, "event": delivery.message.id, **fields}
        job_name = h.name_of(delivery.message.headers)
        if job_name:
            extra["event_name"] = job_name
        values = describe_event(delivery), *values
        record = _log.makeRecord(_log.name, level, __file__, 0, f"%s {text}", values, None, extra=extra)
        record.exc_text = traceback or None
        _log.handle(record)

    def _traceback_if_new(self, delivery: Delivery, traceback: str) -> str:
        """Returns the traceback and remembers it as logged, or "" if the same one was logged for this queue within
        the last hour."""
        if not traceback:
            return ""
        now = time.monotonic()
        fingerprint = (delivery.queue, hash(traceback_locations(traceback)))
        logged_at = self._tracebacks.get(fingerprint, float("-inf"))
        if now - logged_at < TRACEBACK_INTERVAL:
            return ""
        self._tracebacks[fingerprint] = now
        self._tracebacks.move_to_end(fingerprint)
        if len(self._tracebacks) > MAX_TRACEBACKS:
            self._tracebacks.popitem(last=False)
        return traceback.rstrip()

    # Executors

    def executor_started(self, queues: Sequence[str]) -> None:
        self.metrics.executor_started(queues)
        _log.debug("an executor of %s is ready", format_names(queues))

    def executor_died(self, queues: Sequence[str], cause: ExitCause, is_quarantine: bool) -> None:
        """Records that an executor exited unexpectedly."""
        self.metrics.executor_died(queues)
        if is_quarantine:
            _log.warning(
                "%s",
                cause.describe(f"the process that ran a job of {format_names(queues)} alone after an earlier crash"),
            )
        else:
            _log.warning(
                "%s, so another is started automatically",
                cause.describe(f"a process that runs jobs of {format_names(queues)}"),
            )


def format_run_time(seconds: float) -> str:
    """Formats a duration: ``0.41 ms``, ``12.3 ms``, ``2.0 s``."""
    if seconds < ROUNDS_TO_A_SECOND:
        return f"{1000 * seconds:.3g} ms"
    return f"{seconds:,.1f} s"


def _describe_delay(seconds: float) -> str:
    """Formats a duration: ``2.5 s`` below a minute, and otherwise ``14 minutes``."""
    if seconds < 60:
        return f"{round(seconds, 3):.2g} s"
    return describe_duration(seconds)


def describe_event(delivery: Delivery) -> str:
    """Returns the event's queue, its id and any name, as log lines show them."""
    job_name = h.name_of(delivery.message.headers)
    if job_name:
        return f"{delivery.queue} {delivery.message.id} ({safe(job_name)})"
    return f"{delivery.queue} {delivery.message.id}"
