"""What ``event_status`` says about events that a real consumer has, or had."""

import asyncio
import importlib
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from postroom import JobStatus, Progress, Queue, aevent_status, assign_queue, event_status, queue_json_publish
from postroom.core.runtime import runtime
from postroom.core.runtime.runtime import override
from testbed.rabbit import RabbitNode
from testbed.waiting import TIMEOUT
from tests.core.consumer.stage import Stage
from tests.project import Project

APP = "tests.apps.kept"


@pytest.fixture
def stage(tmp_path: Path) -> Iterator[Stage]:
    """Its broker is this process's own too."""
    snapshot = runtime.swap(runtime.current().copy())
    url = f"sqlite:///{tmp_path}/postroom.db"
    override(broker=url, app=APP)
    sys.modules.pop(APP, None)  # an earlier test may have imported it, and forgotten its queues
    importlib.import_module(APP)
    stage = Stage(tmp_path, url)
    yield stage
    override(broker=None, app=None)
    runtime.swap(snapshot)
    stage.end()


@pytest.mark.medium
def test_the_status_follows_an_event_from_its_publish_to_its_result(stage: Stage) -> None:
    fails = queue_json_publish("kept", {"do": "fail at first", "n": 7})
    assert event_status("kept", fails) == JobStatus("ready")
    stage.consumer("--all", app=APP)
    running = JobStatus("running", 2, "ValueError: not at first", progress=Progress(1, 2, "half"))
    stage.until(lambda: event_status("kept", fails) == running)
    stage.open_gate()
    stage.until(lambda: event_status("kept", fails).state == "done")
    assert event_status("kept", fails) == JobStatus("done", result={"n": 7})
    assert event_status("kept_tasks", fails) == JobStatus("unknown")

    buried = queue_json_publish("kept", {"do": "bury"})
    stage.until(lambda: event_status("kept", buried).state == "dead")
    assert event_status("kept", buried).error == "the handler buried it: no money"
    stage.broker.purge_dead("kept")
    assert event_status("kept", buried) == JobStatus("dead", error="the handler buried it: no money")

    task = queue_json_publish("kept_tasks", {"n": 9})
    stage.until(lambda: asyncio.run(aevent_status("kept_tasks", task)) == JobStatus("done", result=[9]))


@pytest.mark.slow
@pytest.mark.rabbitmq
def test_rabbitmq_reports_the_status_but_refuses_to_keep_results(tmp_path: Path, rabbit_node: RabbitNode) -> None:
    """Without Django it has no place for results, and says so before an event is lost."""
    stage = Stage(tmp_path, rabbit_node.url)
    snapshot = runtime.swap(runtime.current().copy())
    override(broker=rabbit_node.url, publish_timeout=TIMEOUT)
    Queue("plain")
    assign_queue("kept", keep_results=60)(lambda event: None)
    try:
        event = queue_json_publish("plain", {"do": "report"})
        stage.consumer("--queue", "plain")
        running = JobStatus("running", progress=Progress(3, 10, "page 3"))
        stage.until(lambda: event_status("plain", event) == running)
        stage.open_gate()
        stage.until(lambda: event_status("plain", event) == JobStatus("unknown", outcome="succeeded"))
        assert event_status("plain", queue_json_publish("plain", {}, delay=60)).state == "delayed"
        assert event_status("kept", "never published") == JobStatus("unknown")
        waits = queue_json_publish("kept", {"n": 1})
        stage.until(lambda: event_status("kept", waits) == JobStatus("ready"))
        consumer = stage.consumer("--queue", "kept", app=APP)
        stage.until(lambda: "RabbitMQ cannot keep the results of jobs" in stage.log(consumer))
        stage.ignore_log(consumer)
    finally:
        runtime.swap(snapshot)
        stage.end()


def test_an_id_from_a_url_may_contain_nul(project: Project) -> None:
    snapshot = runtime.swap(runtime.current().copy())
    override(broker=project.broker)
    try:
        assert event_status(Queue("asked"), "a\0") == JobStatus("unknown")
    finally:
        override(broker=None)
        runtime.swap(snapshot)
