import re

import pytest

from postroom.base.policy.checks import CheckState, CheckThresholds, Judgement, Level, QueueObservation, judge_backlog
from postroom.base.policy.error_groups import without_details
from postroom.base.policy.failures import FailureReport, RecentFailure
from postroom.base.policy.report import ConsumerReport, RunningEventReport
from postroom.base.state_table import STATES
from postroom.operate.health.check_texts import describe_state
from tests.base.policy.sample_reports import make_report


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


@pytest.mark.parametrize("state", CheckState)
def test_a_state_is_described_in_short_sentences(state: CheckState) -> None:
    failures = FailureReport(9.0, [RecentFailure(event, 5.0, 1, "ValueError") for event in "abc"])
    running = [RunningEventReport(event="01M", seconds=4000.0, limit=7200.0, executor=1)]
    reports = [
        make_report(failures=failures, running=running, problem="it does not start", project=[project])
        for project in ("shop", "blog")
    ]
    observation = QueueObservation(141, 2, 3, paused=False, reports=reports)
    description, _ = describe_state("q", observation, Judgement(Level.CRITICAL, state, 847.0), CheckThresholds())
    for text in (description, STATES[state].summary):
        assert re.fullmatch(r"[A-Z\d][^;]*\.", text)
        assert not re.search(r"\d s\b|[\d,]{3} seconds", text)
        assert max(len(sentence.split()) for sentence in text.split(". ")) <= 25


@pytest.mark.parametrize(
    ("reason", "shown"),
    [
        ("the mail server refused it: 550 5.1.1 ada@example.com is unknown", "the mail server refused it: 550 5.1.1"),
        ("the mail is malformed: ada@", "the mail is malformed"),
        ("ValueError: Ada", "ValueError"),
        ("Ada: no such customer", "the handler buried it"),
    ],
)
def test_the_reason_of_a_burial_is_shown_as_far_as_it_quotes_no_payload(reason: str, shown: str) -> None:
    assert without_details(f"the handler buried it: {reason}") == shown
