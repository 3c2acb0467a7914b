"""Compares how a queue's events have fared under each release."""

from typing import Any, Final

from postroom.operate.health.metrics import AttemptCounts, MetricsReader

from .chart import short_span

MIN_EVENTS: Final = 20
"""How many events each of two releases must have consumed to be compared."""
SLOWER: Final = 1.5
MIN_DIFFERENCE: Final = 0.02
"""A release is slower if its events take ``SLOWER`` times as long as before, and at least these seconds longer."""
MAX_RELEASES: Final = 10


def slower_since(history: MetricsReader, queue: str) -> dict[str, str] | None:
    """Returns the release of the last day since which the queue's events have been slower, with the mean durations
    before it and now. Returns None if there is none, or if a later release has made them fast again."""
    means = [(its.name, its.seconds / its.consumed) for its in history.releases(queue) if its.consumed >= MIN_EVENTS]
    for place in range(len(means) - 1, 0, -1):
        name, before = means[place][0], means[place - 1][1]
        if name and all(mean >= max(before * SLOWER, before + MIN_DIFFERENCE) for _, mean in means[place:]):
            return {"release": name, "before": short_span(before), "now": short_span(means[-1][1])}
    return None


def release_rows(history: MetricsReader, queue: str) -> list[dict[str, Any]]:
    """Returns a row for each release that has run events of the queue in the last day, the latest first."""
    latest = [its for its in reversed(history.releases(queue)) if its.name][:MAX_RELEASES]
    return [{"name": its.name, "began": its.deployed and its.first, **outcome_numbers(its)} for its in latest]


def outcome_numbers(its: AttemptCounts) -> dict[str, Any]:
    """Returns the numbers of attempts and failures, the failure rate, and the mean duration."""
    share = its.failed_or_buried / (its.finished + its.failed_or_buried or 1)
    return {
        "attempts": its.finished + its.failed_or_buried,
        "failed": its.failed_or_buried,
        "share": "under 0.1 %" if 0 < share < 0.001 else f"{share * 100:.1f} %",
        "mean": short_span(its.mean_duration),
    }
