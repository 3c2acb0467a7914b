"""Reads what the consumers have recorded in the last hours, to which the present is compared."""

import time
from bisect import bisect_left
from collections import defaultdict, deque
from collections.abc import Sequence
from itertools import takewhile
from operator import attrgetter
from typing import Final

from msgspec import Struct

from postroom.base.policy.backlog import RECENT_SECONDS, Minute
from postroom.base.policy.culprits import ReleaseMinute
from postroom.base.policy.cut_offs import CutOff
from postroom.base.policy.failures import (
    MIN_FAILURES,
    EndedFlows,
    FailureReport,
    Origin,
    SuccessRun,
    age_report,
    seconds_since_success,
)
from postroom.base.policy.latest_key import LatestKey, merge_keys
from postroom.brokers.base import Broker
from postroom.brokers.typed_stream import DecodedEntry, TypedStream
from postroom.core.consumer.recording.metrics import APPEND_INTERVAL
from postroom.core.consumer.recording.metrics_records import METRICS, BacklogSample, Outcomes

PERIOD: Final = 8 * 3600.0
"""Seconds for which the metrics are kept."""

_MINUTE_START: Final = attrgetter("began")


class _StoredMetrics(Struct):
    """The fields of a ``MetricsRecord`` that are needed here. The others, and all histograms, are not decoded."""

    host: str
    pid: int
    at: float
    queues: dict[str, Outcomes]
    release: str = ""
    failures: dict[str, FailureReport] = {}
    backlog: dict[str, BacklogSample] = {}
    flows: dict[str, EndedFlows] = {}
    cut_off: tuple[CutOff, ...] = ()


class _RecordedFailures(Struct):
    recorded_at: float
    report: FailureReport


class _BacklogPeriod(Struct):
    """The Unix times of the first and the last record in a row in which a queue had ready events."""

    start: float
    end: float


class RecentMetrics:
    """The last ``PERIOD`` of ``metrics.stream``. Each ``update`` reads only the new entries."""

    def __init__(self, broker: Broker) -> None:
        self._stream = TypedStream(broker, METRICS, _StoredMetrics)
        self._minutes: defaultdict[str, list[Minute]] = defaultdict(list)  # oldest first
        self._release_minutes: defaultdict[str, dict[tuple[float, str], ReleaseMinute]] = defaultdict(dict)
        self._cut_offs: set[CutOff] = set()
        self._failures: defaultdict[str, dict[Origin, _RecordedFailures]] = defaultdict(dict)
        self._last_success_at: defaultdict[str, float] = defaultdict(float)
        self._succeeded_keys: dict[str, LatestKey] = {}  # Their ages count from the Unix time 0.
        self._success_runs: dict[str, SuccessRun] = {}  # So do theirs.
        self._flows: defaultdict[str, deque[tuple[float, EndedFlows]]] = defaultdict(
            lambda: deque(maxlen=MIN_FAILURES)
        )
        self._backlogs: dict[str, _BacklogPeriod] = {}
        self._last_record_at: dict[str, float] = {}
        self._offset: int | None = None  # of the latest entry that was read

    def queues(self) -> set[str]:
        """Returns the queues for which a consumer has recorded anything."""
        return set(self._last_record_at)

    def minutes(self, queue: str) -> Sequence[Minute]:
        """Returns the minutes in which the queue has consumed events, oldest first."""
        return self._minutes.get(queue, ())

    def release_minutes(self, queue: str) -> list[ReleaseMinute]:
        """Returns the outcomes of the queue's attempts by minute and release, in the order of their recording."""
        return list(self._release_minutes.get(queue, {}).values())

    def backlog_age(self, queue: str, now: float) -> float:
        """Returns the seconds for which all records of the queue have had ready events, or 0 if none is recent."""
        period = self._backlogs.get(queue)
        if period is None or now - period.end > RECENT_SECONDS:
            return 0.0
        return now - period.start

    def cut_offs(self, queue: str) -> list[CutOff]:
        return [cut_off for cut_off in self._cut_offs if cut_off.queue == queue]

    def failures(self, queue: str, live_reports: Sequence[FailureReport]) -> list[FailureReport]:
        """Returns the stored failure reports of the consumers that have sent none of the ``live_reports``. Each is
        adjusted for the time and the successes since it was stored, and left out if no failure remains. A last
        report has the latest run of the stored successes, and their keys."""
        now = time.time()
        success_age = min(now - self._last_success_at[queue], seconds_since_success(live_reports))
        live_origins = [report.origin for report in live_reports]
        reports = []
        for origin, entry in self._failures[queue].items():
            if origin in live_origins:
                continue
            age = now - entry.recorded_at
            recorded_successes = sum(
                minute.consumed for minute in self.minutes(queue) if minute.began > entry.recorded_at
            )
            live_successes = sum(
                report.recent.consumed for report in live_reports if seconds_since_success([report]) < age
            )
            aged_report = age_report(
                entry.report, max(0.0, age), success_age, max(recorded_successes, live_successes)
            )
            if not aged_report.is_clean:
                reports.append(aged_report)
        succeeded_key = self._succeeded_keys.get(queue)
        run = self._success_runs.get(queue)
        if succeeded_key or run:
            reports.append(
                FailureReport(
                    succeeded_key=succeeded_key and succeeded_key.older_by(now), successes=run and run.older_by(now)
                )
            )
        return reports

    def ended_flows(self, queue: str) -> list[EndedFlows]:
        """Returns the latest records of the queue's flows, oldest first."""
        return [flows for recorded_at, flows in self._flows.get(queue, ()) if recorded_at > time.time() - PERIOD]

    def succeeded_at(self, queue: str) -> float:
        """Returns the Unix time of the queue's latest recorded success, or 0."""
        return self._last_success_at[queue]

    def update(self) -> None:
        """Reads the new entries of the stream, and discards what is older than ``PERIOD``. Raises BrokerError."""
        self._offset = self._stream.read_since(self._add, PERIOD, self._offset)
        if self._offset is None:  # The stream was replaced.
            self._minutes.clear()
            self._release_minutes.clear()
            self._offset = self._stream.read_since(self._add, PERIOD)
        period_start = time.time() - PERIOD
        self._last_record_at = {
            queue: recorded_at for queue, recorded_at in self._last_record_at.items() if recorded_at > period_start
        }
        self._cut_offs = {cut_off for cut_off in self._cut_offs if cut_off.at > period_start}
        for queue, entries in self._failures.items():
            self._failures[queue] = {
                origin: entry for origin, entry in entries.items() if entry.recorded_at > period_start
            }
        for minutes in self._minutes.values():
            del minutes[: bisect_left(minutes, period_start, key=_MINUTE_START)]
        for release_minutes in self._release_minutes.values():
            for expired_key in list(takewhile(lambda key: key[0] < period_start, release_minutes)):
                del release_minutes[expired_key]

    def _add(self, entry: DecodedEntry[_StoredMetrics]) -> None:
        record = entry.value
        self._last_record_at.update(dict.fromkeys([*record.queues, *record.backlog], record.at))
        self._cut_offs.update(record.cut_off)
        recorded_at = record.at + APPEND_INTERVAL  # when the consumer made the record
        for queue, report in record.failures.items():
            if report.consumed is not None and recorded_at - report.consumed > self._last_success_at[queue]:
                self._last_success_at[queue] = recorded_at - report.consumed
                if report.successes:
                    self._success_runs[queue] = report.successes.older_by(-recorded_at)
            recorded_key = report.succeeded_key and report.succeeded_key.older_by(-recorded_at)
            if succeeded_key := merge_keys([self._succeeded_keys.get(queue), recorded_key]):
                self._succeeded_keys[queue] = succeeded_key
            if not report.is_clean:
                self._failures[queue][report.origin] = _RecordedFailures(recorded_at, report)
        for queue, flows in record.flows.items():
            self._flows[queue].append((recorded_at, flows))
        for queue, backlog in record.backlog.items():
            if backlog.ready:
                start = recorded_at - self.backlog_age(queue, recorded_at)
                self._backlogs[queue] = _BacklogPeriod(start=start, end=recorded_at)
            else:
                self._backlogs.pop(queue, None)
        self._add_outcomes(record)

    def _add_outcomes(self, record: _StoredMetrics) -> None:
        minute_start = record.at // 60 * 60
        consumer = record.host, record.pid
        for queue, outcomes in record.queues.items():
            failure_count = outcomes.failed + outcomes.buried
            if outcomes.consumed or failure_count:
                key = minute_start, record.release
                release_minute = self._release_minutes[queue].setdefault(key, ReleaseMinute(record.release))
                release_minute.consumed += outcomes.consumed
                release_minute.failed += failure_count
            if outcomes.consumed:
                minute = _get_or_insert_minute(self._minutes[queue], minute_start)
                minute.consumed += outcomes.consumed
                minute.seconds += outcomes.seconds
                minute.consumers.add(consumer)
                minute.release = record.release
                if queue not in record.failures:  # from release 0.3 or earlier
                    self._last_success_at[queue] = max(self._last_success_at[queue], record.at)


def _get_or_insert_minute(minutes: list[Minute], minute_start: float) -> Minute:
    """Returns the minute that starts at this time, and inserts it into the sorted list if it is missing."""
    if minutes and minutes[-1].began == minute_start:
        return minutes[-1]
    index = bisect_left(minutes, minute_start, key=_MINUTE_START)
    if index == len(minutes) or minutes[index].began != minute_start:
        minutes.insert(index, Minute(minute_start))
    return minutes[index]
