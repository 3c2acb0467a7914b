"""Jobs and flows have one name for each thing, and the names of queues and events are refused there."""

import asyncio
import json

import pytest

from postroom import JobCancelled, JobStatus, Run, current_job, flow, job, notify_flow, write_output
from postroom.cli.main import main
from postroom.errors import PostroomError

pytestmark = pytest.mark.usefixtures("own_registry")


@pytest.fixture
def report(own_registry, postroom):
    @job(keep_results=60)
    def report(job_id: int) -> list:
        write_output("page 1")
        return [current_job().id, current_job().attempt, job_id]

    return report


def test_job_id_leaves_a_parameter_of_that_name_alone(report):
    assert report.with_options(job_id="first").enqueue(job_id=7) == "first"
    assert report.result(job_id="first") == ["first", 1, 7]
    assert asyncio.run(report.aresult(job_id="first")) == ["first", 1, 7]
    assert isinstance(report.status(job_id="first"), JobStatus)
    assert asyncio.run(report.astatus(job_id="first")).state == "done"
    assert len(list(report.output(job_id="first"))) == 1
    assert report.cancel(job_id=report.enqueue(8)) is True
    assert asyncio.run(report.acancel(job_id=report.enqueue(9))) is True
    with pytest.raises(PostroomError, match="an id of its own"):
        report.with_options(job_id="first").enqueue_many([(1,)])


def test_event_id_is_refused(report):
    with pytest.raises(PostroomError, match="no option 'event_id'; did you mean 'job_id'"):
        report.with_options(event_id="a")
    with pytest.raises(PostroomError, match=r"for event_id=, write with_options\(job_id="):
        report.enqueue(7, event_id="a")
    for method in (report.status, report.cancel, report.result, report.output):
        with pytest.raises(TypeError, match="event_id"):
            method(event_id="a")


def test_an_import_says_what_to_write():
    with pytest.raises(ImportError, match="write JobCancelled"):
        from postroom import EventCancelled  # noqa: F401
    with pytest.raises(ImportError, match="write JobStatus"):
        from postroom import EventStatus  # noqa: F401


def test_current_job_needs_a_job(postroom):
    @job
    def attempt() -> int:
        return current_job().attempt

    assert attempt() == 1
    with pytest.raises(LookupError, match=r"call current_job\(\) inside"):
        current_job()


def test_a_flow_gets_a_notification_once_and_is_cancelled(postroom):
    payments = []

    @flow
    def sell(run: Run) -> None:
        try:
            first = run.wait_for("paid")
            payments.append(first)
            payments.append(run.wait_for("paid"))
        except JobCancelled:
            payments.append("cancelled")

    sell.with_options(job_id="order").enqueue()
    notify_flow(sell, "order", "paid", "first", notification_id="payment")
    notify_flow(sell, "order", "paid", "again", notification_id="payment")
    postroom.drain(timeouts=False)
    sell.cancel("order")
    postroom.drain(timeouts=False)
    assert set(payments) == {"first", "cancelled"}


def test_the_commands_take_a_job_id(report, capsys):
    assert main(["publish", "report", '{"job_id": 7}', "--job-id", "first"]) == 0
    capsys.readouterr()
    assert main(["job", "report", "first", "--json"]) == 0
    assert json.loads(capsys.readouterr().out)["id"] == "first"
