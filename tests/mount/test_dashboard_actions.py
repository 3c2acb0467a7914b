"""The dashboard's actions and the pause of all queues, in FastAPI and Flask, on SQLite and RabbitMQ."""

import re
import time
from collections.abc import Iterator
from html import unescape
from pathlib import Path

import httpx
import pytest

from postroom.base.wire.message import Message, new_id
from testbed.waiting import TIMEOUT
from tests.core.consumer.stage import Stage
from tests.mount.conftest import Site
from tests.mount.forms import form_of

pytestmark = pytest.mark.slow

APP = "tests.apps.payments"


class Operator:
    """A superuser of a site."""

    def __init__(self, stage: Stage, client: httpx.Client) -> None:
        self.stage = stage
        self._client = client

    def read(self, path: str) -> str:
        return unescape(self._client.get(f"/queues/{path}").raise_for_status().text)

    def await_text(self, path: str, text: str) -> None:
        self.stage.until(lambda: text in self.read(path))

    def submit(self, path: str, **fields: str) -> str:
        """Posts the form of a page with its hidden fields, and returns the page that follows."""
        page = self._client.get(f"/queues/{path}")
        hidden = dict(re.findall(r'<input type="hidden" name="(marks|job|states)" value="(.*?)"', page.text))
        response = self._client.post(f"/queues/{path}", data=form_of(page, **hidden, **fields), follow_redirects=True)
        return unescape(response.raise_for_status().text)

    def schedule_reminder(self) -> str:
        reminder = Message(new_id(), b'{"order": 1}', {}, time.time())
        self.stage.broker.publish("remind", [reminder], 3600, TIMEOUT)
        return reminder.id


@pytest.fixture(
    params=[
        ("uvicorn", "sqlite"),
        ("sync", "sqlite"),
        pytest.param(("uvicorn", "rabbitmq"), marks=pytest.mark.rabbitmq),
    ],
    ids="-".join,
)
def operator(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Operator]:
    server, broker = request.param
    url = request.getfixturevalue("rabbit_vhost") if broker == "rabbitmq" else f"sqlite:///{tmp_path}/postroom.db"
    stage = Stage(tmp_path, url)
    stage.command = "worker"
    try:
        with Site(stage, server, app=APP).client("root") as client:
            yield Operator(stage, client)
    finally:
        stage.end()


def test_jobs_are_dropped_retried_cancelled_and_run_now(operator: Operator) -> None:
    stage = operator.stage
    dropped, retried = stage.publish("pay", {"order": 4711}, {"order": 4712})
    cancelled, hastened = operator.schedule_reminder(), operator.schedule_reminder()
    stage.consumer(app=APP)
    for job_id in (dropped, retried):
        operator.await_text(f"event/pay/?id={job_id}", "Attempt 1: dead")
    (stage.folder / "repaired").touch()

    assert "1 job dropped." in operator.submit("search/drop/?q=4711")
    assert re.findall(r'class="badge (\w+)"', operator.read("search/?q=4711")) == ["dropped"]
    assert 'class="badge dropped"' in operator.read(f"event/pay/?id={dropped}")

    assert "1 job requeued." in operator.submit(f"search/retry/?queue=pay&id={retried}")
    operator.await_text(f"event/pay/?id={retried}", "Attempt 1 after the requeue: succeeded")

    assert "1 job cancelled." in operator.submit(f"search/cancel/?queue=remind&id={cancelled}")
    assert 'class="badge cancelled"' in operator.read(f"event/remind/?id={cancelled}")

    assert "The job will run now." in operator.submit("queue/remind/waiting/", retry=hastened)
    operator.await_text(f"event/remind/?id={hastened}", 'class="badge succeeded"')

    audit_log = operator.read("audit/")
    assert all(job_id in audit_log for job_id in (dropped, retried, cancelled, hastened))


def test_all_queues_are_paused_and_resumed(operator: Operator) -> None:
    stage = operator.stage
    worker = stage.consumer(app=APP)
    (running,) = stage.publish("settle", {})
    operator.await_text(f"event/settle/?id={running}", 'class="badge running"')
    operator.submit("queue/pay/", pause="")

    page = operator.submit("pause/", pause="", reason="a migration")
    assert "You have paused all queues." in page
    assert "has not confirmed" not in page
    assert running in page
    assert "No worker is running" not in page
    assert "Resume all …" in operator.read("")
    reminder = operator.schedule_reminder()
    assert "The job is due. All queues are paused" in operator.submit("queue/remind/waiting/", retry=reminder)
    (stage.folder / "repaired").touch()
    operator.await_text("pause/", "No job is running.")

    assert stage.stop(worker) == 0
    operator.await_text("pause/", "No worker is running, so no job starts until you start one.")
    assert stage.broker.figures("remind").ready == 1
    stage.consumer("--queue", "pay", app=APP)
    operator.await_text("pause/", "No worker is running for remind, so")

    stage.consumer("--queue", "remind", app=APP)
    assert "stay paused: pay." in operator.submit("pause/", resume="")
    operator.await_text(f"event/remind/?id={reminder}", 'class="badge succeeded"')
