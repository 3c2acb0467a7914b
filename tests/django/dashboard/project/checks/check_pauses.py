"""Pausing a queue, a flow and all queues in the dashboard."""

import re
import time
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from typing import Any

import msgspec
import pytest
from checks.clients import dashboard_site, get_html, root, staff
from checks.sample_jobs import parcel
from django.core.management import call_command
from django.test import Client

from postroom import assign_queue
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
