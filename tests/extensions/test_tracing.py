"""OpenTelemetry, over three processes."""

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from testbed.waiting import TIMEOUT
from testbed.written import whole_lines
from tests.core.consumer.stage import Stage


@pytest.fixture
def stage(tmp_path: Path) -> Iterator[Stage]:
    own_stage = Stage(tmp_path, f"sqlite:///{tmp_path}/postroom.db")
    yield own_stage
    own_stage.end()


@pytest.mark.slow
def test_a_publish_its_consume_and_what_follows_are_one_trace(stage: Stage) -> None:
    def spans() -> list[dict[str, Any]]:
        return [json.loads(line) for line in whole_lines(stage.folder / "spans")]

    consumer = stage.consumer("--all", app="tests.apps.traced")
    assert stage.start("-m", "postroom", "publish", "--app", "tests.apps.traced", "first", "7").wait(TIMEOUT) == 0
    stage.until(lambda: len(spans()) == 5)
    assert stage.stop(consumer) == 0
    span_by_id = {span["context"]["span_id"]: span for span in spans()}
    assert len({span["context"]["trace_id"] for span in span_by_id.values()}) == 1
    parents = {id: span_by_id.get(span["parent_id"], {"name": ""})["name"] for id, span in span_by_id.items()}
    assert sorted((parents[id], span["name"], span["status"]["status_code"]) for id, span in span_by_id.items()) == [
        ("", "send first", "UNSET"),
        ("process first", "send second", "UNSET"),
        ("send first", "process first", "UNSET"),
        ("send second", "process second", "ERROR"),
        ("send second", "process second", "UNSET"),
    ]
    attributes = {span["name"]: span["attributes"] for span in spans() if span["status"]["status_code"] == "UNSET"}
    for name, shown in attributes.items():
        operation, queue = name.split()
        assert shown["messaging.operation.name"] == shown["messaging.operation.type"] == operation
        assert (shown["messaging.system"], shown["messaging.destination.name"]) == ("postroom", queue)
        assert "error.type" not in shown
    assert attributes["send first"]["messaging.message.body.size"] == len("7")
    assert attributes["process second"]["tenant"] == "acme"
    for span in spans():
        if span["name"].startswith("process"):
            assert [link["context"]["span_id"] for link in span["links"]] == [span["parent_id"]]
    (failed,) = [span["attributes"] for span in spans() if span["status"]["status_code"] == "ERROR"]
    assert failed["error.type"] == "ValueError"


def test_a_publish_that_fails_says_why(stage: Stage) -> None:
    program = "from tests.apps.traced import *; from postroom import queue_json_publish; queue_json_publish(first, 7)"
    missing = f"sqlite:///{stage.folder}/missing/postroom.db"
    assert stage.start("-c", program, POSTROOM_BROKER=missing).wait(TIMEOUT) != 0
    (span,) = [json.loads(line) for line in whole_lines(stage.folder / "spans")]
    assert span["status"]["status_code"] == "ERROR"
    assert span["attributes"]["error.type"].startswith("postroom.errors.")
