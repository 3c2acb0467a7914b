"""A worker that stays on old code is a problem until a reload succeeds."""

import importlib
import signal
import time

import pytest

from postroom.base.policy.checks import CheckState, CheckThresholds, Level
from postroom.base.problem import Problem
from postroom.operate.health import doctor
from postroom.operate.health.queue_checks import check_queues
from tests.core.consumer.simulated import SimulatedStage
from tests.forked import Process

APP = "tests.apps.brittle_ones"


def start(stage: SimulatedStage) -> Process:
    importlib.import_module(APP)
    stage.publish("sms", {"n": 1})
    worker = stage.consumer("--all", app=APP)
    stage.until(lambda: 1 in stage.ns())
    return worker


def reload(stage: SimulatedStage, worker: Process, expected: str) -> None:
    worker.send_signal(signal.SIGHUP)
    stage.until(lambda: expected in stage.log())


def problems(stage: SimulatedStage, check: str = "problems") -> list[Problem]:
    return [
        status
        for status in check_queues(stage.broker, check, [], lambda _: CheckThresholds()).statuses
        if status.level
    ]


def test_a_failed_reload_is_a_problem_until_one_succeeds(simulated: SimulatedStage) -> None:
    worker = start(simulated)
    (simulated.folder / "away-sms").write_text("no route")
    reload(simulated, worker, "the new code cannot start")
    assert problems(simulated), "a deploy has had no effect, and the check passes"
    for check in ("problems", "worker"):
        (problem,) = problems(simulated, check)
        assert (problem.state, problem.level, problem.alerts) == (CheckState.OLD_CODE, Level.CRITICAL, True)
        assert f"pid {worker.pid}" in problem.what
        assert problem.error.startswith("ConnectionError: no route (brittle_ones.py, line ")
    assert any("no route" in finding.what for finding in doctor.diagnose_queues(simulated.broker))
    (simulated.folder / "away-sms").unlink()
    assert problems(simulated)
    reload(simulated, worker, "loaded the new code")
    assert not problems(simulated)


@pytest.mark.medium
def test_repeating_a_reload_does_not_hide_that_it_hangs(simulated: SimulatedStage) -> None:
    worker = start(simulated)
    (simulated.folder / "slow-sms").touch()
    for _ in range(2):
        assert not problems(simulated)
        worker.send_signal(signal.SIGHUP)
        time.sleep(31)
    (problem,) = problems(simulated)
    assert problem.error == "the new code has not finished starting within 60 s"
    (simulated.folder / "slow-sms").unlink()
    simulated.until(lambda: not problems(simulated))


@pytest.mark.medium
@pytest.mark.parametrize(
    "message", ["redis://ada:sesame@cache", "password=sesame", "bad key 'sesame'", "bad settings\nkey: sesame"]
)
def test_the_cause_leaves_out_secrets(simulated: SimulatedStage, message: str) -> None:
    worker = start(simulated)
    (simulated.folder / "away-sms").write_text(message)
    reload(simulated, worker, "the new code cannot start")
    (problem,) = problems(simulated)
    assert problem.error.startswith("ConnectionError")
    assert "sesame" not in repr(problem)


@pytest.mark.medium
def test_a_bug_in_a_reload_is_reported_too(simulated: SimulatedStage, monkeypatch: pytest.MonkeyPatch) -> None:
    worker = start(simulated)
    monkeypatch.setattr("postroom.core.consumer.pool.placement.plan_queues", None)
    reload(simulated, worker, "the new code cannot start")
    (problem,) = problems(simulated)
    assert "not callable" in problem.error
