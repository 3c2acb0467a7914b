"""A pause stops the flows that real workers are running, on every broker."""

import importlib
import sys

import pytest

from postroom import event_status, list_flows
from postroom.core.runtime.runtime import override
from postroom.operate.health.listing import list_queues_in_broker
from postroom.sqlalchemy import create_tables
from tests.core.consumer.conftest import anywhere  # noqa: F401 - a fixture

APP = "tests.apps.paused_flows"

pytestmark = pytest.mark.medium


@pytest.fixture
def stage(anywhere):  # noqa: F811
    return anywhere


@pytest.fixture
def app(stage, monkeypatch):
    """Returns the application, which a worker runs."""
    monkeypatch.setenv("STAGE_FOLDER", str(stage.folder))
    override(broker=stage.url, app=APP)
    sys.modules.pop(APP, None)
    module = importlib.import_module(APP)
    create_tables(module.engine)
    stage.command = "worker"
    stage.consumer("--processes", "1", "--threads", "4", app=APP)
    yield module
    module.engine.dispose()


def command(stage, *arguments):
    process = stage.fork("-m", "postroom", *arguments, "--app", APP)
    assert process.wait(60) == 0, stage.log(process)
    return stage.log(process)


def wait_until_left(stage, queue):
    """Waits until the flow has finished its first step, and no longer runs."""
    stage.until(lambda: any(flow.step for flow in list_flows(queue, "running")))
    (flow,) = list_flows(queue, "running")
    stage.until(lambda: event_status(queue, flow.id).state != "running")
    return flow


def wait_until_done(stage, queue, flow_id):
    stage.until(lambda: event_status(queue, flow_id).state == "done")
    assert {effect["attempt"] for effect in stage.effects("begin")} == {1}


@pytest.mark.parametrize("queue", ["plain", "awaited"])
def test_a_running_flow_stops_before_its_next_step(stage, app, queue):
    flow_id = getattr(app, queue).enqueue("a")
    stage.until(lambda: stage.ns("begin"))
    command(stage, "pause", queue)
    stage.open_gate()
    wait_until_left(stage, queue)
    assert f"{queue} is paused" in command(stage, "flows", queue)
    assert f"no further step starts, because {queue} is paused" in command(stage, "flows", queue, flow_id)
    assert stage.ns("begin") == ["a 1"]
    assert stage.log().count(f"{queue} is paused") < 10  # It is not tried again and again.

    command(stage, "resume", queue)
    wait_until_done(stage, queue, flow_id)
    assert stage.ns("begin") == ["a 1", "a 2"]


@pytest.mark.parametrize(
    "anywhere", ["sqlite", pytest.param("postgresql", marks=pytest.mark.postgres)], indirect=True
)
def test_the_pause_of_a_key_stops_only_its_flow(stage, app):
    paused, other = app.tenants.enqueue("a"), app.tenants.enqueue("b")
    stage.until(lambda: len(stage.ns("begin")) == 2)
    command(stage, "pause", "tenants", "--key", "a")
    stage.open_gate()
    wait_until_done(stage, "tenants", other)
    assert wait_until_left(stage, "tenants").pause == "its key in tenants is paused"
    assert sorted(stage.ns("begin")) == ["a 1", "b 1", "b 2"]

    command(stage, "resume", "tenants", "--key", "a")
    wait_until_done(stage, "tenants", paused)
    assert stage.ns("begin")[3:] == ["a 2"]


def test_descendants_stop_while_the_same_flow_goes_on_for_others(stage, app):
    paused, other = app.payouts.enqueue("a"), app.child.enqueue("b")
    stage.until(lambda: len(stage.ns("begin")) == 2)
    command(stage, "pause", "payouts")
    stage.open_gate()
    wait_until_done(stage, "child", other)
    assert wait_until_left(stage, "grandchild").pause == "payouts is paused"
    assert sorted(stage.ns("begin")) == ["a 1", "b 1", "b 2", "b 3"]

    command(stage, "resume", "payouts")
    wait_until_done(stage, "payouts", paused)
    assert stage.ns("begin")[4:] == ["a 2", "a 3"]


def test_waiting_for_a_pause_is_no_failure(stage, app):
    app.payouts.enqueue("a")
    stage.until(lambda: stage.ns("begin"))
    command(stage, "pause", "payouts")
    stage.open_gate()
    wait_until_left(stage, "grandchild")
    stage.until(lambda: "run: postroom resume payouts" in stage.log())
    (report,) = stage.broker.reports({"grandchild": 1}, 5)
    assert report.failures.is_clean
    assert not report.failures.retries
    assert "runs again" not in stage.log()
    assert stage.log().count("run: postroom resume") == 1


def test_a_worker_logs_a_window_once_and_is_still_counted(stage, app):
    app.transfer.enqueue("a")
    stage.until(lambda: stage.ns("begin"))
    try:
        command(stage, "pause", "--all")
        stage.until(lambda: "run: postroom resume --all" in stage.log())
        (queue,) = list_queues_in_broker(stage.broker, ["transfer"]).queues
        assert queue.figures.consumers == 1
    finally:
        command(stage, "resume", "--all")
    stage.until(lambda: "warning the pause of all queues has ended" in stage.log())
    assert stage.log().count("run: postroom resume") == 1
    assert "is resumed" not in stage.log()


def test_the_retry_of_an_ordered_job_waits_for_the_resume(stage, app):
    app.ordered.enqueue("a")
    stage.until(lambda: stage.ns("begin"))
    command(stage, "pause", "ordered")
    stage.open_gate()
    stage.until(lambda: stage.broker.figures("ordered").ready == 1)
    assert stage.ns("begin") == ["a"]

    command(stage, "resume", "ordered")
    stage.until(lambda: stage.ns("begin") == ["a", "a"])


def test_jobs_that_were_sent_ahead_do_not_start(stage, app):
    quick = [(str(number),) for number in range(300)]
    app.ahead.enqueue_many([*quick, ("gated",), *quick[:10]])
    stage.until(lambda: "gated" in stage.ns("begin"))
    command(stage, "pause", "ahead")
    begun = stage.ns("begin")
    stage.open_gate()
    stage.until(lambda: stage.broker.figures("ahead").ready == 311 - len(stage.ns("begin")))
    assert stage.ns("begin") == begun

    command(stage, "resume", "ahead")
    stage.until(lambda: len(stage.ns("begin")) == 311)
