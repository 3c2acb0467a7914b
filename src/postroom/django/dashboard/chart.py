"""Calculates the bars of a chart. The templates draw them as SVG."""

from collections.abc import Sequence
from typing import Any, Final

from postroom.consumer.metrics_records import Outcomes

STEP: Final = 4
"""The width of a bar, with the gap to the next one."""


def chart(steps: Sequence[Outcomes], height: int) -> dict[str, Any]:
    """Returns a bar of successful and failed attempts for each time step. ``done`` and ``failed``: SVG paths with a
    line for each step, one above the other. ``finished`` and ``failures``: the sums. ``most``: the count of the
    highest bar."""
    counts = [(step.consumed + step.retried + step.dropped, step.failed + step.buried) for step in steps]
    most = max((good + bad for good, bad in counts), default=0)
    done, failed = [], []
    for place, (good, bad) in enumerate(counts):
        x = place * STEP + STEP // 2
        # A single event is visible too.
        top = height - (max(1.0, good / most * height) if good else 0)
        if good:
            done.append(f"M{x} {height}V{top:.1f}")
        if bad:
            failed.append(f"M{x} {top:.1f}V{min(top - 1, height - (good + bad) / most * height):.1f}")
    return {
        "width": len(steps) * STEP,
        "height": height,
        "done": "".join(done),
        "failed": "".join(failed),
        "finished": sum(good for good, _ in counts),
        "failures": sum(bad for _, bad in counts),
        "most": most,
    }
