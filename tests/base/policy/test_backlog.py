from typing import Any

import pytest

from postroom.base.policy.backlog import BacklogCauses, Minute, find_backlog_causes, find_severe_slowdown
from postroom.base.policy.report import KeyShare
from tests.base.policy.sample_reports import make_report

NOW = 60_000.0


def minutes(*phases: tuple[int, int, float, int, str]) -> list[Minute]:
    """Each phase has its minutes, the events in each, their run time, the consumers and the release."""
    each = [phase[1:] for phase in phases for _ in range(phase[0])]
    return [
        Minute(NOW - 60 * (len(each) - place), events, events * mean, {("a", pid) for pid in range(pids)}, release)
        for place, (events, mean, pids, release) in enumerate(each)
    ]


HEALTHY = (3, 300, 0.1, 1, "v1")


def explained(ready: int, past: list[Minute], *keys: KeyShare, **report: Any) -> BacklogCauses:
    return find_backlog_causes(
        ready, None, [make_report(**{"emptied": 120.0, "release": "v1", **report})], keys, past, NOW
    )


def named(causes: BacklogCauses) -> set[str]:
    return {name for name in ("flood", "slowdown", "usual_consumers", "usual_rate") if getattr(causes, name)}


def test_a_backlog_is_blamed_on_more_arrivals() -> None:
    causes = explained(2400, minutes(HEALTHY, (2, 600, 0.1, 1, "v1")))
    assert named(causes) == {"usual_rate"}
    assert (causes.arriving, causes.usual_rate) == (30, 5)


@pytest.mark.parametrize(
    ("since_then", "release", "blamed"),
    [
        ([(2, 60, 1.0, 1, "v1")], "v1", ""),
        ([(2, 60, 1.0, 1, "v2")], "v2", "v2"),
        ([(1, 250, 0.2, 2, "v2"), (1, 60, 1.0, 1, "v2")], "v2", "v2"),  # both ran in the minute of the deploy
        ([], "v2", "v2"),
        ([(5, 300, 0.1, 1, "v2"), (2, 60, 1.0, 1, "v2")], "v2", ""),
    ],
)
def test_a_backlog_is_blamed_on_slower_events_and_their_release(
    since_then: list[Any], release: str, blamed: str
) -> None:
    causes = explained(480, minutes(HEALTHY, *since_then), mean=1.0, rate=1.0, release=release)
    assert named(causes) == {"slowdown"}
    assert causes.slowdown is not None
    assert (causes.slowdown.usual, causes.slowdown.release) == (pytest.approx(0.1), blamed)


def test_arrivals_are_not_blamed_when_hardly_any_event_finishes() -> None:
    assert named(explained(2400, minutes((5, 1, 0.1, 1, "v1")), mean=300.0, rate=0.003)) == set()


def test_a_backlog_is_blamed_on_lost_consumers() -> None:
    causes = explained(2400, minutes((3, 1800, 0.1, 4, "v1"), (2, 600, 0.1, 1, "v1")))
    assert (named(causes), causes.usual_consumers) == ({"usual_consumers"}, 4)


def test_a_deploy_does_not_make_more_consumers_usual() -> None:
    assert named(explained(2400, minutes(HEALTHY, (1, 300, 0.1, 2, "v1"), (2, 600, 0.1, 1, "v1")))) == {"usual_rate"}


@pytest.mark.parametrize(("events", "total", "floods"), [(180, 200, True), (100, 200, False), (3, 3, False)])
def test_a_backlog_is_blamed_on_a_key_that_has_most_events(events: int, total: int, floods: bool) -> None:
    assert named(explained(2400, [], KeyShare("acme", events, total))) == ({"flood"} if floods else set())


@pytest.mark.parametrize(
    ("phases", "is_problem"),
    [
        ([HEALTHY, (1, 20, 2.0, 1, "v1")], True),
        ([HEALTHY, (200, 20, 2.0, 1, "v1")], True),  # it does not become usual by lasting
        ([HEALTHY, (1, 100, 0.5, 1, "v1")], False),
        ([HEALTHY, (1, 9, 5.0, 1, "v1")], False),
        ([(3, 300, 0.001, 1, "v1"), (1, 20, 0.2, 1, "v2")], False),  # the first events after a start
        ([(1, 99, 0.1, 1, "v1"), (1, 20, 2.0, 1, "v1")], False),
        ([(1, 20, 2.0, 1, "v1"), HEALTHY, (1, 20, 2.0, 1, "v1")], False),  # a slow job that runs every hour
        ([HEALTHY, (1, 20, 2.0, 1, "v1"), (1, 300, 0.1, 1, "v1")], False),
    ],
)
def test_a_severe_slowdown_is_a_problem_only_while_it_lasts(phases: list[Any], is_problem: bool) -> None:
    assert (find_severe_slowdown(minutes(*phases), None, NOW) is not None) is is_problem
    assert find_severe_slowdown(minutes(*phases), None, NOW + 600) is None
    assert find_severe_slowdown(minutes(*phases), 0.1, NOW) is None
