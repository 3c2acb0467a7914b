"""An incident is resolved only by checks that could have found it."""

import pytest

from postroom.base.policy.checks import CheckState, Level
from postroom.base.problem import Problem
from postroom.operate.health.alert_incidents import CHECKS_PER_HOUR, Incident, update_incidents


@pytest.mark.parametrize(
    ("incident", "state", "subject", "is_resolved"),
    [
        ("failing", "cannot-check", "metrics", False),
        ("failing", "cannot-check", "flows", True),
        ("failing", "no-answer", "all consumers", False),
        ("failing", "no-figures", "another", True),
        ("stuck", "starting", "q", False),
        ("stuck", "long-running", "q", False),
        ("often-failing", "failing", "q", False),
        ("outbox-late", "no-database", "outbox of default", False),
    ],
)
def test_an_incident_is_resolved_unless_another_problem_hides_it(
    incident: str, state: str, subject: str, is_resolved: bool
) -> None:
    incidents = {"key": Incident("q", incident, "", 0.0, checks_absent=CHECKS_PER_HOUR, is_reported=True)}
    changes = update_incidents(incidents, [Problem(Level.UNKNOWN, CheckState(state), subject, "")], 0.0)
    assert bool(changes.resolved) is is_resolved


@pytest.mark.parametrize(("quiet", "is_resolved"), [(1.0, False), (60.0, True)])
def test_an_outage_is_not_over_while_many_attempts_still_fail(quiet: float, is_resolved: bool) -> None:
    incidents = {"q failing": Incident("q", "failing", "", 0.0, checks_absent=CHECKS_PER_HOUR, is_reported=True)}
    changes = update_incidents(
        incidents, [Problem(Level.WARNING, CheckState.OFTEN_FAILING, "q", "", quiet=quiet)], 0.0
    )
    assert bool(changes.resolved) is is_resolved


def test_a_queue_that_alternates_between_failing_and_often_failing_alerts() -> None:
    first = update_incidents({}, [Problem(Level.CRITICAL, CheckState.FAILING, "q", "")], 0.0)
    second = update_incidents(first.incidents, [Problem(Level.WARNING, CheckState.OFTEN_FAILING, "q", "")], 30.0)
    assert (len(first.alerts), len(second.alerts)) == (0, 1)
