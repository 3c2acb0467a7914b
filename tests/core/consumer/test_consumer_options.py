"""Jobs with ``keep_results`` or ``unique_by`` travel in groups, and keep their promises."""

import json
import sqlite3
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager

import pytest

from postroom.base.wire.message import Message
from postroom.extensions.results.outcome_rows import OutcomeRows
from testbed.waiting import TIMEOUT
from tests.core.consumer.limited_events import publish_pages
from tests.core.consumer.stage import Stage, alive, kill

APP = "tests.apps.kept_results"


def read_result(stage: Stage, queue: str, event_id: str) -> int | None:
    assert stage.broker.results is not None
    row = OutcomeRows(stage.broker.results, queue).one(event_id)
    return None if row is None else int(row.body)


def count_pages(stage: Stage) -> int:
    figures = stage.broker.figures("pages")
    return figures.ready + (figures.in_hand or 0)


@contextmanager
def ended_but_unstored(stage: Stage) -> Iterator[None]:
    """Lets the job at the gate end while the broker's file is locked."""
    stage.until(lambda: stage.ns("begin"))
    with closing(sqlite3.connect(stage.folder / "postroom.db", timeout=TIMEOUT, isolation_level=None)) as connection:
        connection.execute("BEGIN IMMEDIATE")
        stage.open_gate()
        stage.until(stage.ns)
        yield


@pytest.mark.medium
@pytest.mark.parametrize("queue", ["numbers", "async_numbers"])
def test_results_that_share_a_commit_replace_earlier_ones(anywhere: Stage, queue: str) -> None:
    if anywhere.broker.results is None:
        pytest.skip("this broker keeps no results")
    anywhere.consumer("--queue", queue, app=APP)
    for numbers in (range(0, 300, 2), range(300)):
        bodies = {f"job-{number}": json.dumps({"n": number + len(numbers)}).encode() for number in numbers}
        messages = [Message(event_id, body, {}, time.time()) for event_id, body in bodies.items()]
        anywhere.broker.publish(queue, messages, 0, TIMEOUT)
        anywhere.until(lambda: anywhere.empty(queue))
        results = [read_result(anywhere, queue, event_id) for event_id in bodies]
        assert results == [number + len(numbers) for number in numbers]


def test_a_job_whose_result_was_lost_in_a_crash_runs_again(stage: Stage) -> None:
    (event_id,) = stage.publish("numbers", {"n": 7, "do": "gate"})
    stage.consumer("--queue", "numbers", app=APP)
    with ended_but_unstored(stage):
        pid = stage.effects("end")[0]["pid"]
        kill(pid)
        stage.until(lambda: not alive(pid))
    stage.until(lambda: stage.empty("numbers"))
    assert stage.ns() == [7, 7]
    assert read_result(stage, "numbers", event_id) == 7


@pytest.mark.medium
def test_a_stopping_worker_waits_for_the_results(stage: Stage) -> None:
    (event_id,) = stage.publish("numbers", {"n": 7, "do": "gate"})
    consumer = stage.consumer("--queue", "numbers", app=APP)
    with ended_but_unstored(stage):
        stage.begin_stopping(consumer)
    assert consumer.wait(TIMEOUT) == 0
    assert stage.empty("numbers")
    assert stage.ns() == [7]
    assert read_result(stage, "numbers", event_id) == 7


@pytest.mark.medium
def test_a_unique_job_that_was_sent_ahead_of_busy_slots_is_merged(stage: Stage) -> None:
    stage.consumer("--queue", "pages", app="tests.apps.limited")
    publish_pages(stage, *({"n": 0, "page": f"quick {number}"} for number in range(200)))
    stage.until(lambda: stage.empty("pages"))
    blockers = [{"n": 1, "page": "first", "do": "gate"}, {"n": 2, "page": "second", "do": "gate"}]
    publish_pages(stage, *blockers, {"n": 3, "page": "edited"})
    stage.until(lambda: {1, 2} <= set(stage.ns("begin")))
    publish_pages(stage, {"n": 4, "page": "edited"}, {"n": 5, "page": "first"})
    stage.until(lambda: count_pages(stage) == 4)
    stage.open_gate()
    stage.until(lambda: stage.empty("pages"))
    assert sorted(filter(None, stage.ns())) == [1, 2, 4, 5]
