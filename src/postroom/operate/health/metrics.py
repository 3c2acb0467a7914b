"""What the consumers on all hosts have done: numbers since midnight, and of the last hour and day.

The consumers append them to a stream in the broker: see ``core/consumer/metrics.py``.
"""

import asyncio
import math
import time
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping
from contextlib import closing, nullcontext
from copy import copy
from functools import partial
from typing import Final, Generic, Self, TypeVar

import msgspec

from postroom.base.system.threads import Lock, new_lock, start
from postroom.brokers.base import Broker
from postroom.brokers.typed_stream import Record, Stream
from postroom.core.consumer.metrics_records import (
    BOUNDS,
    FINE_BOUNDS,
    METRICS,
    Backlog,
    Counts,
    MetricsRecord,
    Outcomes,
    Timings,
    outcomes_of,
)
from postroom.errors import BrokerError

DAY: Final = 86400
ALL_QUEUES: Final = ""
"""Stands for all queues together."""
MAX_RELEASES: Final = 50
"""Releases of each queue."""
ROLLBACK_AFTER: Final = 300.0
"""Seconds without a record, after which a release that another one has followed counts as deployed again."""
RETRY_INTERVAL: Final = 2.0
"""Seconds until the next attempt, if the broker is unavailable."""


class AttemptCounts(Outcomes):
    """Some attempts by outcome, with the sums that people are shown."""

    @classmethod
    def total(cls, parts: Iterable[Outcomes]) -> Self:
        """Returns the sum of these counts."""
        total = cls()
        for part in parts:
            total.add_outcomes(part)
        return total

    @property
    def finished(self) -> int:
        """The attempts that have ended without an error."""
        return self.consumed + self.retried + self.dropped

    @property
    def failed_or_buried(self) -> int:
        return self.failed + self.buried

    @property
    def mean_duration(self) -> float | None:
        """The mean run time of the consumed events; None if there are none."""
        return self.seconds / self.consumed if self.consumed else None


class Interval(AttemptCounts):
    """A queue's attempts in some time. ``starts`` counts the events that started for the first time, and ``waited``
    is their total time from publish to start. ``durations`` and ``waits`` are histograms, as in ``Timings``."""

    starts: int = 0
    waited: float = 0.0
    flows_ended: int = 0
    durations: dict[int, int] = msgspec.field(default_factory=dict)
    waits: dict[int, int] = msgspec.field(default_factory=dict)

    @classmethod
    def of(cls, counts: Counts, timings: Timings | None) -> Self:
        """Returns a queue's part of a record. Without ``timings``, it has the coarser buckets of ``counts``."""
        interval = cls.total([counts])
        interval.starts, interval.waited, interval.flows_ended = sum(counts.waits), counts.waited, counts.flows_ended
        timings = timings or Timings(_by_fine_bucket(counts.durations), _by_fine_bucket(counts.waits))
        interval.durations, interval.waits = timings.durations, timings.waits
        return interval

    @classmethod
    def combined(cls, parts: Iterable["Interval"]) -> Self:
        total = cls()
        for part in parts:
            total.add(part)
        return total

    def add(self, other: "Interval") -> None:
        self.add_outcomes(other)
        self.starts += other.starts
        self.waited += other.waited
        self.flows_ended += other.flows_ended
        self.durations, self.waits = _merged(self.durations, other.durations), _merged(self.waits, other.waits)


def percentile(histogram: Mapping[int, int], percent: int) -> float | None:
    """Returns the upper bound of the bucket that contains this percentile, in seconds. It is infinite above an hour,
    and None if the histogram is empty."""
    left = sum(histogram.values()) * percent / 100
    for bucket in sorted(histogram):
        left -= histogram[bucket]
        if left <= 0:
            return FINE_BOUNDS[bucket] if 0 <= bucket < len(FINE_BOUNDS) else math.inf
    return None


_FINE_BUCKETS: Final = (*map(FINE_BOUNDS.index, BOUNDS), len(FINE_BOUNDS))


def _by_fine_bucket(histogram: list[int]) -> dict[int, int]:
    return {bucket: events for bucket, events in zip(_FINE_BUCKETS, histogram, strict=False) if events}


def _merged(one: dict[int, int], other: dict[int, int]) -> dict[int, int]:
    """Returns the sum of two histograms. It changes neither, because other threads may be reading them."""
    if not one or not other:
        return one or other
    return one | {bucket: one.get(bucket, 0) + events for bucket, events in other.items()}


class Release(AttemptCounts):
    """A queue's attempts under one release. ``name`` is empty for consumers without one. ``first`` and ``latest`` are
    the times of its first and its latest record. ``deployed`` is false if it may have run for long before ``first``,
    because no record of another release precedes it."""

    name: str = ""
    first: float = 0.0
    latest: float = 0.0
    deployed: bool = False


_NOTHING: Final = Interval()

ConsumerId = tuple[str, int]
"""A consumer's host and process id."""

V = TypeVar("V")


class MetricsReader:
    """Reads what the consumers of ``broker`` report, in a thread of its own, until ``close``. Any thread may call the
    methods. They return at once; earlier records are all included once ``wait`` returns True."""

    def __init__(self, broker: Broker) -> None:
        self._lock = new_lock()
        self._numbers = _Followed(broker, self._lock)
        # The thread is native, because under gevent all greenlets would see its event loop.
        self._running = new_lock()
        has_loop = new_lock()
        has_loop.acquire()
        start(lambda: self._read(has_loop), "postroom-metrics")
        has_loop.acquire()

    @property
    def problem(self) -> str:
        """Why nothing can be read now; empty if it can. The numbers stay, and reading goes on by itself."""
        return self._numbers.problem

    def wait(self, seconds: float) -> bool:
        """Waits until the records that existed at the start are read. Returns False on a timeout or a ``problem``."""
        until = time.monotonic() + seconds
        while not (done := self._numbers.complete):
            if self.problem or time.monotonic() > until:
                break
            time.sleep(0.01)
        return done

    def close(self) -> None:
        self._loop.call_soon_threadsafe(self._loop.stop)
        with self._running:
            pass

    def today(self) -> dict[str, Counts]:
        """Returns the counts of each queue since midnight UTC. Until the next midnight they only grow, and they are
        the same for every reader. Each consumer adds its own once a minute."""
        with self._lock:
            yesterday, today = self._numbers.summary.days.latest()
            # Queues that were only used on the day before have zeros.
            return {queue: copy(today.get(queue, Counts())) for queue in [*yesterday, *today]}

    def today_by_name(self) -> dict[str, dict[str, AttemptCounts]]:
        """Returns the counts since midnight UTC of the events that have a name, by queue and name."""
        with self._lock:
            _, today = self._numbers.summary.named.latest()
            return {
                queue: {name: AttemptCounts.total([named[name]]) for name in sorted(named)}
                for queue, named in today.items()
            }

    def names_of_yesterday(self) -> list[tuple[str, str]]:
        """Returns each queue and name for which attempts were counted on the previous day."""
        with self._lock:
            yesterday, _ = self._numbers.summary.named.latest()
            return [(queue, name) for queue, names in yesterday.items() for name in names]

    def last_hour(self, queue: str) -> list[Interval]:
        """Returns the numbers of a queue, or of ``ALL_QUEUES``, in 60 buckets of a minute, the oldest first. They
        are not copies, so do not change them."""
        with self._lock:
            return [step.get(queue, _NOTHING) for step in self._numbers.summary.minutes.latest()]

    def last_day(self, queue: str) -> list[Interval]:
        """Returns what ``last_hour`` does, in 96 buckets of 15 minutes."""
        with self._lock:
            return [step.get(queue, _NOTHING) for step in self._numbers.summary.quarters.latest()]

    def backlog(self, queue: str, day: bool = False) -> list[int | None]:
        """Returns the highest measured number of ready and prefetched events for each bucket of ``last_hour``, or of
        ``last_day``. It is None where no consumer has measured it."""
        with self._lock:
            summary = self._numbers.summary
            return [step.get(queue) for step in (summary.day_backlog if day else summary.hour_backlog).latest()]

    def hour_by_consumer(self, queues: Iterable[str]) -> dict[ConsumerId, AttemptCounts]:
        """Returns the attempts in these queues, or in ``ALL_QUEUES``, in the last hour, by consumer."""
        found: defaultdict[ConsumerId, AttemptCounts] = defaultdict(AttemptCounts)
        with self._lock:
            for queue in queues:
                for step in self._numbers.summary.consumers.latest():
                    for consumer, outcomes in step.get(queue, {}).items():
                        found[consumer].add_outcomes(outcomes)
        return dict(found)

    def attempts_of_hour(self) -> dict[str, int]:
        """Returns how many attempts each queue has had in the last hour."""
        found: defaultdict[str, int] = defaultdict(int)
        with self._lock:
            for step in self._numbers.summary.minutes.latest():
                for queue, its in step.items():
                    found[queue] += its.finished + its.failed_or_buried
        return dict(found)

    def releases(self, queue: str) -> list[Release]:
        """Returns the releases that have run events of a queue, or of ``ALL_QUEUES``, in the last day, the oldest
        first. A rollback is listed as a further release."""
        with self._lock:
            known = self._numbers.summary.releases.get(queue, [])
            return [copy(each) for each in known if each.latest > time.time() - DAY]

    def _read(self, has_loop: Lock) -> None:
        with self._running, closing(asyncio.Runner(loop_factory=asyncio.new_event_loop)) as runner:
            try:
                self._loop = runner.get_loop()  # under gevent it belongs to the thread that creates it
            finally:
                has_loop.release()
            self._reading = self._loop.create_task(self._numbers.run())
            self._loop.run_forever()


class _Steps(Generic[V]):
    """Counts by queue, in the latest ``number`` time buckets of ``size`` seconds. ``new`` returns a zero count."""

    def __init__(self, size: int, number: int, new: Callable[[], V]) -> None:
        self._size = size
        self._number = number
        self._new = new
        self._steps: dict[int, defaultdict[str, V]] = {}

    def at(self, moment: float) -> defaultdict[str, V]:
        """Returns the bucket for this time, and drops expired ones."""
        number = int(moment // self._size)
        if number not in self._steps:
            self._steps[number] = defaultdict(self._new)
            for old in [each for each in self._steps if each < number - self._number]:
                del self._steps[old]
        return self._steps[number]

    def latest(self) -> list[Mapping[str, V]]:
        """Returns all buckets up to the current one, including empty ones, the oldest first."""
        now = int(time.time() // self._size)
        return [self._steps.get(number, {}) for number in range(now - self._number + 1, now + 1)]


class _Numbers:
    """The aggregated records of ``metrics.stream``."""

    def __init__(self) -> None:
        self.minutes = _Steps(60, 60, Interval)
        self.quarters = _Steps(900, 96, Interval)
        self.consumers = _Steps(60, 60, dict[ConsumerId, Outcomes])
        self.hour_backlog = _Steps(60, 60, int)
        self.day_backlog = _Steps(900, 96, int)
        self._backlogs = _Steps(60, 2, dict[ConsumerId, Backlog])
        self.days = _Steps(DAY, 2, Counts)
        self.named = _Steps(DAY, 2, dict[str, Outcomes])
        self.releases: defaultdict[str, list[Release]] = defaultdict(list)

    def add(self, record: MetricsRecord, published: float) -> None:
        now = time.time()
        recent, today = record.at > now - 3600, published >= now // DAY * DAY
        consumer = record.host, record.pid
        self._add_backlog(record)
        for queue, counts in record.queues.items():
            interval = Interval.of(counts, record.timings.get(queue))
            for key in (queue, ALL_QUEUES):
                if recent:
                    self.minutes.at(record.at)[key].add(interval)
                    self.consumers.at(record.at)[key].setdefault(consumer, Outcomes()).add_outcomes(counts)
                self.quarters.at(record.at)[key].add(interval)
                self._release(key, record).add_outcomes(counts)
            of_day = self.days.at(published)[queue]  # not `record.at`, so that nothing is added to a day that is over
            if today:  # of yesterday only the names are needed
                of_day.add(counts)
            for name, outcomes in record.named.get(queue, {}).items():
                outcomes_of(self.named.at(published)[queue], name).add_outcomes(outcomes)

    def _add_backlog(self, record: MetricsRecord) -> None:
        """Adds a measurement. All consumers count the same ready events, but each its own prefetched ones."""
        measured = self._backlogs.at(record.at)
        minute, quarter = self.hour_backlog.at(record.at), self.day_backlog.at(record.at)
        for queue, backlog in record.backlog.items():
            total = 0
            if backlog.ready or backlog.prefetched:
                measured[queue][record.host, record.pid] = backlog
                total = backlog.ready + sum(each.prefetched for each in measured[queue].values())
            minute[queue], quarter[queue] = max(minute[queue], total), max(quarter[queue], total)

    def _release(self, queue: str, record: MetricsRecord) -> Release:
        """Returns the queue's ``Release`` to which a record belongs, and advances its ``latest``. Appends a new one
        for an unknown release or a rollback. During a deploy, the records of two releases alternate, which is no
        rollback."""
        known = self.releases[queue]
        for each in reversed(known):
            if each.name == record.release and (each is known[-1] or record.at < each.latest + ROLLBACK_AFTER):
                each.latest = max(each.latest, record.at)
                return each
        known.append(Release(name=record.release, first=record.at, latest=record.at, deployed=bool(known)))
        del known[:-MAX_RELEASES]
        return known[-1]


class _Followed:
    """Reads the stream's last day, then follows it. ``summary`` is empty until it has caught up."""

    def __init__(self, broker: Broker, lock: Lock) -> None:
        self.summary = _Numbers()
        self.complete = False
        self.problem = ""
        self._stream = Stream(broker, METRICS, MetricsRecord)
        self._lock = lock

    async def run(self) -> None:
        while True:
            summary = _Numbers()
            try:
                await self._stream.follow(partial(self._add, summary), DAY, partial(self._on_caught_up, summary))
            except BrokerError as error:
                self.problem = str(error)
                await asyncio.sleep(RETRY_INTERVAL)

    def _add(self, summary: _Numbers, record: Record[MetricsRecord]) -> None:
        # Nobody reads a summary before it has caught up, so pages need not wait for that.
        with self._lock if summary is self.summary else nullcontext():
            summary.add(record.value, record.appended)

    def _on_caught_up(self, summary: _Numbers) -> None:
        self.summary = summary
        self.problem = ""
        self.complete = True
