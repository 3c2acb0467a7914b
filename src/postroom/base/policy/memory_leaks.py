"""Distinguishes an executor that leaks memory from one that warms up."""

from collections import Counter, deque
from itertools import islice, pairwise
from typing import Final

INTERVAL: Final = 5.0
"""Seconds between two samples."""
PERIODS: Final = 5
"""The number of consecutive periods that are compared. Memory must grow from each to the next."""
SCALES: Final = ((6, 30e6), (60, 60e6), (360, 120e6))
"""The samples in a period, and the bytes that all periods must add. The longer periods find slow leaks."""
MIN_PERIOD_SHARE: Final = 0.3
"""The fraction of the average growth that each period must add. Loading a library or a model is a single step."""
MIN_LATER_SHARE: Final = 0.6
"""The later half must add this fraction of what the earlier half has added. A cache that fills grows ever less."""
RISING_BYTES: Final = 5e6
"""The bytes within a minute from which it is worth finding out which queue's events coincide with the growth."""
MAX_GLIMPSES: Final = 1200


class MemoryTrend:
    """The resident size of one executor over time."""

    def __init__(self) -> None:
        self._sizes: deque[tuple[float, int]] = deque(maxlen=PERIODS * SCALES[-1][0])
        self._glimpses: deque[tuple[int, Counter[str]]] = deque(maxlen=MAX_GLIMPSES)
        self.growth = 0.0
        """The bytes per second by which the executor keeps growing, or 0."""

    def add(self, now: float, size: int) -> None:
        """Records the resident ``size`` in bytes, and updates ``growth``. Call it once in each ``INTERVAL``."""
        self._sizes.append((now, size))
        self.growth = next(filter(None, (self._growth(*scale) for scale in SCALES)), 0.0)
        if not self.is_rising:
            self._glimpses.clear()

    @property
    def is_rising(self) -> bool:
        """Whether memory keeps growing, or has just grown noticeably. If so, call ``glimpse`` many times a second."""
        minute = self._latest(int(60 / INTERVAL))
        return bool(self.growth) or (
            len(minute) > 6 and minute[-1][1] - minute[len(minute) // 2][1] > RISING_BYTES / 2
        )

    def glimpse(self, grown: int, active: Counter[str]) -> None:
        """Records the bytes added since the last glimpse, and the events of each queue that have run meanwhile."""
        self._glimpses.append((grown, active))

    def suspects(self) -> list[str]:
        """Returns the queues whose events coincide most with the growth, or else all that have run events."""
        grown = [size for size, _ in self._glimpses]
        queues = sorted({queue for _, active in self._glimpses for queue in active})
        fits = {queue: _correlation([active[queue] for _, active in self._glimpses], grown) for queue in queues}
        best = max(fits.values(), default=0.0)
        return [queue for queue in queues if best < 0.2 or fits[queue] > 0.7 * best]

    def _growth(self, length: int, least: float) -> float:
        if len(self._sizes) < PERIODS * length:
            return 0.0
        samples = self._latest(PERIODS * length)
        periods = [samples[start : start + length] for start in range(0, len(samples), length)]
        floors = [min(size for _, size in period) for period in periods]  # what garbage collection does not free
        steps = [after - before for before, after in pairwise(floors)]
        total, half = sum(steps), len(steps) // 2
        if total < least or min(steps) < MIN_PERIOD_SHARE * total / len(steps):
            return 0.0
        if sum(steps[half:]) < MIN_LATER_SHARE * sum(steps[:half]):
            return 0.0
        return total / (periods[-1][0][0] - periods[0][0][0])

    def _latest(self, number: int) -> list[tuple[float, int]]:
        return list(islice(reversed(self._sizes), number))[::-1]


def _correlation(events: list[int], grown: list[int]) -> float:
    from statistics import StatisticsError, correlation  # a consumer starts faster without it

    try:
        return correlation(events, grown)
    except StatisticsError:  # one of them is constant
        return 0.0
