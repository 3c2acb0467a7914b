"""What a queue's failures have in common."""

import random

import pytest

from postroom.base.policy.culprits import ReleaseMinute, find_common_traits
from postroom.base.policy.failures import FailureReport, FailureTracker, Origin


def report(
    failed: int, consumed: int, host: str = "a", pid: int = 1, release: str = "v1", step: str = ""
) -> FailureReport:
    failures = FailureTracker(Origin(host, pid))
    failures.consumed(1.0, consumed)
    for event in range(failed):
        failures.failed(1.0, str(event), "OSError", step=step)
    return failures.report(2.0, release)


@pytest.mark.parametrize(
    ("other", "common"),
    [
        (report(0, 40, host="b"), {"host": "a"}),
        (report(0, 40, pid=2), {"consumer": "a:1"}),
        (report(0, 40, pid=2, release="v0"), {"release": "v1"}),
        (report(5, 5, host="b"), {}),
        (report(0, 2, host="b"), {}),
    ],
)
def test_a_place_is_named_only_if_attempts_succeed_elsewhere(other: FailureReport, common: dict[str, str]) -> None:
    assert find_common_traits([report(20, 20), other], []) == common


def test_a_step_is_named_only_if_it_has_most_failures() -> None:
    assert find_common_traits([report(9, 0, step="pay"), report(1, 0, step="ship")], []) == {"step": "pay"}
    assert find_common_traits([report(5, 0, step="pay"), report(5, 0, step="ship")], []) == {}


def test_a_release_is_named_only_if_the_failures_began_with_it() -> None:
    failing, healthy = [report(20, 20)], ReleaseMinute("v0", 50)
    assert find_common_traits(failing, [healthy]) == {"release": "v1"}
    assert find_common_traits(failing, [ReleaseMinute("v0", 50, failed=50)]) == {}
    assert find_common_traits(failing, [healthy, ReleaseMinute("v1", 50), ReleaseMinute("v1", 50)]) == {}


def test_a_few_successes_are_no_evidence_against_the_next_release():
    minutes = [ReleaseMinute("older", 500), ReleaseMinute("v0", 3)]
    assert find_common_traits([report(20, 20)], minutes) == {}


@pytest.mark.parametrize(("earlier_rate", "common"), [(0.5, {}), (0.0, {"release": "v1"})])
def test_the_blame_follows_the_failure_rate_of_the_previous_release(earlier_rate, common):
    generator = random.Random(1)
    reports = [report(20, 20)]
    for _ in range(200):
        minutes = []
        for _ in range(generator.randint(20, 40)):
            failures = [generator.random() < earlier_rate for _ in range(generator.randint(1, 3))]
            minutes.append(ReleaseMinute("v0", failures.count(False), failures.count(True)))
        assert find_common_traits(reports, minutes) == common


@pytest.mark.parametrize("host", ["a", "b"])
def test_a_consumer_is_not_blamed_because_its_predecessor_succeeded(host: str) -> None:
    predecessor = FailureTracker(Origin(host, 2))
    predecessor.consumed(0.0, 100)
    assert find_common_traits([report(20, 20), predecessor.report(60.0, "v1")], []) == {}
