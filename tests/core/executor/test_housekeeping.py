"""A worker alone forwards what a crash has left in the outbox, and deletes what has expired."""

import os
import signal
import sqlite3
from contextlib import closing

import pytest

from postroom.extensions.results.results import Results
from postroom.extensions.results.states import ResultState
from testbed.waiting import PATIENCE
from tests.core.consumer.conftest import stage

__all__ = ["stage"]

APP = "tests.apps.left_in_outbox"


def count(stage, table):
    with closing(sqlite3.connect(stage.folder / "shop.db", timeout=PATIENCE)) as connection:
        return connection.execute(f"SELECT count(*) FROM {table}").fetchone()[0]


def commit_and_die(stage, number):
    assert stage.fork("-m", APP, str(number)).wait(PATIENCE) == -signal.SIGKILL


@pytest.mark.medium
def test_a_worker_alone_runs_the_job_of_a_killed_publisher_and_deletes_expired_results(stage):
    commit_and_die(stage, 7)
    assert count(stage, "postroom_outbox") == 1
    results = Results(stage.broker.results, "no longer declared")
    results.set_own("expired", ResultState.DONE, "", b"1", kept=-1)
    worker = stage.fork("-m", "postroom", "worker", "--app", APP)
    stage.until(lambda: stage.ns() == [7] and results.one("expired") is None and count(stage, "postroom_relay") == 1)
    assert stage.stop(worker) == 0
    assert count(stage, "postroom_outbox") == count(stage, "postroom_relay") == 0
    assert "housekeeping" not in stage.log()


@pytest.mark.slow
@pytest.mark.parametrize("end", ["crash", "reload", "recycling"])
def test_forwarding_outlives_the_executor_that_does_it(stage, end):
    commit_and_die(stage, 1)
    worker = stage.fork("-m", "postroom", "worker", "--app", APP, RECYCLE_EVENTS=str(int(end == "recycling")))
    stage.until(lambda: stage.ns() == [1] and stage.empty("orders") and count(stage, "postroom_relay") == 1)
    executor = stage.effects("end")[0]["pid"]
    if end == "crash":
        os.kill(executor, signal.SIGKILL)
    elif end == "reload":
        os.kill(worker.pid, signal.SIGHUP)
    stage.until(lambda: not os.path.exists(f"/proc/{executor}"))  # noqa: PTH110
    commit_and_die(stage, 2)
    stage.until(lambda: stage.ns() == [1, 2])
    assert count(stage, "postroom_relay") == 1


@pytest.mark.slow
def test_a_worker_in_one_process_forwards_too(stage):
    commit_and_die(stage, 7)
    stage.consumer("--all", "--in-process", app=APP)
    stage.until(lambda: stage.ns() == [7])


@pytest.mark.slow
def test_workers_and_a_relay_forward_each_job_once(stage):
    for number in range(3):
        commit_and_die(stage, number)
    for verb in ("worker", "worker", "relay"):
        stage.fork("-m", "postroom", verb, "--app", APP)
    stage.until(lambda: not count(stage, "postroom_outbox") and count(stage, "postroom_relay") == 3)
    stage.until(lambda: stage.empty("orders"))
    assert sorted(stage.ns()) == [0, 1, 2]


@pytest.mark.slow
def test_run_starts_no_relay_beside_a_worker(stage):
    commit_and_die(stage, 7)
    run = stage.start("-m", "postroom", "run", "--worker", "--app", APP)
    stage.until(lambda: stage.ns() == [7])
    assert stage.stop(run) == 0
    assert {line.split()[0] for line in stage.log(run).splitlines()} == {"workers"}
