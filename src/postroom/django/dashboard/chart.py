"""Calculates charts from the consumers' metrics. The templates draw them as SVG, so they need no JavaScript."""

import math
import time
from collections.abc import Sequence
from typing import Any, Final

from django.http import HttpRequest
from msgspec import Struct

from postroom.base.formatting import format_count, format_duration
from postroom.operate.health.metrics import Interval, MetricsReader, percentile

from .groups import Activity, IntervalsOf

HEIGHT: Final = 100
"""The height of a chart's coordinate system, in which each interval is 1 wide."""
MAX_MARKS: Final = 12
"""How many releases are marked."""
ROUND_TIMES: Final = (10, 20, 30, 60, 120, 240, 600, 1200, 1800, 3600)
"""The seconds at which an axis may end, if it does not end below 10."""
PERCENTILES: Final = (50, 95, 99)
LONGEST: Final = 3600
"""The seconds above which the histograms do not tell times apart."""


class ChartPeriod(Struct, frozen=True):
    """The range of the charts: ``length`` bars of ``interval`` seconds, with ``tick`` seconds between labels."""

    name: str
    label: str
    length: int
    interval: int
    tick: int

    def intervals_of(self, history: MetricsReader) -> IntervalsOf:
        read = history.last_day if self.name == "day" else history.last_hour
        return lambda queue: read(queue)[-self.length :]


PERIODS: Final = {
    "15min": ChartPeriod("15min", "15 minutes", 15, 60, 180),
    "hour": ChartPeriod("hour", "hour", 60, 60, 900),
    "day": ChartPeriod("day", "day", 96, 900, 6 * 3600),
}


def period_of(request: HttpRequest) -> ChartPeriod:
    return PERIODS.get(request.GET.get("period", ""), PERIODS["hour"])


def charts(
    history: MetricsReader, queue: str, period: ChartPeriod, activity: Activity, backlog: Sequence[int | None] = ()
) -> dict[str, Any]:
    """Returns the charts of the backlog, if it is given, and of throughput, failures, duration and waiting time, with
    their common time axis, the marks of the releases, and their values as the rows of a table. ``queue`` may be
    ``ALL_QUEUES``."""
    steps = activity.intervals
    start = (time.time() // period.interval - len(steps) + 1) * period.interval
    starts = [start + place * period.interval for place in range(len(steps))]
    deployed = [its for its in history.releases(queue) if its.name and its.deployed]
    releases = [(its.first, its.name) for its in deployed if its.first >= start]
    labels = [
        " ".join([_clock(each), *(f"(release {name})" for at, name in releases if 0 <= at - each < period.interval)])
        for each in starts
    ]
    failed, dead = [step.failed for step in steps], [step.buried for step in steps]
    dropped, whole = [step.dropped for step in steps], Interval.combined(steps)
    throughput = {"succeeded": activity.succeeded, "failed": [step.failed_or_buried for step in steps]}
    drawn = [
        *([_backlog(backlog)] if backlog else []),
        _bars("Throughput", throughput | ({"dropped or expired": dropped} if any(dropped) else {})),
        _failures(failed, dead),
        _times("Duration", [(step.consumed, step.seconds, step.durations) for step in steps], whole.durations),
        _times("Waiting time", [(step.starts, step.waited, step.waits) for step in steps], whole.waits),
    ]
    width = 100 / len(steps)
    for chart in drawn:
        chart["points"] = [
            (f"{place * width:.2f}", f"{label}: {value}")
            for place, (label, value) in enumerate(zip(labels, chart["values"], strict=True))
        ]
    rows = zip(steps, backlog or [0] * len(steps), labels, *(chart["values"] for chart in drawn), strict=True)
    return {
        "period": period.name,
        "label": period.label,
        "zone": time.strftime("%Z"),
        "all": drawn,
        "steps": len(steps),
        "width": f"{width:.3f}",
        "ticks": [
            (f"{place * width:.2f}", _clock(each))
            for place, each in enumerate(starts)
            if (each + time.localtime(each).tm_gmtoff) % period.tick == 0 and 4 < place * width < 96
        ],
        "marks": _marks([((at - start) / period.interval * width, name) for at, name in releases[-MAX_MARKS:]]),
        "rows": [row for step, waiting, *row in rows if waiting or step.finished or step.failed_or_buried][::-1],
        "problem": history.problem,
        "reading": not (history.wait(0) if period.name == "day" else history.has_last_hour),
    }


def sparkline(activity: Activity) -> dict[str, Any]:
    """Returns the SVG paths of the small chart in a queue's row: stacked successes and failures. It is narrow, so one
    bar stands for two intervals."""
    series = activity.succeeded, [step.failed_or_buried for step in activity.intervals]
    pairs = [[sum(pair) for pair in zip(each[::2], each[1::2], strict=True)] for each in series]
    succeeded, failed = _stacked(pairs, max(map(sum, zip(*pairs, strict=True))))
    return {"steps": len(pairs[0]), "succeeded": succeeded, "failed": failed}


def short_span(seconds: float | None) -> str:
    """Formats a duration as ``format_duration`` does, but keeps a decimal below 10 ms and below 10 s."""
    if seconds is not None and 0 < seconds < 0.00995:
        return f"{seconds * 1000:.1f} ms".replace(".0 ", " ")
    if seconds is not None and 0.9995 <= seconds < 9.95:
        return f"{seconds:.1f} s".replace(".0 ", " ")
    return format_duration(seconds)


def _bars(title: str, series: dict[str, list[int]]) -> dict[str, Any]:
    """Returns a chart of stacked bars. ``series`` has the counts by label, whose first word selects the colour."""
    columns = list(zip(*series.values(), strict=True))
    most = max(map(sum, columns))
    top = _round_up(max(most, 2))
    styles = [f"bars of-{label.split()[0]}" for label in series]
    return {
        "title": title,
        "kind": title.lower(),
        "legend": [(style, f"{sum(series[label]):,} {label}") for style, label in zip(styles, series, strict=True)],
        "axis": [_short_count(top), _short_count(top / 2), "0"],
        "values": [", ".join(map("{:,} {}".format, column, series)) for column in columns],
        "empty": not most,
        "paths": list(zip(styles, _stacked(list(series.values()), top), strict=True)),
    }


def _failures(failed: list[int], dead: list[int]) -> dict[str, Any]:
    """Returns the chart of failed attempts. Its texts include the ``dead`` ones among them, as other numbers do."""
    return _bars("Failures", {"failed": failed, "dead": dead}) | {
        "legend": [("of-failed", f"{sum(failed) + sum(dead):,} failed"), ("of-dead", f"{sum(dead):,} of them dead")],
        "values": [
            f"{one + other:,} failed, {other:,} of them dead" for one, other in zip(failed, dead, strict=True)
        ],
    }


def _backlog(backlog: Sequence[int | None]) -> dict[str, Any]:
    """Returns the chart of the waiting events, in which the intervals without a measurement are shaded."""
    known = [each or 0 for each in backlog]
    chart = _bars("Backlog", {"ready": known})
    gaps = "".join(f"M{place} 0h1V{HEIGHT}h-1Z" for place, each in enumerate(backlog) if each is None)
    legend = [("of-ready", f"ready or prefetched: {format_count(backlog[-1])} now, peak {max(known):,}")]
    return chart | {
        "legend": [*legend, ("gap", "not known")] if gaps else legend,
        "values": ["not known" if each is None else f"{each:,} ready or prefetched" for each in backlog],
        "empty": False,
        "paths": [("gap", gaps), *chart["paths"]],
    }


def _stacked(series: Sequence[Sequence[int]], top: float) -> list[str]:
    """Returns the SVG paths of stacked series, with a vertical line for each interval. ``top`` is the count at the
    chart's full height. Even a single event is visible."""
    paths, bases = [], [float(HEIGHT)] * len(series[0])
    for counts in series:
        bars = []
        for place, events in enumerate(counts):
            if events:
                height = max(2.0, events / top * HEIGHT)
                bars.append(f"M{place}.5 {bases[place]:.1f}v-{height:.1f}")
                bases[place] -= height
        paths.append("".join(bars))
    return paths


def _times(title: str, times: Sequence[tuple[int, float, dict[int, int]]], whole: dict[int, int]) -> dict[str, Any]:
    """Returns a chart of percentiles. ``times`` has each interval's number of events, their total seconds and their
    histogram. ``whole`` is the histogram of the period."""
    lines = {percent: [percentile(histogram, percent) for *_, histogram in times] for percent in PERCENTILES}
    most = min(max(filter(None, lines[PERCENTILES[-1]]), default=0.0), LONGEST)
    top = next(each for each in ROUND_TIMES if each >= most) if most > 8 else _round_up(max(most, 0.002))
    return {
        "title": title,
        "kind": "times",
        "legend": list(_percentiles(whole).items()),
        "axis": [short_span(top), short_span(top / 2), "0"],
        "values": [
            ", ".join([*_percentiles(histogram).values(), f"mean {short_span(seconds / events)}"])
            if events
            else "no jobs"
            for events, seconds, histogram in times
        ],
        "empty": not whole,
        "paths": [(f"line p{percent}", _line(lines[percent], top)) for percent in reversed(PERCENTILES)],
    }


def _percentiles(histogram: dict[int, int]) -> dict[str, str]:
    """Returns texts such as ``p95 ≤ 2 s``, by the percentile's name. A histogram gives bounds, not exact values."""
    return {
        f"p{percent}": f"p{percent} {'>' if bound > LONGEST else '≤'} {short_span(min(bound, LONGEST))}"
        for percent in PERCENTILES
        if (bound := percentile(histogram, percent)) is not None
    }


def _line(values: Sequence[float | None], top: float) -> str:
    """Returns the SVG path of a line, which has a gap where a value is None."""
    runs: list[list[str]] = [[]]
    for place, value in enumerate(values):
        if value is None:
            runs.append([])
        else:
            runs[-1].append(f"{place}.3 {HEIGHT - min(value / top, 1) * HEIGHT:.1f}h.4")
    return "".join(f"M{'L'.join(run)}" for run in runs if run)


def _marks(releases: Sequence[tuple[float, str]]) -> list[dict[str, str]]:
    """Places the marks of releases, which are given with their position in percent. A mark has no label if a later
    one would overlap it."""
    marks, free = [], 200.0
    for position, name in reversed(releases):
        label = (name if len(name) <= 12 else name[:11] + "…") if position < free else ""
        free = position - 28 if label else free
        anchor = "end" if position > 85 else "start" if position < 10 else "middle"
        marks.append({"x": f"{position:.2f}", "label": label, "anchor": anchor})
    return marks


def _round_up(value: float) -> float:
    """Rounds up to 1, 2, 4, 6 or 8 times a power of ten, so that the middle of an axis is a round number too."""
    unit = 10.0 ** math.floor(math.log10(value))
    return next(each * unit for each in (1, 2, 4, 6, 8, 10) if each * unit >= value)


def _short_count(number: float) -> str:
    if number >= 10_000:
        return f"{number / 1e6:g}M" if number >= 1e6 else f"{number / 1e3:g}k"
    return format_count(round(number))


def _clock(seconds: float) -> str:
    return time.strftime("%H:%M", time.localtime(seconds))
