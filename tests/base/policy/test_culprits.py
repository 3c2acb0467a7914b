"""What a queue's failures have in common."""

import pytest

from postroom.base.policy.backlog import Minute
from postroom.base.policy.culprits import find_common_traits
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
    failing, healthy = [report(20, 20)], Minute(0, 50, release="v0")
    assert find_common_traits(failing, [healthy]) == {"release": "v1"}
    assert find_common_traits(failing, [Minute(0, 50, release="v0", failed=50)]) == {}
    assert find_common_traits(failing, [healthy, Minute(60, 50, release="v1"), Minute(120, 50, release="v1")]) == {}


@pytest.mark.parametrize("host", ["a", "b"])
def test_a_consumer_is_not_blamed_because_its_predecessor_succeeded(host: str) -> None:
    predecessor = FailureTracker(Origin(host, 2))
    predecessor.consumed(0.0, 100)
    assert find_common_traits([report(20, 20), predecessor.report(60.0, "v1")], []) == {}
