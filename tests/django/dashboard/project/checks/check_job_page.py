"""Who may see and do what on the page of a job, and what its updates cost."""

import re
import time
from unittest.mock import Mock

import pytest
from checks.clients import confirm, dashboard_site, get_html, own_jobs, root, staff
from django.core.management import call_command

from postroom import Bury, Run, flow, job, write_output
from postroom.base.policy.report import HeldEventReport, RunningEventReport
from postroom.base.wire.event import Progress
from postroom.base.wire.message import Message, new_id
from postroom.core.runtime.runtime import broker
from postroom.operate.events.dead import group_dead_letters

__all__ = ["dashboard_site", "own_jobs", "root", "staff"]


def check_privacy(root, staff, path, *texts):
    for address in (path, f"{path}&live"):
        html = get_html(root, address)
        for text in texts:
            assert f"&lt;private {text}" in html
        assert "<private" not in html
        assert "private" not in get_html(staff, address)


def test_a_running_job_follows_the_permissions(root, staff, monkeypatch):
    @job
    def export(customer: str) -> None: ...

    execution = RunningEventReport("7", 70, None, 1, stack="<private stack")
    answer = HeldEventReport(
        running=True,
        attempt=1,
        error="",
        progress=Progress(1, 4, "<private progress"),
        payload='{"customer": "<private argument"}',
        execution=execution,
        log=[(1.0, "INFO", "<private line")],
    )
    monkeypatch.setattr(broker(), "shows_events", False)
    monkeypatch.setattr(broker(), "ask", lambda question, seconds, take: take("worker", answer))
    path = "/queues/event/export/?id=7"
    check_privacy(root, staff, path, "argument", "progress", "stack", "line")
    html = get_html(staff, path)
    assert "1 of 4" in html
    assert 'name="stop"' not in html
    assert staff.post(path, {"stop": "7"}).status_code == 403


def test_output_and_result_follow_the_permission(root, staff, postroom):
    @flow
    def greet(run: Run, name: str) -> str:
        write_output("<private output")
        return "<private result"

    flow_id = greet.enqueue("<private argument")
    postroom.drain()
    check_privacy(root, staff, f"/queues/event/greet/?id={flow_id}", "output", "result")
    check_privacy(root, staff, f"/queues/queue/greet/flow/?id={flow_id}", "result")


def test_an_update_reads_no_queue_but_notices_a_pause(root, monkeypatch):
    broker().publish("archive", [Message("7", b"{}", {}, 1.0)], 0, 1)
    path = "/queues/event/archive/?id=7"
    count_queues = Mock(wraps=broker().all_figures)  # Every search begins with this.
    monkeypatch.setattr(broker(), "all_figures", count_queues)
    get_html(root, path)
    assert count_queues.called
    count_queues.reset_mock()
    broker().pause("archive")
    assert "its queue is paused" in get_html(root, f"{path}&live")
    assert not count_queues.called


def test_a_job_that_was_just_enqueued_is_not_called_unknown(root):
    assert "Enqueued a moment ago" in get_html(root, f"/queues/event/export/?id={new_id()}")
    assert "This job was not found" in get_html(root, "/queues/event/export/?id=7")


def test_only_those_who_may_see_arguments_can_export_a_job(root, staff, postroom):
    @flow(max_attempts=1)
    def invoice(run: Run, customer: str) -> None:
        run.step(str.upper, customer)
        raise ValueError

    flow_id = invoice.enqueue("ada")
    postroom.drain(raises=False)
    address = f"/queues/export/invoice/?id={flow_id}"
    for path in (f"/queues/event/invoice/?id={flow_id}", f"/queues/queue/invoice/flow/?id={flow_id}"):
        assert address in get_html(root, path)
        assert address not in get_html(staff, path)
    assert staff.get(address).status_code == 403
    response = root.get(address)
    assert response["Content-Disposition"] == f'attachment; filename="invoice-{flow_id}.json"'
    assert "ada" in response.json()["payload"]
    assert '"ADA"' in [row["body"] for row in response.json()["flows"][0]["checkpoints"]]
    assert root.get("/queues/export/invoice/?id=unknown").status_code == 404


@pytest.mark.parametrize(
    ("action", "state", "done"),
    [("retry", "dead", "(Requeued|Retried)"), ("drop", "dead", "Dropped"), ("cancel", "ready", "Cancelled")],
)
@pytest.mark.usefixtures("own_jobs")
def test_an_action_on_one_job_names_it_in_the_audit_log(root, postroom, action, state, done):
    @job("refund")
    def refund() -> None:
        raise Bury("the account is closed")

    on_the_page, by_command = refund.enqueue(), refund.enqueue()
    assert postroom.published("refund")  # The transaction of the test counts as committed.
    if state == "dead":
        postroom.drain(raises=False)
    confirm(root, f"/queues/search/{action}/?queue=refund&id={on_the_page}")
    call_command("postroom", "search", by_command, f"--{action}", "--yes")
    for job_id in (on_the_page, by_command):
        assert re.search(rf"{done} 1 job of refund \({job_id}\)", get_html(root, "/queues/audit/"))


@pytest.mark.usefixtures("own_jobs")
def test_attempts_with_the_same_number_can_be_told_apart(root, postroom, capsys):
    failures = [Bury("the bank is down"), Bury("the bank is still down")]

    @job("transfer")
    def transfer() -> None:
        if failures:
            raise failures.pop()

    def requeue_and_read():
        call_command("postroom", "dead", "requeue", "transfer", job_id)
        postroom.drain(raises=False)
        return re.findall("<strong>(Attempt.*?)</strong>", get_html(root, f"/queues/event/transfer/?id={job_id}"))

    job_id = transfer.enqueue()
    postroom.drain(raises=False)
    assert requeue_and_read() == ["Attempt 1: dead", "Attempt 1 after the requeue: dead"]
    assert requeue_and_read()[1:] == ["Attempt 1 after requeue 1: dead", "Attempt 1 after requeue 2: succeeded"]
    call_command("postroom", "job", "transfer", job_id)
    assert "attempt 1 after requeue 2: succeeded" in capsys.readouterr().out
    assert f"Requeued 1 dead letter of transfer ({job_id})" in get_html(root, "/queues/audit/")


def test_the_link_to_others_with_an_error_waits_for_a_slow_scan(root, postroom, own_jobs, monkeypatch):
    @job
    def refund() -> None:
        raise Bury("no account")

    def group_slowly(*arguments):
        time.sleep(0.5)
        return group_dead_letters(*arguments)

    job_id = refund.enqueue()
    postroom.drain(raises=False)
    monkeypatch.setattr("postroom.django.dashboard.dead_letter_cache.PAGE_TIMEOUT", 0.0)
    monkeypatch.setattr("postroom.django.dashboard.dead_letter_cache.group_dead_letters", group_slowly)
    (link,) = re.findall(r'href="([^"]*)">See others', get_html(root, f"/queues/event/refund/?id={job_id}"))
    assert "Edit and requeue" in get_html(root, link)
