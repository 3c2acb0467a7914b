"""Sums up the run time, the CPU time and the memory that consumers have recorded for each queue."""

from collections import defaultdict
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Final

from msgspec import Struct

from postroom.base.formatting import UNKNOWN, format_duration, format_megabytes
from postroom.brokers.base import Broker
from postroom.core.consumer.recording.metrics_records import METRICS, Cost, Outcomes
lazy from postroom.brokers.typed_stream import TypedStream

from .periods import Period, TimeBuckets

if TYPE_CHECKING:
    from postroom.brokers.typed_stream import DecodedEntry

COST_LABELS: Final = {"time": "Run time", "cpu": "CPU time", "memory": "Memory"}
"""The figures by which queues can be sorted. The keys are the fields of ``QueueCost``."""
TOLERANCE: Final = 0.1
"""Bounds that differ by less than this share are shown as one number."""


class Amount(Struct, frozen=True, gc=False):
    """The bounds of what was measured. They differ if queues have shared a process. With ``has_gaps``, some jobs were
    not measured, so the true amount has no upper bound."""

    least: float = 0
    most: float = 0
    has_gaps: bool = False

    @property
    def is_unknown(self) -> bool:
        return self.has_gaps and not self.most

    def combine(self, other: Amount, function: Callable[[Iterable[float]], float]) -> Amount:
        least = function((self.least, other.least))
        most = function((self.most, other.most))
        return Amount(least, most, has_gaps=self.has_gaps or other.has_gaps)

    def format(self, format_number: Callable[[float], str]) -> str:
        """Returns a text such as ``3 s``, ``3 s to 8 s`` or ``≥ 3 s``."""
        if self.is_unknown:
            return UNKNOWN
        if not self.most:
            return "0"
        least = format_number(self.least)
        most = format_number(self.most)
        if self.has_gaps:
            return f"≥ {least}"
        if least == most or self.most - self.least < TOLERANCE * self.most:
            return least
        return f"{least} to {most}"


class QueueCost(Struct, frozen=True, gc=False):
    """The total seconds of a queue's attempts, their CPU seconds, and the most bytes that they added to a process."""

    time: Amount = Amount()
    cpu: Amount = Amount()
    memory: Amount = Amount()

    def __add__(self, other: QueueCost) -> QueueCost:
        return QueueCost(
            self.time.combine(other.time, sum),
            self.cpu.combine(other.cpu, sum),
            self.memory.combine(other.memory, max),
        )

    def get_rank(self, figure: str) -> tuple[float, bool]:
        """Returns a sort key for one of ``COST_LABELS``. It puts the largest amount first, by the middle of its
        bounds, and unknown ones before 0."""
        amount: Amount = getattr(self, figure)
        return -(amount.least + amount.most), not amount.has_gaps

    def format(self) -> list[str]:
        """Returns the figures in the order of ``COST_LABELS``."""
        memory = self.memory.format(format_megabytes)
        if self.memory.least < TOLERANCE * self.memory.most:  # All queues of a process would show "0 MB to 121 MB".
            memory = "shared"
        return [self.time.format(format_duration), self.cpu.format(format_duration), memory]


UNKNOWN_COST: Final = QueueCost(Amount(has_gaps=True), Amount(has_gaps=True), Amount(has_gaps=True))


class _CostRecord(Struct):
    """The fields of a ``MetricsRecord`` that are needed here."""

    at: float
    queues: dict[str, Outcomes]
    costs: dict[str, Cost] | None = None


class CostReader:
    """Reads the costs of all queues during a period that moves with the clock. It is not thread-safe."""

    def __init__(self, broker: Broker, period: Period) -> None:
        self.period = period
        self._stream = TypedStream(broker, METRICS, _CostRecord)
        self._offset: int | None = None

    def read(self) -> defaultdict[str, QueueCost]:
        """Reads the new records, and returns the cost of each queue. One that has run no job has cost nothing. Raises
        BrokerError."""
        period = self.period
        offset = self._offset
        self._offset = None  # After an error, the next call starts over, so that no record counts twice.
        if offset is not None:
            offset = self._stream.read_since(self._add, period.seconds, after=offset)
        if offset is None:
            self._buckets = TimeBuckets(QueueCost, bucket_size=period.interval, period=period.seconds)
            offset = self._stream.read_since(self._add, period.seconds)
        self._offset = offset
        totals: defaultdict[str, QueueCost] = defaultdict(QueueCost)
        for bucket in self._buckets.latest():
            for queue, cost in bucket.items():
                totals[queue] += cost
        return totals

    def _add(self, entry: DecodedEntry[_CostRecord]) -> None:
        record = entry.value
        bucket = self._buckets.at(record.at)
        for queue, counts in record.queues.items():
            has_failures = any((counts.failed, counts.retried, counts.buried, counts.dropped))
            is_unmeasured = record.costs is None and (has_failures or counts.consumed > 0)
            run_time = Amount(counts.seconds, counts.seconds, has_gaps=is_unmeasured and has_failures)
            usage = Amount(has_gaps=is_unmeasured)
            bucket[queue] += QueueCost(time=run_time, cpu=usage, memory=usage)
        for queue, cost in (record.costs or {}).items():
            bucket[queue] += QueueCost(
                time=Amount(cost.failed_seconds, cost.failed_seconds),
                cpu=Amount(cost.cpu_seconds, cost.most_cpu_seconds, has_gaps=cost.has_gaps),
                memory=Amount(cost.memory, cost.most_memory, has_gaps=cost.has_gaps),
            )
