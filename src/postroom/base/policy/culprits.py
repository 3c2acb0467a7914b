"""Finds what a queue's failures have in common."""

from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from typing import Final, NamedTuple

from msgspec import Struct

from .backlog import BASELINE_MINUTES
from .failures import (
    HIGH_FAILURE_SHARE,
    MIN_EVENTS,
    MIN_FAILURES,
    EndedFlows,
    FailureReport,
    failures_since_success,
    seconds_since_success,
    sum_recent_attempts,
)
from .latest_key import LatestKey, merge_keys

DOMINANT_SHARE: Final = 0.7
"""The share of the failures from which they count as having something in common."""
CONTRAST: Final = 4.0
"""The factor by which attempts must fail more often in one place than elsewhere."""
LATELY: Final = 8 * 3600.0
"""Seconds for which the success of another key shows that a queue works. It spans a quiet night, which hides no
outage: that shows as soon as a second key fails."""

PlaceGetter = Callable[[FailureReport], str]
"""Returns the *place* of a report's attempts, which is their release, their host or their consumer."""


class ReleaseMinute(Struct):
    """How a queue's attempts ended under one release, in one minute."""

    release: str
    consumed: int = 0
    failed: int = 0


class FailingStep(NamedTuple):
    """A step that has failed in ``failed_flows`` of the latest ``ended_flows``."""

    name: str
    failed_flows: int
    ended_flows: int


def find_common_traits(reports: Sequence[FailureReport], minutes: Sequence[ReleaseMinute]) -> dict[str, str]:
    """Returns the ``name``, ``step``, ``release``, ``host`` or ``consumer`` that most recent failures share. The last
    three are named only if attempts succeed elsewhere, or did under the previous release in ``minutes``."""
    release = _find_worst_place(reports, lambda report: report.release)
    host = _find_faulty_place(reports, lambda report: report.origin.host)
    consumer = ""
    if not release and not host:
        consumer = _find_faulty_place(reports, _consumer_name)
        if not consumer:
            release = _find_breaking_release(reports, minutes)
    attempts = sum_recent_attempts(reports)
    traits = {
        "name": dominant_key(attempts.names),
        "step": dominant_key(attempts.steps),
        "release": release,
        "host": host,
        "consumer": consumer,
    }
    return {kind: value for kind, value in traits.items() if value}


def find_failing_key(reports: Sequence[FailureReport]) -> LatestKey | None:
    """Returns the key of all failures since the queue's latest success, if another key has lately succeeded."""
    failed_key = _find_suspected_key(reports)
    if failed_key is None:
        return None
    success_ages = [report.succeeded_key.seconds for report in reports if report.succeeded_key]
    success_age = min(seconds_since_success(reports), *success_ages)
    if failed_key.seconds_since_other(failed_key.digest) < success_age:
        return None
    # The failures of a consumer that reports no key are the key's only if another consumer knows their events.
    keyless_events = {failure.event for report in reports if not report.failed_key for failure in report.latest}
    unknown_events = keyless_events.difference(failed_key.events)
    if any(failure.event in unknown_events for failure in failures_since_success(reports)):
        return None
    return failed_key


def find_often_failing_key(reports: Sequence[FailureReport]) -> LatestKey | None:
    """Returns the key of all failures among the recent attempts, if another key has lately succeeded."""
    failed_key = _find_suspected_key(reports)
    if failed_key is None:
        return None
    for report in reports:
        if not report.recent.failed:
            continue
        if report.failed_key is None:
            known_events = {failure.event for failure in report.latest}.intersection(failed_key.events)
            if len(known_events) < report.recent.events:
                return None
        elif report.failed_key.seconds_since_other(failed_key.digest) <= report.recent.seconds:
            return None
    return failed_key


def _find_suspected_key(reports: Sequence[FailureReport]) -> LatestKey | None:
    """Returns the key of the latest failure, if another key has lately succeeded."""
    failed_key = merge_keys(report.failed_key for report in reports)
    succeeded_key = merge_keys(report.succeeded_key for report in reports)
    if failed_key is None or succeeded_key is None or not failed_key.digest:
        return None
    if succeeded_key.seconds_since_other(failed_key.digest) > LATELY:
        return None
    return failed_key


def find_failing_step(records: Sequence[EndedFlows]) -> FailingStep | None:
    """Returns a step that has failed in most of the latest flows, or None. ``records`` begin with the oldest."""
    ended_flows = 0
    failures_by_step: Counter[str] = Counter()
    for record in reversed(records):
        ended_flows += record.count
        failures_by_step.update(record.failed_in)
        if ended_flows >= MIN_FAILURES:
            break
    if ended_flows < MIN_FAILURES or not failures_by_step:
        return None
    step, failed_flows = failures_by_step.most_common(1)[0]
    if failed_flows < DOMINANT_SHARE * ended_flows:
        return None
    return FailingStep(step, failed_flows, ended_flows)


def dominant_key(counts: Mapping[str, int]) -> str:
    """Returns the key that has at least the share ``DOMINANT_SHARE`` of the total, or an empty string."""
    threshold = DOMINANT_SHARE * sum(counts.values())
    for key, count in counts.items():
        if count and count >= threshold:
            return key
    return ""


def _consumer_name(report: FailureReport) -> str:
    if not report.origin.pid:
        return ""
    return f"{report.origin.host}:{report.origin.pid}"


def _find_worst_place(reports: Sequence[FailureReport], get_place: PlaceGetter) -> str:
    """Returns the place that has most of the failures and a far higher failure rate, or an empty string."""
    failures: Counter[str] = Counter()
    attempts: Counter[str] = Counter()
    for report in reports:
        failures[get_place(report)] += report.recent.failed
        attempts[get_place(report)] += report.recent.failed + report.recent.consumed
    place = dominant_key(failures)
    if not place:
        return ""
    other_attempts = attempts.total() - attempts[place]
    other_failures = failures.total() - failures[place]
    if not _fails_less_often(other_failures, other_attempts, than=failures[place] / attempts[place]):
        return ""
    return place


def _fails_less_often(failures: int, attempts: int, *, than: float) -> bool:
    """Returns whether there are enough ``attempts`` to show that they fail far less often than at the given rate."""
    failures_at_same_rate = attempts * than
    return failures_at_same_rate >= max(MIN_EVENTS, CONTRAST * failures)


def _find_faulty_place(reports: Sequence[FailureReport], get_place: PlaceGetter) -> str:
    """Returns the worst place if attempts have succeeded elsewhere at the same time, or else an empty string.

    A success counts from the middle of the place's recent attempts. An earlier one, such as a predecessor's, may only
    show that the fault had not begun.
    """
    place = _find_worst_place(reports, get_place)
    if not place:
        return ""
    attempts = sum_recent_attempts([report for report in reports if get_place(report) == place])
    other_reports = [report for report in reports if get_place(report) != place]
    if seconds_since_success(other_reports) > (attempts.seconds + attempts.quiet) / 2:
        return ""
    return place


def _find_breaking_release(reports: Sequence[FailureReport], minutes: Sequence[ReleaseMinute]) -> str:
    """Returns the release of all failures, if the queue failed far less often up to the end of the previous release,
    and has not been healthy since. ``minutes`` begin with the oldest."""
    releases = {report.release for report in reports if report.recent.failed or report.latest}
    if len(releases) != 1:
        return ""
    (release,) = releases
    earlier_minutes = [minute for minute in minutes if minute.release != release]
    if not earlier_minutes or not _is_healthy(earlier_minutes[-1]):
        return ""
    # After a reload, the first minute also has successes of the previous release.
    release_minutes = [minute for minute in minutes if minute.release == release][1:]
    if any(_is_healthy(minute) for minute in release_minutes):
        return ""
    previous_release = earlier_minutes[-1].release
    baseline = [minute for minute in earlier_minutes if minute.release == previous_release][-BASELINE_MINUTES:]
    baseline_failures = sum(minute.failed for minute in baseline)
    baseline_attempts = baseline_failures + sum(minute.consumed for minute in baseline)
    failure_rate = _failure_rate([report for report in reports if report.release == release])
    if not _fails_less_often(baseline_failures, baseline_attempts, than=failure_rate):
        return ""
    return release


def _failure_rate(reports: Sequence[FailureReport]) -> float:
    """Returns the share of the recent attempts that have failed. The reports must have a failure."""
    attempts = sum_recent_attempts(reports)
    failures = max(1, attempts.failed)  # Those of a quiet queue may be too old to count as recent.
    return failures / (failures + attempts.consumed)


def _is_healthy(minute: ReleaseMinute) -> bool:
    return CONTRAST * minute.failed < HIGH_FAILURE_SHARE * (minute.consumed + minute.failed)
