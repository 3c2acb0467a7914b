"""A long flow stays in its worker while it waits briefly, and leaves as soon as anything asks for that.

Most flows here would linger for longer than a test waits. So one that leaves has done so for the reason in the test.
"""

import importlib
import os
import signal
import sys
import time

import pytest

from postroom import cancel_event, event_status, list_flows
from postroom.core.consumer.processes.blocked_loop import CHECK_INTERVAL
from postroom.core.runtime.runtime import override
from postroom.sqlalchemy import create_tables
from tests.core.consumer.conftest import anywhere, stage  # noqa: F401 - fixtures

APP = "tests.apps.long_flows"
FOR_EVER = "3600"

pytestmark = pytest.mark.slow
both_kinds = pytest.mark.parametrize("queue", ["plain", "awaited"])


@pytest.fixture
def site(request, monkeypatch):
    """Returns a stage, on each broker if the test asks for ``anywhere``, whose application is this process's too."""
    site = request.getfixturevalue("anywhere" if "anywhere" in request.fixturenames else "stage")
    monkeypatch.setenv("STAGE_FOLDER", str(site.folder))
    if not site.url.startswith("amqp"):
        monkeypatch.setenv("TOTAL_LIMIT", "1")
    override(broker=site.url, app=APP)
    sys.modules.pop(APP, None)
    site.app = importlib.import_module(APP)
    create_tables(site.app.engine)
    site.command = "worker"
    yield site
    site.app.engine.dispose()


def result(site, queue, flow_id):
    site.until(lambda: event_status(queue, flow_id).state == "done")
    return event_status(queue, flow_id).result


def start_lingering(site, queue, **environment):
    """Returns a worker that runs only the flow, and the id of the flow, which lingers for a job at its gate."""
    worker = site.consumer("--queue", queue, app=APP, PATIENCE=FOR_EVER, **environment)
    site.consumer("--queue", "remote", app=APP)
    flow_id = getattr(site.app, queue).enqueue(["before", "gated", "after"])
    site.until(lambda: "gated" in site.ns("begin"))
    assert list_flows(queue, "running")
    return worker, flow_id


def command(site, *arguments):
    process = site.fork("-m", "postroom", *arguments, "--app", APP)
    assert process.wait(60) == 0, site.log(process)


@both_kinds
def test_a_flow_waits_for_jobs_children_and_sleeps_without_a_replay(anywhere, site, queue):  # noqa: F811
    for _ in range(2):
        site.consumer(app=APP, PATIENCE=FOR_EVER)
    flow_id = getattr(site.app, queue).enqueue(["job", "child", "sleep", "each", "broken"] * 3)
    assert result(site, queue, flow_id) == ["job", "child", "first", "second", "as planned"] * 3
    assert site.ns("replay") == [queue]
    assert sorted(site.ns("begin")) == sorted(["job", "child", "first", "second", "broken"] * 3)


@both_kinds
def test_lingering_does_not_count_towards_the_time_limit(site, queue):
    _, flow_id = start_lingering(site, queue, TIME_LIMIT="2")
    site.until(lambda: time.monotonic() > site.effects("begin")[-1]["at"] + 3)
    site.open_gate()
    assert result(site, queue, flow_id) == ["before", "gated", "after"]
    assert site.ns("replay") == [queue]


def test_a_short_flow_is_replayed_after_each_wait(site):
    site.consumer(app=APP)
    result(site, "plain", site.app.plain.enqueue(["job", "sleep", "job"]))
    assert len(site.ns("replay")) == 4


def test_a_long_wait_holds_no_slot(site):
    site.consumer(app=APP, PATIENCE="0.3")
    site.app.plain.enqueue(["job", "gated", "week"])
    site.until(lambda: "gated" in site.ns("begin") and list_flows("plain", "waiting") and site.empty("plain"))
    site.open_gate()
    site.until(lambda: list_flows("plain", "sleeping"))


def test_a_flow_stops_lingering_for_children_that_need_its_limit(site):
    site.consumer(app=APP, PATIENCE=FOR_EVER)
    assert result(site, "recursive", site.app.recursive.enqueue(0, 10)) == sum(range(10))


def start_sleeping(site, queue, key="ada"):
    """Enqueues a flow that stays in its worker for a long sleep, and waits until it has begun."""
    count = site.ns("replay").count("linger")
    flow_id = getattr(site.app, queue).enqueue(key, "linger")
    site.until(lambda: site.ns("replay").count("linger") > count)
    return flow_id


def assert_stays(site, queue, count):
    """Asserts that so many flows still run after ten checks of their worker."""
    checked_at = time.monotonic() + 10 * CHECK_INTERVAL
    site.until(lambda: len(list_flows(queue, "running")) < count or time.monotonic() > checked_at)
    assert len(list_flows(queue, "running")) == count


def test_a_flow_leaves_when_another_needs_its_limit(anywhere, site):  # noqa: F811
    """The second worker starts late, so on RabbitMQ it takes over shards whose flows linger in the first."""
    keys = {"limited": "bob", "per_key": "ada", "in_total": "bob"}
    queues = [queue for queue in keys if hasattr(site.app, queue)]
    for _ in range(2):
        site.consumer(*(f"--queue={queue}" for queue in queues), app=APP, PATIENCE=FOR_EVER)
        for queue in queues:
            start_sleeping(site, queue)
            assert result(site, queue, getattr(site.app, queue).enqueue(keys[queue], "end")) == "end"
            assert not list_flows(queue, "running")
            start_sleeping(site, queue)


@pytest.mark.parametrize("queue", ["one_slot", "fetching_ahead"])
def test_a_flow_leaves_when_another_needs_its_slot(anywhere, site, queue):  # noqa: F811
    site.consumer("--queue", queue, app=APP, PATIENCE=FOR_EVER)
    for options in ({}, {"urgent": True}, {"delay": 0.3}):
        start_sleeping(site, queue)
        assert result(site, queue, getattr(site.app, queue).with_options(**options).enqueue("bob", "end")) == "end"


def test_a_flow_leaves_when_another_queue_needs_its_thread(site):
    site.consumer("--processes=1", "--threads=1", app=APP, PATIENCE=FOR_EVER)
    assert result(site, "plain", site.app.plain.enqueue(["job", "child"])) == ["job", "child"]


def test_a_flow_stays_while_others_wait_for_the_limit_of_another_key(anywhere, site):  # noqa: F811
    site.consumer("--queue", "per_key", app=APP, PATIENCE=FOR_EVER)
    start_sleeping(site, "per_key")
    site.app.per_key.enqueue_many([("bob", "work"), ("bob", "end")])
    site.until(lambda: "work" in site.ns("replay"))
    assert_stays(site, "per_key", 2)
    site.open_gate()


def test_only_as_many_flows_leave_as_others_need(site):
    site.consumer("--queue", "two_at_once", app=APP, PATIENCE=FOR_EVER)
    start_sleeping(site, "two_at_once")
    start_sleeping(site, "two_at_once")
    assert_stays(site, "two_at_once", 2)
    start_sleeping(site, "two_at_once")
    assert len(list_flows("two_at_once", "sleeping")) >= 1
    assert_stays(site, "two_at_once", 2)


def test_a_flow_does_not_linger_in_a_worker_without_executors(site):
    site.consumer("--in-process", app=APP, PATIENCE=FOR_EVER)
    start_sleeping(site, "one_slot")
    site.until(lambda: list_flows("one_slot", "sleeping"))


@both_kinds
def test_a_stop_suspends_the_flow(site, queue):
    worker, flow_id = start_lingering(site, queue)
    assert site.stop(worker) == 0
    assert list_flows(queue, "waiting")
    site.open_gate()
    site.consumer("--queue", queue, app=APP)
    assert result(site, queue, flow_id) == site.ns("begin") == ["before", "gated", "after"]


def test_a_reload_suspends_the_flow(site):
    worker, flow_id = start_lingering(site, "plain")
    worker.send_signal(signal.SIGHUP)
    site.until(lambda: list_flows("plain", "waiting"))
    site.open_gate()
    assert result(site, "plain", flow_id) == site.ns("begin") == ["before", "gated", "after"]
    assert len({replay["pid"] for replay in site.effects("replay")}) == 2


@both_kinds
def test_a_crash_repeats_no_step(site, queue):
    _, flow_id = start_lingering(site, queue)
    os.kill(site.effects("replay")[0]["pid"], signal.SIGKILL)
    site.open_gate()
    assert result(site, queue, flow_id) == site.ns("begin") == ["before", "gated", "after"]


@both_kinds
def test_a_pause_suspends_the_flow(site, queue):
    _, flow_id = start_lingering(site, queue)
    command(site, "pause", queue)
    site.until(lambda: list_flows(queue, "waiting"))
    site.open_gate()
    command(site, "resume", queue)
    assert result(site, queue, flow_id) == site.ns("begin") == ["before", "gated", "after"]


@both_kinds
@pytest.mark.parametrize("running", [False, True])
def test_a_cancelled_flow_compensates_when_its_job_has_ended(site, queue, running):
    _, flow_id = start_lingering(site, queue)
    cancel_event(queue, flow_id, running=running)
    if not running:
        site.until(lambda: len(site.ns("replay")) > 1)
        site.open_gate()
    site.until(lambda: "undo" in site.ns("begin"))
    assert site.ns("begin") == ["before", "gated", "undo"]
    assert site.effects("end")[0]["at"] < site.effects("begin")[-1]["at"]
