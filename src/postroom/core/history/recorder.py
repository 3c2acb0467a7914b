"""Records the attempts of one consumer. The consumer only adds them to a buffer, which a thread writes.

A consumer that cannot write logs a warning. If it is then killed, its gap may be too short or missing.
"""

import logging
import os
import socket
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from contextvars import Context
from functools import partial
from typing import Final

from msgspec import Struct

from postroom.base.policy.report import HistoryProgress
from postroom.base.wire import headers as h
from postroom.base.wire.flow_queues import QueueRole, role_by_name
from postroom.base.wire.message import Headers
from postroom.base.wire.steps import StepReport, base_name
from postroom.brokers.session import Delivery
from postroom.errors import PostroomError

from .attempt import LogLine, RecordedAttempt, storable, storable_tenant
from .details import MAX_ID_CALL_BYTES, NO_DETAILS, OTHER_EVENTS, DetailRule, call_headers
from .log_tail import latest_lines
from .store import HistoryStore
from .writer import AttemptBuffer, HistoryWriter, OwnGapState

log = logging.getLogger("postroom")

WRITE_INTERVAL: Final = 1.0
IDLE_INTERVAL: Final = 30.0  # seconds between the writes of an idle consumer, which show that it is alive
MAINTENANCE_INTERVAL: Final = 20.0
IDLE_MAINTENANCE_INTERVAL: Final = 300.0
MAX_RETRY_INTERVALS: Final = 10  # times ``WRITE_INTERVAL``, between writes that fail
WARNING_INTERVAL: Final = 600.0
ATTEMPT_BYTES: Final = 400  # about what an attempt without details takes in memory
_LOG_LINE_BYTES: Final = 100  # about what a log line takes in memory, besides its text
MAX_ERROR_LENGTH: Final = 1000
MAX_TRACEBACK_LENGTH: Final = 8000
MAX_PAYLOAD_BYTES: Final = 64_000  # a longer payload is cut
MAX_LOGGING: Final = 2000  # running events whose log lines are kept


class RecordOptions(Struct, frozen=True):
    """A queue's rules as ``detail_rules_of`` returns them, and its role, if that is known."""

    rules: Mapping[str, DetailRule] = {}
    role: QueueRole | None = None

    def rule_for(self, job: str) -> DetailRule:
        return self.rules.get(job) or self.rules.get(OTHER_EVENTS, NO_DETAILS)


_DEFAULT_OPTIONS: Final = RecordOptions()


class _Annotation(Struct):
    event: Delivery
    report: StepReport


class HistoryRecorder:
    """Writes attempts to ``store`` about once a second. What does not fit into its buffers is lost, and stored as a
    gap.

    One thread calls ``record``, ``annotate`` and ``logged``, which never block. Without ``has_thread``, only
    ``close`` writes."""

    def __init__(
        self, store: HistoryStore, queues: Mapping[str, RecordOptions], release: str, has_thread: bool = True
    ) -> None:
        self.queues = queues
        self.release = release
        self._host = storable(socket.gethostname())
        self._pid = os.getpid()
        self._lines: dict[tuple[str, str], list[LogLine]] = {}
        self._annotation: _Annotation | None = None
        self._buffer = AttemptBuffer()
        self._writer = HistoryWriter(store, self._buffer, lambda: self.queues, self._read_payload)
        self._warn_at = 0.0
        self._wake = threading.Event()
        self._stopping = False
        self._thread = threading.Thread(target=self._run, name="postroom-history", daemon=True, context=Context())
        if has_thread:
            self._thread.start()

    def reload(self, queues: Mapping[str, RecordOptions], release: str) -> None:
        """Takes the options and the release of new code. Other queues keep their options, since they may still
        run."""
        self.queues = {**self.queues, **queues}
        self.release = release

    def record(
        self,
        events: Sequence[Delivery],
        seconds: float | None,
        outcome: str,
        error: str = "",
        traceback: str = "",
        final: str = "",
    ) -> None:
        """Buffers attempts of one queue that have just ended, and took ``seconds`` each. If the buffer is full, they
        are dropped, and later stored as a gap."""
        queue = events[0].queue
        now = time.time()
        host = self._host
        pid = self._pid
        release = self.release
        options = self.queues.get(queue, _DEFAULT_OPTIONS)
        size = ATTEMPT_BYTES * len(events)
        attempts = []
        for event in events:
            message = event.message
            attempt = RecordedAttempt(
                queue, message.id, now, seconds, outcome, 1, message.published, host, pid, release
            )
            headers = message.headers
            if not h.are_usual(headers):
                attempt.attempt += h.number(headers, h.ATTEMPTS)
                attempt.name = h.name_of(headers)
                attempt.tenant = storable_tenant(headers)
                attempt.parent_queue, attempt.parent_id = h.parent_of(headers)
                if h.STEP in headers and (options.role or role_by_name(queue)) is QueueRole.STEPS:
                    attempt.step = base_name(h.checkpoint_of(headers))
            if error:
                attempt.final = final
                attempt.error = storable(error[:MAX_ERROR_LENGTH])
                size += len(attempt.error)
            if options.rules:
                lines = self._lines.pop((queue, message.id), [])
                if options.rule_for(attempt.name).keeps_all_of(attempt):
                    attempt.log = lines
                    attempt.traceback = storable(h.without_middle(traceback, MAX_TRACEBACK_LENGTH))
                    size += len(attempt.traceback) + sum(_LOG_LINE_BYTES + len(line.text) for line in lines)
                # The thread reads the fields from these two, and removes what is not to be kept.
                attempt.payload = message.body
                attempt.headers = headers
                size += len(message.body)
            attempts.append(attempt)
        annotation = self._annotation
        self._annotation = None
        if annotation is not None and annotation.event is events[0]:
            attempt = attempts[0]
            report = annotation.report
            attempt.step = report.step
            attempt.ending = report.ending
            attempt.timeline = report.timeline
            attempt.fields = report.fields
            attempt.reply = report.reply
            size += len(report.reply) + sum(len(value) for values in report.fields.values() for value in values)
            size += sum(ATTEMPT_BYTES + len(row.error) for step in report.timeline for row in (step, *step.parts))
        should_write = self._buffer.add(attempts, size)
        if should_write:
            self._wake.set()

    def annotate(self, event: Delivery, report: StepReport) -> None:
        """Adds a handler's report to the attempt of this event, which must be the next that is recorded."""
        self._annotation = _Annotation(event, report)

    def logged(self, queue: str, event_id: str, lines: list[LogLine]) -> None:
        """Keeps the latest log lines of a running event until its attempt is recorded. Beyond ``MAX_LOGGING`` events,
        the one that has been silent for longest loses its lines."""
        earlier_lines = self._lines.pop((queue, event_id), [])
        self._lines[queue, event_id] = latest_lines(earlier_lines + lines)
        if len(self._lines) > MAX_LOGGING:
            del self._lines[next(iter(self._lines))]

    def latest_log(self, queue: str, event_id: str) -> list[LogLine]:
        return self._lines.get((queue, event_id), [])

    def progress(self) -> HistoryProgress:
        return HistoryProgress(self._buffer.added_bytes, self._writer.written_bytes)

    def close(self, seconds: float) -> None:
        """Tells the thread to write what is buffered and end, and waits up to ``seconds`` for it."""
        self._stopping = True
        self._wake.set()
        if self._thread.ident is None:
            self._run()
        else:
            self._thread.join(seconds)

    def _run(self) -> None:
        idle_until = 0.0
        maintain_at = time.monotonic() + MAINTENANCE_INTERVAL / 4
        retry_at = 0.0
        failures = 0
        while True:
            if self._stopping:
                self._try(partial(self._writer.pack, OwnGapState.CLOSED))
                self._try(self._writer.write)
                return
            now = time.monotonic()
            if self._buffer.has_news or now >= idle_until:
                idle_until = now + IDLE_INTERVAL
                self._try(partial(self._writer.pack, OwnGapState.PENDING))
            if now >= retry_at:
                has_written = self._try(self._writer.write)
                if has_written:
                    failures = 0
                else:
                    failures = min(failures + 1, MAX_RETRY_INTERVALS)
                retry_at = now + failures * WRITE_INTERVAL
            if self._writer.bytes_since_maintenance or failures:  # a write may have failed for lack of room
                maintain_at = min(maintain_at, now + MAINTENANCE_INTERVAL)
            if now >= maintain_at:
                maintain_at = now + IDLE_MAINTENANCE_INTERVAL
                self._try(self._writer.maintain)
            self._wake.wait(WRITE_INTERVAL)
            self._wake.clear()

    def _read_payload(self, attempt: RecordedAttempt) -> None:
        rule = self.queues.get(attempt.queue, _DEFAULT_OPTIONS).rule_for(attempt.name)
        set_details(attempt, rule, attempt.payload or b"", attempt.headers or {})

    def _try(self, act: Callable[[], None]) -> bool:
        """Calls ``act``, and returns whether it has succeeded. An exception is logged, at most once in
        ``WARNING_INTERVAL``."""
        try:
            act()
        except Exception as error:  # nothing may end this thread, or affect an event
            if time.monotonic() >= self._warn_at:
                self._warn_at = time.monotonic() + WARNING_INTERVAL
                trace = None if isinstance(error, PostroomError) else error
                text = "the history cannot be written, which affects no job, but searches may miss attempts: %s"
                log.warning(text, error, exc_info=trace)
            return False
        return True


def set_details(attempt: RecordedAttempt, rule: DetailRule, original_body: bytes, headers: Headers) -> None:
    """Gives an attempt those of its event's fields, payload and headers that the rule keeps."""
    body = rule.without_secrets(original_body)
    payload = rule.read(body)
    attempt.fields = rule.fields_in(payload, headers)
    kept_headers = call_headers(headers)
    is_call_of_ids = len(body) <= MAX_ID_CALL_BYTES and rule.has_only_ids(payload, kept_headers)
    keeps_payload = rule.keeps_all_of(attempt) or is_call_of_ids
    attempt.payload = body[:MAX_PAYLOAD_BYTES] if keeps_payload else None
    attempt.headers = kept_headers if attempt.payload == original_body else None
