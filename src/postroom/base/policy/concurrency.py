"""Decides how many jobs of one queue ``postroom worker`` runs at a time, if its budgets allow them.

A queue may run eight jobs. While it uses all its slots and its jobs succeed as quickly as before, it gets twice as
many, up to its ceiling. If successes take longer, it gets fewer again. A step that brings new failures is undone for
a minute, unless the failures go on without it. After either setback, the queue grows only by a quarter at a time.

The rule judges *rounds* of outcomes. A round's *cost* is the geometric mean of its successes' durations.
"""

import heapq
import math
from collections.abc import Sequence
from typing import Final

from msgspec import Struct

from .report import Bottleneck

BASE: Final = 8
"""The rule allows fewer jobs only below a lower ceiling. Other systems run about as many by default."""
DEFAULT_CEILING: Final = 64
"""It is below the limits that common clients have by default, such as the 100 connections of httpx."""
TOLERANCE: Final = 1.4
"""The limit rises after a round that costs at most so many times the usual. After any other it falls by a quarter,
or by half if the round costs twice the usual."""
RESTART_PERIOD: Final = 300.0
"""A queue that was slowed starts over when the wall clock passes a multiple of so many seconds. All workers do that
at the same time, so none takes the load of the others for normal."""
MAX_NEW_FAILURES: Final = 2
UNDO_SECONDS: Final = 60.0
"""A step with more new failures is undone for so many seconds."""
MAX_REST: Final = 1.0
"""The most seconds for which a failure keeps its slot, so that a partner's refusals cannot spin."""
REST_FACTOR: Final = 10
"""A failure keeps its slot for no longer than so many successes take."""
RECENT_SUCCESS: Final = 5.0
"""Without a success in so many seconds, failures do not keep their slots. So a run of bad jobs passes quickly."""


class _Round(Struct):
    """The outcomes of the jobs that have started since ``began``. ``log_seconds`` is a sum over the successes."""

    began: float
    was_full: bool = False
    outcomes: int = 0
    successes: int = 0
    log_seconds: float = 0.0

    @property
    def typical_seconds(self) -> float:
        return math.exp(self.log_seconds / self.successes)


class _LimitStep(Struct):
    """A limit, with the successes and failures of about the last ten rounds under it."""

    limit: int
    successes: float = 0.0
    failures: float = 0.0

    def add(self, ended: _Round) -> None:
        self.successes = 0.9 * self.successes + ended.successes
        self.failures = 0.9 * self.failures + ended.outcomes - ended.successes

    def new_failures(self, lower: "Sequence[_LimitStep]", *, is_strict: bool = False) -> float:
        """Returns how many of this step's failures neither the ``lower`` steps nor chance explain. ``is_strict``
        assumes that the lower steps were unlucky, so that a few stray failures there excuse none here."""
        usual_failures = sum(step.failures for step in lower)
        if is_strict:
            usual_failures = max(0.0, usual_failures - 2 * math.sqrt(usual_failures))
        expected = self.successes * usual_failures / max(1, sum(step.successes for step in lower))
        return self.failures - TOLERANCE * expected - 3 * math.sqrt(expected)


class ConcurrencyLimit:
    """The ``limit`` of one queue in one worker, and the ``bottleneck`` that keeps it from being higher. ``now`` is
    always a monotonic time."""

    def __init__(self, ceiling: int = DEFAULT_CEILING) -> None:
        self._ceiling = ceiling
        self._base = min(BASE, ceiling)
        self._period = 0.0
        self._raised_at: float | None = None  # while no job has ended
        self._has_outcome = False
        self._mostly_fails = False
        self._succeeded_at = -math.inf
        self._rest = MAX_REST
        self._resting_until: list[float] = []  # a heap
        self.start_over(-math.inf)

    def start_over(self, now: float) -> None:
        """Returns to the first limit, and forgets how long the jobs take and how often they fail."""
        self._steps = [_LimitStep(self._base)]
        self._round = _Round(now)
        self._usual_cost: float | None = None
        self._was_slowed = False
        self._undone: _LimitStep | None = None
        self._retry_at = -math.inf

    def fall_back(self, now: float) -> None:
        """Returns to the first limit, but remembers which steps have brought failures."""
        self._set_limit(self._base)
        self._round = _Round(now)

    @property
    def limit(self) -> int:
        return self._steps[-1].limit

    @property
    def bottleneck(self) -> Bottleneck:
        if self.limit == self._ceiling:
            return Bottleneck.CEILING
        if self._undone is not None:
            return Bottleneck.NEW_FAILURES
        if self._mostly_fails:
            return Bottleneck.FAILURES
        return Bottleneck.SLOWER if self._was_slowed else Bottleneck.STARTING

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
            self._set_limit(self.limit + 1)

    def ended(self, now: float, seconds: float, jobs: int, succeeded: bool) -> None:
        """Counts the outcomes of so many ``jobs``, each of which took ``seconds``."""
        self._has_outcome = True
        if succeeded:
            self._succeeded_at = now
        elif now - self._succeeded_at < RECENT_SUCCESS and seconds < self._rest:
            heapq.heappush(self._resting_until, now + self._rest - seconds)
        if now - seconds < self._round.began:  # it began under the previous limit
            return
        self._round.outcomes += jobs
        if succeeded:
            self._round.successes += jobs
            self._round.log_seconds += jobs * math.log(seconds + 1e-6)
        needed = self.limit if self._usual_cost is None else max(2 * BASE, self.limit)
        if self._round.outcomes >= needed:
            self._end_round(now)

    def _end_round(self, now: float) -> None:
        ended = self._round
        self._round = _Round(now)
        *lower, step = self._steps
        self._mostly_fails = 2 * ended.successes < ended.outcomes
        if ended.successes:
            self._rest = min(MAX_REST, REST_FACTOR * ended.typical_seconds)
            if self._mostly_fails and not lower:
                return  # Compared with such a round, any number of failures would pass for usual.
        step.add(ended)
        is_outage = not ended.successes and step.successes > 0  # This limit has worked before.
        still_fails = now < self._retry_at and ended.successes < ended.outcomes
        if self._undone and still_fails and self._undone.new_failures([step]) <= MAX_NEW_FAILURES:
            self._undone = None  # The failures go on, so that step has not caused them.
        is_suspicious = self._undone is not None or self._mostly_fails
        if lower and not is_outage and step.new_failures(lower, is_strict=is_suspicious) > MAX_NEW_FAILURES:
            self._undone = self._steps.pop()
            self._retry_at = now + UNDO_SECONDS
            return
        if ended.successes:
            self._judge_cost(now, ended)
        else:
            self.start_over(now)

    def _judge_cost(self, now: float, ended: _Round) -> None:
        cost = ended.typical_seconds
        usual = self._usual_cost or cost
        between = math.sqrt(usual * cost)
        if cost <= TOLERANCE * usual:
            self._usual_cost = min(usual, between)
            if ended.was_full and not self._mostly_fails:
                self._grow(now)
        elif self.limit == self._base:  # the jobs have become slower for reasons of their own
            self._usual_cost = between
        else:
            decrease = self.limit // 2 if cost > 2 * usual else self.limit // 4
            self._set_limit(self.limit - decrease)
            self._was_slowed = True

    def _grow(self, now: float) -> None:
        *lower, step = self._steps
        if self._undone and (now < self._retry_at or (lower and step.new_failures(lower) >= 1)):
            return
        is_careful = self._undone is not None or self._was_slowed
        self._set_limit(self.limit + (self.limit // 4 if is_careful else self.limit))

    def _set_limit(self, limit: int) -> None:
        """Takes a step, and keeps the lower ones to which it may be undone: the first, and those with successes."""
        limit = min(max(self._base, limit), self._ceiling)
        self._steps[1:] = [step for step in self._steps[1:] if step.limit <= limit and step.successes]
        if self.limit < limit:
            self._steps.append(_LimitStep(limit))
