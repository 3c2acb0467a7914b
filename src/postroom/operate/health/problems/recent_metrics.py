"""Reads what the consumers have recorded in the last hours, to which the present is compared."""

import time
from bisect import bisect_left
from collections import defaultdict, deque
from collections.abc import Sequence
from operator import attrgetter
from typing import Final

from msgspec import Struct

from postroom.base.policy.backlog import RECENT_SECONDS, Minute
from postroom.base.policy.cut_offs import CutOff
from postroom.base.policy.failures import (
    MIN_FAILURES,
    EndedFlows,
    FailureReport,
    Origin,
    age_report,
    seconds_since_success,
)
from postroom.brokers.base import Broker
from postroom.brokers.typed_stream import DecodedEntry, TypedStream
from postroom.core.consumer.recording.metrics import APPEND_INTERVAL
from postroom.core.consumer.recording.metrics_records import METRICS, BacklogSample, Outcomes

PERIOD: Final = 8 * 3600.0

_BEGAN: Final = attrgetter("began")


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


class RecentMetrics:
    """The last ``PERIOD`` of ``metrics.stream``. Each ``update`` reads only the new entries."""

    def __init__(self, broker: Broker) -> None:
        self._stream = TypedStream(broker, METRICS, _StoredMetrics)
        self._minutes: defaultdict[str, list[Minute]] = defaultdict(list)  # oldest first
        self._cut_offs: set[CutOff] = set()
        self._failures: defaultdict[str, dict[Origin, tuple[float, FailureReport]]] = defaultdict(dict)
        self._succeeded: defaultdict[str, float] = defaultdict(float)  # the Unix time of each queue's latest success
        self._flows: defaultdict[str, deque[tuple[float, EndedFlows]]] = defaultdict(
            lambda: deque(maxlen=MIN_FAILURES)
        )
        self._backlogs: dict[str, tuple[float, float]] = {}  # when each was first and last recorded
        self._recorded: dict[str, float] = {}  # the Unix time of each queue's latest record
        self._offset: int | None = None  # of the latest entry that was read

    def queues(self) -> set[str]:
        """Returns the queues for which a consumer has recorded anything."""
        return set(self._recorded)

    def minutes(self, queue: str) -> Sequence[Minute]:
        """Returns the minutes in which the queue has consumed events, oldest first."""
        return self._minutes.get(queue, ())

    def backlog_age(self, queue: str, now: float) -> float:
        """Returns the seconds for which all records of the queue have had ready events, or 0 if none is recent."""
        first, last = self._backlogs.get(queue, (now, now))
        return now - first if now - last <= RECENT_SECONDS else 0.0

    def cut_offs(self, queue: str) -> list[CutOff]:
        return [each for each in self._cut_offs if each.queue == queue]

    def failures(self, queue: str, live: Sequence[FailureReport]) -> list[FailureReport]:
        """Returns what still holds of the failures that consumers other than the ``live`` ones have stored."""
        now, found = time.time(), []
        succeeded = min(now - self._succeeded[queue], seconds_since_success(live))
        for origin, (at, stored) in self._failures[queue].items():
            if all(each.origin != origin for each in live):
                recorded = sum(minute.consumed for minute in self.minutes(queue) if minute.began > at)
                reported = sum(each.recent.consumed for each in live if seconds_since_success([each]) < now - at)
                found.append(age_report(stored, max(0.0, now - at), succeeded, max(recorded, reported)))
        return [each for each in found if not each.is_clean]

    def ended_flows(self, queue: str) -> list[EndedFlows]:
        """Returns the latest records of the queue's flows, oldest first."""
        return [flows for at, flows in self._flows.get(queue, ()) if at > time.time() - PERIOD]

    def succeeded_at(self, queue: str) -> float:
        """Returns the Unix time of the queue's latest recorded success, or 0."""
        return self._succeeded[queue]

    def update(self) -> None:
        """Reads the new entries of the stream, and discards what is older than ``PERIOD``. Raises BrokerError."""
        self._offset = self._stream.read_since(self._add, PERIOD, self._offset)
        if self._offset is None:  # The stream was replaced.
            self._minutes.clear()
            self._offset = self._stream.read_since(self._add, PERIOD)
        begin = time.time() - PERIOD
        self._recorded = {queue: at for queue, at in self._recorded.items() if at > begin}
        self._cut_offs = {cut_off for cut_off in self._cut_offs if cut_off.at > begin}
        for queue, stored in self._failures.items():
            self._failures[queue] = {origin: its for origin, its in stored.items() if its[0] > begin}
        for minutes in self._minutes.values():
            del minutes[: bisect_left(minutes, begin, key=_BEGAN)]

    def _add(self, entry: DecodedEntry[_StoredMetrics]) -> None:
        record = entry.value
        self._recorded.update(dict.fromkeys([*record.queues, *record.backlog], record.at))
        self._cut_offs.update(record.cut_off)
        at = record.at + APPEND_INTERVAL  # when the consumer made the record
        for queue, report in record.failures.items():
            if report.consumed is not None and at - report.consumed > self._succeeded[queue]:
                self._succeeded[queue] = at - report.consumed
            if not report.is_clean:
                self._failures[queue][report.origin] = at, report
        for queue, flows in record.flows.items():
            self._flows[queue].append((at, flows))
        for queue, backlog in record.backlog.items():
            if backlog.ready:
                self._backlogs[queue] = at - self.backlog_age(queue, at), at
            else:
                self._backlogs.pop(queue, None)
        began = record.at // 60 * 60
        consumer = record.host, record.pid
        for queue, outcomes in record.queues.items():
            if outcomes.consumed:
                minute = _minute_in(self._minutes[queue], began)
                minute.consumed += outcomes.consumed
                minute.failed += outcomes.failed + outcomes.buried
                minute.seconds += outcomes.seconds
                minute.consumers.add(consumer)
                minute.release = record.release
                if queue not in record.failures:  # from release 0.3 or earlier
                    self._succeeded[queue] = max(self._succeeded[queue], record.at)


def _minute_in(minutes: list[Minute], began: float) -> Minute:
    """Returns the minute that ``began`` at this time, and inserts it if it is missing."""
    if minutes and minutes[-1].began == began:
        return minutes[-1]
    place = bisect_left(minutes, began, key=_BEGAN)
    if place == len(minutes) or minutes[place].began != began:
        minutes.insert(place, Minute(began))
    return minutes[place]
