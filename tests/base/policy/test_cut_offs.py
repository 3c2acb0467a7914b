import pytest

from postroom.base.policy.cut_offs import CutOff, find_repeated_cut_offs
from postroom.base.policy.report import RunningEventReport
from tests.base.policy.sample_reports import make_report


def cut(*events: tuple[str, float]) -> list[CutOff]:
    return [CutOff("q", event, "export", at, 40.0, 8.0, 300.0) for event, at in events]


@pytest.mark.parametrize(
    ("recorded", "times"),
    [
        (cut(("a", 990)), 0),
        (cut(("a", 900), ("a", 990)), 2),
        (cut(("a", 980), ("b", 985), ("c", 990)), 0),  # one deploy of three consumers
        (cut(("a", 100), ("b", 500), ("c", 990)), 3),
    ],
)
def test_only_repeated_cut_offs_are_reported(recorded: list[CutOff], times: int) -> None:
    assert len(find_repeated_cut_offs(recorded, [make_report(grace=8.0)], 1000)) == times


def test_the_problem_ends_with_the_event_or_with_a_longer_grace() -> None:
    recorded, running = cut(("a", 900), ("a", 990)), [RunningEventReport("a", 500, None, 1)]
    assert find_repeated_cut_offs(recorded, [make_report(grace=8.0, running=running)], 1500)
    assert not find_repeated_cut_offs(recorded, [make_report(grace=8.0)], 1500)
    assert not find_repeated_cut_offs(recorded, [make_report(grace=300.0, running=running)], 1000)
