"""A worker alone forwards what a crash has left in the outbox, and deletes what has expired."""

import os
import signal
import sqlite3
import sys
import threading
import traceback
from contextlib import closing
from types import SimpleNamespace

import pytest

from postroom import configure
from postroom.core.executor.housekeeping import Housekeeping
from postroom.core.outbox.database import OutboxDatabase
from postroom.core.relay.drain import Attempts, drain
from postroom.core.relay.leftovers import forward_leftovers, leave
from postroom.core.relay.sources import OutboxSource
from postroom.extensions.results.results import Results
from postroom.extensions.results.states import ResultState
from postroom.extensions.retention import Retention
from testbed.scene import until
from testbed.waiting import TIMEOUT
from tests.brokers.conformance.fork import in_fork
from tests.core.consumer.conftest import stage

__all__ = ["stage"]

APP = "tests.apps.left_in_outbox"


def count(stage, table):
    with closing(sqlite3.connect(stage.folder / "shop.db", timeout=TIMEOUT)) as connection:
        return connection.execute(f"SELECT count(*) FROM {table}").fetchone()[0]


def opened(file):
    return OutboxDatabase.open("shop", lambda: sqlite3.connect(file, timeout=TIMEOUT))


def relays(stage):
    with closing(opened(stage.folder / "shop.db")) as database:
        return database.relays()


@pytest.mark.parametrize("journal_mode", ["delete", "wal"])
def test_idle_housekeeping_does_not_fail_a_transaction_that_has_read(tmp_path, monkeypatch, journal_mode):
    """SQLite refuses such a transaction's first write at once if another connection is writing, or has written."""
    file = tmp_path / "shop.db"
    source = OutboxSource("shop", lambda: OutboxDatabase.open("shop", connect))
    runtime = SimpleNamespace(database=SimpleNamespace(outboxes=lambda: [source]))
    monkeypatch.setattr("postroom.extensions.retention.current", lambda: runtime)
    statements = []

    def connect():
        connection = sqlite3.connect(file, timeout=0)  # without WAL, a write now fails instead of waiting
        connection.set_trace_callback(statements.append)
        return connection

    with closing(sqlite3.connect(file, isolation_level=None)) as application, closing(source.open()) as database:
        application.execute(f"PRAGMA journal_mode = {journal_mode}")
        application.execute("CREATE TABLE orders (number INTEGER)")
        database.create_tables()
        statements.clear()
        application.execute("BEGIN")
        application.execute("SELECT * FROM orders").fetchall()

        list(forward_leftovers(source, "worker", Attempts()))
        running = database.relays()
        drain(database, "orders", wait=False)
        for _, chore in Retention().cleanups(SimpleNamespace(results=None)):
            list(chore())
        leave(source, "worker")

        application.execute("INSERT INTO orders VALUES (1)")
        application.execute("COMMIT")
        assert {statement.split()[0] for statement in statements} == {"SELECT", "PRAGMA"}
        assert (running, database.relays()) == (1, 0)


def fork_and_interrupt(housekeeping, step):
    """Forks, and raises at this step of housekeeping's hooks, as a job's time limit may. Returns whether it has."""
    steps = 0

    def interrupt(frame, event, _argument):
        nonlocal steps
        is_in_hook = any(caller.f_locals.get("self") is housekeeping for caller, _ in traceback.walk_stack(frame))
        if is_in_hook and event in ("call", "c_return"):  # where signal handlers run
            steps += 1
            if steps == step:
                raise TimeoutError

    sys.setprofile(interrupt)
    child = os.fork()
    if child == 0:
        os._exit(0)
    sys.setprofile(None)
    os.waitpid(child, 0)
    return steps >= step


def cleans_up(housekeeping):
    """Asks for a cleanup again and again, as a consumer does. Returns whether one has ended."""
    finishing_threads = []

    def has_finished():
        if finishing_threads:
            return True
        housekeeping.clean_up(lambda: finishing_threads.append(threading.current_thread()))
        return False

    until(has_finished, TIMEOUT / 4, pause=0.01)
    for thread in finishing_threads:
        thread.join()  # While it lives, a fork has further steps, which would shift the numbers of the last ones.
    return bool(finishing_threads)


def test_a_time_limit_during_a_fork_stops_neither_later_forks_nor_the_cleanup(tmp_path):
    def interrupt_each_step():
        configure(broker=f"sqlite:///{tmp_path}/queues.db")
        sys.unraisablehook = lambda _: None  # Python reports there what a fork's hooks raise.
        housekeeping = Housekeeping()
        step = 1
        while fork_and_interrupt(housekeeping, step):
            assert cleans_up(housekeeping), f"no cleanup after an interruption at step {step}"
            step += 1
        assert step > 1

    with in_fork(interrupt_each_step):
        pass


def commit_and_die(stage, number):
    assert stage.fork("-m", APP, str(number)).wait(TIMEOUT) == -signal.SIGKILL


@pytest.mark.medium
def test_a_worker_alone_runs_the_job_of_a_killed_publisher_and_deletes_expired_results(stage):
    commit_and_die(stage, 7)
    assert count(stage, "postroom_outbox") == 1
    results = Results(stage.broker.results, "no longer declared")
    results.set_own("expired", ResultState.DONE, "", b"1", retention=-1)
    worker = stage.fork("-m", "postroom", "worker", "--app", APP)
    stage.until(lambda: stage.ns() == [7] and results.one("expired") is None and relays(stage) == 1)
    assert stage.stop(worker) == 0
    assert count(stage, "postroom_outbox") == relays(stage) == 0
    assert "housekeeping" not in stage.log()


@pytest.mark.slow
@pytest.mark.parametrize("end", ["crash", "reload", "recycling"])
def test_forwarding_outlives_the_executor_that_does_it(stage, end):
    commit_and_die(stage, 1)
    worker = stage.fork("-m", "postroom", "worker", "--app", APP, RECYCLE_EVENTS=str(int(end == "recycling")))
    stage.until(lambda: stage.ns() == [1] and stage.empty("orders") and relays(stage) == 1)
    executor = stage.effects("end")[0]["pid"]
    if end == "crash":
        os.kill(executor, signal.SIGKILL)
    elif end == "reload":
        os.kill(worker.pid, signal.SIGHUP)
    stage.until(lambda: not os.path.exists(f"/proc/{executor}"))  # noqa: PTH110
    commit_and_die(stage, 2)
    stage.until(lambda: stage.ns() == [1, 2])
    assert relays(stage) == 1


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
    stage.until(lambda: not count(stage, "postroom_outbox") and relays(stage) == 3)
    stage.until(lambda: stage.empty("orders"))
    assert sorted(stage.ns()) == [0, 1, 2]


@pytest.mark.slow
def test_run_starts_no_relay_beside_a_worker(stage):
    commit_and_die(stage, 7)
    run = stage.start("-m", "postroom", "run", "--app", APP)
    stage.until(lambda: stage.ns() == [7])
    assert stage.stop(run) == 0
    assert {line.split()[0] for line in stage.log(run).splitlines()} == {"workers"}
