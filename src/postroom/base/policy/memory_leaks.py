"""Distinguishes an executor that leaks memory from one that warms up."""

from collections import Counter, deque
from itertools import islice, pairwise
from typing import Final, NamedTuple
lazy from statistics import StatisticsError, correlation

INTERVAL: Final = 5.0
"""Seconds between two samples."""
PERIODS: Final = 5
"""The number of consecutive periods that are compared. Memory must grow from each to the next."""
MIN_GROWTH: Final = {6: 30e6, 60: 60e6, 360: 120e6}
"""The bytes that all periods must add, by the number of samples in a period. Longer periods find slow leaks."""
MIN_PERIOD_SHARE: Final = 0.3
"""The fraction of the average growth that each period must add. Loading a library or a model is a single step."""
MIN_LATER_SHARE: Final = 0.6
"""The later half must add this fraction of what the earlier half has added. A cache that fills grows ever less."""
RISING_BYTES: Final = 5e6
"""The bytes within a minute from which it is worth finding out which queue's events coincide with the growth."""
MAX_GLIMPSES: Final = 1200
SAMPLES_PER_MINUTE: Final = int(60 / INTERVAL)
MIN_CORRELATION: Final = 0.2
"""The correlation with the growth that some queue must reach before the others are cleared."""
SUSPECT_SHARE: Final = 0.7
"""A queue stays a suspect if its correlation exceeds this fraction of the highest."""


class _SizeSample(NamedTuple):
    time: float
    size: int


class _Glimpse(NamedTuple):
    """The growth within a fraction of a second, and the number of events that each queue has run in it."""

    added_bytes: int
    events_by_queue: Counter[str]


class MemoryTrend:
    """The resident size of one executor over time."""

    def __init__(self) -> None:
        self._samples: deque[_SizeSample] = deque(maxlen=PERIODS * max(MIN_GROWTH))
        self._glimpses: deque[_Glimpse] = deque(maxlen=MAX_GLIMPSES)
        self.growth = 0.0
        """The bytes per second by which the executor keeps growing, or 0."""

    def add(self, now: float, size: int) -> None:
        """Records the resident ``size`` in bytes, and updates ``growth``. Call it once in each ``INTERVAL``."""
        self._samples.append(_SizeSample(now, size))
        for period_length, min_growth in MIN_GROWTH.items():
            self.growth = self._measure_growth(period_length, min_growth)
            if self.growth:
                break
        if not self.is_rising:
            self._glimpses.clear()

    @property
    def is_rising(self) -> bool:
        """Whether memory keeps growing, or has just grown noticeably. If so, call ``glimpse`` many times a second."""
        if self.growth:
            return True
        samples = self._latest_samples(SAMPLES_PER_MINUTE)
        if len(samples) <= SAMPLES_PER_MINUTE // 2:
            return False
        middle_sample = samples[len(samples) // 2]
        return samples[-1].size - middle_sample.size > RISING_BYTES / 2

    def glimpse(self, added_bytes: int, events_by_queue: Counter[str]) -> None:
        """Records the bytes added since the last glimpse, and the events of each queue that have run meanwhile."""
        self._glimpses.append(_Glimpse(added_bytes, events_by_queue))

    def suspects(self) -> list[str]:
        """Returns the queues whose events coincide most with the growth, or else all that have run events."""
        added_bytes = [glimpse.added_bytes for glimpse in self._glimpses]
        queues: set[str] = set()
        for glimpse in self._glimpses:
            queues.update(glimpse.events_by_queue)
        correlations = {}
        for queue in queues:
            events = [glimpse.events_by_queue[queue] for glimpse in self._glimpses]
            correlations[queue] = _correlation(events, added_bytes)
        max_correlation = max(correlations.values(), default=0.0)
        if max_correlation < MIN_CORRELATION:
            return sorted(queues)
        return sorted(queue for queue in queues if correlations[queue] > SUSPECT_SHARE * max_correlation)

    def _measure_growth(self, period_length: int, min_growth: float) -> float:
        """Returns the bytes per second by which memory has grown steadily over the latest periods, or 0."""
        if len(self._samples) < PERIODS * period_length:
            return 0.0
        samples = self._latest_samples(PERIODS * period_length)
        min_sizes = []  # A period's minimum is what garbage collection does not free.
        for start in range(0, len(samples), period_length):
            period = samples[start : start + period_length]
            min_sizes.append(min(sample.size for sample in period))
        increases = [size - previous_size for previous_size, size in pairwise(min_sizes)]
        total = sum(increases)
        if total < min_growth or min(increases) < MIN_PERIOD_SHARE * total / len(increases):
            return 0.0
        middle = len(increases) // 2
        if sum(increases[middle:]) < MIN_LATER_SHARE * sum(increases[:middle]):
            return 0.0
        last_period_start = samples[-period_length].time
        return total / (last_period_start - samples[0].time)

    def _latest_samples(self, number: int) -> list[_SizeSample]:
        return list(islice(reversed(self._samples), number))[::-1]


def _correlation(events: list[int], added_bytes: list[int]) -> float:
    try:
        return correlation(events, added_bytes)
    except StatisticsError:  # one of them is constant
        return 0.0
