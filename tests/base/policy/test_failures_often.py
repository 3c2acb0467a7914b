"""Tests when a queue's failed attempts count as a problem."""

from collections.abc import Callable

import pytest

from postroom.base.policy import checks
from postroom.base.policy.failures import (
    FailureReport,
    FailureTracker,
    RecentFailure,
    is_often_failing,
    sum_recent_attempts,
)
from tests.base.policy.sample_reports import make_observation, make_report


def record_attempts(
    failures: FailureTracker,
    *,
    start: float,
    count: int,
    interval: float,
    fails: Callable[[int], bool],
    event: str = "",
) -> float:
    """Records ``count`` attempts, and returns the time of their end. ``fails`` receives each attempt's index. Each
    failure belongs to another event, unless ``event`` is given."""
    for index in range(count):
        now = start + index * interval
        if fails(index):
            failures.failed(now, event or str(index), "OSError", f"OSError: no mailbox u{index}@example.com")
        else:
            failures.consumed(now)
    return start + count * interval


def fails_often(failures: FailureTracker, now: float) -> bool:
    return is_often_failing(sum_recent_attempts([failures.report(now)]))


@pytest.mark.parametrize("interval", [0.01, 1.0, 30.0])
def test_three_failures_in_ten_are_a_problem_until_the_fault_is_gone(interval: float) -> None:
    failures = FailureTracker()
    now = record_attempts(failures, start=0, count=1000, interval=interval, fails=lambda _: False)
    now = record_attempts(
        failures, start=now, count=max(50, int(100 / interval)), interval=interval, fails=lambda n: n % 10 < 3
    )
    assert fails_often(failures, now)
    assert list(failures.report(now).recent.errors) == ["OSError: no mailbox …"]
    assert not fails_often(failures, now + 301), "failures count for five minutes"
    now = record_attempts(failures, start=now, count=50, interval=interval, fails=lambda _: False)
    assert not fails_often(failures, now)


def test_rare_retries_and_one_bad_event_are_fine() -> None:
    rare_retries = FailureTracker()
    one_bad_event = FailureTracker()
    now = record_attempts(rare_retries, start=0, count=1000, interval=0.1, fails=lambda n: n % 20 == 19)
    assert not fails_often(rare_retries, now)
    now = record_attempts(one_bad_event, start=0, count=40, interval=1, fails=lambda n: n % 2 == 1, event="the same")
    assert not fails_often(one_bad_event, now)


@pytest.mark.parametrize(
    ("fate", "queue_counts", "is_failing"),
    [
        ("buried", {"dead": 3}, True),
        ("buried", {}, False),
        ("retried", {"delayed": 3}, True),
        ("retried", {"delayed": None}, True),
        ("retried", {"delayed": 0}, False),
        ("", {"delayed": 0}, True),  # a request leaves nothing behind
    ],
)
def test_failures_are_a_problem_only_while_the_failed_events_remain(
    fate: str, queue_counts: dict[str, int], is_failing: bool
) -> None:
    failures = FailureReport(9.0, [RecentFailure(event, 5.0, 1, "ValueError", fate) for event in "abc"])
    observation = make_observation(0, make_report(failures=failures, in_hand=0), **queue_counts)
    has_problem = checks.judge_failures(observation) is not None
    assert has_problem is is_failing
