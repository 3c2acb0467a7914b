"""A worker that a deploy has missed is reported, and a deploy that reaches every worker is not."""

import importlib
import signal
import time

import pytest

from postroom import configure
from postroom.base.policy.checks import CheckState, CheckThresholds, Level
from postroom.base.problem import Problem
from postroom.operate.health import doctor
from postroom.operate.health.queue_checks import check_queues
from tests.core.consumer.simulated import SimulatedStage
from tests.forked import Process

APP = "tests.apps.brittle_ones"
MINUTE = 60


def start(stage: SimulatedStage) -> list[Process]:
    """Starts two workers that share no queue."""
    importlib.import_module(APP)
    workers = [stage.consumer("--queue", queue, app=APP) for queue in ("sms", "mail")]
    stage.until(lambda: stage.log().count("consuming") == 2)
    return workers


def reload(stage: SimulatedStage, worker: Process) -> None:
    before = stage.log(worker).count("loaded the new code")
    worker.send_signal(signal.SIGHUP)
    stage.until(lambda: stage.log(worker).count("loaded the new code") > before)


def problems(stage: SimulatedStage, check: str = "problems") -> list[Problem]:
    result = check_queues(stage.broker, check, ["sms", "mail"], lambda _: CheckThresholds())
    return [status for status in result.statuses if status.level]


def warnings(stage: SimulatedStage) -> list[str]:
    return [finding.what for finding in doctor.diagnose_queues(stage.broker) if finding.about == "releases"]


@pytest.mark.slow
def test_a_missed_worker_is_reported_although_further_deploys_follow(simulated: SimulatedStage) -> None:
    configure(release="one")
    reached, missed = start(simulated)
    for release in ("two", "three"):
        configure(release=release)
        reload(simulated, reached)
        (warning,) = warnings(simulated)
        assert (
            f"the application's release, {release}. Release one runs in worker for mail (pid {missed.pid})" in warning
        )
        assert f"pid {reached.pid})" not in warning
        time.sleep(7 * MINUTE)
        assert not problems(simulated)
    time.sleep(MINUTE)
    for check in ("problems", "worker"):
        (problem,) = problems(simulated, check)
        assert (problem.state, problem.level, problem.alerts) == (CheckState.OLD_CODE, Level.WARNING, True)
        assert f"Release one runs in worker for mail (pid {missed.pid})" in problem.what
    assert len(warnings(simulated)) == 1
    reload(simulated, missed)
    assert not problems(simulated)
    assert not warnings(simulated)


@pytest.mark.slow
def test_a_healthy_site_with_reloads_raises_no_alarm(simulated: SimulatedStage) -> None:
    configure(release="one")
    workers = start(simulated)
    time.sleep(16 * MINUTE)
    for release in ("two", "one", "three"):
        configure(release=release)
        for worker in workers:
            reload(simulated, worker)
            time.sleep(MINUTE)
            assert not problems(simulated)
        assert not warnings(simulated)


@pytest.mark.medium
def test_doctor_gives_a_reload_its_time(simulated: SimulatedStage) -> None:
    configure(release="one")
    sms_worker, mail_worker = start(simulated)
    configure(release="two")
    reload(simulated, mail_worker)
    assert warnings(simulated)
    (simulated.folder / "slow-sms").touch()
    sms_worker.send_signal(signal.SIGHUP)
    time.sleep(1)
    assert not warnings(simulated)
    (simulated.folder / "slow-sms").unlink()


@pytest.mark.medium
def test_doctor_leaves_out_a_worker_that_is_stopping(simulated: SimulatedStage) -> None:
    configure(release="one")
    sms_worker, mail_worker = start(simulated)
    simulated.publish("sms", {"n": 1, "do": "gate"})
    simulated.until(lambda: simulated.broker.figures("sms").in_hand)
    configure(release="two")
    reload(simulated, mail_worker)
    assert warnings(simulated)
    sms_worker.terminate()
    time.sleep(1)
    assert not warnings(simulated)
    assert sms_worker.poll() is None
    simulated.open_gate()


@pytest.mark.medium
def test_doctor_compares_only_if_the_project_names_its_release(simulated: SimulatedStage) -> None:
    start(simulated)
    assert not warnings(simulated)
    configure(release="one")
    (warning,) = warnings(simulated)
    assert "A release without a name runs in" in warning
