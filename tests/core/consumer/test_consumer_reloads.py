"""SIGHUP replaces the executors, and no job fails or runs twice for it."""

import signal

import pytest

from testbed.waiting import TIMEOUT
from tests.core.consumer.simulated import under_both_commands

pytestmark = under_both_commands


def reload_beside_a_running_job(stage, queue):
    stage.publish(queue, {"do": "gate", "n": "old"})
    consumer = stage.consumer("--queue", queue)
    stage.until(lambda: stage.ns("begin"))
    consumer.send_signal(signal.SIGHUP)
    stage.until(lambda: "loaded the new code" in stage.log())
    return consumer


@pytest.mark.medium
@pytest.mark.parametrize("queue", ["threads", "tasks"])
def test_a_running_job_finishes_in_the_old_process_while_new_jobs_use_another(simulated, queue):
    reload_beside_a_running_job(simulated, queue)
    simulated.publish(queue, {"n": "new"})
    simulated.until(lambda: simulated.ns() == ["new"])
    simulated.open_gate()
    simulated.until(lambda: simulated.empty(queue))
    assert simulated.ns() == ["new", "old"]
    old, new = simulated.effects("begin")
    assert old["pid"] != new["pid"]
    simulated.until(lambda: not simulated.alive(old["pid"]))


@pytest.mark.medium
def test_a_shutdown_waits_for_a_job_of_the_old_code(simulated):
    consumer = reload_beside_a_running_job(simulated, "threads")
    consumer.terminate()
    simulated.until(lambda: "stopping: 1 running" in simulated.log())
    simulated.open_gate()
    assert consumer.wait(TIMEOUT) == 0
    assert simulated.ns("begin") == simulated.ns("end") == ["old"]
    assert simulated.empty("threads")


@pytest.mark.medium
def test_a_reload_during_a_shutdown_starts_no_job(simulated):
    simulated.publish("threads", {"do": "gate", "n": "old"})
    consumer = simulated.consumer("--queue", "threads")
    simulated.until(lambda: simulated.ns("begin"))
    consumer.terminate()
    simulated.until(lambda: "stopping: 1 running" in simulated.log())
    consumer.send_signal(signal.SIGHUP)
    simulated.publish("threads", {"n": "new"})
    assert consumer.wait(TIMEOUT) == 0
    assert simulated.ns("begin") == ["old"]


def test_only_declared_timeouts_beyond_the_grace_period_are_logged(simulated):
    simulated.consumer("--queue", "quick", "--queue", "threads", "--grace", "0.1")
    simulated.until(lambda: "consuming" in simulated.log())
    (line,) = [line for line in simulated.log().splitlines() if "may outlast the grace period of 0.1 s" in line]
    assert "quick (" in line
    assert "threads" not in line
