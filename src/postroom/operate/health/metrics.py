"""Reads and sums up the metrics of all consumers: since midnight, and over the last hour, day and week.

The consumers append them to a stream in the broker: see ``core/consumer/recording/metrics.py``.
"""

import asyncio
import math
import time
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from concurrent.futures import Future
from contextlib import closing, suppress
from copy import copy
from functools import partial
from typing import Final, Self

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

from .periods import DAY, HOUR, MINUTE, PERIODS, WEEK, Period, TimeBuckets

ALL_QUEUES: Final = ""
"""Stands for all queues together."""
MAX_RELEASES: Final = 50
"""How many releases are remembered for each queue."""
MAX_SIGHTINGS: Final = 2000
"""How many consumers are remembered."""
MAX_BATCH_SIZE: Final = 20_000
"""How many rows of records are held before they are summed up."""
ROLLBACK_AFTER: Final = 300.0
"""Seconds without a record, after which a release that another one has followed counts as deployed again."""
RETRY_INTERVAL: Final = 2.0
"""Seconds until the next attempt, if the broker is unavailable."""
WEEK_TIMEOUT: Final = 0.5
"""Seconds for which the first caller waits for the numbers of the week."""


class AttemptCounts(Outcomes):
    """Counts attempts by their outcome, and provides the sums that the dashboard shows."""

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
    """A queue's attempts during one period.

    Attributes:
        starts: The number of events that started for the first time.
        waited: The total seconds from publishing to the start of those events.
        durations: A histogram of the run times, as in ``Timings``.
        waits: A histogram of the waiting times, as in ``Timings``.
    """

    starts: int = 0
    waited: float = 0.0
    flows_ended: int = 0
    durations: dict[int, int] = msgspec.field(default_factory=dict)
    waits: dict[int, int] = msgspec.field(default_factory=dict)

    @classmethod
    def from_counts(cls, counts: Counts, timings: Timings | None) -> Self:
        """Returns a queue's part of a record. Without ``timings``, it has the coarser buckets of ``counts``."""
        interval = cls.total([counts])
        interval.starts = sum(counts.waits)
        interval.waited = counts.waited
        interval.flows_ended = counts.flows_ended
        timings = timings or Timings(
            _convert_to_fine_buckets(counts.durations), _convert_to_fine_buckets(counts.waits)
        )
        interval.durations = timings.durations
        interval.waits = timings.waits
        return interval

    @classmethod
    def combined(cls, parts: Iterable[Interval]) -> Self:
        total = cls()
        for part in parts:
            total.add(part)
        return total

    def add(self, other: Interval) -> None:
        self.add_outcomes(other)
        self.starts += other.starts
        self.waited += other.waited
        self.flows_ended += other.flows_ended
        self.durations = _merge_histograms(self.durations, other.durations)
        self.waits = _merge_histograms(self.waits, other.waits)


def percentile(histogram: Mapping[int, int], percent: int) -> float | None:
    """Returns the upper bound of the bucket that contains this percentile, in seconds. It is infinite above an hour,
    and None if the histogram is empty."""
    remaining_events = sum(histogram.values()) * percent / 100
    for bucket in sorted(histogram):
        remaining_events -= histogram[bucket]
        if remaining_events <= 0:
            return FINE_BOUNDS[bucket] if 0 <= bucket < len(FINE_BOUNDS) else math.inf
    return None


_FINE_BUCKETS: Final = (*map(FINE_BOUNDS.index, BOUNDS), len(FINE_BOUNDS))


def _convert_to_fine_buckets(histogram: list[int]) -> dict[int, int]:
    return {bucket: events for bucket, events in zip(_FINE_BUCKETS, histogram, strict=False) if events}


def _merge_histograms(first: dict[int, int], second: dict[int, int]) -> dict[int, int]:
    """Returns the sum of two histograms. It changes neither, because other threads may be reading them."""
    if not first or not second:
        return first or second
    return first | {bucket: first.get(bucket, 0) + events for bucket, events in second.items()}


class Release(AttemptCounts):
    """A queue's attempts under one release.

    Attributes:
        name: The release's name, which is empty for consumers without one.
        first: The Unix time of its first record.
        latest: The Unix time of its latest record.
        deployed: Whether a record of another release precedes it. If not, it may have run long before ``first``.
    """

    name: str = ""
    first: float = 0.0
    latest: float = 0.0
    deployed: bool = False


_EMPTY_INTERVAL: Final = Interval()

ConsumerId = tuple[str, int]
"""A consumer's host and process id."""


class Sighting(msgspec.Struct, frozen=True):
    """Describes the latest record of a consumer.

    Attributes:
        at: The Unix time at which the record was appended.
        queues: The queues on which the consumer has last reported.
        stopped: Whether the consumer has stopped, as in ``MetricsRecord``.
    """

    host: str
    pid: int
    at: float
    release: str
    queues: tuple[str, ...]
    stopped: bool | None


class MetricsReader:
    """Reads what the consumers of ``broker`` report, in a thread of its own, until ``close``. Any thread may call the
    methods. They return at once; earlier records are all included once ``wait`` returns True. The week is read
    only once somebody asks for it, and that first call waits briefly.

    With ``only_today`` it reads faster, and has only the counts since midnight and the names of yesterday."""

    def __init__(self, broker: Broker, *, only_today: bool = False) -> None:
        self._lock = new_lock()
        self._follower = _MetricsFollower(broker, self._lock, PERIODS["day"], only_today=only_today)
        self._week_follower = _MetricsFollower(broker, self._lock, PERIODS["week"])
        self._week_task: Future[None] | None = None
        # The thread is native, because under gevent all greenlets would see its event loop.
        self._thread_lock = new_lock()
        loop_ready = new_lock()
        loop_ready.acquire()
        start(lambda: self._read(loop_ready), "postroom-metrics")
        loop_ready.acquire()

    @property
    def problem(self) -> str:
        """Why nothing can be read now; empty if it can. The numbers stay, and reading goes on by itself."""
        return self._follower.problem

    @property
    def has_last_hour(self) -> bool:
        """Whether the numbers of the last hour are read. They are ready long before those of the day."""
        return self._follower.has_last_hour

    def wait(self, seconds: float) -> bool:
        """Waits until the records that existed at the start are read. Returns False on a timeout or a ``problem``."""
        return self._wait_for(self._follower, seconds)

    def has_read(self, period: Period) -> bool:
        """Returns whether the numbers of the whole period are read."""
        if period.seconds <= HOUR:
            return self.has_last_hour
        return self._get_follower(period).has_caught_up

    def close(self) -> None:
        """Stops reading, and waits until the thread has ended."""
        self._loop.call_soon_threadsafe(self._loop.stop)
        with self._thread_lock:
            pass

    def today(self) -> dict[str, Counts]:
        """Returns the counts of each queue since midnight UTC. Until the next midnight they only grow, and they are
        the same for every reader. Each consumer adds its own once a minute."""
        with self._lock:
            yesterday, today = self._follower.summary.days.latest()
            # Queues that were only used on the day before have zeros.
            return {queue: copy(today.get(queue, Counts())) for queue in [*yesterday, *today]}

    def today_by_name(self) -> dict[str, dict[str, AttemptCounts]]:
        """Returns the counts since midnight UTC of the events that have a name, by queue and name."""
        counts = {}
        with self._lock:
            _, today = self._follower.summary.named.latest()
            for queue, outcomes in today.items():
                counts[queue] = {name: AttemptCounts.total([outcomes[name]]) for name in sorted(outcomes)}
        return counts

    def names_of_yesterday(self) -> list[tuple[str, str]]:
        """Returns each queue and name for which attempts were counted on the previous day."""
        with self._lock:
            yesterday, _ = self._follower.summary.named.latest()
            pairs = []
            for queue, names in yesterday.items():
                pairs += [(queue, name) for name in names]
            return pairs

    def last_hour(self, queue: str) -> list[Interval]:
        """Returns the numbers of a queue, or of ``ALL_QUEUES``, in 60 buckets of a minute, the oldest first. They
        are not copies, so do not change them."""
        return self.intervals(queue, PERIODS["hour"])

    def intervals(self, queue: str, period: Period) -> list[Interval]:
        """Returns the same as ``last_hour`` for the buckets of any period."""
        follower = self._get_follower(period)
        with self._lock:
            buckets = follower.summary.intervals if period.seconds > HOUR else follower.last_hour.minutes
            return [bucket.get(queue, _EMPTY_INTERVAL) for bucket in buckets.latest()[-period.length :]]

    def backlog(self, queue: str, period: Period) -> list[int | None]:
        """Returns the highest measured number of ready and prefetched events for each bucket of the period. It is
        None where no consumer has measured it."""
        follower = self._get_follower(period)
        with self._lock:
            buckets = follower.summary.backlog if period.seconds > HOUR else follower.last_hour.hour_backlog
            return [bucket.get(queue) for bucket in buckets.latest()[-period.length :]]

    def hour_by_consumer(self, queues: Iterable[str]) -> dict[ConsumerId, AttemptCounts]:
        """Returns the attempts in these queues, or in ``ALL_QUEUES``, in the last hour, by consumer."""
        totals: defaultdict[ConsumerId, AttemptCounts] = defaultdict(AttemptCounts)
        with self._lock:
            for queue in queues:
                for bucket in self._follower.last_hour.consumers.latest():
                    for consumer, outcomes in bucket.get(queue, {}).items():
                        totals[consumer].add_outcomes(outcomes)
        return dict(totals)

    def sightings(self) -> list[Sighting]:
        """Returns the consumers of the last day, the most recently seen first."""
        since = time.time() - DAY
        with self._lock:
            return [
                sighting for sighting in reversed(self._follower.last_hour.sightings.values()) if sighting.at > since
            ]

    def attempts_of_hour(self) -> dict[str, int]:
        """Returns how many attempts each queue has had in the last hour."""
        totals: defaultdict[str, int] = defaultdict(int)
        with self._lock:
            for bucket in self._follower.last_hour.minutes.latest():
                for queue, interval in bucket.items():
                    totals[queue] += interval.finished + interval.failed_or_buried
        return dict(totals)

    def releases(self, queue: str, period: Period = PERIODS["day"]) -> list[Release]:
        """Returns the releases that have run events of a queue, or of ``ALL_QUEUES``, in the period, the oldest
        first. A rollback is listed as a further release."""
        follower = self._get_follower(period)
        with self._lock:
            releases = follower.summary.releases.get(queue, [])
            return [copy(release) for release in releases if release.latest > time.time() - period.seconds]

    def _get_follower(self, period: Period) -> _MetricsFollower:
        if period.seconds < WEEK:
            return self._follower
        with self._lock:
            if self._week_task is not None or self._loop.is_closed():
                return self._week_follower
            self._week_task = asyncio.run_coroutine_threadsafe(self._week_follower.run(), self._loop)
        self._wait_for(self._week_follower, WEEK_TIMEOUT)
        return self._week_follower

    def _wait_for(self, follower: _MetricsFollower, seconds: float) -> bool:
        deadline = time.monotonic() + seconds
        while not follower.has_caught_up:
            if self.problem or time.monotonic() > deadline:
                return False
            time.sleep(0.01)
        return True

    def _read(self, loop_ready: Lock) -> None:
        with self._thread_lock, closing(asyncio.Runner(loop_factory=asyncio.new_event_loop)) as runner:
            try:
                self._loop = runner.get_loop()  # under gevent it belongs to the thread that creates it
            finally:
                loop_ready.release()
            self._read_task = self._loop.create_task(self._follower.run())
            self._loop.run_forever()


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
    """Records with the same key belong to the same buckets. ``bucket_start`` is the start of their minute if they are
    of the last hour, and otherwise of their interval of the summary's period."""

    bucket_start: float = 0.0
    day: float = 0.0
    release: str = ""
    is_recent: bool = False


class _MetricsSummary:
    """The aggregated records of ``metrics.stream``. A day has a row for each consumer, minute and active queue, so
    consecutive records are summed up in a batch before they are added to the buckets."""

    def __init__(self, period: Period, *, only_today: bool = False) -> None:
        self._period = period
        self._only_today = only_today
        self.minutes = TimeBuckets(Interval, bucket_size=MINUTE, period=HOUR)
        self.intervals = TimeBuckets(Interval, bucket_size=period.interval, period=period.seconds)
        self.consumers = TimeBuckets(dict[ConsumerId, Outcomes], bucket_size=MINUTE, period=HOUR)
        self.sightings: dict[ConsumerId, Sighting] = {}  # The most recent one is last.
        self.hour_backlog = TimeBuckets(int, bucket_size=MINUTE, period=HOUR)
        self.backlog = TimeBuckets(int, bucket_size=period.interval, period=period.seconds)
        self._prefetched = TimeBuckets(dict[ConsumerId, int], bucket_size=MINUTE, period=2 * MINUTE)
        self.days = TimeBuckets(Counts, bucket_size=DAY, period=2 * DAY)
        self.named = TimeBuckets(dict[str, Outcomes], bucket_size=DAY, period=2 * DAY)
        self.releases: defaultdict[str, list[Release]] = defaultdict(list)
        self._batch: defaultdict[str, list[_ReadRecord]] = defaultdict(list)  # by queue
        self._batch_key = _BatchKey()
        self._batch_size = 0

    def add(self, record: _ReadRecord, appended_at: float) -> None:
        """Adds a record. Most of its numbers appear only after ``flush``."""
        is_recent = record.at > time.time() - HOUR
        bucket_size = MINUTE if is_recent else self._period.interval
        # The day is that of the append, so that nothing is added to a day that is over.
        key = _BatchKey(
            bucket_start=record.at // bucket_size * bucket_size,
            day=appended_at // DAY * DAY,
            release=record.release,
            is_recent=is_recent,
        )
        if key != self._batch_key or self._batch_size >= MAX_BATCH_SIZE:
            self.flush()
            self._batch_key = key
        self._batch_size += len(record.queues)
        for queue in record.queues:
            self._batch[queue].append(record)
        for queue, outcomes_by_name in record.named.items():
            totals_by_name = self.named.at(appended_at)[queue]
            for name, outcomes in outcomes_by_name.items():
                get_or_add_outcomes(totals_by_name, name).add_outcomes(outcomes)
        if self._only_today:
            return
        self._add_sighting(record, appended_at)
        self._add_backlog(record, self.backlog.at(record.at))
        if is_recent:
            self._add_backlog(record, self.hour_backlog.at(record.at))
            self._add_consumer(record)

    def flush(self) -> None:
        """Sums up the batch of records, once for each queue and once for all queues."""
        batch = self._batch
        self._batch = defaultdict(list)
        self._batch_size = 0
        if not batch:
            return
        day_counts = self.days.at(self._batch_key.day)
        is_today = self._batch_key.day > time.time() - DAY
        intervals = []
        for queue, records in batch.items():
            total = day_counts[queue]  # Of yesterday, only the names are needed.
            if self._only_today and not is_today:
                continue
            counts = _sum_counts(records, queue)
            if is_today:
                total.add(counts)
            if not self._only_today:
                interval = Interval.from_counts(counts, _sum_timings(records, queue, counts))
                intervals.append(interval)
                self._add_interval(queue, interval, first=records[0].at, latest=records[-1].at)
        if not intervals:
            return
        first = min(records[0].at for records in batch.values())
        latest = max(records[-1].at for records in batch.values())
        self._add_interval(ALL_QUEUES, Interval.combined(intervals), first, latest)

    def _add_interval(self, queue: str, interval: Interval, first: float, latest: float) -> None:
        if self._batch_key.is_recent:
            self.minutes.at(first)[queue].add(interval)
        self.intervals.at(first)[queue].add(interval)
        release = self._get_or_add_release(queue, self._batch_key.release, first)
        release.latest = max(release.latest, latest)
        release.add_outcomes(interval)

    def _add_sighting(self, record: _ReadRecord, appended_at: float) -> None:
        consumer = record.host, record.pid
        queues = tuple(record.backlog or record.queues)
        stopped = record.stopped
        previous = self.sightings.pop(consumer, None)
        if previous is not None:
            if not record.backlog:  # Such a record, like that of a shutdown, does not name the idle queues.
                queues = tuple({*queues, *previous.queues})
            if stopped is None:  # The record of cut-off events may follow the last one.
                stopped = previous.stopped
        self.sightings[consumer] = Sighting(
            host=record.host, pid=record.pid, at=appended_at, release=record.release, queues=queues, stopped=stopped
        )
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

    def _add_backlog(self, record: _ReadRecord, peaks: defaultdict[str, int]) -> None:
        """Adds a measurement. All consumers count the same ready events, but each its own prefetched ones."""
        prefetched = self._prefetched.at(record.at)
        for queue, backlog in record.backlog.items():
            if backlog.ready or backlog.prefetched:
                prefetched[queue][record.host, record.pid] = backlog.prefetched
                peaks[queue] = max(peaks[queue], backlog.ready + sum(prefetched[queue].values()))
            elif queue not in peaks:
                peaks[queue] = 0

    def _get_or_add_release(self, queue: str, name: str, at: float) -> Release:
        """Returns the queue's ``Release`` to which a record of this time belongs. Appends a new one for an unknown
        release or a rollback. During a deploy, the records of two releases alternate, which is no rollback."""
        releases = self.releases[queue]
        for release in reversed(releases):
            if release.name == name and (release is releases[-1] or at < release.latest + ROLLBACK_AFTER):
                return release
        releases.append(Release(name=name, first=at, latest=at, deployed=bool(releases)))
        del releases[:-MAX_RELEASES]
        return releases[-1]


def _sum_counts(records: Sequence[_ReadRecord], queue: str) -> Counts:
    parts = [record.queues[queue] for record in records]
    return parts[0] if len(parts) == 1 else Counts.sum_of(parts)


def _sum_timings(records: Sequence[_ReadRecord], queue: str, total: Counts) -> Timings:
    """Returns the sum of a queue's histograms. A record without timings contributes the coarser ones of its counts.
    ``total`` is the sum of all counts."""
    coarse_records = [record for record in records if queue not in record.timings]
    timings = Timings({}, {})
    if coarse_records:
        counts = total if len(coarse_records) == len(records) else _sum_counts(coarse_records, queue)
        timings = Timings(_convert_to_fine_buckets(counts.durations), _convert_to_fine_buckets(counts.waits))
    for record in records:
        part = record.timings.get(queue)
        if part is not None:
            for bucket, events in part.durations.items():
                timings.durations[bucket] = timings.durations.get(bucket, 0) + events
            for bucket, events in part.waits.items():
                timings.waits[bucket] = timings.waits.get(bucket, 0) + events
    return timings


class _CaughtUp(Exception):
    """Ends the reading of a stream."""


class _MetricsFollower:
    """Reads the stream's last ``period``, then follows it. ``summary`` is empty until it has caught up. Meanwhile,
    ``last_hour`` has the last hour, which is read first."""

    def __init__(self, broker: Broker, lock: Lock, period: Period, *, only_today: bool = False) -> None:
        self._period = period
        self.summary = _MetricsSummary(period)
        self.last_hour = self.summary
        self.has_last_hour = False
        self._only_today = only_today
        self.has_caught_up = False
        self.problem = ""
        self._stream = TypedStream(broker, METRICS, _ReadRecord)
        self._lock = lock

    async def run(self) -> None:
        while True:
            summary = _MetricsSummary(self._period, only_today=self._only_today)
            try:
                if not (self.has_last_hour or self._only_today):
                    await self._read_last_hour()
                await self._stream.follow(
                    partial(self._add, summary), self._period.seconds, partial(self._on_caught_up, summary)
                )
            except BrokerError as error:
                self.problem = str(error)
                await asyncio.sleep(RETRY_INTERVAL)

    async def _read_last_hour(self) -> None:
        def stop() -> None:
            raise _CaughtUp

        hour = _MetricsSummary(self._period)
        with suppress(_CaughtUp):
            await self._stream.follow(partial(self._add, hour), HOUR, stop)
        hour.flush()
        self.last_hour = hour
        self.has_last_hour = True

    def _add(self, summary: _MetricsSummary, record: DecodedEntry[_ReadRecord]) -> None:
        if summary is not self.summary:  # Nobody reads it before it has caught up, so pages need not wait for that.
            summary.add(record.value, record.appended)
            return
        with self._lock:
            summary.add(record.value, record.appended)
            summary.flush()

    def _on_caught_up(self, summary: _MetricsSummary) -> None:
        summary.flush()
        self.summary = summary
        self.last_hour = summary
        self.has_last_hour = True
        self.problem = ""
        self.has_caught_up = True
