"""A problem describes the present and names its real cause, on the simulated machine."""

import importlib
import time
from unittest.mock import Mock

import pytest

from postroom.base.policy.checks import CheckState, CheckThresholds
from postroom.base.problem import BACKLOGS, Problem
from postroom.base.wire.reserved_names import ALL_QUEUES
from postroom.brokers.interface.dead_letters import SweepAction
from postroom.brokers.rabbitmq import delayed_events
from postroom.operate import pauses
from postroom.operate.events.audit import Actor
from postroom.operate.health.delayed import DelayedCounter
from postroom.operate.health.listing import list_queues_in_broker
from postroom.operate.health.problems import ProblemFinder
from postroom.operate.health.problems.gone_events import MAX_SCANNED
from tests.core.consumer.simulated import SimulatedStage, on_simulated_rabbitmq

pytestmark = pytest.mark.medium

APP = "tests.apps.payroll"
ADA = Actor("ada", "command")
FLOW_QUEUES = ["payroll", "payroll.steps"]


def problems(stage: SimulatedStage, *queues: str) -> list[Problem]:
    finder = ProblemFinder(stage.broker, lambda _: CheckThresholds(dead=1000))
    return finder.find_in_queues(list_queues_in_broker(stage.broker, list(queues)))


def states(stage: SimulatedStage, queue: str) -> list[CheckState]:
    return [problem.state for problem in problems(stage, queue)]


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize("bad", [{10, 50, 90}, {97, 98, 99}], ids=["scattered", "last"])
def test_a_few_bad_jobs_of_a_batch_are_no_outage(simulated: SimulatedStage, bad: set[int], restarts: bool) -> None:
    invoice = importlib.import_module(APP).invoice
    worker = simulated.consumer("--queue", "invoice", app=APP)
    invoice.enqueue_many([(number in bad,) for number in range(100)])
    time.sleep(5)
    assert states(simulated, "invoice") == []
    if restarts:
        simulated.stop(worker)
        simulated.consumer("--queue", "invoice", app=APP)
    simulated.until(lambda: len(simulated.dead("invoice")) == 3)
    assert states(simulated, "invoice") == []
    invoice.enqueue_many([(True,)] * 3)
    time.sleep(3)
    assert states(simulated, "invoice") == [CheckState.FAILING]


@pytest.mark.parametrize("fate", ["retried", "buried"])
def test_an_alarm_ends_with_its_jobs_although_others_wait(simulated: SimulatedStage, fate: str) -> None:
    invoice = importlib.import_module(APP).invoice
    simulated.consumer("--queue", "invoice", app=APP)
    invoice.with_options(delay=3600).enqueue(False)
    invoice.enqueue(True)
    simulated.until(lambda: simulated.dead("invoice"))
    invoice.enqueue(False)
    time.sleep(20)
    ids = [invoice.enqueue(True) for _ in range(3)]
    time.sleep(3 if fate == "retried" else 60)
    assert states(simulated, "invoice") == [CheckState.FAILING]
    for job_id in ids:
        assert states(simulated, "invoice") == [CheckState.FAILING]
        if fate == "retried":
            simulated.broker.cancel("invoice", job_id, running=False)
        else:
            simulated.broker.sweep_dead_by_id("invoice", [job_id], lambda letter: SweepAction.DROP)
    assert len(simulated.dead("invoice")) == 1
    assert states(simulated, "invoice") == []


@on_simulated_rabbitmq
def test_an_alarm_on_rabbitmq_ends_with_its_dead_letters(simulated: SimulatedStage) -> None:
    test_an_alarm_ends_with_its_jobs_although_others_wait(simulated, "buried")


@on_simulated_rabbitmq
def test_an_alarm_on_rabbitmq_ends_with_its_dead_letters_among_many_delayed_jobs(simulated: SimulatedStage) -> None:
    importlib.import_module(APP).transfer.with_options(delay=3600).enqueue_many([(1,)] * (MAX_SCANNED + 1))
    test_an_alarm_ends_with_its_jobs_although_others_wait(simulated, "buried")


@on_simulated_rabbitmq
def test_a_check_on_rabbitmq_reads_the_delayed_jobs_once_and_points_to_the_failed_ones(
    simulated: SimulatedStage, monkeypatch: pytest.MonkeyPatch
) -> None:
    invoice = importlib.import_module(APP).invoice
    simulated.consumer("--queue", "invoice", app=APP)
    invoice.enqueue_many([(True,)] * 3)
    time.sleep(3)
    read = Mock(wraps=delayed_events.delayed)
    monkeypatch.setattr(delayed_events, "delayed", read)
    (problem,) = problems(simulated, "invoice")
    assert (problem.remedy, read.call_count) == ("postroom peek invoice --delayed", 1)

    simulated.until(lambda: len(simulated.dead("invoice")) == 3)
    read.reset_mock()
    (problem,) = problems(simulated, "invoice")
    assert (problem.remedy, read.call_count) == ("postroom dead list invoice", 0)


@pytest.mark.parametrize("has_own_queue", [False, True])
def test_a_paused_flow_counts_its_steps_and_explains_their_backlog(
    simulated: SimulatedStage, has_own_queue: bool
) -> None:
    app = importlib.import_module(APP)
    simulated.consumer("--all", "--processes", "1", "--threads", "2", app=APP)
    app.payroll.enqueue(150, has_own_queue)
    simulated.until(lambda: len(app.started) >= 4)
    pauses.pause(simulated.broker, "payroll", FLOW_QUEUES, ADA, "")
    time.sleep(40.5)
    waiting_count = 150 - len(app.started)
    (problem,) = problems(simulated, *FLOW_QUEUES, "transfer")
    assert (problem.subject, problem.state, problem.count) == ("payroll", CheckState.PAUSED, waiting_count)
    assert problem.what.endswith(f"No reason was given. {waiting_count} jobs are waiting.")
    listing = list_queues_in_broker(simulated.broker, ["transfer"])
    assert DelayedCounter(simulated.broker).count(listing.queues)["transfer"].retrying == 0

    pauses.resume(simulated.broker, "payroll", FLOW_QUEUES, ADA, "")
    time.sleep(40)
    (problem,) = problems(simulated, *FLOW_QUEUES, "transfer")
    assert problem.state in BACKLOGS
    assert "The cause is a pause of" in problem.what
    assert "arriv" not in problem.what


def test_a_resumed_key_is_not_said_to_flood_its_queue(simulated: SimulatedStage) -> None:
    job = importlib.import_module("tests.apps.limited_keys").on_threads
    simulated.consumer("--queue", "on_threads", app="tests.apps.limited_keys")
    job.set_limits(key=7, paused=True)
    job.enqueue_many([(7, 5.0)] * 100)
    time.sleep(30)
    job.set_limits(key=7, paused=False)
    time.sleep(20)
    (problem,) = problems(simulated, "on_threads")
    assert "The cause is its pause, which ended 20 seconds ago." in problem.what
    assert "flooding" not in problem.what


def test_a_pause_explains_only_the_backlog_that_it_has_left(simulated: SimulatedStage) -> None:
    transfer = importlib.import_module(APP).transfer
    simulated.consumer("--queue", "transfer", app=APP)
    pauses.pause(simulated.broker, ALL_QUEUES, [ALL_QUEUES], ADA, "")
    time.sleep(5)
    transfer.enqueue_many([(number,) for number in range(30)])
    time.sleep(595)
    pauses.resume(simulated.broker, ALL_QUEUES, [ALL_QUEUES], ADA, "")
    time.sleep(2)
    assert problems(simulated, "transfer") == []
    time.sleep(8)
    (problem,) = problems(simulated, "transfer")
    assert "The cause is a pause of 10 minutes, which ended 10 seconds ago." in problem.what
    time.sleep(200)
    transfer.enqueue_many([(number,) for number in range(40)])
    time.sleep(20)
    (problem,) = problems(simulated, "transfer")
    assert "pause" not in problem.what
