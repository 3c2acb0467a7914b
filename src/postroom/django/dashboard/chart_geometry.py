"""Calculates the SVG paths, the axes and the marks of charts."""

import math
from collections.abc import Sequence
from typing import Final

from msgspec import Struct

from postroom.base.formatting import truncate

HEIGHT: Final = 100
"""The height of a chart's coordinate system, in which each interval is 1 wide."""
MIN_BAR_HEIGHT: Final = 2.0
MAX_LABEL_LENGTH: Final = 12
LABEL_WIDTH: Final = 28
"""The room that the label of a mark needs, in percent of the chart's width."""
CENTERED_FROM: Final = 10
CENTERED_UNTIL: Final = 85
"""Outside these positions, in percent, a centred label would stick out of the chart."""


class ChartLabel(Struct, frozen=True):
    """A text on the time axis. ``position`` is in percent of the width, and ``anchor`` is SVG's ``text-anchor``."""

    position: float
    text: str
    anchor: str = "middle"

    @property
    def x(self) -> str:
        return f"{self.position:.2f}"


def draw_stacked_bars(series: Sequence[Sequence[int]], axis_maximum: float) -> list[str]:
    """Returns an SVG path for each series, with a vertical line for each interval. Even a count of 1 is visible."""
    paths = []
    baselines = [float(HEIGHT)] * len(series[0])
    for counts in series:
        bars = []
        for index, count in enumerate(counts):
            if count:
                height = max(MIN_BAR_HEIGHT, count / axis_maximum * HEIGHT)
                bars.append(f"M{index}.5 {baselines[index]:.1f}v-{height:.1f}")
                baselines[index] -= height
        paths.append("".join(bars))
    return paths


def draw_line(values: Sequence[float | None], axis_maximum: float) -> str:
    """Returns the SVG path of a line, which has a gap where a value is None."""
    segments: list[list[str]] = [[]]
    for index, value in enumerate(values):
        if value is None:
            segments.append([])
        else:
            y = HEIGHT - min(value / axis_maximum, 1) * HEIGHT
            segments[-1].append(f"{index}.3 {y:.1f}h.4")
    return "".join("M" + "L".join(segment) for segment in segments if segment)


def draw_gaps(values: Sequence[float | None]) -> str:
    """Returns the SVG path that shades the intervals whose value is None."""
    return "".join(f"M{index} 0h1V{HEIGHT}h-1Z" for index, value in enumerate(values) if value is None)


def fit_marks(marks: Sequence[ChartLabel]) -> list[ChartLabel]:
    """Shortens and aligns marks that are sorted from left to right. A mark loses its text if a later one would
    overlap it."""
    fitted_marks = []
    occupied_from = math.inf
    for mark in reversed(marks):
        text = ""
        if mark.position < occupied_from:
            text = truncate(mark.text, MAX_LABEL_LENGTH)
            occupied_from = mark.position - LABEL_WIDTH
        fitted_marks.append(ChartLabel(mark.position, text, _choose_anchor(mark.position)))
    return fitted_marks


def _choose_anchor(position: float) -> str:
    if position < CENTERED_FROM:
        return "start"
    if position > CENTERED_UNTIL:
        return "end"
    return "middle"


def round_up_axis(value: float) -> float:
    """Rounds up to 1, 2, 4, 6 or 8 times a power of ten, so that the middle of an axis is a round number too."""
    unit = 10.0 ** math.floor(math.log10(value))
    return next(factor * unit for factor in (1, 2, 4, 6, 8, 10) if factor * unit >= value)
