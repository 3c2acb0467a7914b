"""Pausing a queue, a flow and all queues in the dashboard."""

import re
import time
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from typing import Any

import msgspec
import pytest
from checks.clients import confirm, dashboard_site, get_html, root, staff
from checks.sample_jobs import parcel
from django.core.management import call_command
from django.test import Client

from postroom import assign_queue, queue_json_publish
from postroom.base.wire.message import Message
from postroom.core.consumer.schedules.schedule_publisher import (
    ScheduleRecord,
    ScheduleRecordKind,
    schedule_stream_name,
)
from postroom.core.runtime.runtime import broker, current, swap
from postroom.operate.events.audit import latest_pauses

__all__ = ["dashboard_site", "parcel", "root", "staff"]


def test_a_second_pause_keeps_the_first(root: Client) -> None:
    broker().declare("orders")
    root.post("/queues/queue/orders/", {"pause": "", "reason": "the bank is down"})
    first = latest_pauses(broker(), ["orders"])["orders"]
    page = root.post("/queues/queue/orders/", {"pause": ""}, follow=True).content.decode()
    assert "Nothing has changed, because this was already paused" in page
    assert latest_pauses(broker(), ["orders"])["orders"] == first


def test_a_pause_of_a_flow_covers_its_steps(root: Client, parcel: str) -> None:
    root.post("/queues/queue/offers/", {"pause": ""})
    assert [broker().is_paused(f"offers{part}") for part in ("", ".steps", ".signals")] == [True, True, False]
    root.post("/queues/queue/offers/", {"resume": ""})
    assert not broker().is_paused("offers.steps")


@pytest.fixture
def stocktaking() -> Iterator[None]:
    previous = swap(current().copy())

    @assign_queue("stocktaking", every="1h")
    def take_stock(tick: Any) -> None:
        pass

    yield
    swap(previous)


@pytest.mark.usefixtures("stocktaking")
@pytest.mark.parametrize(("name", "remark"), [("stocktaking", "QUEUE PAUSED"), ("*", "ALL QUEUES PAUSED")])
def test_a_paused_schedule_is_not_overdue(
    staff: Client, capsys: pytest.CaptureFixture[str], name: str, remark: str
) -> None:
    broker().declare("stocktaking")
    broker().pause(name)
    schedule = str(current().registry.assignments["stocktaking"].schedule)
    last_run = ScheduleRecord(ScheduleRecordKind.DONE, schedule, datetime.now(UTC) - timedelta(hours=3))
    entry = Message("last-run", msgspec.json.encode(last_run), {}, time.time())
    broker().publish(schedule_stream_name("stocktaking"), [entry], 0, 5)
    page = get_html(staff, "/queues/schedules/")
    assert ">queue paused<" in page
    assert ">overdue<" not in page
    call_command("postroom", "schedule")
    assert re.search(rf"stocktaking .* {remark}", capsys.readouterr().out)


def test_a_pause_of_all_queues_shows_on_every_page(root: Client, staff: Client) -> None:
    broker().declare("orders")
    broker().pause("orders")
    assert staff.post("/queues/pause/", {"pause": ""}).status_code == 403
    page = root.post("/queues/pause/", {"pause": "", "reason": "a <migration>"}, follow=True).content.decode()
    assert "No job is running." in page
    for path in ("", "search/", "dead/", "flows/", "schedules/", "consumers/", "audit/", "queue/orders/", "?live"):
        assert "a &lt;migration&gt;" in staff.get(f"/queues/{path}").content.decode(), path
    assert "No worker is running for" not in get_html(root, "/queues/")
    assert 'name="resume"' not in get_html(staff, "/queues/pause/")
    root.post("/queues/pause/", {"resume": ""})
    assert "Everything was paused" not in get_html(root, "/queues/")
    assert broker().figures("orders").paused


def test_the_overview_offers_to_resume_all_and_the_queues_that_stay_paused_are_named(root: Client) -> None:
    queue_json_publish("orders", "a")
    root.post("/queues/queue/orders/", {"pause": ""})
    assert 'name="resume"' in get_html(root, "/queues/")
    root.post("/queues/pause/", {"pause": ""})
    for path in ("/queues/", "/queues/?live"):
        page = get_html(root, path)
        assert "Resume all" in page
        assert "Pause all" not in page
    assert 'name="resume"' not in get_html(root, "/queues/")
    page = root.post("/queues/pause/", {"resume": ""}, follow=True).content.decode()
    assert "These were paused separately, and stay paused: orders." in page


def test_only_those_who_may_pause_all_queues_are_offered_that(root: Client, staff: Client) -> None:
    assert "Pause all …" in get_html(root, "/queues/")
    assert "Pause all" not in get_html(staff, "/queues/")
    root.post("/queues/pause/", {"pause": ""})
    assert "Resume all" not in get_html(staff, "/queues/")


def test_a_resume_of_all_queues_warns_if_no_worker_runs(root: Client, capsys: pytest.CaptureFixture[str]) -> None:
    warning = "No worker is running, so no job starts until you start one."
    page = root.post("/queues/pause/", {"pause": ""}, follow=True).content.decode()
    assert page.index(warning) < page.index("Resume all</button>")
    call_command("postroom", "resume", "--all")
    assert warning in capsys.readouterr().err


@pytest.mark.parametrize(
    ("name", "obstacle"),
    [
        ("orders", "The queue orders is paused, so its jobs wait until it is resumed."),
        ("*", "All queues are paused, so no job starts until they are resumed."),
    ],
)
def test_a_job_that_is_made_due_in_a_pause_is_said_to_wait(
    root: Client, postroom: Any, capsys: pytest.CaptureFixture[str], name: str, obstacle: str
) -> None:
    dead_id = queue_json_publish("orders", "refused")
    postroom.drain(raises=False)
    unpaused, listed, searched, commanded = (queue_json_publish("orders", "a", delay=3600) for _ in range(4))
    assert postroom.published("orders")  # The transaction of the test counts as committed.
    waiting = "/queues/queue/orders/waiting/"
    assert "The job will run now." in root.post(waiting, {"retry": unpaused}, follow=True).content.decode()
    broker().pause(name)

    assert f"The job is due. {obstacle}" in root.post(waiting, {"retry": listed}, follow=True).content.decode()
    for job_id in (searched, dead_id):
        preview = f"/queues/search/retry/?queue=orders&id={job_id}"
        assert obstacle in get_html(root, preview)
        assert obstacle in confirm(root, preview)
    call_command("postroom", "retry", "orders", commanded)
    assert obstacle in capsys.readouterr().err


@pytest.mark.usefixtures("stocktaking")
def test_a_schedule_that_is_run_in_a_pause_is_said_to_wait(root: Client, capsys: pytest.CaptureFixture[str]) -> None:
    broker().pause("stocktaking")
    obstacle = "The queue stocktaking is paused"
    assert obstacle in root.post("/queues/schedules/stocktaking/", follow=True).content.decode()
    call_command("postroom", "schedule", "run", "stocktaking")
    assert obstacle in capsys.readouterr().err


def test_the_breadcrumbs_of_the_audit_log_lead_to_pages_that_exist(root: Client) -> None:
    def crumbs(path: str) -> list[str]:
        (navigation,) = re.findall('<nav class="crumbs".*?</nav>', get_html(root, path))
        return re.findall('href="(.*?)"', navigation)

    root.post("/queues/pause/", {"pause": ""})
    assert 'href="?queue=%2A">all queues<' in get_html(root, "/queues/audit/")
    assert crumbs("/queues/audit/?queue=%2A") == ["/queues/audit/", "/queues/pause/"]
    assert crumbs("/queues/audit/?queue=orders") == ["/queues/audit/", "/queues/queue/orders/"]
    assert crumbs("/queues/audit/?queue=removed") == ["/queues/audit/"]
