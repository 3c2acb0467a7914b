"""The periods over which metrics are shown, and the time buckets that hold them."""

import time
from collections import defaultdict
from collections.abc import Callable, Mapping
from typing import Final

from msgspec import Struct

MINUTE: Final = 60
QUARTER_HOUR: Final = 900
HOUR: Final = 3600
DAY: Final = 86400
WEEK: Final = 7 * DAY


class Period(Struct, frozen=True):
    """The latest ``seconds``, in buckets of ``interval`` seconds. ``label`` follows the words "the last"."""

    name: str
    label: str
    seconds: int
    interval: int

    @property
    def length(self) -> int:
        """The number of buckets, including the current one."""
        return self.seconds // self.interval

    def get_start(self) -> float:
        """Returns the Unix time at which the oldest bucket begins."""
        return (time.time() // self.interval - self.length + 1) * self.interval


PERIODS: Final = {
    "15min": Period("15min", "15 minutes", seconds=QUARTER_HOUR, interval=MINUTE),
    "hour": Period("hour", "hour", seconds=HOUR, interval=MINUTE),
    "day": Period("day", "day", seconds=DAY, interval=QUARTER_HOUR),
    "week": Period("week", "7 days", seconds=WEEK, interval=2 * HOUR),
}


class TimeBuckets[V]:
    """Holds a value for each queue in each time bucket of the latest ``period`` seconds. ``factory`` returns the
    initial value, as for a ``defaultdict``."""

    def __init__(self, factory: Callable[[], V], *, bucket_size: int, period: int) -> None:
        self._factory = factory
        self._bucket_size = bucket_size
        self._bucket_count = period // bucket_size
        self._buckets: dict[int, defaultdict[str, V]] = {}

    def at(self, moment: float) -> defaultdict[str, V]:
        """Returns the bucket for this time, and drops expired ones."""
        index = int(moment // self._bucket_size)
        if index not in self._buckets:
            self._buckets[index] = defaultdict(self._factory)
            for old_index in list(self._buckets):
                if old_index < index - self._bucket_count:
                    del self._buckets[old_index]
        return self._buckets[index]

    def latest(self) -> list[Mapping[str, V]]:
        """Returns all buckets up to the current one, including empty ones, the oldest first."""
        end = int(time.time() // self._bucket_size) + 1
        return [self._buckets.get(index, {}) for index in range(end - self._bucket_count, end)]
