"""Decides how many jobs of one queue ``postroom worker`` runs at a time, if its budgets allow them.

A queue may run eight jobs. While it uses all its slots and its jobs succeed as quickly as before, it gets twice as
many, up to 256. If successes take longer or become rarer, it gets fewer again, and then grows only slowly.

The rule judges *rounds* of outcomes. A round's *cost* is the geometric mean of its successes' durations, divided by
the share of successes.
"""

import heapq
import math
from typing import Final

from .report import Bottleneck

BASE: Final = 8
"""The rule never allows fewer jobs. Other systems run about as many by default."""
CEILING: Final = 256
AS_FAST: Final = 1.4
"""The limit rises after a round that costs at most so many times the usual, and falls after any other."""
MUCH_SLOWER: Final = 2.0
"""The limit is halved after a round that costs more than so many times the usual. Otherwise it falls by a
quarter."""
MIN_SUCCESS_SHARE: Final = 0.25
"""The limit rises only after a round in which a larger share has succeeded."""
MIN_ROUND: Final = 16
"""A round has as many outcomes as the limit, and after the first one at least so many."""
RESTART_PERIOD: Final = 300.0
"""A queue that was slowed starts over when the wall clock passes a multiple of so many seconds. All workers do that
at the same time, so none takes the load of the others for normal."""
MAX_REST: Final = 1.0
"""The most seconds for which a failure keeps its slot, so that a partner's refusals cannot spin."""
REST_FACTOR: Final = 10
"""A failure keeps its slot for no longer than so many successes take."""
RECENT_SUCCESS: Final = 5.0
"""Without a success in so many seconds, failures do not keep their slots. So a run of bad jobs passes quickly."""


class _Round:
    """The outcomes of the jobs that have started since ``began``."""

    def __init__(self, began: float) -> None:
        self.began = began
        self.was_full = False
        self.outcomes = 0
        self.successes = 0
        self._log_seconds = 0.0

    def add(self, seconds: float, jobs: int, succeeded: bool) -> None:
        self.outcomes += jobs
        if succeeded:
            self.successes += jobs
            self._log_seconds += jobs * math.log(seconds + 1e-6)

    @property
    def success_share(self) -> float:
        return self.successes / self.outcomes

    @property
    def typical_seconds(self) -> float:
        return math.exp(self._log_seconds / self.successes)


class ConcurrencyLimit:
    """The ``limit`` of one queue in one worker, and the ``bottleneck`` that keeps it from being higher. ``now`` is
    always a monotonic time."""

    def __init__(self) -> None:
        self.limit = BASE
        self.bottleneck = Bottleneck.STARTING
        self._round = _Round(-math.inf)
        self._usual_cost: float | None = None
        self._was_slowed = False
        self._period = 0.0
        self._raised_at: float | None = None  # while no job has ended
        self._has_outcome = False
        self._succeeded_at = -math.inf
        self._rest = MAX_REST
        self._resting_until: list[float] = []  # a heap

    def slots(self, now: float) -> int:
        """Returns how many jobs may run now, which is the limit without the slots that failures keep."""
        while self._resting_until and self._resting_until[0] <= now:
            heapq.heappop(self._resting_until)
        return max(0, self.limit - len(self._resting_until))

    def filled(self) -> None:
        """Notes that the queue has used all its slots."""
        self._round.was_full = True

    def tick(self, now: float, wall_time: float, running: int) -> None:
        """Lets time pass. Until its first job has ended, a full queue gets one more slot each second."""
        period = wall_time // RESTART_PERIOD
        if period != self._period and self._was_slowed:
            self.start_over(now)
        self._period = period
        if self._has_outcome or running < self.limit:
            self._raised_at = None
        elif self._raised_at is None:
            self._raised_at = now
        elif now - self._raised_at >= 1.0:
            self._raised_at += 1.0
            self.limit = min(CEILING, self.limit + 1)

    def ended(self, now: float, seconds: float, jobs: int, succeeded: bool) -> None:
        """Counts the outcomes of so many ``jobs``, each of which took ``seconds``."""
        self._has_outcome = True
        if succeeded:
            self._succeeded_at = now
        elif now - self._succeeded_at < RECENT_SUCCESS and seconds < self._rest:
            heapq.heappush(self._resting_until, now + self._rest - seconds)
        if now - seconds < self._round.began:  # it began under the previous limit
            return
        self._round.add(seconds, jobs, succeeded)
        needed = self.limit if self._usual_cost is None else max(MIN_ROUND, self.limit)
        if self._round.outcomes >= needed:
            self._end_round(now)

    def start_over(self, now: float) -> None:
        """Returns to ``BASE``, and forgets how long the jobs take."""
        self.limit = BASE
        self.bottleneck = Bottleneck.STARTING
        self._usual_cost = None
        self._was_slowed = False
        self._round = _Round(now)

    def _end_round(self, now: float) -> None:
        ended = self._round
        self._round = _Round(now)
        if not ended.successes:
            self.start_over(now)
            self.bottleneck = Bottleneck.FAILURES
            return
        self._rest = min(MAX_REST, REST_FACTOR * ended.typical_seconds)
        cost = ended.typical_seconds / ended.success_share
        usual = self._usual_cost or cost
        between = math.sqrt(usual * cost)
        if cost <= AS_FAST * usual:
            self._usual_cost = min(usual, between)
            self._raise(ended)
            return
        if self.limit == BASE:  # the jobs have become slower for reasons of their own
            self._usual_cost = between
            return
        step = self.limit // 2 if cost > MUCH_SLOWER * usual else self.limit // 4
        self.limit = max(BASE, self.limit - step)
        self.bottleneck = Bottleneck.SLOWER
        self._was_slowed = True

    def _raise(self, ended: _Round) -> None:
        if ended.success_share <= MIN_SUCCESS_SHARE:
            self.bottleneck = Bottleneck.FAILURES
            return
        if ended.was_full:
            step = self.limit // 4 if self._was_slowed else self.limit
            self.limit = min(CEILING, self.limit + step)
        if self.limit == CEILING:
            self.bottleneck = Bottleneck.CEILING
        else:
            self.bottleneck = Bottleneck.SLOWER if self._was_slowed else Bottleneck.STARTING
