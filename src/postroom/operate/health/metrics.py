"""What the consumers on all hosts have done: numbers since midnight, and of the last hour and day.

The consumers append them to a stream in the broker: see ``core/consumer/recording/metrics.py``.
"""

import asyncio
import math
import time
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import closing, suppress
from copy import copy
from functools import partial
from typing import Final, Generic, Self, TypeVar

import msgspec

from postroom.base.system.threads import Lock, new_lock, start
from postroom.brokers.base import Broker
from postroom.brokers.typed_stream import DecodedEntry, TypedStream
from postroom.core.consumer.recording.metrics_records import (
    BOUNDS,
    FINE_BOUNDS,
    METRICS,
    BacklogSample,
    Counts,
    Outcomes,
    Timings,
    get_or_add_outcomes,
)
from postroom.errors import BrokerError

HOUR: Final = 3600
DAY: Final = 86400
ALL_QUEUES: Final = ""
"""Stands for all queues together."""
MAX_RELEASES: Final = 50
"""Releases of each queue."""
MAX_SIGHTINGS: Final = 2000
"""How many consumers are remembered."""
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


class Sighting(msgspec.Struct, frozen=True):
    """When a consumer appended its latest record. ``queues`` are those that it has last reported on, and ``stopped``
    is as in ``MetricsRecord``."""

    host: str
    pid: int
    at: float
    release: str
    queues: tuple[str, ...]
    stopped: bool | None


V = TypeVar("V")


class MetricsReader:
    """Reads what the consumers of ``broker`` report, in a thread of its own, until ``close``. Any thread may call the
    methods. They return at once; earlier records are all included once ``wait`` returns True.

    With ``only_today`` it reads faster, and has only the counts since midnight and the names of yesterday."""

    def __init__(self, broker: Broker, *, only_today: bool = False) -> None:
        self._lock = new_lock()
        self._numbers = _Followed(broker, self._lock, only_today)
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

    @property
    def has_last_hour(self) -> bool:
        """Whether the numbers of the last hour are read. They are ready long before those of the day."""
        return self._numbers.has_last_hour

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
            return [step.get(queue, _NOTHING) for step in self._numbers.last_hour.minutes.latest()]

    def last_day(self, queue: str) -> list[Interval]:
        """Returns what ``last_hour`` does, in 96 buckets of 15 minutes."""
        with self._lock:
            return [step.get(queue, _NOTHING) for step in self._numbers.summary.quarters.latest()]

    def backlog(self, queue: str, day: bool = False) -> list[int | None]:
        """Returns the highest measured number of ready and prefetched events for each bucket of ``last_hour``, or of
        ``last_day``. It is None where no consumer has measured it."""
        with self._lock:
            steps = self._numbers.summary.day_backlog if day else self._numbers.last_hour.hour_backlog
            return [step.get(queue) for step in steps.latest()]

    def hour_by_consumer(self, queues: Iterable[str]) -> dict[ConsumerId, AttemptCounts]:
        """Returns the attempts in these queues, or in ``ALL_QUEUES``, in the last hour, by consumer."""
        found: defaultdict[ConsumerId, AttemptCounts] = defaultdict(AttemptCounts)
        with self._lock:
            for queue in queues:
                for step in self._numbers.last_hour.consumers.latest():
                    for consumer, outcomes in step.get(queue, {}).items():
                        found[consumer].add_outcomes(outcomes)
        return dict(found)

    def sightings(self) -> list[Sighting]:
        """Returns the consumers of the last day, the most recently seen first."""
        since = time.time() - DAY
        with self._lock:
            return [seen for seen in reversed(self._numbers.last_hour.sightings.values()) if seen.at > since]

    def attempts_of_hour(self) -> dict[str, int]:
        """Returns how many attempts each queue has had in the last hour."""
        found: defaultdict[str, int] = defaultdict(int)
        with self._lock:
            for step in self._numbers.last_hour.minutes.latest():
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


class _ReadRecord(msgspec.Struct):
    """The fields of a ``MetricsRecord`` that are needed here. The others are not decoded."""

    host: str
    pid: int
    at: float
    queues: dict[str, Counts]
    named: dict[str, dict[str, Outcomes]] = {}
    release: str = ""
    timings: dict[str, Timings] = {}
    backlog: dict[str, BacklogSample] = {}
    stopped: bool | None = None


class _BatchKey(msgspec.Struct, frozen=True):
    """Records with the same key belong to the same buckets. ``step`` is the start of their minute if they are of the
    last hour, and otherwise of their quarter of an hour."""

    step: float = 0.0
    day: float = 0.0
    release: str = ""
    is_recent: bool = False


class _Numbers:
    """The aggregated records of ``metrics.stream``. A day has a row for each consumer, minute and active queue, so
    consecutive records are summed up in a batch before they are added to the buckets."""

    def __init__(self, only_today: bool = False) -> None:
        self._only_today = only_today
        self.minutes = _Steps(60, 60, Interval)
        self.quarters = _Steps(900, 96, Interval)
        self.consumers = _Steps(60, 60, dict[ConsumerId, Outcomes])
        self.sightings: dict[ConsumerId, Sighting] = {}  # the most recent last
        self.hour_backlog = _Steps(60, 60, int)
        self.day_backlog = _Steps(900, 96, int)
        self._prefetched = _Steps(60, 2, dict[ConsumerId, int])
        self.days = _Steps(DAY, 2, Counts)
        self.named = _Steps(DAY, 2, dict[str, Outcomes])
        self.releases: defaultdict[str, list[Release]] = defaultdict(list)
        self._batch: defaultdict[str, list[_ReadRecord]] = defaultdict(list)  # by queue
        self._batch_key = _BatchKey()

    def add(self, record: _ReadRecord, published: float) -> None:
        """Adds a record. Most of its numbers appear only after ``flush``."""
        is_recent = record.at > time.time() - HOUR
        step = 60 if is_recent else 900
        # The day is that of the append, so that nothing is added to a day that is over.
        key = _BatchKey(record.at // step * step, published // DAY * DAY, record.release, is_recent)
        if key != self._batch_key:
            self.flush()
            self._batch_key = key
        for queue in record.queues:
            self._batch[queue].append(record)
        for queue, by_name in record.named.items():
            named = self.named.at(published)[queue]
            for name, outcomes in by_name.items():
                get_or_add_outcomes(named, name).add_outcomes(outcomes)
        if self._only_today:
            return
        self._add_sighting(record, published)
        self._add_backlog(record, self.day_backlog.at(record.at))
        if is_recent:
            self._add_backlog(record, self.hour_backlog.at(record.at))
            self._add_consumer(record)

    def flush(self) -> None:
        """Sums up the batch of records, once for each queue and once for all queues."""
        batch, self._batch = self._batch, defaultdict(list)
        if not batch:
            return
        of_day = self.days.at(self._batch_key.day)
        is_today = self._batch_key.day > time.time() - DAY
        intervals = []
        for queue, records in batch.items():
            total = of_day[queue]  # Of yesterday, only the names are needed.
            if self._only_today and not is_today:
                continue
            counts = _counts_in(records, queue)
            if is_today:
                total.add(counts)
            if not self._only_today:
                intervals.append(Interval.of(counts, _timings_in(records, queue, counts)))
                self._add_interval(queue, intervals[-1], records[0].at, records[-1].at)
        if not intervals:
            return
        first = min(records[0].at for records in batch.values())
        latest = max(records[-1].at for records in batch.values())
        self._add_interval(ALL_QUEUES, Interval.combined(intervals), first, latest)

    def _add_interval(self, queue: str, interval: Interval, first: float, latest: float) -> None:
        if self._batch_key.is_recent:
            self.minutes.at(first)[queue].add(interval)
        self.quarters.at(first)[queue].add(interval)
        release = self._release(queue, self._batch_key.release, first)
        release.latest = max(release.latest, latest)
        release.add_outcomes(interval)

    def _add_sighting(self, record: _ReadRecord, published: float) -> None:
        consumer = record.host, record.pid
        queues = tuple(record.backlog or record.queues)
        stopped = record.stopped
        if (previous := self.sightings.pop(consumer, None)) is not None:
            queues = queues or previous.queues
            if stopped is None:  # The record of cut-off events may follow the last one.
                stopped = previous.stopped
        self.sightings[consumer] = Sighting(*consumer, published, record.release, queues, stopped)
        if len(self.sightings) > MAX_SIGHTINGS:
            del self.sightings[next(iter(self.sightings))]

    def _add_consumer(self, record: _ReadRecord) -> None:
        consumer = record.host, record.pid
        minute = self.consumers.at(record.at)
        for queue, counts in record.queues.items():
            minute[queue].setdefault(consumer, Outcomes()).add_outcomes(counts)
        if record.queues:
            total = AttemptCounts.total(record.queues.values())
            minute[ALL_QUEUES].setdefault(consumer, Outcomes()).add_outcomes(total)

    def _add_backlog(self, record: _ReadRecord, highest: defaultdict[str, int]) -> None:
        """Adds a measurement. All consumers count the same ready events, but each its own prefetched ones."""
        prefetched = self._prefetched.at(record.at)
        for queue, backlog in record.backlog.items():
            if backlog.ready or backlog.prefetched:
                prefetched[queue][record.host, record.pid] = backlog.prefetched
                highest[queue] = max(highest[queue], backlog.ready + sum(prefetched[queue].values()))
            elif queue not in highest:
                highest[queue] = 0

    def _release(self, queue: str, name: str, at: float) -> Release:
        """Returns the queue's ``Release`` to which a record of this time belongs. Appends a new one for an unknown
        release or a rollback. During a deploy, the records of two releases alternate, which is no rollback."""
        known = self.releases[queue]
        for release in reversed(known):
            if release.name == name and (release is known[-1] or at < release.latest + ROLLBACK_AFTER):
                return release
        known.append(Release(name=name, first=at, latest=at, deployed=bool(known)))
        del known[:-MAX_RELEASES]
        return known[-1]


def _counts_in(records: Sequence[_ReadRecord], queue: str) -> Counts:
    parts = [record.queues[queue] for record in records]
    return parts[0] if len(parts) == 1 else Counts.sum_of(parts)


def _timings_in(records: Sequence[_ReadRecord], queue: str, total: Counts) -> Timings:
    """Returns the sum of a queue's histograms. A record without timings contributes the coarser ones of its counts.
    ``total`` is the sum of all counts."""
    coarse = [record for record in records if queue not in record.timings]
    timings = Timings({}, {})
    if coarse:
        counts = total if len(coarse) == len(records) else _counts_in(coarse, queue)
        timings = Timings(_by_fine_bucket(counts.durations), _by_fine_bucket(counts.waits))
    for record in records:
        if (part := record.timings.get(queue)) is not None:
            for bucket, events in part.durations.items():
                timings.durations[bucket] = timings.durations.get(bucket, 0) + events
            for bucket, events in part.waits.items():
                timings.waits[bucket] = timings.waits.get(bucket, 0) + events
    return timings


class _CaughtUp(Exception):
    """Ends the reading of a stream."""


class _Followed:
    """Reads the stream's last day, then follows it. ``summary`` is empty until it has caught up. Meanwhile,
    ``last_hour`` has the last hour, which is read first."""

    def __init__(self, broker: Broker, lock: Lock, only_today: bool) -> None:
        self.summary = _Numbers()
        self.last_hour = self.summary
        self.has_last_hour = False
        self._only_today = only_today
        self.complete = False
        self.problem = ""
        self._stream = TypedStream(broker, METRICS, _ReadRecord)
        self._lock = lock

    async def run(self) -> None:
        while True:
            summary = _Numbers(self._only_today)
            try:
                if not (self.has_last_hour or self._only_today):
                    await self._read_last_hour()
                await self._stream.follow(partial(self._add, summary), DAY, partial(self._on_caught_up, summary))
            except BrokerError as error:
                self.problem = str(error)
                await asyncio.sleep(RETRY_INTERVAL)

    async def _read_last_hour(self) -> None:
        def stop() -> None:
            raise _CaughtUp

        hour = _Numbers()
        with suppress(_CaughtUp):
            await self._stream.follow(partial(self._add, hour), HOUR, stop)
        hour.flush()
        self.last_hour = hour
        self.has_last_hour = True

    def _add(self, summary: _Numbers, record: DecodedEntry[_ReadRecord]) -> None:
        if summary is not self.summary:  # Nobody reads it before it has caught up, so pages need not wait for that.
            summary.add(record.value, record.appended)
            return
        with self._lock:
            summary.add(record.value, record.appended)
            summary.flush()

    def _on_caught_up(self, summary: _Numbers) -> None:
        summary.flush()
        self.summary = summary
        self.last_hour = summary
        self.has_last_hour = True
        self.problem = ""
        self.complete = True
