"""Rates, as users write them, and the times at which they let events start.

A start closes its line for the share of the rate that it uses: one interval of ``rate``, and as many intervals of
``cost_rate`` as it costs. So the next event never waits for its own cost, and small ones cannot starve a large one.
"""

import math
import re
from typing import Final
lazy from fractions import Fraction

from msgspec import Struct

from postroom.base.system.durations import UNIT_SECONDS, in_seconds
from postroom.base.wire import headers as h
from postroom.base.wire.message import MAX_DELAY, Headers

RATE_EXAMPLES: Final = '"10/s", "100/m", "1000/h", "5/d" or "100/10s"'
MAX_COST: Final = 10**15
"""A header cannot carry a much larger number exactly."""

START_TOLERANCE: Final = 0.02
"""The seconds by which a start may be late without delaying all that follow."""
BURST_MARGIN: Final = 1.03
"""The factor by which a high rate is slowed, so that no second exceeds it even while late starts catch up."""
SAVED_SHARE: Final = 0.05
"""The share of a cost rate's period that cheap events may save for expensive ones while ``rate`` holds them back.
The cost rate is slowed by as much, so that no period exceeds it when the savings are spent."""

_RATE: Final = re.compile(r"(\d{1,30})/(\S+)")


class Rate(Struct, frozen=True):
    """So much ``amount`` in each ``period`` of seconds."""

    amount: int
    period: float

    @property
    def interval(self) -> float:
        """The seconds for one unit of the amount."""
        return self.period / self.amount


class CostRate(Struct, frozen=True, gc=False):
    """A rate that counts costs. ``interval`` is the seconds for a cost of 1. A control changes only that, so
    ``max_cost`` and ``period`` are those of the declaration."""

    interval: float
    max_cost: float
    period: float

    @property
    def max_saved(self) -> float:
        """The most seconds that cheap events may save."""
        return max(0.0, SAVED_SHARE * self.period - START_TOLERANCE)

    def saved(self, next_start: float, next_cost: float) -> float:
        """Returns the seconds for which only ``rate`` has held a line back. So an idle line saves nothing."""
        return min(self.max_saved, max(0.0, next_start - next_cost))

    def cost_in(self, headers: Headers) -> float | None:
        """Returns the event's cost, or None if it has no valid one. Such an event uses no rate, because its executor
        only computes the cost."""
        cost = h.moment(headers, h.COST)
        if cost is None or not 0 <= cost <= self.max_cost:
            return None
        return cost

    def wait_after(self, cost: float, *, beside_rate: bool) -> float:
        """Returns the seconds that a start uses up."""
        if beside_rate:
            return cost * self.interval * (1 + SAVED_SHARE)
        return wait_after(cost * self.interval)


def parse_rate(text: object) -> Rate | None:
    """Returns a rate such as ``"100/m"`` or ``"100/10s"``, or None if it is not valid."""
    match = _RATE.fullmatch(text) if isinstance(text, str) else None
    if match is None:
        return None
    amount = int(match[1])
    period = UNIT_SECONDS.get(match[2]) or in_seconds(match[2])
    if not amount or period is None or not 0 < period <= MAX_DELAY:
        return None
    return Rate(amount, period)


def describe_rate(interval: float, period: float | None = None) -> str:
    """Returns a rate as users write it, with a whole amount: in ``period`` if possible, or else in as few and as
    short units as possible."""
    per_second = _simplest_fraction(1 / interval)
    if period is not None and (per_second * _simplest_fraction(period)).is_integer():
        return f"{round(period / interval)}/{_describe_period(period)}"
    unit = min(UNIT_SECONDS.values(), key=lambda seconds: (per_second * seconds).denominator)
    per_unit = per_second * unit
    return f"{per_unit.numerator}/{_describe_period(per_unit.denominator * unit)}"


def _simplest_fraction(number: float) -> Fraction:
    """Returns the fraction from which a number has been rounded."""
    exact = Fraction(number)
    candidates = (exact.limit_denominator(10**digits) for digits in range(10))
    return next((fraction for fraction in candidates if math.isclose(fraction, number, rel_tol=1e-14)), exact)


def _describe_period(seconds: float) -> str:
    unit = next((unit for unit in "dhm" if seconds % UNIT_SECONDS[unit] == 0), "s")
    count = seconds / UNIT_SECONDS[unit]
    return unit if count == 1 else f"{count:.15g}{unit}"


def wait_after(interval: float) -> float:
    """Returns the seconds that a start uses up at this interval."""
    return interval * BURST_MARGIN if interval <= START_TOLERANCE else interval


def advance_start(due_at: float, now: float, wait: float, saved: float = 0.0) -> float:
    """Returns when a rate allows the next start, if the one that was due at ``due_at`` is made ``now``, and uses up
    ``wait`` seconds. It may have been late by ``saved`` seconds more than usual."""
    return max(due_at, now - START_TOLERANCE - saved) + wait
