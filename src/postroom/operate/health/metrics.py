"""What the consumers on all hosts have done: numbers since midnight, and of the last hour and day.

The consumers append them to a stream in the broker: see ``core/consumer/metrics.py``.
"""

import asyncio
import logging
import time
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, nullcontext
from copy import copy
from typing import Final, Generic, Self, TypeVar

import msgspec

from postroom.base.system.threads import Lock, new_lock, start
from postroom.base.wire.stream import Entry
from postroom.brokers.base import Broker
from postroom.core.consumer.metrics_records import METRICS, Counts, MetricsRecord, Outcomes, outcomes_of
from postroom.errors import BrokerError

log = logging.getLogger("postroom")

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
    is their total time from publish to start."""

    starts: int = 0
    waited: float = 0.0

    def add(self, counts: Counts) -> None:
        self.add_outcomes(counts)
        self.starts += sum(counts.waits)
        self.waited += counts.waited


class Release(AttemptCounts):
    """A queue's attempts under one release. ``name`` is empty for consumers without one. ``first`` and ``latest`` are
    the times of its first and its latest record. ``deployed`` is false if it may have run for long before ``first``,
    because no record of another release precedes it."""

    name: str = ""
    first: float = 0.0
    latest: float = 0.0
    deployed: bool = False


_NOTHING: Final = Interval()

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
            (today,) = self._numbers.summary.named.latest()
            return {
                queue: {name: AttemptCounts.total([named[name]]) for name in sorted(named)}
                for queue, named in today.items()
            }

    def last_hour(self, queue: str) -> list[Interval]:
        """Returns the numbers of a queue, or of ``ALL_QUEUES``, in 60 buckets of a minute, the oldest first. They
        are not copies, so do not change them."""
        with self._lock:
            return [step.get(queue, _NOTHING) for step in self._numbers.summary.minutes.latest()]

    def last_day(self, queue: str) -> list[Interval]:
        """Returns what ``last_hour`` does, in 96 buckets of 15 minutes."""
        with self._lock:
            return [step.get(queue, _NOTHING) for step in self._numbers.summary.quarters.latest()]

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
        self.days = _Steps(DAY, 2, Counts)
        self.named = _Steps(DAY, 1, dict[str, Outcomes])
        self.releases: defaultdict[str, list[Release]] = defaultdict(list)

    def add(self, record: MetricsRecord, published: float) -> None:
        now = time.time()
        recent, today = record.at > now - 3600, published >= now // DAY * DAY
        for queue, counts in record.queues.items():
            for key in (queue, ALL_QUEUES):
                if recent:
                    self.minutes.at(record.at)[key].add(counts)
                self.quarters.at(record.at)[key].add(counts)
                self._release(key, record).add_outcomes(counts)
            of_day = self.days.at(published)[queue]  # not `record.at`, so that nothing is added to a day that is over
            if today:  # of yesterday only the names are needed
                of_day.add(counts)
                for name, outcomes in record.named.get(queue, {}).items():
                    outcomes_of(self.named.at(published)[queue], name).add_outcomes(outcomes)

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
        self._broker = broker
        self._lock = lock
        self._unreadable = False
        self._latest: dict[tuple[str, int], str] = {}  # the id of each consumer's latest record

    async def run(self) -> None:
        while True:
            try:
                await self._follow()
            except BrokerError as error:
                self.problem = str(error)
                await asyncio.sleep(RETRY_INTERVAL)

    async def _follow(self) -> None:
        """Reads the stream's last day into a new summary, makes that the current one when it has caught up, and keeps
        adding new records. Never returns: raises BrokerError, also if the stream was replaced."""
        summary = _Numbers()
        # The thread must not outlive these calls. Under gevent it is a greenlet of this loop's thread, and
        # Python 3.13 crashes at its exit, when the main thread joins it.
        with ThreadPoolExecutor(1) as thread:
            loop = asyncio.get_running_loop()
            newest = await loop.run_in_executor(thread, self._broker.newest, METRICS)
            reader = await loop.run_in_executor(thread, self._broker.reader, METRICS, None, float(DAY))
        self._latest.clear()
        try:
            if newest.message.published < time.time() - DAY + 60:
                self._completed(summary)
            while True:
                entries = await reader.read()
                for entry in entries:
                    if entry.message.body != b"null":  # with which a stream begins
                        # Nobody reads a summary before it has caught up, so pages need not wait for that.
                        with self._lock if summary is self.summary else nullcontext():
                            self._add(summary, entry)
                if entries[-1].offset >= newest.offset:
                    self._completed(summary)
        finally:
            await reader.close()

    def _add(self, summary: _Numbers, entry: Entry) -> None:
        try:
            record = msgspec.json.decode(entry.message.body, type=MetricsRecord)
            consumer = record.host, record.pid
            if self._latest.get(consumer) != entry.message.id:  # otherwise a lost confirm had it appended twice
                self._latest[consumer] = entry.message.id
                summary.add(record, entry.message.published)
        except msgspec.DecodeError as error:
            if not self._unreadable:  # there may be many of them
                log.warning(
                    "%s has entries that this version of Postroom cannot read, so numbers are missing: %s",
                    METRICS,
                    error,
                )
            self._unreadable = True

    def _completed(self, summary: _Numbers) -> None:
        self.summary, self.problem, self.complete = summary, "", True
