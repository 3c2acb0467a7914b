"""Records the attempts of one consumer. The consumer only adds them to a buffer, which a thread writes.

A consumer that cannot write logs a warning. If it is then killed, its gap may be too short or missing.
"""

import logging
import os
import socket
import threading
import time
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Final

from msgspec import Struct

from postroom.base.policy.report import HistoryProgress
from postroom.base.wire import headers as h
from postroom.base.wire.flow_queues import QueueRole, role_by_name
from postroom.base.wire.message import new_id
from postroom.base.wire.steps import StepReport, base_name
from postroom.brokers.segments import GapRow, Segment
from postroom.brokers.session import Delivery
from postroom.errors import PostroomError

from .attempt import LogLine, RecordedAttempt, storable
from .details import MAX_ID_CALL_BYTES, NO_DETAILS, DetailRule, call_headers
from .log_tail import latest_lines
from .store import PENDING_SECONDS, HistoryStore

log = logging.getLogger("postroom")

WRITE_INTERVAL: Final = 1.0
IDLE_INTERVAL: Final = 30.0  # seconds between the writes of an idle consumer, which show that it is alive
MAINTENANCE_INTERVAL: Final = 20.0
IDLE_MAINTENANCE_INTERVAL: Final = 300.0
MAX_RETRY_INTERVALS: Final = 10  # times ``WRITE_INTERVAL``, between writes that fail
WARNING_INTERVAL: Final = 600.0
MAX_BUFFERED: Final = 64_000_000  # bytes of attempts that are not yet packed
MAX_UNWRITTEN: Final = 16_000_000  # bytes of segments that are kept while the store is unavailable
ATTEMPT_BYTES: Final = 400  # about what an attempt without details takes in memory
_LOG_LINE_BYTES: Final = 100  # about what a log line takes in memory, besides its text
_WRITE_BYTES: Final = 500  # about what a pending write takes in memory, besides its segments
MAX_ERROR_LENGTH: Final = 1000
MAX_TRACEBACK_LENGTH: Final = 8000
MAX_PAYLOAD_BYTES: Final = 64_000  # a longer payload is cut
MAX_LOGGING: Final = 2000  # running events whose log lines are kept


class RecordOptions(Struct, frozen=True):
    """A queue's rules as ``detail_rules_of`` returns them, and its role, if that is known."""

    rules: Mapping[str, DetailRule] = {}
    role: QueueRole | None = None

    def rule_for(self, job: str) -> DetailRule:
        return self.rules.get(job) or self.rules.get("", NO_DETAILS)


_DEFAULT_OPTIONS: Final = RecordOptions()


class HistoryRecorder:
    """Writes attempts to ``store`` about once a second. What does not fit into its buffers is lost, and stored as a
    gap. Each write also moves the consumer's own gap, which begins where its written attempts end. That gap remains
    if the consumer is killed.

    One thread calls ``record``, ``annotate`` and ``logged``, which never block. Without ``has_thread``, only
    ``close`` writes."""

    def __init__(
        self, store: HistoryStore, queues: Mapping[str, RecordOptions], release: str, has_thread: bool = True
    ) -> None:
        self.queues = queues
        self.release = release
        self._store = store
        self._id = new_id()
        self._host = storable(socket.gethostname())
        self._pid = os.getpid()
        self._lines: dict[tuple[str, str], list[LogLine]] = {}
        self._annotation: tuple[Delivery, StepReport] | None = None
        # Each counter has one thread that changes it, and a deque is thread-safe, so ``record`` needs no lock.
        self._buffer: deque[tuple[list[RecordedAttempt], int]] = deque()
        self._added_bytes = self._taken_bytes = self._written_bytes = 0
        self._refused = self._reported_refusals = 0  # calls of ``record`` that found the buffer full
        self._began = self._packed_until = time.time()
        self._written_until = 0.0
        self._unwritten: deque[tuple[list[Segment], GapRow]] = deque()
        self._lost: GapRow | None = None
        self._bytes_since_maintenance = 0
        self._warn_at = 0.0
        self._wake = threading.Event()
        self._stopping = False
        self._thread = threading.Thread(target=self._run, name="postroom-history", daemon=True)
        if has_thread:
            self._thread.start()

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
        if annotation is not None and annotation[0] is events[0]:
            attempt = attempts[0]
            report = annotation[1]
            attempt.step = report.step
            attempt.ending = report.ending
            attempt.timeline = report.timeline
            size += sum(ATTEMPT_BYTES + len(row.error) for step in report.timeline for row in (step, *step.parts))
        buffered = self._added_bytes - self._taken_bytes + size
        if buffered > MAX_BUFFERED:
            self._refused += 1
            return
        self._added_bytes += size
        self._buffer.append((attempts, size))
        if buffered > MAX_BUFFERED // 4:
            self._wake.set()

    def annotate(self, event: Delivery, report: StepReport) -> None:
        """Adds a flow's report to the attempt of this event, which must be the next that is recorded."""
        self._annotation = event, report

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
        return HistoryProgress(self._added_bytes, self._written_bytes)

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
            is_last = self._stopping
            now = time.monotonic()
            if self._buffer or self._refused > self._reported_refusals or is_last or now >= idle_until:
                idle_until = now + IDLE_INTERVAL
                self._try(partial(self._pack, is_last))
            if now >= retry_at or is_last:
                failures = 0 if self._try(self._write) else min(failures + 1, MAX_RETRY_INTERVALS)
                retry_at = now + failures * WRITE_INTERVAL
            if is_last:
                return
            if self._bytes_since_maintenance or failures:  # a write may have failed for lack of room
                maintain_at = min(maintain_at, now + MAINTENANCE_INTERVAL)
            if now >= maintain_at:
                maintain_at = now + IDLE_MAINTENANCE_INTERVAL
                self._try(self._maintain)
            self._wake.wait(WRITE_INTERVAL)
            self._wake.clear()

    def _pack(self, is_last: bool) -> None:
        """Packs the buffered attempts into pending writes, each with the consumer's gap as it is after that write.
        ``is_last`` closes that gap. Drops the oldest writes beyond ``MAX_UNWRITTEN``, and records all losses as a
        gap."""
        since = self._packed_until
        refused = self._refused
        now = max(time.time(), since + 0.001)
        attempts: list[RecordedAttempt] = []
        for _ in range(len(self._buffer)):
            batch, size = self._buffer.popleft()
            self._taken_bytes += size
            attempts += batch
        if refused > self._reported_refusals:
            self._reported_refusals = refused
            self._record_loss(since, now, "they finish faster than they can be written")
        try:
            for attempt in attempts:
                if attempt.payload is not None:
                    self._read_payload(attempt)
            segments = self._store.pack(attempts)
        except Exception as error:  # noqa: BLE001 - that is our bug, but the gap must be recorded
            segments = []
            self._record_loss(since, now, repr(error))
        writes: list[list[Segment]] = [[]]
        # One write takes about 2% of the history's size, and at most about 1 MB.
        bytes_per_write = min(self._store.options.size // 50, 1_000_000)
        room = bytes_per_write
        for segment in segments:
            if room <= 0:
                writes.append([])
                room = bytes_per_write
            writes[-1].append(segment)
            room -= segment.size
        queues = " ".join(self.queues)
        # A write is recognised by the start of its gap. So all but the last move that start by a part of a
        # millisecond, which leaves the gap open for the attempts that are still unwritten.
        for number, write in enumerate(writes[:-1], 1):
            gap_start = since + (min(now, since + 0.001) - since) * number / len(writes)
            self._unwritten.append((write, GapRow(self._id, gap_start, now, "pending", queues)))
        own_gap = GapRow(self._id, now, now, "" if is_last else "pending", queues)
        self._unwritten.append((writes[-1], own_gap))
        self._packed_until = now
        excess = (
            sum(_WRITE_BYTES + sum(segment.size for segment in write) for write, _ in self._unwritten) - MAX_UNWRITTEN
        )
        while excess > 0:
            dropped, _ = self._unwritten.popleft()
            excess -= _WRITE_BYTES + sum(segment.size for segment in dropped)
            for segment in dropped:
                self._record_loss(segment.first, segment.last, "the history has been unavailable for too long")

    def _read_payload(self, attempt: RecordedAttempt) -> None:
        rule = self.queues.get(attempt.queue, _DEFAULT_OPTIONS).rule_for(attempt.name)
        original_body = attempt.payload or b""
        headers = attempt.headers or {}
        body = rule.without_secrets(original_body)
        payload = rule.read(body)
        attempt.fields = rule.fields_in(payload, headers)
        kept_headers = call_headers(headers)
        is_call_of_ids = len(body) <= MAX_ID_CALL_BYTES and rule.has_only_ids(payload, kept_headers)
        keeps_payload = rule.keeps_all_of(attempt) or is_call_of_ids
        attempt.payload = body[:MAX_PAYLOAD_BYTES] if keeps_payload else None
        attempt.headers = kept_headers if attempt.payload == original_body else None

    def _record_loss(self, since: float, until: float, reason: str) -> None:
        gap = self._lost
        if gap is None:
            log.warning(
                "the history lacks some attempts of this worker, because %s. The jobs are not affected, but "
                "searches will miss these attempts",
                reason,
            )
            gap = self._lost = GapRow(new_id(), since, until, "overflow", " ".join(self.queues))
        gap.since = min(gap.since, since)
        gap.until = max(gap.until, until)

    def _write(self) -> None:
        while self._unwritten:
            segments, own_gap = self._unwritten[0]
            own_gap.until = time.time() + PENDING_SECONDS  # after an outage, it must cover the writes that follow
            # The store ignores a write that it has seen before. So the gap of lost attempts is sent with every
            # pending write, because only the last one is certainly new.
            lost_gaps = [self._lost] if self._lost is not None else []
            stored_until = self._store.append(segments, [own_gap, *lost_gaps])
            self._unwritten.popleft()
            if not self._unwritten:
                self._lost = None
            written_until = self._written_until
            self._written_until = own_gap.since
            if stored_until < written_until:  # after a failover, for example
                self._record_loss(
                    max(stored_until, self._began), written_until, "its database has lost the latest writes"
                )
                self._pack(is_last=not own_gap.kind)
            self._bytes_since_maintenance += sum(segment.size for segment in segments)
            if self._bytes_since_maintenance > self._store.options.size // 20:  # 5% of the history is new
                self._maintain()
        self._written_bytes = self._taken_bytes

    def _maintain(self) -> None:
        self._bytes_since_maintenance = 0
        self._store.maintain()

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
