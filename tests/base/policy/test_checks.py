"""Tests how health checks judge a queue's backlog and the state of its consumers."""

from typing import Any

import pytest

from postroom.base.policy import checks
from postroom.base.policy.checks import CheckState, CheckThresholds, Level, QueueObservation
from postroom.base.policy.failures import FailureReport, RecentFailure
from postroom.base.policy.report import KeyBacklog, KeyShare, LimitReport
from tests.base.policy.sample_reports import NEW_CONSUMER, make_observation, make_report, make_running

STOPPING = (make_report(stopping=True),)
LONG_AGO = {"emptied": 301.0}
FAILING = {"failures": FailureReport(9.0, [RecentFailure(event, 5.0, 1, "ValueError") for event in "abc"])}


@pytest.mark.parametrize(
    ("figures", "level", "state"),
    [
        pytest.param(make_observation(0, make_report()), Level.OK, CheckState.FINE, id="empty"),
        pytest.param(
            make_observation(0), Level.OK, CheckState.FINE, id="empty and nobody there: the other check tells"
        ),
        pytest.param(make_observation(1200, make_report()), Level.OK, CheckState.FINE, id="a burst, just bearable"),
        pytest.param(make_observation(1210, make_report()), Level.WARNING, CheckState.BACKLOG_BURST, id="a burst"),
        pytest.param(
            make_observation(2410, make_report()), Level.CRITICAL, CheckState.BACKLOG_BURST, id="a large burst"
        ),
        pytest.param(
            make_observation(290, make_report(**LONG_AGO)), Level.OK, CheckState.FINE, id="steady, bearable"
        ),
        pytest.param(
            make_observation(310, make_report(**LONG_AGO)), Level.WARNING, CheckState.BACKLOG_STEADY, id="steady"
        ),
        pytest.param(
            make_observation(610, make_report(**LONG_AGO)),
            Level.CRITICAL,
            CheckState.BACKLOG_STEADY,
            id="steady, and too long",
        ),
        pytest.param(
            make_observation(310, make_report(emptied=None)),
            Level.WARNING,
            CheckState.BACKLOG_STEADY,
            id="never empty",
        ),
        pytest.param(
            make_observation(310, make_report(emptied=None, up=60.0)),
            Level.OK,
            CheckState.FINE,
            id="not empty since its start",
        ),
        pytest.param(
            make_observation(310, make_report(**LONG_AGO), make_report()),
            Level.OK,
            CheckState.FINE,
            id="one of two saw it empty",
        ),
        pytest.param(
            make_observation(610, make_report(slots=4, **LONG_AGO)), Level.OK, CheckState.FINE, id="four side by side"
        ),
        pytest.param(
            make_observation(0, make_report(in_hand=611, **LONG_AGO)),
            Level.CRITICAL,
            CheckState.BACKLOG_STEADY,
            id="all in hand",
        ),
        pytest.param(
            make_observation(0, make_report(in_hand=1, quiet=900.0)),
            Level.OK,
            CheckState.FINE,
            id="a long job, nothing behind",
        ),
        pytest.param(
            make_observation(1, make_report(quiet=181.0, **LONG_AGO)), Level.CRITICAL, CheckState.STUCK, id="stuck"
        ),
        pytest.param(
            make_observation(1, make_report(quiet=179.0, **LONG_AGO)), Level.OK, CheckState.FINE, id="not yet stuck"
        ),
        pytest.param(
            make_observation(1, make_report(quiet=3500.0, emptied=3.0)),
            Level.OK,
            CheckState.FINE,
            id="idle until now",
        ),
        pytest.param(
            make_observation(1, make_report(quiet=181.0, **LONG_AGO), make_report(quiet=2.0, **LONG_AGO)),
            Level.OK,
            CheckState.FINE,
            id="one moves",
        ),
        pytest.param(
            make_observation(1, make_report(quiet=400.0, mean=200.0, **LONG_AGO)),
            Level.CRITICAL,
            CheckState.BACKLOG_STEADY,
            id="events of minutes: slow, not stuck",
        ),
        pytest.param(
            make_observation(9, make_report(up=181.0, mean=None, quiet=None, emptied=None)),
            Level.CRITICAL,
            CheckState.STUCK,
            id="never moved",
        ),
        pytest.param(
            make_observation(0, make_report(**FAILING)), Level.CRITICAL, CheckState.FAILING, id="every event fails"
        ),
        pytest.param(
            make_observation(100_000, make_report(**NEW_CONSUMER)), Level.OK, CheckState.STARTING, id="just started"
        ),
        pytest.param(
            make_observation(1210, make_report(**NEW_CONSUMER), make_report()),
            Level.OK,
            CheckState.FINE,
            id="one just started, to help",
        ),
        pytest.param(make_observation(1, consumers=1), Level.UNKNOWN, CheckState.NO_ANSWER, id="no answer"),
        pytest.param(
            make_observation(1, make_report(), consumers=2), Level.UNKNOWN, CheckState.NO_ANSWER, id="half an answer"
        ),
        pytest.param(
            make_observation(1, make_report(**NEW_CONSUMER), consumers=2),
            Level.UNKNOWN,
            CheckState.NO_ANSWER,
            id="only the new one answers",
        ),
        pytest.param(
            make_observation(9999, make_report(), consumers=2),
            Level.CRITICAL,
            CheckState.BACKLOG_BURST,
            id="half an answer, bad enough",
        ),
        pytest.param(make_observation(1), Level.CRITICAL, CheckState.NO_CONSUMERS, id="nobody there"),
        pytest.param(make_observation(1, paused=True), Level.WARNING, CheckState.PAUSED, id="paused"),
        pytest.param(make_observation(0, paused=True), Level.OK, CheckState.PAUSED, id="paused, and nothing waits"),
    ],
)
def test_a_backlog_gets_the_level_and_state_of_its_metrics(
    figures: QueueObservation, level: Level, state: CheckState
) -> None:
    judgement = checks.judge_backlog(figures, CheckThresholds())
    assert (judgement.level, judgement.state) == (level, state)


@pytest.mark.parametrize(
    ("figures", "level", "state"),
    [
        pytest.param(
            make_observation(0, make_report(quiet=9000.0, emptied=0.5)),
            Level.OK,
            CheckState.FINE,
            id="idle, nothing waits",
        ),
        pytest.param(make_observation(500, make_report()), Level.OK, CheckState.FINE, id="at work"),
        pytest.param(
            make_observation(5, make_report(problem="deaf")), Level.CRITICAL, CheckState.NOT_CONSUMING, id="deaf"
        ),
        pytest.param(
            make_observation(0, consumers=1),
            Level.CRITICAL,
            CheckState.NO_ANSWER,
            id="connected, and does not answer",
        ),
        pytest.param(make_observation(0), Level.CRITICAL, CheckState.NO_CONSUMERS, id="nobody there"),
        pytest.param(
            make_observation(1, make_report(quiet=181.0, **LONG_AGO)), Level.CRITICAL, CheckState.STUCK, id="stuck"
        ),
        pytest.param(
            make_observation(0, make_report(**FAILING)), Level.CRITICAL, CheckState.FAILING, id="every event fails"
        ),
        pytest.param(
            make_observation(
                0, make_report(failures=FailureReport(None, [RecentFailure("a", 5.0, 3, "ValueError")]))
            ),
            Level.WARNING,
            CheckState.FAILING,
            id="its first event fails again and again",
        ),
        pytest.param(
            make_observation(5, make_report(quiet=999.0), paused=True), Level.WARNING, CheckState.PAUSED, id="paused"
        ),
        pytest.param(
            make_observation(0, make_report(), consumers=0),
            Level.OK,
            CheckState.STARTING,
            id="its executor is starting",
        ),
        pytest.param(
            make_observation(5, stopping=STOPPING, consumers=0),
            Level.WARNING,
            CheckState.STOPPING,
            id="the only one stops",
        ),
        pytest.param(
            make_observation(5, stopping=STOPPING, consumers=1),
            Level.WARNING,
            CheckState.STOPPING,
            id="and is still counted",
        ),
        pytest.param(
            make_observation(5, make_report(), stopping=STOPPING, consumers=1),
            Level.OK,
            CheckState.FINE,
            id="one of two stops",
        ),
        pytest.param(
            make_observation(0, stopping=STOPPING, consumers=2),
            Level.CRITICAL,
            CheckState.NO_ANSWER,
            id="and one is silent",
        ),
        pytest.param(
            make_observation(0, make_report(running=[make_running(149, 300)])),
            Level.OK,
            CheckState.FINE,
            id="not yet half of its limit",
        ),
        pytest.param(
            make_observation(0, make_report(running=[make_running(151, 300)])),
            Level.WARNING,
            CheckState.LONG_RUNNING,
            id="half of its limit",
        ),
        pytest.param(
            make_observation(0, make_report(running=[make_running(3599, None)])),
            Level.OK,
            CheckState.FINE,
            id="no limit: an hour",
        ),
        pytest.param(
            make_observation(0, make_report(running=[make_running(3601, None)])),
            Level.WARNING,
            CheckState.LONG_RUNNING,
            id="over an hour",
        ),
        pytest.param(
            make_observation(0, make_report(running=[make_running(3601, None)], mean=1800.0)),
            Level.OK,
            CheckState.FINE,
            id="all of them take long",
        ),
    ],
)
def test_consumers_are_judged_by_their_answers_and_progress(
    figures: QueueObservation, level: Level, state: CheckState
) -> None:
    judgement = checks.judge_consumers(figures, CheckThresholds())
    assert (judgement.level, judgement.state) == (level, state)


@pytest.mark.parametrize(
    ("figures", "level", "state"),
    [
        (make_observation(0, consumers=0), Level.CRITICAL, CheckState.NO_CONSUMERS),
        (
            make_observation(0, make_report(problem="its server is away"), consumers=0),
            Level.CRITICAL,
            CheckState.NOT_CONSUMING,
        ),
        (make_observation(0, consumers=1, paused=True), Level.WARNING, CheckState.PAUSED),
        (make_observation(0, consumers=0, paused=True), Level.WARNING, CheckState.PAUSED),
    ],
)
def test_a_problem_with_consumers_is_reported_once(
    figures: QueueObservation, level: Level, state: CheckState
) -> None:
    (judgement,) = checks.judge(figures, CheckThresholds())
    assert (judgement.level, judgement.state) == (level, state)


def test_dead_letters_are_a_problem_only_above_the_threshold() -> None:
    def has_problem(dead, bounds):
        return CheckState.DEAD_LETTERS in [
            judgement.state for judgement in checks.judge(make_observation(dead=dead), bounds)
        ]

    assert has_problem(1, CheckThresholds())
    assert not has_problem(1, CheckThresholds(dead=1))
    assert has_problem(2, CheckThresholds(dead=1))


def test_an_unknown_status_is_worse_than_a_warning() -> None:
    assert max(Level.UNKNOWN, Level.WARNING, key=checks.SEVERITY.index) is Level.UNKNOWN
    assert max(Level.UNKNOWN, Level.CRITICAL, key=checks.SEVERITY.index) is Level.CRITICAL
    assert max(Level.OK, Level.UNKNOWN, key=checks.SEVERITY.index) is Level.UNKNOWN


@pytest.mark.parametrize(
    ("age", "relays", "level", "state"),
    [
        pytest.param(None, 1, Level.OK, CheckState.FINE, id="nothing waits"),
        pytest.param(29.0, 1, Level.OK, CheckState.FINE, id="not for long"),
        pytest.param(31.0, 2, Level.WARNING, CheckState.OUTBOX_LATE, id="long"),
        pytest.param(121.0, 2, Level.CRITICAL, CheckState.OUTBOX_LATE, id="too long"),
        pytest.param(None, 0, Level.WARNING, CheckState.NO_RELAY, id="nothing waits, for nobody"),
        pytest.param(29.0, 0, Level.WARNING, CheckState.NO_RELAY, id="not for long, for nobody"),
        pytest.param(31.0, 0, Level.CRITICAL, CheckState.NO_RELAY, id="long, for nobody"),
    ],
)
def test_an_outbox_is_judged_by_its_relays_and_its_oldest_event(
    age: float | None, relays: int, level: Level, state: CheckState
) -> None:
    judged = checks.judge_outbox(age, relays, (30.0, 120.0))
    assert (judged.level, judged.state, judged.seconds) == (level, state, age)


def test_an_outbox_is_unrelayed_after_a_minute_without_a_relay() -> None:
    assert checks.is_unrelayed(61.0, 0)
    assert not checks.is_unrelayed(61.0, 1)
    assert not checks.is_unrelayed(59.0, 0)
    assert not checks.is_unrelayed(None, 0)


@pytest.mark.parametrize("consumers", [0, 1])
def test_a_restart_does_not_make_an_old_backlog_fine(consumers: int) -> None:
    new = make_report(up=1.0, mean=None, quiet=None, emptied=None)
    verdict = checks.judge_backlog(
        QueueObservation(40, consumers, 0, paused=False, reports=[new], oldest=600.0), CheckThresholds()
    )
    assert (verdict.level, verdict.state) == (Level.WARNING, CheckState.STARTING)


IDLE: dict[str, Any] = {"in_hand": 0, "emptied": 0.5}


@pytest.mark.parametrize(
    ("figures", "expected"),
    [
        pytest.param(make_observation(5, make_report(**IDLE)), True, id="of unknown age"),
        pytest.param(make_observation(5, make_report(**IDLE), oldest=181.0), True, id="old"),
        pytest.param(make_observation(5, make_report(emptied=0.5, slots=8)), True, id="others overtake them"),
        pytest.param(make_observation(5, make_report(**IDLE), oldest=1.0), False, id="new"),
        pytest.param(make_observation(5, make_report(**IDLE), paused=True), False, id="paused"),
        pytest.param(make_observation(5, make_report(emptied=0.5)), False, id="busy"),
        pytest.param(
            make_observation(5, make_report(**IDLE), make_report()), False, id="another worker has their key"
        ),
        pytest.param(
            make_observation(5, make_report(**IDLE), stopping=STOPPING), False, id="a stopping worker has their key"
        ),
        pytest.param(make_observation(5, make_report(**IDLE, held_for=9.0)), False, id="held"),
        pytest.param(
            make_observation(5, make_report(**IDLE, keys=KeyBacklog(5, paused=5))), False, id="their key is paused"
        ),
        pytest.param(
            make_observation(5, make_report(**IDLE, busiest=KeyShare("a", 1, 1))), False, id="behind their key"
        ),
        pytest.param(
            make_observation(5, make_report(**IDLE, limited=LimitReport(0, 60.0, 1, None))), False, id="limited"
        ),
    ],
)
def test_events_are_overlooked_only_if_nothing_explains_their_wait(figures: QueueObservation, expected: bool) -> None:
    assert checks.is_overlooked(figures, CheckThresholds()) is expected
