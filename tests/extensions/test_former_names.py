"""The names that say "job" do what those of Zulip's API do."""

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


@pytest.mark.parametrize("keyword", ["job_id", "event_id"])
def test_an_id_has_two_names_and_leaves_a_parameter_alone(report, keyword):
    first = {keyword: "first"}
    assert report.with_options(**first).enqueue(job_id=7) == "first"
    assert report.result(**first) == ["first", 1, 7]
    assert asyncio.run(report.aresult(**first)) == ["first", 1, 7]
    assert isinstance(report.status(**first), JobStatus)
    assert asyncio.run(report.astatus(**first)).state == "done"
    assert len(list(report.output(**first))) == 1
    assert report.cancel(**{keyword: report.enqueue(8)}) is True
    assert asyncio.run(report.acancel(**{keyword: report.enqueue(9)})) is True
    with pytest.raises(PostroomError, match="an id of its own"):
        report.with_options(**first).enqueue_many([(1,)])


def test_both_names_at_once_are_refused(report):
    for method in (report.with_options, report.status, report.cancel, report.result, report.output):
        with pytest.raises(PostroomError, match="both job_id and event_id"):
            method(job_id="a", event_id="b")
    with pytest.raises(PostroomError, match="both job_id and event_id"):
        report.status("a", event_id="b")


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
    notify_flow(sell, "order", "paid", "again", event_id="payment")
    with pytest.raises(PostroomError, match="both notification_id and event_id"):
        notify_flow(sell, "order", "paid", notification_id="a", event_id="b")
    postroom.drain(timeouts=False)
    sell.cancel("order")
    postroom.drain(timeouts=False)
    assert set(payments) == {"first", "cancelled"}


@pytest.mark.parametrize(("verb", "flag"), [("job", "--job-id"), ("event", "--event-id")])
def test_the_commands_have_both_names(report, capsys, verb, flag):
    assert main(["publish", "report", '{"job_id": 7}', flag, "first"]) == 0
    capsys.readouterr()
    assert main([verb, "report", "first", "--json"]) == 0
    assert json.loads(capsys.readouterr().out)["id"] == "first"
