"""Summarizes how long some jobs took, and how widely their durations scatter."""

import math

from msgspec import Struct

from .report import MIN_RUN_TIME


class Durations(Struct):
    """A sample of durations. It works with their logarithms, so that a few very long jobs do not dominate."""

    count: float = 0.0
    log_sum: float = 0.0
    log_square_sum: float = 0.0

    def add(self, seconds: float, jobs: int) -> None:
        logarithm = math.log(seconds + MIN_RUN_TIME)
        self.count += jobs
        self.log_sum += jobs * logarithm
        self.log_square_sum += jobs * logarithm**2

    @property
    def typical_seconds(self) -> float:
        """The geometric mean."""
        return math.exp(self.log_sum / self.count)

    @property
    def variance(self) -> float:
        """The variance of the logarithms. It is 0 for equal durations, and 1 if most lie within a factor of e."""
        if not self.count:
            return 0.0
        return max(0.0, self.log_square_sum / self.count - (self.log_sum / self.count) ** 2)

    def standard_error(self, other: Durations) -> float:
        """Returns by how much the mean logarithms of two samples of the same jobs usually differ."""
        variance = max(self.variance, other.variance)
        return math.sqrt(variance / self.count + variance / other.count)

    def blend(self, other: Durations) -> Durations:
        """Returns a sample halfway between the two. Their distance does not add to its variance."""
        count = (self.count + other.count) / 2
        mean = math.log(self.typical_seconds * other.typical_seconds) / 2
        variance = (self.variance + other.variance) / 2
        return Durations(count, count * mean, count * (variance + mean**2))
