"""Flows in real consumers: stops, kills, time limits, and notifications that are held up."""

import importlib
import signal
import sys
from contextlib import closing

import pytest

from postroom import Progress, cancel_event, event_status, list_flows, notify_flow, queue_json_publish
from postroom.core.relay.sources import sources
from postroom.core.runtime.runtime import override
from testbed.waiting import TIMEOUT
from tests.core.consumer.stage import Stage

APP = "tests.apps.flows"


@pytest.fixture
def stage(tmp_path, monkeypatch):
    """Returns a stage whose broker, outbox and application are this process's own too."""
    url = f"sqlite:///{tmp_path}/postroom.db"
    monkeypatch.setenv("STAGE_FOLDER", str(tmp_path))
    override(broker=url, app=APP)
    sys.modules.pop(APP, None)
    importlib.import_module(APP)
    with closing(sources()[0].open()) as database:
        database.create_tables()
    own_stage = Stage(tmp_path, url)
    yield own_stage
    own_stage.end()


def result(stage, queue, event):
    stage.until(lambda: event_status(queue, event).state == "done")
    return event_status(queue, event).result


@pytest.mark.slow
@pytest.mark.parametrize("queue", ["mails", "async_mails"])
def test_a_stop_leaves_a_flow_between_two_steps(stage, queue):
    event = queue_json_publish(queue, None)
    consumer = stage.consumer("--queue", queue, app=APP)
    stage.until(lambda: stage.ns("begin"))
    consumer.terminate()
    assert consumer.wait(TIMEOUT) == 0
    assert stage.ns("begin") == ["first"]
    stage.consumer("--queue", queue, app=APP)
    result(stage, queue, event)
    assert stage.ns("begin") == ["first", "second"]


@pytest.mark.medium
def test_the_name_of_a_step_does_not_replace_the_progress_of_its_flow(stage):
    event = queue_json_publish("mails", None)
    stage.consumer("--queue", "mails", app=APP)
    stage.until(lambda: stage.ns("begin") and event_status("mails", event).progress == Progress(1, 2, "sending"))


@pytest.mark.slow
def test_attempts_and_crashes_are_counted_for_each_step(stage):
    event = queue_json_publish("killed", None)
    stage.consumer("--queue", "killed", app=APP)
    assert result(stage, "killed", event) == 1


@pytest.mark.slow
@pytest.mark.parametrize("queue", ["deadly", "async_deadly"])
def test_a_crash_uses_up_one_of_the_attempts_of_a_step(stage, queue):
    event = queue_json_publish(queue, None)
    stage.consumer("--queue", queue, "--queue", f"{queue}.steps", app=APP)
    stage.until(lambda: event_status(queue, event).state in ("done", "dead"))
    assert stage.ns("begin") == ["step", "item"]
    assert ["its executor was killed" in error for error in result(stage, queue, event)] == [True, True]


@pytest.mark.slow
def test_a_step_may_have_its_own_time_limit(stage):
    event = queue_json_publish("limited", None)
    stage.consumer("--queue", "limited", app=APP)
    assert result(stage, "limited", event) == "TimeLimitReached"
    assert stage.ns("begin") == ["slow"]


@pytest.mark.slow
def test_a_slow_parallel_step_holds_up_no_notification(stage):
    queue_json_publish("orders", None)
    stage.consumer("--queue", "orders", app=APP)
    stage.until(lambda: stage.ns("begin"))
    event = queue_json_publish("orders", 3600)
    notify_flow("orders", event, "paid", 20)
    assert result(stage, "orders", event) == 20


@pytest.mark.slow
def test_a_notification_that_waits_in_the_outbox_beats_the_timeout(stage):
    with closing(sys.modules[APP].connect()) as connection, connection:
        notify_flow("orders", "paid", "paid", 20, connection=connection)
    for event, timeout in (("paid", 0), ("unpaid", 0.2)):
        queue_json_publish("orders", timeout, event_id=event)

    def timers_were_postponed():
        flows = list_flows("orders", "waiting")
        return len(flows) == 2 and all(each.age > 1 for each in flows)

    with closing(sources()[0].open()) as outbox:
        (queue,) = outbox.queues()
        # As a publisher that hangs does, so that the worker skips it.
        with outbox.locked(queue, wait=True, silence=TIMEOUT):
            stage.consumer("--queue", "orders", app=APP)
            stage.until(timers_were_postponed)
    assert [result(stage, "orders", event) for event in ("paid", "unpaid")] == [20, "too late"]


@pytest.mark.slow
def test_a_running_flow_is_interrupted_and_compensates(stage):
    event = queue_json_publish("trips", None)
    stage.consumer("--queue", "trips", app=APP)
    stage.until(lambda: stage.ns("begin"))
    assert cancel_event("trips", event) is None
    assert cancel_event("trips", event, running=True) is True
    stage.until(lambda: list_flows("trips", "cancelled"))
    assert (stage.ns("begin"), stage.ns("end"), stage.ns("undone")) == (["never"], [], ["trip"])


@pytest.mark.slow
def test_an_interruption_does_not_hit_the_compensation(stage):
    """A flow with short steps notices its cancellation by itself. Each flow's steps take another time, so that it
    does so before, while or after its consumer is asked to interrupt it."""
    stage.consumer("--queue", "busy", app=APP)
    orders = list(range(1, 40, 2))
    for count, order in enumerate(orders, 1):
        event = queue_json_publish("busy", order)
        stage.until(lambda order=order: order in stage.ns("begin"))
        cancel_event("busy", event, running=True)
        stage.until(lambda count=count: len(list_flows("busy", "cancelled")) == count)
    assert stage.ns("refund") == orders


def test_a_flow_is_not_taken_from_a_consumer_that_does_not_answer(simulated):
    importlib.import_module(APP)
    event = queue_json_publish("trips", None)
    consumer = simulated.consumer("--queue", "trips", app=APP)
    simulated.until(lambda: simulated.ns("begin"))
    consumer.send_signal(signal.SIGSTOP)
    assert cancel_event("trips", event) is None
    consumer.send_signal(signal.SIGCONT)
    simulated.open_gate("never")
    result(simulated, "trips", event)
    assert simulated.ns("undone") == []
