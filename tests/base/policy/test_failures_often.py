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


def attempts(
    failures: FailureTracker, began: float, number: int, apart: float, fails: Callable[[int], bool], event: str = ""
) -> float:
    """Records attempts, and returns the time of their end."""
    for n in range(number):
        if fails(n):
            failures.failed(began + n * apart, event or str(n), "OSError", f"OSError: no mailbox u{n}@example.com")
        else:
            failures.consumed(began + n * apart)
    return began + number * apart


def is_often(failures: FailureTracker, now: float) -> bool:
    return is_often_failing(sum_recent_attempts([failures.report(now)]))


@pytest.mark.parametrize("apart", [0.01, 1.0, 30.0])
def test_three_failures_in_ten_are_a_problem_until_the_fault_is_gone(apart: float) -> None:
    failures = FailureTracker()
    now = attempts(failures, 0, 1000, apart, lambda _: False)
    now = attempts(failures, now, max(50, int(100 / apart)), apart, lambda n: n % 10 < 3)
    assert is_often(failures, now)
    assert list(failures.report(now).recent.errors) == ["OSError: no mailbox …"]
    assert not is_often(failures, now + 301)
    assert not is_often(failures, attempts(failures, now, 50, apart, lambda _: False))


def test_rare_retries_and_one_bad_event_are_fine() -> None:
    rare, one = FailureTracker(), FailureTracker()
    assert not is_often(rare, attempts(rare, 0, 1000, 0.1, lambda n: n % 20 == 19))
    assert not is_often(one, attempts(one, 0, 40, 1, lambda n: n % 2 == 1, "the same"))


@pytest.mark.parametrize(
    ("fate", "left", "is_failing"),
    [
        ("buried", {"dead": 3}, True),
        ("buried", {}, False),
        ("retried", {"delayed": 3}, True),
        ("retried", {"delayed": None}, True),
        ("retried", {"delayed": 0}, False),
        ("", {"delayed": 0}, True),  # a request leaves nothing behind
    ],
)
def test_a_worker_fails_only_while_its_events_are_left(fate: str, left: dict[str, int], is_failing: bool) -> None:
    failures = FailureReport(9.0, [RecentFailure(event, 5.0, 1, "ValueError", fate) for event in "abc"])
    assert (
        checks.judge_failures(make_observation(0, make_report(failures=failures, in_hand=0), **left)) is not None
    ) is is_failing
