"""Compares a queue with what is usual for it, to find the cause of a backlog."""

from collections.abc import Sequence
from itertools import accumulate, takewhile
from typing import Final

from msgspec import Struct

from .report import ConsumerReport, KeyShare, backlog, pooled_capacity

BASELINE_MINUTES: Final = 60  # minutes with events that say what is usual
SLOWDOWN_FACTOR: Final = 2.0  # the factor by which events must be slower to explain a backlog
SURGE_FACTOR: Final = 1.5  # the same for the events that arrive; beside another cause, twice this
FLOOD_SHARE: Final = 0.7  # the share of the waiting events from which one key explains a backlog
MIN_FLOOD: Final = 4  # events; a consumer of an ordered queue holds only a few
MIN_SAMPLE: Final = 10  # events
SEVERE_SLOWDOWN_FACTOR: Final = 10.0  # the factor that is a problem even without a backlog
MIN_SLOW_MEAN: Final = 0.1  # seconds; events that are faster than this are no such problem
MIN_SLOW_SECONDS: Final = 30.0  # of run time in total, which a few slow events after a start do not reach
RECENT_SECONDS: Final = 240.0  # seconds for which a minute describes the present


class Minute(Struct):
    """What a queue's consumers did in the minute that ``began`` at this Unix time. ``seconds`` is the total run time
    of the ``consumed`` events. ``release`` is the one that was reported last."""

    began: float
    consumed: int = 0
    seconds: float = 0.0
    consumers: set[tuple[str, int]] = set()
    release: str = ""
    failed: int = 0

    @property
    def mean(self) -> float:
        return self.seconds / self.consumed


class Slowdown(Struct, frozen=True):
    """Events take ``mean`` seconds instead of ``usual``. ``release`` is the one with which that began, if any."""

    mean: float
    usual: float
    since: float | None
    release: str


class BacklogCauses(Struct, frozen=True):
    """Why a queue has had a backlog ``since`` this Unix time. ``arriving`` and ``finishing`` are events per second;
    the former is an estimate of the average since then, and says nothing about the present.
    ``usual_rate`` and ``usual_consumers`` are set only if their change is a cause."""

    since: float
    arriving: float
    finishing: float
    flood: KeyShare | None = None
    slowdown: Slowdown | None = None
    usual_consumers: int | None = None
    usual_rate: float | None = None


def find_backlog_causes(
    ready: int,
    oldest: float | None,
    reports: Sequence[ConsumerReport],
    keys: Sequence[KeyShare],
    minutes: Sequence[Minute],
    now: float,
) -> BacklogCauses:
    """Returns when a backlog began, its rates, and its causes: a flood of one key, slower events, fewer consumers or
    more events than usual.

    ``ready`` is the number of events in the broker's queue, and ``oldest`` the age of the oldest. ``reports`` are
    those of the consumers that are not stopping, and must not be empty. ``keys`` are samples of the waiting events.
    ``minutes`` are those with consumed events, oldest first."""
    emptied = [report.emptied for report in reports if report.emptied is not None]
    lasted = max(min(emptied) if emptied else max(report.up for report in reports), oldest or 0.0, 1.0)
    finishing = sum(report.rate for report in reports)
    arriving = finishing + backlog(ready, reports) / lasted
    before = [minute for minute in minutes if minute.began + 45 <= now - lasted][-BASELINE_MINUTES:]

    floods = [each for each in keys if each.events >= max(MIN_FLOOD, FLOOD_SHARE * each.total)]
    flood = max(floods, key=lambda each: each.events, default=None)
    mean = pooled_capacity(reports)[0]
    slower = None if mean is None else measure_slowdown(minutes, mean, min(reports, key=lambda each: each.up).release)
    counts = sorted(len(minute.consumers) for minute in before[-10:])
    consumers = counts[(len(counts) - 1) // 2] if len(counts) > 1 else 0  # the median, because a deploy doubles them
    fewer = consumers if consumers > len(reports) else None
    rate = sum(minute.consumed for minute in before) / (before[-1].began + 60 - before[0].began) if before else None
    # A single minute may be the beginning of this very backlog.
    more = (
        flood is None
        and len(before) > 1
        and rate is not None
        and arriving >= rate * SURGE_FACTOR * (2 if slower or fewer else 1)
        and bool(
            slower or fewer or finishing * SLOWDOWN_FACTOR >= rate
        )  # arrivals cannot explain that fewer events finish
    )
    return BacklogCauses(now - lasted, arriving, finishing, flood, slower, fewer, rate if more else None)


def measure_slowdown(minutes: Sequence[Minute], mean: float, release: str) -> Slowdown | None:
    """Returns the slowdown if the current ``mean`` run time is at least ``SLOWDOWN_FACTOR`` times what was usual
    before it rose. Returns None otherwise, or if too few events ran before. ``release`` is the one that runs now."""
    before, slow = _split_at_slowdown(minutes, mean)
    if sum(minute.consumed for minute in before) < MIN_SAMPLE:
        return None
    usual = _median_run_time(before[-BASELINE_MINUTES:])
    if mean < SLOWDOWN_FACTOR * usual:
        return None
    released = len(list(takewhile(lambda minute: minute.release == release, reversed(minutes))))
    began_with_it = released < len(minutes) and released <= len(slow) + 1
    return Slowdown(mean, max(usual, 1e-6), slow[0].began if slow else None, release if began_with_it else "")


def find_severe_slowdown(minutes: Sequence[Minute], mean: float | None, now: float) -> Slowdown | None:
    """Returns a slowdown that is a problem even without a backlog, or None: recent events are ten times as slow as
    usual, and were hardly ever that slow before. ``mean`` is the run time that the consumers report now, which shows
    a recovery before the minutes do."""
    if not minutes or now - minutes[-1].began > RECENT_SECONDS or minutes[-1].mean < MIN_SLOW_MEAN:
        return None
    latest = minutes[-1]
    if mean is not None and mean * SLOWDOWN_FACTOR < latest.mean:
        return None
    before, slow = _split_at_slowdown(minutes, latest.mean)
    if _count_events(slow) < MIN_SAMPLE or sum(minute.seconds for minute in slow) < MIN_SLOW_SECONDS:
        return None
    as_slow = [minute for minute in before if _is_as_slow(minute, latest.mean)]
    if _count_events(before) < 10 * MIN_SAMPLE or _count_events(as_slow) >= MIN_SAMPLE:
        return None
    found = measure_slowdown(minutes, latest.mean, latest.release)
    return (
        found
        if found is not None and min(found.mean, mean or found.mean) >= SEVERE_SLOWDOWN_FACTOR * found.usual
        else None
    )


def _split_at_slowdown(minutes: Sequence[Minute], mean: float) -> tuple[Sequence[Minute], Sequence[Minute]]:
    """Returns the minutes before events became about as slow as ``mean``, and those since then."""
    first = len(minutes) - len(list(takewhile(lambda minute: _is_as_slow(minute, mean), reversed(minutes))))
    return minutes[:first], minutes[first:]


def _is_as_slow(minute: Minute, mean: float) -> bool:
    return minute.mean * SLOWDOWN_FACTOR > mean


def _count_events(minutes: Sequence[Minute]) -> int:
    return sum(minute.consumed for minute in minutes)


def _median_run_time(minutes: Sequence[Minute]) -> float:
    """Returns the median of the minutes' mean run times, weighted by their numbers of events."""
    ordered, half = sorted(minutes, key=lambda minute: minute.mean), _count_events(minutes) / 2
    totals = accumulate(minute.consumed for minute in ordered)
    return next(minute.mean for minute, total in zip(ordered, totals, strict=True) if total >= half)
