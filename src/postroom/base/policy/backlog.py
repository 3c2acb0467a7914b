"""Compares a queue with what is usual for it, to find the cause of a backlog."""

from collections.abc import Sequence
from itertools import takewhile
from typing import Final

from msgspec import Struct

from .report import MIN_RUN_TIME, ConsumerReport, KeyShare, backlog, pooled_capacity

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
MINUTE: Final = 60  # seconds
MOST_OF_A_MINUTE: Final = 45  # seconds of a minute that must precede a backlog for it to count as usual
CONSUMER_BASELINE_MINUTES: Final = 10  # minutes that say how many consumers are usual


class Minute(Struct):
    """What a queue's consumers did in the minute that ``began`` at this Unix time. ``seconds`` is the total run time
    of the ``consumed`` events. ``release`` is the one that was reported last."""

    began: float
    consumed: int = 0
    seconds: float = 0.0
    consumers: set[tuple[str, int]] = set()
    release: str = ""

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
    """The rates and the causes of a queue's backlog. A cause that does not apply is None.

    Attributes:
        since: The Unix time at which the backlog began.
        arriving: An estimate of the events per second that have arrived since then, on average.
        finishing: The events per second that the consumers finish now.
        flood: The key that most of the waiting events have.
        slowdown: How much slower the events have become.
        usual_consumers: The usual number of consumers, if there are fewer now.
        usual_rate: The usual events per second, if more have arrived.
    """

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
    duration = _backlog_duration(reports, oldest)
    since = now - duration
    finish_rate = sum(report.rate for report in reports)
    arrival_rate = finish_rate + backlog(ready, reports) / duration
    earlier_minutes = [minute for minute in minutes if minute.began + MOST_OF_A_MINUTE <= since]
    baseline = earlier_minutes[-BASELINE_MINUTES:]

    flood = _find_flood(keys)
    slowdown = _find_current_slowdown(reports, minutes)
    usual_consumers = _usual_consumer_count(baseline)
    has_lost_consumers = usual_consumers > len(reports)

    usual_rate = None
    if flood is None and len(baseline) > 1:  # A single minute may be the beginning of this very backlog.
        baseline_rate = _count_events(baseline) / (baseline[-1].began + MINUTE - baseline[0].began)
        has_other_cause = slowdown is not None or has_lost_consumers
        if _is_surge(arrival_rate, finish_rate, baseline_rate, has_other_cause=has_other_cause):
            usual_rate = baseline_rate
    return BacklogCauses(
        since=since,
        arriving=arrival_rate,
        finishing=finish_rate,
        flood=flood,
        slowdown=slowdown,
        usual_consumers=usual_consumers if has_lost_consumers else None,
        usual_rate=usual_rate,
    )


def _backlog_duration(reports: Sequence[ConsumerReport], oldest_age: float | None) -> float:
    """Returns the seconds for which the queue is known not to have been empty, but at least one."""
    times_since_empty = [report.emptied for report in reports if report.emptied is not None]
    longest_uptime = max(report.up for report in reports)
    duration = min(times_since_empty, default=longest_uptime)
    return max(duration, oldest_age or 0.0, 1.0)


def _find_flood(keys: Sequence[KeyShare]) -> KeyShare | None:
    floods = [key for key in keys if key.events >= max(MIN_FLOOD, FLOOD_SHARE * key.total)]
    return max(floods, key=lambda flood: flood.events, default=None)


def _find_current_slowdown(reports: Sequence[ConsumerReport], minutes: Sequence[Minute]) -> Slowdown | None:
    mean = pooled_capacity(reports).mean
    if mean is None:
        return None
    newest_consumer = min(reports, key=lambda report: report.up)
    return measure_slowdown(minutes, mean, newest_consumer.release)


def _usual_consumer_count(baseline: Sequence[Minute]) -> int:
    """Returns the median number of consumers, or 0 if it is unknown. A deploy would distort the mean."""
    counts = sorted(len(minute.consumers) for minute in baseline[-CONSUMER_BASELINE_MINUTES:])
    if len(counts) <= 1:
        return 0
    return counts[(len(counts) - 1) // 2]


def _is_surge(arrival_rate: float, finish_rate: float, usual_rate: float, *, has_other_cause: bool) -> bool:
    """Returns whether so many more events than usual have arrived that they are a cause of the backlog."""
    threshold = usual_rate * SURGE_FACTOR
    if has_other_cause:
        return arrival_rate >= 2 * threshold
    if finish_rate * SLOWDOWN_FACTOR < usual_rate:
        return False  # Arrivals cannot explain that fewer events finish.
    return arrival_rate >= threshold


def measure_slowdown(minutes: Sequence[Minute], mean: float, release: str) -> Slowdown | None:
    """Returns the slowdown if the current ``mean`` run time is at least ``SLOWDOWN_FACTOR`` times what was usual
    before it rose. Returns None otherwise, or if too few events ran before. ``release`` is the one that runs now."""
    earlier_minutes, slow_minutes = _split_at_slowdown(minutes, mean)
    if _count_events(earlier_minutes) < MIN_SAMPLE:
        return None
    usual_mean = _median_run_time(earlier_minutes[-BASELINE_MINUTES:])
    if mean < SLOWDOWN_FACTOR * usual_mean:
        return None
    release_minutes = list(takewhile(lambda minute: minute.release == release, reversed(minutes)))
    has_earlier_release = len(release_minutes) < len(minutes)
    began_with_release = has_earlier_release and len(release_minutes) <= len(slow_minutes) + 1
    return Slowdown(
        mean=mean,
        usual=max(usual_mean, MIN_RUN_TIME),
        since=slow_minutes[0].began if slow_minutes else None,
        release=release if began_with_release else "",
    )


def find_severe_slowdown(minutes: Sequence[Minute], mean: float | None, now: float) -> Slowdown | None:
    """Returns a slowdown that is a problem even without a backlog, or None: recent events are ten times as slow as
    usual, and were hardly ever that slow before. ``mean`` is the run time that the consumers report now, which shows
    a recovery before the minutes do."""
    if not minutes:
        return None
    last_minute = minutes[-1]
    if now - last_minute.began > RECENT_SECONDS or last_minute.mean < MIN_SLOW_MEAN:
        return None
    has_recovered = mean is not None and mean * SLOWDOWN_FACTOR < last_minute.mean
    if has_recovered or not _is_unprecedented(minutes, last_minute.mean):
        return None
    slowdown = measure_slowdown(minutes, last_minute.mean, last_minute.release)
    if slowdown is None:
        return None
    current_mean = slowdown.mean
    if mean:
        current_mean = min(current_mean, mean)
    if current_mean < SEVERE_SLOWDOWN_FACTOR * slowdown.usual:
        return None
    return slowdown


def _is_unprecedented(minutes: Sequence[Minute], mean: float) -> bool:
    """Returns whether enough recent events were as slow as ``mean``, and hardly any of many earlier ones."""
    earlier_minutes, slow_minutes = _split_at_slowdown(minutes, mean)
    slow_seconds = sum(minute.seconds for minute in slow_minutes)
    if _count_events(slow_minutes) < MIN_SAMPLE or slow_seconds < MIN_SLOW_SECONDS:
        return False
    precedents = [minute for minute in earlier_minutes if _is_as_slow(minute, mean)]
    return _count_events(earlier_minutes) >= 10 * MIN_SAMPLE and _count_events(precedents) < MIN_SAMPLE


def _split_at_slowdown(minutes: Sequence[Minute], mean: float) -> tuple[Sequence[Minute], Sequence[Minute]]:
    """Returns the minutes before events became about as slow as ``mean``, and those since then."""
    start = len(minutes)
    while start > 0 and _is_as_slow(minutes[start - 1], mean):
        start -= 1
    return minutes[:start], minutes[start:]


def _is_as_slow(minute: Minute, mean: float) -> bool:
    return minute.mean * SLOWDOWN_FACTOR > mean


def _count_events(minutes: Sequence[Minute]) -> int:
    return sum(minute.consumed for minute in minutes)


def _median_run_time(minutes: Sequence[Minute]) -> float:
    """Returns the median of the minutes' mean run times, weighted by their numbers of events."""
    remaining_events = _count_events(minutes) / 2
    for minute in sorted(minutes, key=lambda minute: minute.mean):
        remaining_events -= minute.consumed
        if remaining_events <= 0:
            break
    return minute.mean
