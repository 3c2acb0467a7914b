"""What the history, the metrics and the timeline say about the steps of flows that a real consumer has run."""

import importlib
import sys
from contextlib import closing

import pytest

from postroom import cancel_event, list_flows, queue_json_publish
from postroom.base.wire.message import Message
from postroom.cli.main import main
from postroom.core.history.store import store_of
from postroom.core.runtime.runtime import broker, override
from postroom.extensions.results.results import require_results
from postroom.operate.events.flow_details import inspect_flow
from postroom.operate.health.metrics import MetricsReader
from testbed.waiting import TIMEOUT
from tests.core.consumer.stage import Stage

APP = "tests.apps.orders"
ERROR = "ConnectionError: no carrier for ada@example.com"


@pytest.fixture
def run(tmp_path, monkeypatch):
    """Returns a function that runs flows until they have ended or died, and then stops their consumer."""
    url = f"sqlite:///{tmp_path}/postroom.db"
    monkeypatch.setenv("POSTROOM_BROKER", url)
    override(broker=url, app=APP)
    sys.modules.pop(APP, None)
    importlib.import_module(APP)
    stage = Stage(tmp_path, url)

    def run(*flows):
        for how in flows:
            queue_json_publish("orders", how, event_id=how)
        consumer = stage.consumer("--all", app=APP)
        if "cancelled" in flows:
            stage.until(lambda: any(each.notification for each in list_flows("orders")))
            cancel_event("orders", "cancelled")
        stage.until(
            lambda: (
                {*flows} <= {each.id for its in ("done", "dead", "cancelled") for each in list_flows("orders", its)}
            )
        )
        consumer.terminate()
        assert consumer.wait(TIMEOUT) == 0

    yield run
    stage.end()


def steps(flow):
    return inspect_flow(broker(), "orders", flow).steps


def states(rows):
    return [f"{row.name} {row.state}" for row in rows]


@pytest.mark.medium
def test_caught_failures_are_failures(run):
    broker().publish("orders", [Message("late", b'"late"', {"postroom-deadline": 1.0}, 0.0)], 0, TIMEOUT)
    run("inline", "retried", "parallel")
    failed = store_of(broker()).find(outcome="failed")
    assert sorted((each.step, each.attempt, each.error) for each in failed) == [
        ("book", 1, ERROR),
        ("insure", 1, ERROR),
        ("insure", 1, ERROR),
        ("insure", 2, ERROR),
    ]
    assert [each.outcome for each in store_of(broker()).find(id="inline")] == ["failed"]
    with closing(MetricsReader(broker())) as metrics:
        assert metrics.wait(TIMEOUT)
        flows, items = metrics.today()["orders"], metrics.today()["orders.steps"]
    assert (flows.failed, flows.flows_ended, flows.dropped) == (3, 3, 1)
    assert (items.failed, items.consumed) == (1, 1)
    succeeded = store_of(broker()).find(outcome="consumed")
    assert [each.step for each in succeeded if each.queue == "orders.steps"] == ["label"]
    assert sum(flows.waits) == 1  # the start of "parallel", but not its continuation


@pytest.mark.slow
def test_a_timeline_outlasts_its_flow_until_it_is_erased(run, capsys):
    run("inline", "parallel", "many", "dropped", "cancelled")
    require_results(broker(), "orders").forget("inline")  # as when its result expires
    assert states(steps("inline")) == ["charge done", "insure failed", "refund done"]
    assert [(step.result, step.error) for step in steps("inline")] == [("", ""), ("", ERROR), ("", "")]
    assert states(steps("parallel")[1].parts) == ["label done", "book failed"]
    assert steps("many")[1].failed == 25
    assert states(steps("many")[1].parts) == [f"item {number} failed" for number in range(6, 26)]
    assert states(steps("dropped")) == ["charge done"]
    assert states(steps("cancelled")) == ["charge done", "wait_for address cancelled"]
    assert main(["flows", "orders", "parallel"]) == 0
    assert "\n  book " in capsys.readouterr().out

    main(["erase", "ada@example.com", "--yes"])
    assert "ada@" not in repr(store_of(broker()).find(limit=1000))
    assert "erased" in inspect_flow(broker(), "orders", "parallel").gap
    assert steps("many")


@pytest.mark.slow
def test_a_dead_flow_names_its_step(run, capsys):
    run("dead", "dead-parallel", "refunded-dead")
    assert states(steps("dead")) == ["charge done", "insure failed"]
    assert states(steps("refunded-dead")) == ["charge done", "insure failed", "refund done"]
    assert states(steps("dead-parallel")[1].parts) == ["label done", "book failed"]
    assert steps("dead")[-1].error == steps("dead-parallel")[-1].error == ERROR
    assert [each.outcome for each in store_of(broker()).find(id="dead")] == ["buried", "failed"]
    assert broker().dead_letter("orders", "dead").headers["postroom-attempts"] == 2
    assert main(["dead"]) == 0
    groups = [(line.split()[1], line.partition("step ")[2]) for line in capsys.readouterr().out.splitlines()[1:]]
    assert groups == [("2", f"insure: {ERROR}"), ("1", f"book: {ERROR}")]


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["sqlite", pytest.param("rabbitmq", marks=pytest.mark.rabbitmq)])
def test_an_async_flow_records_its_caught_step(kind, request, tmp_path, monkeypatch):
    app = "tests.apps.rentals"
    url = request.getfixturevalue("rabbit_vhost") if kind == "rabbitmq" else f"sqlite:///{tmp_path}/postroom.db"
    monkeypatch.setenv("POSTROOM_BROKER", url)
    monkeypatch.setenv("STAGE_FOLDER", str(tmp_path))
    override(broker=url, app=app)
    sys.modules.pop(app, None)
    importlib.import_module(app)
    stage = Stage(tmp_path, url)
    request.addfinalizer(stage.end)
    (event,) = stage.publish("rentals", 7)
    stage.consumer("--all", app=app)
    stage.until(lambda: store_of(broker()).find(id=event))
    (attempt,) = store_of(broker()).find(id=event)
    error = "ConnectionError" if kind == "rabbitmq" else "ConnectionError: no courier"  # a stream keeps no messages
    assert (attempt.outcome, attempt.step, attempt.error) == ("failed", "book", error)
    assert states(inspect_flow(broker(), "rentals", event).steps) == ["book failed", "refund done"]
