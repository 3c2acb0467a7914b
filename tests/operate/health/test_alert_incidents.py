"""An incident is resolved only by checks that could have found it."""

from contextlib import closing
from pathlib import Path

import msgspec
import pytest

from postroom.base.policy.checks import CheckState, Level
from postroom.base.policy.error_groups import signature
from postroom.base.problem import Problem, with_errors
from postroom.brokers.connect import connect
from postroom.operate.health.alert_incidents import CHECKS_PER_HOUR, Incident, update_incidents
from postroom.operate.health.problems import ProblemFinder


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


@pytest.mark.usefixtures("own_registry")
def test_incidents_that_release_0_9_has_reported_are_not_sent_again(tmp_path: Path) -> None:
    stored = """{
        "q no-consumers": {"subject": "q", "state": "no-consumers", "path": "queue/q/", "since": 1.0, "seen": 3,
            "told": true, "critical": true},
        "q dead-letters": {"subject": "q", "state": "dead-letters", "path": "dead/?queue=q", "since": 1.0, "seen": 3,
            "told": true, "count": 1, "latest": 1,
            "errors": ["the handler buried it: the mail server refused it: … … <…>"]}
    }"""
    incidents = msgspec.json.decode(stored, type=dict[str, Incident])
    dead = Problem(Level.WARNING, CheckState.DEAD_LETTERS, "q", "The queue has 1 dead letter.", queue="q", count=1)
    dead = with_errors(dead, {signature("the handler buried it: the mail server refused it: 550 5.1.1 <a@b.c>"): 1})
    with closing(connect(f"sqlite:///{tmp_path}/postroom.db")) as broker:
        broker.declare("q")
        problems = ProblemFinder(broker, named_queues=["q"]).find_by_queue()
    # Other test modules declare queues when they are collected.
    (unserved,) = [problem for problem in problems if problem.queue == "q"]
    changes = update_incidents(incidents, [dead, unserved], 60.0)
    assert (changes.alerts, changes.incidents.keys()) == ([], incidents.keys())
    assert dead.sentence() == "The queue has 1 dead letter. Error: the mail server refused it: 550 5.1.1 <…>"
