"""Compares how a queue's events have fared under each release."""

from typing import Any, Final

from postroom.base.formatting import format_precise_duration
from postroom.operate.health.metrics import AttemptCounts, MetricsReader

MIN_EVENTS: Final = 20
"""How many events each of two releases must have consumed to be compared."""
SLOWER_RELEASE_FACTOR: Final = 1.5
MIN_DIFFERENCE: Final = 0.02
"""A release is labelled as slower if its events take ``SLOWER_RELEASE_FACTOR`` times as long as under the previous
one, and at least these seconds longer. A *slowdown* is something else: it compares the last minutes with the usual
run time to explain a backlog, and ``base/policy/backlog.py`` defines it."""
MAX_RELEASES: Final = 10
MIN_FAILURE_RATE: Final = 0.001
"""The smallest failure rate that is written as a number."""


def find_slower_release(metrics: MetricsReader, queue: str) -> dict[str, str] | None:
    """Returns the release of the last day since which the queue's events have been slower, with the mean durations
    before it and now. Returns None if there is none, or if a later release has made them fast again."""
    releases = [release for release in metrics.releases(queue) if release.consumed >= MIN_EVENTS]
    means = [release.seconds / release.consumed for release in releases]
    for index in reversed(range(1, len(releases))):
        name = releases[index].name
        previous_mean = means[index - 1]
        threshold = max(previous_mean * SLOWER_RELEASE_FACTOR, previous_mean + MIN_DIFFERENCE)
        if name and min(means[index:]) >= threshold:
            return {
                "release": name,
                "before": format_precise_duration(previous_mean),
                "now": format_precise_duration(means[-1]),
            }
    return None


def build_release_rows(metrics: MetricsReader, queue: str) -> list[dict[str, Any]]:
    """Returns a row for each release that has run events of the queue in the last day, the latest first."""
    releases = [release for release in reversed(metrics.releases(queue)) if release.name]
    rows = []
    for release in releases[:MAX_RELEASES]:
        deployed_at = release.first if release.deployed else None
        rows.append({"name": release.name, "deployed_at": deployed_at, **summarize_outcomes(release)})
    return rows


def summarize_outcomes(counts: AttemptCounts) -> dict[str, Any]:
    """Returns the numbers of attempts and failures, the failure rate, and the mean duration."""
    attempt_count = counts.finished + counts.failed_or_buried
    return {
        "attempts": attempt_count,
        "failed": counts.failed_or_buried,
        "share": _format_failure_rate(counts.failed_or_buried / max(attempt_count, 1)),
        "mean": format_precise_duration(counts.mean_duration),
    }


def _format_failure_rate(rate: float) -> str:
    if 0 < rate < MIN_FAILURE_RATE:
        return f"under {MIN_FAILURE_RATE * 100:.1f} %"
    return f"{rate * 100:.1f} %"
