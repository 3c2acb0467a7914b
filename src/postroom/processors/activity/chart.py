"""Calculates the charts of the report: where their bars, lines and labels are. The templates draw them as SVG."""

from dataclasses import dataclass
from datetime import date, datetime, time, timedelta, tzinfo
from itertools import count

WIDTH, HEIGHT = 720, 220
LEFT, RIGHT, TOP, BOTTOM = 56, 28, 18, 34  # the margins around the bars
DATE_WIDTH, ROW_HEIGHT = 84, 24  # of a timeline's column of dates, and of each day's row


@dataclass(frozen=True)
class Bar:
    """A rectangle in a chart. ``label`` is its tooltip."""

    label: str
    x: float
    y: float
    width: float
    height: float


@dataclass(frozen=True)
class AxisLabel:
    """A text on an axis, with its position."""

    text: str
    x: float
    y: float


@dataclass(frozen=True)
class Chart:
    """The geometry of a chart. ``across`` holds the labels of the horizontal axis, and ``up`` those of the vertical
    axis, each of which has a grid line."""

    bars: list[Bar]
    across: list[AxisLabel]
    up: list[AxisLabel]
    height: int
    width: int = WIDTH
    left: int = LEFT
    right: int = WIDTH - RIGHT


def bar_chart(columns: list[tuple[str, int]], every: int) -> Chart:
    """Returns a bar chart of (label, value) pairs. Every ``every``-th column, counted from the last, is labelled on
    the axis."""
    top = _round_up(max((number for _, number in columns), default=0))
    floor = HEIGHT - BOTTOM
    column_width = (WIDTH - LEFT - RIGHT) / max(1, len(columns))
    scale = (floor - TOP) / top
    bars = []
    across = []
    for index, (label, number) in enumerate(columns):
        x = LEFT + index * column_width
        height = number * scale
        # A bar fills the middle 72% of its column.
        bars.append(
            Bar(f"{label}: {number}", *_rounded(x + column_width * 0.14, floor - height, column_width * 0.72, height))
        )
        if (len(columns) - 1 - index) % every == 0:
            across.append(AxisLabel(label, round(x + column_width / 2, 1), HEIGHT - 8))
    up = [
        AxisLabel(str(top * quarter // 4), LEFT - 8, round(floor - top * quarter / 4 * scale, 1))
        for quarter in range(5)
    ]
    return Chart(bars, across, up, HEIGHT)


def timeline(spans: list[tuple[datetime, datetime]], days: list[date], zone: tzinfo | None) -> Chart:
    """Returns a chart with a row for each day, the hours from left to right, and a bar for each time span."""
    hour_width = (WIDTH - DATE_WIDTH - RIGHT) / 24
    bars = []
    for start, end in spans:
        for row, day in enumerate(days):
            midnight = datetime.combine(day, time(), zone)
            first, last = ((moment - midnight) / timedelta(hours=1) for moment in (start, end))
            if first < 24 and last >= 0:
                first = max(first, 0)
                last = min(last, 24)
                label = f"{start:%H:%M} to {end:%H:%M}"
                # The minimum width keeps a single page view visible.
                rectangle = _rounded(
                    DATE_WIDTH + first * hour_width,
                    row * ROW_HEIGHT + 4,
                    max((last - first) * hour_width, 4),
                    ROW_HEIGHT - 8,
                )
                bars.append(Bar(label, *rectangle))
    height = len(days) * ROW_HEIGHT + BOTTOM
    across = [
        AxisLabel(f"{hour}:00", round(DATE_WIDTH + hour * hour_width, 1), height - 8) for hour in (0, 6, 12, 18)
    ]
    up = [AxisLabel(f"{day.day} {day:%b}", DATE_WIDTH - 8, (row + 0.5) * ROW_HEIGHT) for row, day in enumerate(days)]
    return Chart(bars, across, up, height, left=DATE_WIDTH)


def _rounded(*numbers: float) -> tuple[float, ...]:
    return tuple(round(number, 1) for number in numbers)


def _round_up(number: int) -> int:
    """Returns the smallest of 4, 8, 20, 40, 80, 200 … that is at least ``number``. These are divisible by four, so
    the grid lines fall on whole numbers."""
    return next(size for power in count() for first in (4, 8, 20) if (size := int(first * 10**power)) >= number)
