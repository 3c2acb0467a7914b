"""A flow is cancelled while a consumer that has lost its claim is about to begin it."""

import signal
import sqlite3
import uuid
from contextlib import closing

import psycopg
import pytest

from postroom import Queue, cancel_event, event_status, list_flows, queue_json_publish
from postroom.brokers.interface.inspection import EventState
from postroom.core.runtime.runtime import override
from testbed.waiting import TIMEOUT
from tests.core.consumer.stage import Stage
from tests.frozen import freeze

APP = "tests.apps.late_flow"


@pytest.fixture
def stage(request, tmp_path):
    url = f"sqlite:///{tmp_path}/postroom.db"
    if request.param == "postgresql":
        server = request.getfixturevalue("postgres_server")
        server.create(name := f"t{uuid.uuid4().hex}")
        url = server.address(name)
    override(broker=url)
    own_stage = Stage(tmp_path, url)
    yield own_stage
    own_stage.end()
    if request.param == "postgresql":
        server.drop(name)


def freeze_until_its_lease_expires(stage, consumer):
    """Stops a consumer outside a transaction, and lets its executor run on."""
    if stage.url.startswith("sqlite"):
        freeze(consumer.pid, stage.url)
        with closing(sqlite3.connect(stage.folder / "postroom.db", timeout=TIMEOUT)) as connection, connection:
            connection.execute("UPDATE holds SET lease = 0")
    else:
        with psycopg.connect(stage.url) as connection:
            connection.execute("UPDATE postroom.sessions SET lease = 0")
            freeze(consumer.pid, stage.url)


@pytest.mark.medium
@pytest.mark.parametrize(
    ("stage", "in_transaction"),
    [
        ("sqlite", False),
        pytest.param("postgresql", False, marks=pytest.mark.postgres),
        pytest.param("postgresql", True, marks=pytest.mark.postgres),
    ],
    indirect=["stage"],
)
def test_a_consumer_that_has_lost_the_event_does_not_begin_a_cancelled_flow(stage, in_transaction):
    queue = Queue("late", int)
    event = queue_json_publish(queue, 1)
    frozen = stage.consumer("--queue", "late", app=APP)
    stage.until(lambda: stage.effects("received"))
    freeze_until_its_lease_expires(stage, frozen)
    stage.consumer("--queue", "late.signals", app=APP)  # This consumer releases the expired claim.
    stage.until(lambda: stage.broker.find("late", event).state is EventState.READY)

    if in_transaction:
        with psycopg.connect(stage.url) as connection:
            cancel_event(queue, event, connection=connection)
        stage.until(lambda: stage.empty("late.signals"))
    else:
        assert cancel_event(queue, event) is True
    stage.open_gate()
    stage.until(lambda: stage.effects("left"))
    frozen.send_signal(signal.SIGCONT)
    assert stage.ns("charged") == []
    assert event_status(queue, event).state == "unknown"
    assert list_flows(queue) == list_flows(queue, "cancelled") == []

    queue_json_publish(queue, 2, event_id=event)
    stage.until(lambda: event_status(queue, event).state == "done")
    assert stage.ns("charged") == stage.ns("shipped") == [2]
