"""Calculates charts from the consumers' metrics. The templates draw them as SVG, so they need no JavaScript."""

import math
import time
from collections.abc import Callable, Sequence
from typing import Any, Final

from msgspec import Struct

from postroom.base.formatting import count, span
from postroom.operate.health import AttemptCounts, MetricsReader

HEIGHT: Final = 100
"""The height of a chart's coordinate system, in which each interval is 1 wide."""
MAX_MARKS: Final = 12
"""How many releases are marked."""
ROUND_TIMES: Final = (10, 20, 30, 60, 120, 240, 600, 1200, 1800, 3600, 7200, 14400, 43200, 86400)
"""The seconds at which an axis may end, if it does not end below 10."""


class Period(Struct, frozen=True):
    """The time that the charts show. ``interval`` is the seconds of a bar, and ``tick`` those between two labels."""

    name: str
    interval: int
    tick: int


PERIODS: Final = {"hour": Period("hour", 60, 900), "day": Period("day", 900, 6 * 3600)}


def charts(history: MetricsReader, queue: str, period: Period) -> dict[str, Any]:
    """Returns the charts of throughput, failures, duration and waiting time, with their common time axis, the marks
    of the releases, and their values as the rows of a table. ``queue`` may be ``ALL_QUEUES``."""
    steps = history.last_hour(queue) if period.name == "hour" else history.last_day(queue)
    start = (time.time() // period.interval - len(steps) + 1) * period.interval
    starts = [start + place * period.interval for place in range(len(steps))]
    deployed = [its for its in history.releases(queue) if its.name and its.deployed]
    releases = [(its.first, its.name) for its in deployed if its.first >= start]
    labels = [
        " ".join([_clock(each), *(f"(release {name})" for at, name in releases if 0 <= at - each < period.interval)])
        for each in starts
    ]
    drawn = [
        _bars(
            "Throughput", steps, lambda step: step.finished, lambda step: step.failed_or_buried, "finished", "failed"
        ),
        _bars("Failures", steps, lambda step: step.failed, lambda step: step.buried, "to be retried", "buried"),
        _line("Duration", [(step.consumed, step.seconds) for step in steps]),
        _line("Waiting time", [(step.starts, step.waited) for step in steps]),
    ]
    width = 100 / len(steps)
    for chart in drawn:
        chart["points"] = [
            (f"{place * width:.2f}", f"{label}: {value}")
            for place, (label, value) in enumerate(zip(labels, chart["values"], strict=True))
        ]
    rows = zip(steps, labels, *(chart["values"] for chart in drawn), strict=True)
    return {
        "period": period.name,
        "all": drawn,
        "steps": len(steps),
        "width": f"{width:.3f}",
        "ticks": [
            (f"{place * width:.2f}", _clock(each))
            for place, each in enumerate(starts)
            if (each + time.localtime(each).tm_gmtoff) % period.tick == 0 and 2 < place < len(steps) - 2
        ],
        "marks": _marks([((at - start) / period.interval * width, name) for at, name in releases[-MAX_MARKS:]]),
        "rows": [row for step, *row in rows if step.finished or step.failed_or_buried][::-1],
        "problem": history.problem,
        "reading": not history.wait(0),
    }


def sparkline(steps: Sequence[AttemptCounts]) -> dict[str, Any]:
    """Returns the SVG paths of the small chart in a queue's row: stacked finished and failed attempts, with one bar
    for two intervals."""
    pairs = list(zip(steps[::2], steps[1::2], strict=True))  # it is too narrow for a bar a minute
    lower = [one.finished + other.finished for one, other in pairs]
    upper = [one.failed_or_buried + other.failed_or_buried for one, other in pairs]
    most = max(map(sum, zip(lower, upper, strict=True)), default=0)
    return {"steps": len(pairs), **_stacked(lower, upper, most)}


def short_span(seconds: float | None) -> str:
    """Formats a duration as ``span`` does, but keeps a decimal below 10 ms and below 10 s."""
    if seconds is not None and 0 < seconds < 0.00995:
        return f"{seconds * 1000:.1f} ms".replace(".0 ", " ")
    if seconds is not None and 0.9995 <= seconds < 9.95:
        return f"{seconds:.1f} s".replace(".0 ", " ")
    return span(seconds)


def _bars(
    title: str,
    steps: Sequence[AttemptCounts],
    lower_of: Callable[[AttemptCounts], int],
    upper_of: Callable[[AttemptCounts], int],
    *words: str,
) -> dict[str, Any]:
    """Returns a bar chart that stacks ``upper_of`` on ``lower_of`` for each interval. The two ``words`` label the
    lower and the upper count."""
    lower, upper = [lower_of(step) for step in steps], [upper_of(step) for step in steps]
    most = max(map(sum, zip(lower, upper, strict=True)))
    top = _round_up(max(most, 2))
    return {
        "title": title,
        "kind": title.lower(),
        "legend": [("lower", f"{sum(lower):,} {words[0]}"), ("upper", f"{sum(upper):,} {words[1]}")],
        "axis": [_short_count(top), _short_count(top / 2), "0"],
        "values": [f"{one:,} {words[0]}, {other:,} {words[1]}" for one, other in zip(lower, upper, strict=True)],
        "empty": not most,
        **_stacked(lower, upper, top),
    }


def _stacked(lower: Sequence[int], upper: Sequence[int], top: float) -> dict[str, str]:
    """Returns the SVG paths of two stacked series, with a vertical line for each interval. ``top`` is the count at
    the chart's full height. Even a single event is visible."""
    below, above = [], []
    for place, (one, other) in enumerate(zip(lower, upper, strict=True)):
        middle = HEIGHT - (max(2.0, one / top * HEIGHT) if one else 0)
        if one:
            below.append(f"M{place}.5 {HEIGHT}V{middle:.1f}")
        if other:
            above.append(f"M{place}.5 {middle:.1f}v-{max(2.0, other / top * HEIGHT):.1f}")
    return {"lower": "".join(below), "upper": "".join(above)}


def _line(title: str, times: Sequence[tuple[int, float]]) -> dict[str, Any]:
    """Returns a chart of mean times, from each interval's number of events and their total seconds. The line has a
    gap where no event was measured."""
    means = [seconds / events if events else None for events, seconds in times]
    events = sum(each for each, _ in times)
    mean = sum(seconds for _, seconds in times) / events if events else None
    most = max((each for each in means if each is not None), default=0.0)
    top = _round_up(max(most, 0.002))
    if most > 8:
        top = next((each for each in ROUND_TIMES if each >= most), math.ceil(most / 172800) * 172800)
    runs: list[list[str]] = [[]]
    for place, each in enumerate(means):
        if each is None:
            runs.append([])
        else:
            runs[-1].append(f"{place}.5 {HEIGHT - each / top * HEIGHT:.1f}")
    lines = [(f"M{'L'.join(run)}h0", run[0].partition(" ")[0]) for run in runs if run]
    return {
        "title": title,
        "kind": "times",
        "legend": [] if mean is None else [("lower", f"{short_span(mean)} on average")],
        "axis": [short_span(top), short_span(top / 2), "0"],
        "values": ["no events" if each is None else f"{short_span(each)} on average" for each in means],
        "empty": mean is None,
        "line": "".join(line for line, _ in lines),
        "area": "".join(f"{line}V{HEIGHT}H{first}Z" for line, first in lines),
    }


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
    return count(round(number))


def _clock(seconds: float) -> str:
    return time.strftime("%H:%M", time.localtime(seconds))
