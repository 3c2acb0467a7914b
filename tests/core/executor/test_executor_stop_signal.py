"""SIGTERM to all processes of a worker, as systemd sends it by default, ends the programs that jobs have started."""

import os
import signal

import pytest

from testbed.waiting import TIMEOUT


def start(stage, *flags):
    return stage.fork("-m", "postroom", "worker", "--app", "tests.apps.stopped", *flags)


def start_job(stage, name, *flags):
    """Returns the worker, and the pids of the executor and of the job's program."""
    if name == "steps":
        assert stage.fork("-c", "from tests.apps.stopped import steps; steps.enqueue()").wait(TIMEOUT) == 0
    else:
        stage.publish(name, {})
    worker = start(stage, *flags)
    stage.until(lambda: stage.ns("begin"))
    (begin,) = stage.effects("begin")
    return worker, begin["executor"], begin["program"]


@pytest.mark.parametrize(
    ("name", "flags"),
    [
        ("plain", ()),
        pytest.param("plain", ("--processes", "1", "--threads", "2"), marks=pytest.mark.slow),
        pytest.param("awaits", (), marks=pytest.mark.slow),
        pytest.param("steps", (), marks=pytest.mark.slow),
    ],
)
def test_sigterm_to_all_processes_costs_no_attempt(stage, name, flags):
    worker, executor, program = start_job(stage, name, *flags)
    os.kill(executor, signal.SIGTERM)
    stage.begin_stopping(worker)
    os.kill(program, signal.SIGTERM)
    assert worker.wait(TIMEOUT) == 0
    assert not stage.dead(name)
    stage.open_gate()
    start(stage)
    stage.until(stage.ns)
    assert stage.ns() == [1]


@pytest.mark.medium
def test_a_job_that_fails_during_an_ordinary_shutdown_uses_its_attempt(stage):
    worker, _, _ = start_job(stage, "plain")
    stage.begin_stopping(worker)
    stage.open_gate("broken")
    stage.open_gate()
    assert worker.wait(TIMEOUT) == 0
    assert stage.dead("plain")


@pytest.mark.medium
def test_a_signal_that_stops_no_worker_excuses_no_failure(stage):
    _, executor, program = start_job(stage, "plain")
    os.kill(executor, signal.SIGTERM)
    os.kill(program, signal.SIGTERM)
    stage.until(lambda: stage.dead("plain"))
    assert stage.ns("begin") == [1]
