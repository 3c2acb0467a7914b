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

from postroom.base.formatting import some_of
from postroom.base.policy.failures import places
from postroom.base.policy.report import HistoryProgress
from postroom.base.policy.verdict import Ack, Bury, Verdict
from postroom.base.settings import HISTORY_OFF
from postroom.base.text.printable import json_line, safe
from postroom.base.wire import headers as h
from postroom.base.wire.flow_queues import QueueRole, role_by_name
from postroom.base.wire.states import Outcome
from postroom.base.wire.steps import StepReport
from postroom.brokers.base import Broker
from postroom.brokers.session import Delivery
from postroom.core.executor.protocol import Declared, LogFailure, Logged, QueueDeclaration
from postroom.core.history.recorder import Recorder, RecordOptions
from postroom.core.history.store import HistoryStore

from .metrics import Metrics

_log = logging.getLogger("postroom")

TRACEBACK_INTERVAL: Final = 3600.0  # seconds before the same traceback is logged again
MAX_TRACEBACKS: Final = 1000  # distinct tracebacks to remember
FLUSH_TIMEOUT: Final = 2.0  # seconds for which a shutdown waits for the history


class Log:
    """Logs what happens to events and executors, counts it in ``metrics`` and records it, so that all agree.
    ``prints`` also writes a line to stdout for every consumed event. In all methods, ``seconds`` is the duration of
    one attempt, or None if that is unknown.

    ``forward`` receives each failed attempt and dead letter, with its queue, for the application's log."""

    def __init__(
        self,
        prints: bool = False,
        as_json: bool = False,
        forward: Callable[[str, LogFailure], None] = lambda queue, failure: None,
    ) -> None:
        self._forward = forward
        self._as_json = as_json
        self.metrics = Metrics()
        self._writes_consumed = prints or _log.isEnabledFor(logging.DEBUG)
        self._prints = prints
        self._tracebacks: OrderedDict[tuple[str, int], float] = OrderedDict()  # when each kind was last written
        self._history: Recorder | None = None
        self._suspended: Delivery | None = None  # the latest event whose flow has only begun to wait
        self._roles: dict[str, QueueRole | None] = {}
        self._thread_hazards: set[str] = set()

    def keep_history(self, broker: Broker, declared: Declared, queues: Sequence[QueueDeclaration]) -> None:
        """Begins to record the attempts of these queues, unless the history is turned off. A later call, after a
        reload, updates the queues' options and the release."""
        kept = {queue.name: RecordOptions(queue.search_by, queue.keep_details, queue.role) for queue in queues}
        self._roles |= {queue.name: queue.role for queue in queues}
        self.metrics.release = declared.release
        if self._history is not None:
            self._history.queues, self._history.release = {**self._history.queues, **kept}, declared.release
        elif declared.history.url != HISTORY_OFF:
            self._history = Recorder(HistoryStore(broker, declared.history), kept, declared.release)
        self.metrics.unrecorded = self._history is None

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

    def consumed(self, events: Sequence[Delivery], seconds: float | None) -> None:
        self.metrics.consumed(events, seconds)
        if self._history is not None:
            self._history.record(events, seconds, "consumed")
        if not self._writes_consumed:
            return
        took = "" if seconds is None else f" in {duration(seconds)}"
        is_suspension = len(events) == 1 and events[0] is self._suspended
        outcome = f"suspended{took}" if is_suspension else f"succeeded{took}"
        for event in events:
            self._write(logging.DEBUG, event, "%s", outcome)
        if self._prints:
            # The events are done even if printing fails: the terminal or pipe may be closed, or the disk full.
            with suppress(OSError):
                sys.stdout.write("".join(f"{self._success_line(event, outcome)}\n" for event in events))
                sys.stdout.flush()

    def _success_line(self, event: Delivery, outcome: str) -> str:
        if not self._as_json:
            return f"{safe(name(event))} {outcome}"
        fields = {"time": round(time.time(), 3), "level": "info", "message": f"{name(event)} {outcome}"}
        return json_line(fields | {"queue": event.queue, "event": event.message.id})

    def steps(self, event: Delivery, report: StepReport, seconds: float, is_done: bool) -> None:
        """Takes the report of an attempt whose outcome is logged next. Each caught failure is logged, counted and
        recorded as a failed attempt. If the event ``is_done``, the last of them stands for its outcome."""
        if is_done and not report.caught:
            if h.STEP_OPTIONS in event.message.headers:  # In its own queue, the job has succeeded like any other.
                return
            role = self._roles.get(event.queue) or role_by_name(event.queue)
            if report.step and not report.ending and role is not QueueRole.STEPS:
                self._suspended = event
        if report.ending == "done":
            self.metrics.flow_ended(event.queue, report.failed_steps)
        for failure in report.caught:
            is_outcome = is_done and failure is report.caught[-1]
            self._annotate(event, structs.replace(report if is_outcome else StepReport(), step=failure.step))
            final = Outcome.FAILED if is_outcome and h.STEP_OPTIONS in event.message.headers else ""
            self._not_consumed(
                event, seconds if is_outcome else None, "failed", str(failure.error), failure.traceback, final
            )
            text, values = "step %s was given up: %s", (failure.step, str(failure.error))
            self._write_failure(logging.WARNING, event, text, values, failure.traceback, step=failure.step)
        if not (is_done and report.caught):
            self._annotate(event, report)

    def _annotate(self, event: Delivery, report: StepReport) -> None:
        if self._history is not None:
            self._history.annotate(event, report)

    def verdict(
        self,
        event: Delivery,
        verdict: Verdict,
        seconds: float | None = None,
        traceback: str = "",
        error: str = "",
    ) -> None:
        """Logs, counts and records that a failed or crashed event was buried or will be retried. Ignores an ``Ack``.
        ``error`` replaces the reason for a burial in the history."""
        if isinstance(verdict, Ack):
            return
        headers = verdict.headers
        if isinstance(verdict, Bury):
            reason = h.text(headers, h.REASON).rstrip(".")
            self._not_consumed(event, seconds, "buried", error or reason, traceback)
            text = "is a dead letter: %s; see: postroom dead show %s"
            self._write_failure(logging.ERROR, event, text, (reason, f"{event.queue} {event.message.id}"), traceback)
            return
        attempt, delay, error = h.number(headers, h.ATTEMPTS), verdict.delay, h.text(headers, h.LAST_ERROR)
        self._not_consumed(event, seconds, "failed", error, traceback)
        text = "attempt %d failed, next in %.1f s: %s"
        values = attempt, delay, error
        self._write_failure(logging.WARNING, event, text, values, traceback, attempt=attempt, next_try=delay)

    def request_failed(self, event: Delivery, error: str, traceback: str, seconds: float) -> None:
        """Counts and records a failed request as dropped. Logs it only if its traceback is new, because the
        caller gets the error, and may expect it."""
        self._not_consumed(event, seconds, "dropped", error, traceback, Outcome.FAILED)
        if new := self._new(event, traceback):
            self._write(
                logging.WARNING, event, "failed, which is the answer to its request: %s", error, traceback=new
            )

    def needs_newer_code(self, event: Delivery, reason: str, delay: float) -> None:
        """Records that the event waits for newer code. Only its first try is a warning."""
        self._not_consumed(event, 0.0, "retried", f"it waits for newer code: {reason}")
        level = logging.DEBUG if h.NEWER_SINCE in event.message.headers else logging.WARNING
        self._write(level, event, "waits for newer code, next try in %.1f s: %s", delay, reason, next_try=delay)

    def retry_requested(self, event: Delivery, delay: float, reason: str, seconds: float | None) -> None:
        self._not_consumed(event, seconds, "retried", reason)
        self._write(logging.INFO, event, "runs again in %g s: %s", delay, reason)

    def republished(self, event: Delivery, reason: str, traceback: str, seconds: float) -> None:
        """Records an attempt whose worker has published and logged its retry. Only a failure has a ``traceback``."""
        self._not_consumed(event, seconds, "failed" if traceback else "retried", reason, traceback)

    def dropped(self, event: Delivery, reason: str, seconds: float | None) -> None:
        """Records that the worker raised ``Drop``."""
        self._not_consumed(event, seconds, "dropped", reason)
        self._write(logging.WARNING, event, "dropped: %s", reason)

    def cancelled(self, event: Delivery, reason: str) -> None:
        self._not_consumed(event, None, "dropped", reason, final=Outcome.CANCELLED)
        self._write(logging.WARNING, event, "dropped: %s", reason)

    def expired(self, event: Delivery, reason: str) -> None:
        """Records that the event expired before it started."""
        self._not_consumed(event, 0.0, "dropped", reason)
        self._write(logging.INFO, event, "is not started: %s", reason)

    def replaced(self, event: Delivery, reason: str) -> None:
        """Records that ``unique_by`` dropped the event in favour of another with the same key."""
        self._not_consumed(event, 0.0, "dropped", reason, final=Outcome.DROPPED)
        self._write(logging.DEBUG, event, "is dropped: %s", reason)

    def interrupted(self, events: Sequence[Delivery], why: str, seconds: float | None = None) -> None:
        """Records that events of one queue have run without an outcome, and will run again."""
        if self._history is not None:
            self._history.record(events, seconds, "interrupted", why)

    def logged(self, logged: Logged) -> None:
        """Keeps the log lines of running events for the history."""
        if self._history is not None:
            for event_id, line in logged.lines:
                self._history.logged(logged.queue, event_id, line)

    def answered(self, event: Delivery, error: str) -> None:
        """Logs that a request was answered with an error. ``error`` is the name of the exception."""
        self._write(logging.INFO, event, "is answered with %s", error)

    def runs_alone(self, events: Sequence[Delivery]) -> None:
        """Names suspects before they start. If they take the consumer down with them, as running out of memory does
        on Kubernetes, nothing else in the log says which events were running."""
        text = "is suspected of causing a crash, and now runs alone"
        if len(events) > 1:
            text = f"is suspected of causing a crash, and now runs apart in a batch of {len(events)}"
        self._write(logging.WARNING, events[0], text)

    def runs_long(self, event: Delivery, seconds: float, limit: float, stack: str) -> None:
        """Warns that the event has used half of its time limit, and shows where its worker is."""
        self._write(
            logging.WARNING, event, "has run for %.1f s of its %g s", seconds, limit, traceback=stack.rstrip()
        )

    def _not_consumed(
        self, event: Delivery, seconds: float | None, outcome: str, error: str, traceback: str = "", final: str = ""
    ) -> None:
        self.metrics.not_consumed(event, outcome)
        if self._history is not None:
            self._history.record([event], seconds, outcome, error, traceback, final)

    def _write_failure(
        self, level: int, event: Delivery, text: str, values: tuple[object, ...], traceback: str, **fields: object
    ) -> None:
        """Logs a failure, with its traceback only if that is new, and forwards it with its traceback."""
        self._write(level, event, text, *values, traceback=self._new(event, traceback), **fields)
        fields |= {"queue": event.queue, "event": event.message.id}
        self._forward(event.queue, LogFailure(level, f"{name(event)} {text % values}", traceback.rstrip(), fields))

    def _write(
        self, level: int, event: Delivery, text: str, *values: object, traceback: str = "", **fields: object
    ) -> None:
        """Logs a line about the event. ``traceback`` is text, because the exception was raised in another process."""
        if not _log.isEnabledFor(level):
            return
        extra = {"queue": event.queue, "event": event.message.id, **fields}
        if its_name := h.name_of(event.message.headers):
            extra["event_name"] = its_name
        values = name(event), *values
        record = _log.makeRecord(_log.name, level, __file__, 0, f"%s {text}", values, None, extra=extra)
        record.exc_text = traceback or None
        _log.handle(record)

    def _new(self, event: Delivery, traceback: str) -> str:
        """Returns the traceback and remembers it as logged, or "" if the same one was logged for this queue within
        the last hour."""
        now, kind = time.monotonic(), (event.queue, hash(places(traceback)))
        if not traceback or now - self._tracebacks.get(kind, float("-inf")) < TRACEBACK_INTERVAL:
            return ""
        self._tracebacks[kind] = now
        self._tracebacks.move_to_end(kind)
        if len(self._tracebacks) > MAX_TRACEBACKS:
            self._tracebacks.popitem(last=False)
        return traceback.rstrip()

    # Executors

    def executor_started(self, queues: Sequence[str]) -> None:
        self.metrics.started[tuple(queues)] += 1
        _log.debug("an executor of %s is ready", some_of(queues))

    def executor_died(self, queues: Sequence[str], how: str, alone: bool) -> None:
        """Records that an executor exited unexpectedly. ``alone`` is true for the quarantine executor."""
        self.metrics.died[tuple(queues)] += 1
        text = (
            "the separate executor for suspect events of %s %s"
            if alone
            else "an executor of %s %s; another is started"
        )
        _log.warning(text, some_of(queues), how)


def duration(seconds: float) -> str:
    """Formats a duration: ``0.41 ms``, ``12.3 ms``, ``2.0 s``."""
    return f"{1000 * seconds:.3g} ms" if seconds < 0.9995 else f"{seconds:,.1f} s"


def name(event: Delivery) -> str:
    """Returns the event's queue, its id and any name, as log lines show them."""
    its_name = h.name_of(event.message.headers)
    return f"{event.queue} {event.message.id}" + (f" ({safe(its_name)})" if its_name else "")
