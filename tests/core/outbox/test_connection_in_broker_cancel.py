"""Cancelling in a transaction of the broker's own database, and what earlier versions left in its outbox."""

import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import psycopg
import pytest

from postroom import Queue, cancel_event, configure, queue_json_publish, queue_json_publish_many
from postroom.brokers.base import Broker
from postroom.core.runtime import runtime
from testbed.database import Database
from testbed.waiting import TIMEOUT, eventually

from .connection_kinds import connection_kinds
from .database_broker import broker, jobs, pytestmark, waiting
from .outbox_table import address, create_outbox, in_outbox

__all__ = ["address", "broker", "jobs", "pytestmark"]

APP = """
import os, time, psycopg
from pathlib import Path
from postroom import JobCancelled, Run, assign_queue, configure, flow
configure(broker=os.environ["URL"], outbox="app:connect")

def connect():
    return psycopg.connect(os.environ["URL"])

def note(what):
    with open("ran", "a") as file:
        print(what, file=file)

@assign_queue("jobs")
def job(name: str) -> None:
    note(name)
    try:
        while name.startswith("slow") and not Path(name).exists():
            time.sleep(0.01)
    except JobCancelled:
        note("interrupted")
        raise

@flow("trials")
def trial(run: Run, name: str) -> None:
    run.wait_for("payment")
"""
CANCEL_A_FLOW = """
import app
from postroom import cancel_event, event_status, queue_json_publish
from testbed.waiting import eventually
event = queue_json_publish("trials", "ada")
eventually(lambda: event_status("trials", event).state == "waiting")
with app.connect() as connection:
    cancel_event("trials", event, connection=connection)
eventually(lambda: event_status("trials", event).state != "waiting")
"""


class App:
    def __init__(self, folder: Path, address: str) -> None:
        self.folder = folder
        (folder / "app.py").write_text(APP)
        (folder / "ran").touch()
        self.env = {name: value for name, value in os.environ.items() if not name.startswith("POSTROOM_")}
        self.env |= {"URL": address, "PYTHONPATH": str(Path(__file__).parents[3])}

    def ran(self) -> list[str]:
        return (self.folder / "ran").read_text().split()

    @contextmanager
    def consuming(self) -> Iterator[None]:
        command = [sys.executable, "-m", "postroom", "process_queue", "--all", "--app", "app"]
        with subprocess.Popen(command, cwd=self.folder, env=self.env) as consumer:
            try:
                yield
                consumer.terminate()
                assert consumer.wait(TIMEOUT) == 0
            finally:
                consumer.kill()


@pytest.fixture
def app(tmp_path: Path, address: str) -> App:
    return App(tmp_path, address)


@pytest.mark.parametrize("options", [{}, {"delay": 3600}, {"urgent": True}], ids=["ready", "delayed", "urgent"])
def test_a_commit_cancels_and_a_rollback_does_not(
    database: Database, broker: Broker, jobs: Queue[Any], options: dict[str, Any]
) -> None:
    with connection_kinds(database) as handed_over:
        for connection in handed_over:
            event = queue_json_publish(jobs, 1, **options)
            assert cancel_event(jobs, event, connection=connection) is None
            connection.rollback()
            cancel_event(jobs, event, connection=connection)
            cancel_event(jobs, "unknown", connection=connection)
            assert broker.find("jobs", event) is not None
            connection.commit()
            assert broker.find("jobs", event) is None


@pytest.mark.parametrize("delay", [0, 3600])
def test_an_id_can_be_published_again_in_the_same_transaction(
    address: str, broker: Broker, jobs: Queue[Any], delay: float
) -> None:
    queue_json_publish(jobs, "old", event_id="reminder", delay=delay)
    with psycopg.connect(address) as connection:
        cancel_event(jobs, "reminder", connection=connection)
        queue_json_publish(jobs, "new", event_id="reminder", delay=delay, connection=connection)
    delayed = [message for _, message in broker.peek_delayed("jobs", 9)]
    assert [message.body for message in (*broker.peek("jobs", 9), *delayed)] == [b'"new"']


def test_an_event_that_becomes_due_before_the_commit_is_cancelled(
    address: str, broker: Broker, jobs: Queue[Any]
) -> None:
    event = queue_json_publish(jobs, 1, delay=3600)
    with psycopg.connect(address) as connection:
        cancel_event(jobs, event, connection=connection)
        assert broker.make_due("jobs", lambda _: True) == 1  # the open transaction has locked nothing
    assert waiting(broker) == []


@pytest.mark.slow
def test_a_commit_cancels_events_that_a_consumer_has_in_hand(
    address: str, broker: Broker, jobs: Queue[Any], app: App
) -> None:
    queue_json_publish_many(jobs, ["quick"] * 50)  # after these, the consumer takes events ahead
    ids = {name: queue_json_publish(jobs, name) for name in ("slow1", "cancelled", "slow2", "last")}
    with app.consuming():
        eventually(lambda: app.ran()[50:] == ["slow1"] and broker.figures("jobs").in_hand == 4)
        with psycopg.connect(address) as connection:
            cancel_event(jobs, ids["cancelled"], connection=connection)
            cancel_event(jobs, ids["slow1"], running=True, connection=connection)
        eventually(lambda: "slow2" in app.ran())
        with psycopg.connect(address) as connection:
            cancel_event(jobs, ids["slow2"], connection=connection)
            (app.folder / "slow2").touch()
            # The consumer settles the event while the transaction is open.
            eventually(lambda: broker.find("jobs", ids["slow2"]) is broker.find("jobs", ids["last"]) is None)
    assert app.ran()[50:] == ["slow1", "interrupted", "slow2", "last"]


@pytest.mark.slow
def test_a_commit_cancels_a_waiting_flow(app: App) -> None:
    with app.consuming():
        subprocess.run([sys.executable, "-c", CANCEL_A_FLOW], cwd=app.folder, env=app.env, check=True)


def test_consumers_empty_the_outbox_without_a_relay(address: str, broker: Broker, jobs: Queue[Any], app: App) -> None:
    create_outbox(address)
    delayed = queue_json_publish(jobs, "cancelled", delay=3600)
    configure(broker=f"sqlite:///{app.folder}/earlier.db")
    with psycopg.connect(address) as connection:
        cancel_event(jobs, delayed, connection=connection)
        queue_json_publish(jobs, "left", connection=connection)
    configure(broker=address)
    assert in_outbox(address) == 2
    with app.consuming():
        eventually(lambda: app.ran() == ["left"] and in_outbox(address) == 0)
    assert runtime.broker().figures("jobs").delayed == 0
