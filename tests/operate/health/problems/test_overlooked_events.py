"""Jobs that wait where no worker looks are a problem."""

import importlib
import time

import pytest
from msgspec import structs

from postroom.base.policy.checks import CheckState
from postroom.core.runtime.runtime import current
from postroom.operate.health.problems import ProblemFinder
from tests.core.consumer.simulated import SimulatedStage

APP = "tests.apps.brittle_ones"


def test_the_brokers_count_outweighs_the_workers_word(
    simulated: SimulatedStage, monkeypatch: pytest.MonkeyPatch
) -> None:
    importlib.import_module(APP)
    simulated.consumer("--all", app=APP)
    time.sleep(5)
    all_figures = simulated.broker.all_figures

    def with_stranded_jobs(queues, age=0.0):
        """Counts like RabbitMQ, when jobs are in a shard to which nobody has subscribed."""
        figures = all_figures(queues, age)
        if "sms" in figures and time.monotonic() < stranded_until:
            figures["sms"] = structs.replace(figures["sms"], ready=5, oldest=None)
        return figures

    monkeypatch.setattr(simulated.broker, "all_figures", with_stranded_jobs)
    finder = ProblemFinder(simulated.broker)
    stranded_until = time.monotonic() + 2
    assert not finder.find()
    stranded_until = time.monotonic() + 60
    assert [(problem.queue, problem.state, problem.count) for problem in finder.find()] == [
        ("sms", CheckState.STUCK, 5)
    ]
    stranded_until = 0.0
    assert not finder.find()


def test_a_removed_job_is_found_although_the_broker_lists_no_queues(
    simulated: SimulatedStage, monkeypatch: pytest.MonkeyPatch
) -> None:
    importlib.import_module(APP)
    simulated.publish("sms", {"n": 1})
    worker = simulated.consumer("--all", app=APP)
    simulated.until(lambda: 1 in simulated.ns())
    simulated.stop(worker)
    simulated.publish("sms", {"n": 2})
    time.sleep(11)
    del current().registry.assignments["sms"], current().registry.queues["sms"]
    monkeypatch.setattr(simulated.broker, "lists_queues", False)
    monkeypatch.setattr(simulated.broker, "queues", list)
    (problem,) = [problem for problem in ProblemFinder(simulated.broker).find() if problem.queue == "sms"]
    assert "1 job is waiting. This application has no function for the queue" in problem.what
