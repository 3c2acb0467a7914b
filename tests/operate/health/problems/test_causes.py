"""One cause is one problem, however many queues it affects."""

from contextlib import closing

import pytest
from msgspec import structs

from postroom import assign_queue
from postroom.base.policy.checks import CheckState, CheckThresholds, Level
from postroom.base.problem import Problem
from postroom.base.state_table import CHECKS_TO_CONFIRM
from postroom.brokers.connect import connect
from postroom.brokers.interface.inspection import Figures
from postroom.operate.health.alert_incidents import (
    CHECKS_TO_RESOLVE,
    AlertReason,
    update_incidents,
)
from postroom.operate.health.listing import ListedQueue, QueueListing
from postroom.operate.health.metrics import MetricsReader
from postroom.operate.health.problems import MANY_QUEUES, ProblemFinder, combine_by_cause
from postroom.operate.health.prometheus import prometheus_text
from postroom.operate.health.queue_checks import check_queues
from testbed.waiting import TIMEOUT
from tests.base.policy.sample_reports import make_report

pytestmark = pytest.mark.usefixtures("own_registry")

NAMES = [f"job{number:02}" for number in range(30)]


@pytest.fixture
def broker(tmp_path, monkeypatch):
    monkeypatch.setattr("postroom.operate.health.listing.REPORT_TIMEOUT", 0.01)
    with closing(connect(f"sqlite:///{tmp_path}/postroom.db")) as connected:
        yield connected


def assign(broker):
    for name in NAMES:
        assign_queue(name)(lambda _: None)
        broker.declare(name)


def make_problems(state, queues, error=""):
    return [Problem(Level.CRITICAL, state, queue, "it is bad", queue=queue, error=error) for queue in queues]


@pytest.mark.parametrize("check", ["problems", "consumers", "worker"])
def test_an_absent_worker_is_one_line(broker, check):
    assign(broker)
    (problem,) = [
        line for line in check_queues(broker, check, [], lambda _: CheckThresholds()).statuses if line.level
    ]
    assert (problem.level, problem.state, problem.remedy) == (Level.CRITICAL, "no-consumers", "postroom worker")
    assert (
        problem.what == "No worker is running for 30 queues (job00, job01, job02 and 27 more). No jobs are waiting."
    )
    (own,) = check_queues(broker, check, ["job07"], lambda _: CheckThresholds()).statuses
    assert (own.subject, own.what) == ("job07", "No worker is running for this queue. No jobs are waiting.")


@pytest.mark.parametrize(
    ("state", "report"),
    [("no-answer", None), ("not-consuming", {"problem": "it cannot import"}), ("stopping", {"stopping": True})],
)
def test_a_worker_in_trouble_is_one_problem(broker, state, report):
    figures = Figures(0, 0, 0, 0, 1, None, paused=False)
    queues = [
        ListedQueue(name, figures, reports=[make_report(queue=name, **report)] if report else [], asked=True)
        for name in NAMES
    ]
    (problem,) = [
        problem for problem in ProblemFinder(broker).find(QueueListing(queues, 0)) if problem.state != "disk-full"
    ]
    assert (problem.state, problem.queues) == (state, tuple(NAMES))


def test_different_causes_stay_apart():
    outage = make_problems(CheckState.FAILING, NAMES[:MANY_QUEUES], "OperationalError: no database")
    bug = make_problems(CheckState.FAILING, NAMES[-2:], "KeyError: …")
    dead = make_problems(CheckState.DEAD_LETTERS, NAMES)
    broken = make_problems(CheckState.NOT_CONSUMING, NAMES[10:14])
    broken[2:] = [structs.replace(problem, what="it is different") for problem in broken[2:]]
    problems = combine_by_cause([*outage, *bug, *dead, *broken])
    assert [problem for problem in [*bug, *dead] if problem not in problems] == []
    assert sorted(len(problem.queues) for problem in problems if problem.queues) == [2, 2, MANY_QUEUES]
    assert len({problem.key for problem in problems}) == len(problems)


def test_alerts_follow_a_cause_as_it_spreads():
    incidents = {}

    def check(queues, times):
        nonlocal incidents
        reasons = []
        for _ in range(times):
            comparison = update_incidents(
                incidents, combine_by_cause(make_problems(CheckState.NO_CONSUMERS, queues)), 0.0
            )
            incidents = comparison.incidents_after_delivery()
            reasons += [alert.reason for alert in comparison.alerts] + list(comparison.resolved)
        return reasons

    assert check(NAMES[:1], CHECKS_TO_CONFIRM) == [AlertReason.NEW]
    assert check(NAMES[:5], CHECKS_TO_RESOLVE + 1) == [AlertReason.NEW], "the first queue is not resolved"
    assert check(NAMES, CHECKS_TO_CONFIRM - 1) + check(NAMES[:5], 1) == [], "a restart is no incident"
    assert check(NAMES, CHECKS_TO_CONFIRM + 2) == [AlertReason.MORE_QUEUES]
    assert sorted(check([], CHECKS_TO_RESOLVE)) == ["job00 no-consumers", "several queues no-consumers"]


def test_jobs_that_never_ran_add_no_histogram_and_no_problem(broker):
    assign(broker)
    with closing(MetricsReader(broker, only_today=True)) as history:
        assert history.wait(TIMEOUT)
        text = prometheus_text(broker, history, ProblemFinder(broker))
    assert 'postroom_attempts_total{queue="job29",outcome="buried"} 0' in text
    assert "_bucket" not in text
    assert text.count('state="no-consumers"') == 1
