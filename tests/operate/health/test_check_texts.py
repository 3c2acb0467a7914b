import pytest

from postroom.base.policy.checks import CheckThresholds, QueueObservation, judge_backlog
from postroom.base.policy.failures import FailureReport, RecentFailure
from postroom.base.policy.report import ConsumerReport
from postroom.operate.health.check_texts import describe_state


@pytest.mark.parametrize(
    ("delayed", "dead", "command"),
    [(0, 3, "postroom dead list q"), (1, 3, "postroom peek q --delayed"), (None, 3, "postroom peek q --delayed")],
)
def test_a_failing_queue_names_the_command_that_shows_its_errors(
    delayed: int | None, dead: int, command: str
) -> None:
    failures = FailureReport(9.0, [RecentFailure(event, 5.0, 1, "ValueError") for event in "abc"])
    report = ConsumerReport("c", "q", 60.0, 1, None, 0.0, 0, 0, None, None, failures=failures)
    observation = QueueObservation(0, 1, dead, paused=False, reports=[report], delayed=delayed)
    assert (
        describe_state("q", observation, judge_backlog(observation, CheckThresholds()), CheckThresholds())[1]
        == command
    )
