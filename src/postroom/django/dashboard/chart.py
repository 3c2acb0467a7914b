"""Calculates charts from the consumers' metrics. The templates draw them as SVG, so they need no JavaScript."""

import time
from collections.abc import Sequence
from datetime import UTC, datetime
from itertools import pairwise
from typing import Any, Final
from urllib.parse import quote, urlencode

from django.http import HttpRequest
from django.urls import reverse
from django.utils.html import format_html_join
from msgspec import Struct

from postroom.base.formatting import format_count, format_precise_duration
from postroom.operate.health.metrics import Interval, MetricsReader, percentile
from postroom.operate.health.periods import DAY, HOUR, MINUTE, PERIODS, QUARTER_HOUR, Period

from .activity import Activity
from .chart_geometry import ChartLabel, draw_gaps, draw_line, draw_stacked_bars, fit_marks, round_up_axis

MAX_MARKS: Final = 12
"""How many releases are marked."""
ROUND_TIMES: Final = (10, 20, 30, 60, 120, 240, 600, 1200, 1800, 3600)
"""The seconds at which an axis may end, if it goes beyond ``MAX_DECIMAL_TIME``."""
MAX_DECIMAL_TIME: Final = 8
MIN_TIME_AXIS: Final = 0.002
MIN_COUNT_AXIS: Final = 2
TICK_MARGIN: Final = 4
"""The part at each end of the time axis that has no labels, in percent."""
PERCENTILES: Final = (50, 95, 99)
MAX_DURATION: Final = 3600
"""The seconds above which the histograms do not tell times apart."""
TICK_INTERVALS: Final = {"15min": 3 * MINUTE, "hour": 15 * MINUTE, "day": 6 * HOUR, "week": DAY}
"""The seconds between two labels of the time axis, by period."""

_POINT: Final = '<rect x="{}%" width="{}%" height="100%"><title>{}</title></rect>'


class MetricsChart(Struct, kw_only=True):
    """One chart, as the template ``chart.html`` draws it.

    Attributes:
        title: The heading.
        kind: The chart's CSS class.
        legend: The texts of the legend, by their CSS classes.
        paths: The SVG paths, by their CSS classes.
        axis: The labels of the vertical axis, from top to bottom.
        values: The values of each interval, in words.
        is_empty: Whether there is nothing to draw.
        outcome: The outcome of the attempts that its bars link to, or an empty string for all.
        points: The SVG that has the time and the values of each interval.
    """

    title: str
    kind: str
    legend: dict[str, str]
    paths: dict[str, str]
    axis: list[str]
    values: list[str]
    is_empty: bool
    outcome: str = ""
    points: str = ""


class _IntervalTimes(Struct, frozen=True):
    """The durations or the waiting times of the jobs of one interval."""

    job_count: int
    total_seconds: float
    histogram: dict[int, int]


def get_period(request: HttpRequest) -> Period:
    return PERIODS.get(request.GET.get("period", ""), PERIODS["hour"])


def build_charts(
    metrics: MetricsReader, queue: str, period: Period, activity: Activity, backlog: Sequence[int | None] = ()
) -> dict[str, Any]:
    """Returns the template context for the charts of a queue, or of ``ALL_QUEUES``.

    The charts show throughput, failures, duration, waiting time, and the backlog if that is given. They share a time
    axis, on which releases are marked. Their values are also returned as the rows of a table, which link
    to their jobs. ``charts.js`` follows a row's link when its bar is chosen.
    """
    interval_count = len(activity.intervals)
    interval_width = 100 / interval_count
    period_start = period.get_start()
    start_times = [period_start + index * period.interval for index in range(interval_count)]
    time_format = "%a %d %b %H:%M" if period.seconds > DAY else "%H:%M"
    time_labels = [time.strftime(time_format, time.localtime(start_time)) for start_time in start_times]
    addresses = _build_addresses(queue, [*start_times, period_start + period.seconds])

    marks = []
    for release in metrics.releases(queue, period):
        if not release.name or not release.deployed or release.first < period_start:
            continue
        offset = (release.first - period_start) / period.interval
        marks.append(ChartLabel(offset * interval_width, release.name))
        if offset < interval_count:
            time_labels[int(offset)] += f" (release {release.name})"

    charts = _build_activity_charts(activity)
    if backlog:
        charts.insert(0, _build_backlog_chart(backlog))
    for chart in charts:
        points = [
            (f"{index * interval_width:.2f}", f"{interval_width:.3f}", f"{time_labels[index]}: {value}")
            for index, value in enumerate(chart.values)
        ]
        chart.points = format_html_join("", _POINT, points)

    table_rows = []
    for index, interval in enumerate(activity.intervals):
        had_backlog = bool(backlog and backlog[index])
        if had_backlog or interval.finished or interval.failed_or_buried:
            values = [chart.values[index] for chart in charts]
            table_rows.append({"index": index, "time": time_labels[index], "url": addresses[index], "cells": values})
    table_rows.reverse()

    return {
        "period": period.name,
        "label": period.label,
        "zone": time.strftime("%Z"),
        "all": charts,
        "steps": interval_count,
        "ticks": _build_ticks(period, period_start),
        "marks": fit_marks(marks[-MAX_MARKS:]),
        "rows": table_rows,
        "problem": metrics.problem,
        "is_loading": not metrics.has_read(period),
    }


def build_sparkline(activity: Activity) -> dict[str, Any]:
    """Returns the SVG paths of the small chart in a queue's row: stacked successes and failures. It is narrow, so one
    bar stands for two intervals."""
    successes = _sum_pairs(activity.succeeded)
    failures = _sum_pairs([interval.failed_or_buried for interval in activity.intervals])
    peak = max(sum(column) for column in zip(successes, failures, strict=True))
    success_path, failure_path = draw_stacked_bars([successes, failures], peak)
    return {"steps": len(successes), "succeeded": success_path, "failed": failure_path}


def _sum_pairs(counts: list[int]) -> list[int]:
    return [sum(pair) for pair in zip(counts[::2], counts[1::2], strict=True)]


def _build_addresses(queue: str, boundaries: list[float]) -> list[str]:
    """Returns the address of the attempts that have ended between each Unix time and the next."""
    prefix = reverse("postroom:finished") + "?"
    if queue:
        prefix += urlencode({"queue": queue}) + "&"
    times = [quote(datetime.fromtimestamp(boundary, UTC).astimezone().isoformat()) for boundary in boundaries]
    return [f"{prefix}since={since}&until={until}" for since, until in pairwise(times)]


def _build_ticks(period: Period, period_start: float) -> list[ChartLabel]:
    """Labels the round local times. Every time zone's midnight is at a quarter of an hour."""
    time_format = "%a" if period.seconds > DAY else "%H:%M"
    ticks = []
    for offset in range(0, period.seconds, min(period.interval, QUARTER_HOUR)):
        position = 100 * offset / period.seconds
        local_time = time.localtime(period_start + offset)
        is_round = (period_start + offset + local_time.tm_gmtoff) % TICK_INTERVALS[period.name] == 0
        if is_round and TICK_MARGIN < position < 100 - TICK_MARGIN:
            ticks.append(ChartLabel(position, time.strftime(time_format, local_time)))
    return ticks


def _build_activity_charts(activity: Activity) -> list[MetricsChart]:
    intervals = activity.intervals
    throughput = {"succeeded": activity.succeeded, "failed": [interval.failed_or_buried for interval in intervals]}
    drop_counts = [interval.dropped for interval in intervals]
    if any(drop_counts):
        throughput["dropped or expired"] = drop_counts
    durations = [_IntervalTimes(interval.consumed, interval.seconds, interval.durations) for interval in intervals]
    waits = [_IntervalTimes(interval.starts, interval.waited, interval.waits) for interval in intervals]
    total = Interval.combined(intervals)
    return [
        _build_bar_chart("Throughput", throughput),
        _build_failure_chart(intervals),
        _build_percentile_chart("Duration", durations, total.durations),
        _build_percentile_chart("Waiting time", waits, total.waits),
    ]


def _build_bar_chart(title: str, series: dict[str, list[int]]) -> MetricsChart:
    """Returns a chart of stacked bars. ``series`` has the counts by label, whose first word selects the colour."""
    columns = list(zip(*series.values(), strict=True))
    peak = max(sum(column) for column in columns)
    axis_maximum = round_up_axis(max(peak, MIN_COUNT_AXIS))
    legend = {}
    paths = {}
    for label, path in zip(series, draw_stacked_bars(list(series.values()), axis_maximum), strict=True):
        css_classes = f"bars of-{label.split()[0]}"
        legend[css_classes] = f"{sum(series[label]):,} {label}"
        paths[css_classes] = path
    values = []
    for column in columns:
        texts = [f"{count:,} {label}" for count, label in zip(column, series, strict=True)]
        values.append(", ".join(texts))
    return MetricsChart(
        title=title,
        kind=title.lower(),
        legend=legend,
        paths=paths,
        axis=[_abbreviate_count(axis_maximum), _abbreviate_count(axis_maximum / 2), "0"],
        values=values,
        is_empty=peak == 0,
    )


def _build_failure_chart(intervals: list[Interval]) -> MetricsChart:
    """Returns the chart of failed attempts. Its texts count dead jobs as failed too, as other numbers do."""
    failure_counts = [interval.failed for interval in intervals]
    dead_counts = [interval.buried for interval in intervals]
    chart = _build_bar_chart("Failures", {"failed": failure_counts, "dead": dead_counts})
    chart.outcome = "failed"
    chart.legend = {"of-failed": f"{sum(failure_counts) + sum(dead_counts):,} failed"}
    if any(dead_counts):
        chart.legend["of-dead"] = f"{sum(dead_counts):,} of them dead"
    chart.values = [
        f"{interval.failed_or_buried:,} failed, {interval.buried:,} of them dead" for interval in intervals
    ]
    return chart


def _build_backlog_chart(backlog: Sequence[int | None]) -> MetricsChart:
    """Returns the chart of the waiting events, in which the intervals without a measurement are shaded."""
    counts = [count or 0 for count in backlog]
    chart = _build_bar_chart("Backlog", {"ready": counts})
    chart.legend = {"of-ready": f"ready or prefetched: {format_count(backlog[-1])} now, peak {max(counts):,}"}
    if None in backlog:
        chart.legend["gap"] = "unknown"
    chart.paths = {"gap": draw_gaps(backlog), **chart.paths}
    chart.values = ["unknown" if count is None else f"{count:,} ready or prefetched" for count in backlog]
    chart.is_empty = False
    return chart


def _build_percentile_chart(
    title: str, intervals: Sequence[_IntervalTimes], total_histogram: dict[int, int]
) -> MetricsChart:
    """Returns a chart with a line for each percentile. ``total_histogram`` covers the whole period."""
    lines = {}
    for percent in PERCENTILES:
        lines[percent] = [percentile(interval.histogram, percent) for interval in intervals]
    peak = max(filter(None, lines[max(PERCENTILES)]), default=0.0)
    axis_maximum = _round_up_time(min(peak, MAX_DURATION))
    return MetricsChart(
        title=title,
        kind="times",
        legend=_format_percentiles(total_histogram),
        paths={f"line p{percent}": draw_line(lines[percent], axis_maximum) for percent in reversed(PERCENTILES)},
        axis=[format_precise_duration(axis_maximum), format_precise_duration(axis_maximum / 2), "0"],
        values=[_describe_times(interval) for interval in intervals],
        is_empty=not total_histogram,
    )


def _round_up_time(seconds: float) -> float:
    if seconds > MAX_DECIMAL_TIME:
        return next(round_time for round_time in ROUND_TIMES if round_time >= seconds)
    return round_up_axis(max(seconds, MIN_TIME_AXIS))


def _describe_times(times: _IntervalTimes) -> str:
    if not times.job_count:
        return "no jobs"
    mean = format_precise_duration(times.total_seconds / times.job_count)
    return ", ".join([*_format_percentiles(times.histogram).values(), f"mean {mean}"])


def _format_percentiles(histogram: dict[int, int]) -> dict[str, str]:
    """Returns texts such as ``p95 ≤ 2 s``, by the percentile's name. A histogram gives bounds, not exact values."""
    texts = {}
    for percent in PERCENTILES:
        bound = percentile(histogram, percent)
        if bound is None:
            continue
        sign = ">" if bound > MAX_DURATION else "≤"
        texts[f"p{percent}"] = f"p{percent} {sign} {format_precise_duration(min(bound, MAX_DURATION))}"
    return texts


def _abbreviate_count(count: float) -> str:
    if count >= 1_000_000:
        return f"{count / 1_000_000:g}M"
    if count >= 10_000:
        return f"{count / 1000:g}k"
    return format_count(round(count))
