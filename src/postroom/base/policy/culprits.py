"""Finds what a queue's failures have in common."""

from collections import Counter, defaultdict
from collections.abc import Callable, Mapping, Sequence
from typing import Final

from .backlog import Minute
from .failures import (
    HIGH_FAILURE_SHARE,
    MIN_EVENTS,
    MIN_FAILURES,
    EndedFlows,
    FailureReport,
    seconds_since_success,
    sum_recent_attempts,
)

DOMINANT_SHARE: Final = 0.7
"""The share of the failures from which they count as having something in common."""
CONTRAST: Final = 4.0
"""The factor by which attempts must fail more often in one place than elsewhere."""

_PLACES: Final[dict[str, Callable[[FailureReport], str]]] = {
    "release": lambda report: report.release,
    "host": lambda report: report.origin.host,
    "consumer": lambda report: f"{report.origin.host}:{report.origin.pid}" if report.origin.pid else "",
}


def find_common_traits(reports: Sequence[FailureReport], minutes: Sequence[Minute]) -> dict[str, str]:
    """Returns the ``name``, ``step``, ``release``, ``host`` or ``consumer`` that most recent failures share. The last
    three are named only if attempts succeed elsewhere, or did under the previous release in ``minutes``."""
    recent = sum_recent_attempts(reports)
    places = {kind: _worst_place(reports, place_of) for kind, place_of in _PLACES.items()}
    for kind in ("host", "consumer"):
        if places[kind] and not _others_succeed_meanwhile(reports, _PLACES[kind], places[kind]):
            places[kind] = ""
    if places["release"] or places["host"]:
        del places["consumer"]
    elif not places["consumer"]:
        places["release"] = _new_release(reports, minutes)
    found = {"name": dominant_key(recent.names), "step": dominant_key(recent.steps), **places}
    return {kind: value for kind, value in found.items() if value}


def find_failing_step(records: Sequence[EndedFlows]) -> tuple[str, int, int] | None:
    """Returns a step that has failed in most of the latest flows, with the number of these and of all, or None.
    ``records`` begin with the oldest."""
    ended, failed = 0, Counter[str]()
    for record in reversed(records):
        ended += record.count
        failed.update(record.failed_in)
        if ended >= MIN_FAILURES:
            return next(
                ((step, count, ended) for step, count in failed.most_common(1) if count >= DOMINANT_SHARE * ended),
                None,
            )
    return None


def dominant_key(counts: Mapping[str, int]) -> str:
    """Returns the key that has at least the share ``DOMINANT_SHARE`` of the total, or an empty string."""
    least = DOMINANT_SHARE * sum(counts.values())
    return next((key for key, count in counts.items() if count and count >= least), "")


def _worst_place(reports: Sequence[FailureReport], place_of: Callable[[FailureReport], str]) -> str:
    failed: defaultdict[str, int] = defaultdict(int)
    attempts: Counter[str] = Counter()
    for report in reports:
        failed[place_of(report)] += report.recent.failed
        attempts[place_of(report)] += report.recent.failed + report.recent.consumed
    place = dominant_key(failed)
    if not place:
        return ""
    expected_elsewhere = (attempts.total() - attempts[place]) * failed[place] / attempts[place]
    failed_elsewhere = sum(failed.values()) - failed[place]
    return place if expected_elsewhere >= max(MIN_EVENTS, CONTRAST * failed_elsewhere) else ""


def _others_succeed_meanwhile(
    reports: Sequence[FailureReport], place_of: Callable[[FailureReport], str], place: str
) -> bool:
    """Returns whether an attempt has succeeded elsewhere since the middle of this place's recent attempts. The
    successes of a predecessor may only show that the fault had not begun."""
    here = sum_recent_attempts([report for report in reports if place_of(report) == place])
    elsewhere = [report for report in reports if place_of(report) != place]
    return seconds_since_success(elsewhere) <= (here.seconds + here.quiet) / 2


def _new_release(reports: Sequence[FailureReport], minutes: Sequence[Minute]) -> str:
    """Returns the release of all failures, if the queue was healthy before it and has not been since."""
    releases = {report.release for report in reports if report.recent.failed or report.latest}
    if len(releases) != 1:
        return ""
    (release,) = releases
    before = [minute for minute in minutes if minute.release != release]
    # The minute of the deploy also has the successes of the previous release.
    since = [minute for minute in minutes if minute.release == release][1:]
    return release if before and _is_healthy(before[-1]) and not any(map(_is_healthy, since)) else ""


def _is_healthy(minute: Minute) -> bool:
    return CONTRAST * minute.failed < HIGH_FAILURE_SHARE * (minute.consumed + minute.failed)
