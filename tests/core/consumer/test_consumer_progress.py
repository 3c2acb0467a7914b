"""Tests the progress that workers report."""

import pytest

from postroom.base.policy.report import RunningEventReport
from postroom.base.wire import headers as h
from postroom.base.wire.event import Progress
from postroom.base.wire.message import Message, new_id
from testbed.waiting import TIMEOUT
from tests.core.consumer.simulated import SimulatedStage
from tests.core.consumer.stage import Stage


def running(stage: Stage, queue: str) -> list[RunningEventReport]:
    return [running_event for report in stage.broker.reports({queue: 1}, 5) for running_event in report.running]


@pytest.mark.medium
@pytest.mark.parametrize(
    "queue",
    [
        "plain",
        "other",
        "threads",
        "tasks",
        "batch",
    ],
)
def test_the_latest_report_reaches_the_consumer(stage: Stage, queue: str) -> None:
    stage.publish(queue, {"do": "report", "text": "page é" + "x" * 500})
    stage.consumer("--queue", queue)

    def shown() -> Progress | None:
        return next((running_event.progress for running_event in running(stage, queue)), None)

    stage.until(lambda: (shown_progress := shown()) is not None and shown_progress.total)
    shown_progress = shown()
    assert shown_progress is not None
    assert (shown_progress.done, shown_progress.total, shown_progress.fraction) == (3, 10, 0.3)
    assert shown_progress.text.startswith(r"page \udcc3\udca9xxx")
    assert shown_progress.text.endswith("xx…")
    stage.open_gate()
    stage.until(lambda: stage.empty(queue))
    stage.publish(queue, {"do": "gate", "gate": "second", "n": 2})
    stage.until(lambda: running(stage, queue))
    assert shown() is None


@pytest.mark.medium
def test_a_child_that_a_worker_forks_reports_nothing_and_lives(stage: Stage) -> None:
    stage.publish("plain", {"do": "fork and go on", "child": "report", "n": 1})
    stage.open_gate()
    stage.consumer("--queue", "plain")
    stage.until(lambda: stage.effects("forked"))
    assert [effect["status"] for effect in stage.effects("forked")] == [0]


@pytest.mark.medium
def test_the_next_attempt_begins_without_progress(simulated: SimulatedStage) -> None:
    """Also if the event never leaves its consumer, because others of its key wait behind it."""
    message = Message(new_id(), b'{"do": "report at first"}', {h.KEY: "a"}, 0.0)
    simulated.broker.publish("ordered", [message], 0, TIMEOUT)
    simulated.consumer("--queue", "ordered", app="tests.apps.ordered")
    simulated.until(lambda: any(running_event.progress for running_event in running(simulated, "ordered")))
    simulated.until(lambda: [running_event.progress for running_event in running(simulated, "ordered")] == [None])
    assert simulated.ns("begin") == [None, None]
    simulated.open_gate()
    simulated.until(lambda: simulated.empty("ordered"))
