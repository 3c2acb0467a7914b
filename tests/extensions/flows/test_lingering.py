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


def test_a_flow_stops_lingering_for_children_that_need_its_slot(site):
    """If it lingered for each of them, it would take longer than the test waits."""
    site.consumer(app=APP, PATIENCE="3")
    assert result(site, "recursive", site.app.recursive.enqueue(0, 30)) == sum(range(30))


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
