"""The dashboard's problems, charts, consumers and schedules, on a real broker in memory."""

import re
import time
from collections.abc import Callable, Iterator
from datetime import UTC, datetime, timedelta
from html import unescape
from pathlib import Path
from typing import Any

import msgspec
import pytest
from checks.clients import dashboard_site, get_html, root, staff
from checks.sample_health import publish_metrics, set_problems
from checks.sample_jobs import parcel
from django.core.management import call_command
from django.test import Client

from postroom import assign_queue, job, queue_json_publish
from postroom.base.policy.checks import CheckState, Level
from postroom.base.policy.report import ConsumerReport, ExecutorReport, RunningEventReport
from postroom.base.problem import Problem
from postroom.base.settings import HistoryOptions
from postroom.base.wire import headers as h
from postroom.base.wire.event import Progress
from postroom.base.wire.message import Message, new_id
from postroom.brokers.segments import GapRow
from postroom.core.consumer.recording.metrics_records import METRICS, BacklogSample, Counts, MetricsRecord
from postroom.core.consumer.schedules.schedule_publisher import (
    ScheduleRecord,
    ScheduleRecordKind,
    schedule_stream_name,
)
from postroom.core.history.attempt import RecordedAttempt
from postroom.core.history.store import HistoryStore
from postroom.core.runtime.extension import PlannedSchedule
from postroom.core.runtime.runtime import broker, current, swap
from postroom.django.dashboard.monitor import get_monitor
from postroom.django.schedules.models import Schedule
from postroom.errors import BrokerError
from postroom.operate.events import audit
from testbed.waiting import TIMEOUT, eventually

__all__ = ["dashboard_site", "parcel", "root", "staff"]


@pytest.fixture(autouse=True)
def _stocktaking(postroom: Any) -> Iterator[None]:
    """Declares a schedule that the project's other tests do not see."""
    previous = swap(current().copy())

    @assign_queue("stocktaking", every="1h")
    def take_stock(tick: Any) -> None:
        pass

    yield
    swap(previous)


@pytest.fixture
def recorded(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Callable[[RecordedAttempt], None]:
    """Adds an attempt to the history that the schedules' page reads."""
    store = HistoryStore(broker(), HistoryOptions(f"sqlite:///{tmp_path}/history.db"))
    monkeypatch.setattr("postroom.operate.health.schedule_attempts.store_of", lambda _: store)
    return lambda attempt: store.append(
        store.pack([attempt]), [GapRow(new_id(), attempt.ended, attempt.ended, "", "")]
    )


@pytest.mark.medium
def test_values_from_payloads_in_a_problem_need_the_permission(
    root: Client, staff: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    flood = Problem(
        Level.WARNING,
        CheckState.BACKLOG_BURST,
        "orders",
        "900 wait.",
        "",
        "orders",
        "E: <b>",
        private="900 wait. Most are ada's.",
    )
    set_problems(monkeypatch, msgspec.structs.replace(flood, errors=("E: <b>", "NewError: no")))
    assert '<a href="/queues/queue/orders/">orders</a>' in get_html(root, "/queues/").partition('id="queues"')[0]
    assert "<strong>900 wait.</strong> Most are ada" in get_html(root, "/queues/")
    page = get_html(staff, "/queues/")
    assert '<code class="error">E</code>' in page
    assert "E: &lt;b&gt;" in get_html(root, "/queues/")
    assert "NewError" in page
    assert "Most are" not in page


@pytest.mark.medium
def test_what_cannot_be_checked_is_not_called_fine(staff: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    set_problems(monkeypatch, Problem(Level.UNKNOWN, CheckState.CANNOT_CHECK, "outbox", "this cannot be checked"))
    for path in ("/queues/", "/queues/queue/orders/"):
        assert "this cannot be checked" in get_html(staff, path)
        assert "No problems" not in get_html(staff, path)


@pytest.mark.medium
def test_problems_and_busy_queues_come_first(staff: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    set_problems(monkeypatch, Problem(Level.WARNING, CheckState.PAUSED, "zone3", "it is paused", queue="zone3"))
    publish_metrics(90, zone1=Counts(5), zone2=Counts(500), zone3=Counts())
    eventually(
        lambda: re.findall(r'id="queue-(\w+)"', get_html(staff, "/queues/"))[:3] == ["zone3", "zone2", "zone1"]
    )
    assert "505 succeeded" in get_html(staff, "/queues/")


@pytest.mark.slow
def test_every_number_leads_to_a_page(root: Client, postroom: Any, parcel: str) -> None:
    publish_metrics(90, "v1", orders=Counts(5, 1))
    eventually(lambda: "By release" in get_html(root, "/queues/queue/orders/"))
    pages = ("?find=orders", "queue/orders/", "flows/", "queue/parcels/flow/?id=parcel", "schedules/", "consumers/")
    links = {
        link for page in pages for link in re.findall(r'href="(/queues/[^"]*)"', get_html(root, f"/queues/{page}"))
    }
    assert "/queues/search/?queue=orders&amp;state=retrying" in links
    for link in links:
        assert root.get(unescape(link), follow=True).status_code == 200, link


@pytest.mark.medium
def test_charts_have_values_and_name_the_release_that_is_slower(staff: Client) -> None:
    publish_metrics(1800, "v1", orders=Counts(100, seconds=10.0))
    publish_metrics(
        1200, "v2 <b>", orders=Counts(100, 3, buried=1, seconds=250.0, durations=[0] * 7 + [100] + [0] * 7)
    )
    publish_metrics(600, "v3", orders=Counts(100, seconds=240.0))
    eventually(lambda: "v3" in get_html(staff, "/queues/queue/orders/"))
    page = get_html(staff, "/queues/queue/orders/")
    assert "Slower since release v2 &lt;b&gt;.</strong> A job now takes 2.4 s on average, up from 100 ms" in page
    for value in ("100 succeeded, 4 failed", "4 failed, 1 of them dead", "p50 ≤ 3 s, .* mean 2.5 s"):
        assert re.search(rf"<title>\d\d:\d\d \(release v2 &lt;b&gt;\): {value}", page)
    assert "slower since release v2" in get_html(staff, "/queues/")
    assert "300 succeeded" in get_html(staff, "/queues/queue/orders/?period=day")
    publish_metrics(120, "v4", orders=Counts(100, seconds=11.0))
    eventually(lambda: "Slower since" not in get_html(staff, "/queues/queue/orders/"))
    publish_metrics(60, "v2 <b>", orders=Counts(100, seconds=300.0))  # a rollback
    eventually(lambda: "takes 3 s on average, up from 110 ms" in get_html(staff, "/queues/queue/orders/"))


def test_consumers_show_their_memory_release_and_events(
    root: Client, staff: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    def report(queue: str, seconds: float, stack: str) -> ConsumerReport:
        running = [RunningEventReport(f"of-{queue}", seconds, 60, 7, stack, Progress(1, 4, "ada@example.com"))]
        consumer_report = ConsumerReport(
            "consumer all (pid 6) on web-1", queue, 99, 1, None, 0, 0, 1, None, None, running=running
        )
        consumer_report.payloads[f"of-{queue}"] = f"payload of {queue}"
        return msgspec.structs.replace(
            consumer_report, release="v7", processes=[ExecutorReport(7, 99, 120_000_000, 50_000)]
        )

    reports = [report("orders", 40, "in order\x1b"), report("email", 50, "in send"), report("parcels", 5, "")]
    monkeypatch.setattr(type(broker()), "reports", lambda *_, everyone=False: [] if everyone else reports)
    page = get_html(root, "/queues/consumers/")
    for shown in ("web-1", ">v7<", "<summary>120 MB", "+3 MB a minute", "in order\\x1b", "1 of 4: ada@example.com"):
        assert shown in page
    assert re.findall(r'name="stop" value="of-(\w+)"', page) == ["email", "orders", "parcels"]
    assert page.count("too long") == 2
    assert "Attempts and failures are updated each minute" in page
    assert re.findall(r"payload of (\w+)", page) == ["orders", "parcels"]
    assert "in send" not in page  # nobody sees the payloads of mails
    page = get_html(staff, "/queues/consumers/")
    assert "1 of 4" in page
    for hidden in ("ada@", "payload of", "in order", 'name="stop"'):
        assert hidden not in page


def test_a_worker_that_has_died_is_remembered(staff: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    broker().declare("orders")
    for pid, ago, stopped in ((4001, 7200, False), (4002, 90, False), (4003, 60, True), (4004, 30, False)):
        at = time.time() - ago
        record = MetricsRecord("web-1", pid, at, {"orders": Counts(1), "unlisted": Counts(1)}, stopped=stopped)
        broker().publish(METRICS, [Message(new_id(), msgspec.json.encode(record), {}, at)], 0, TIMEOUT)
    alive = ConsumerReport("consumer all (pid 4004) on web-1", "unlisted", 99, 1, None, 0, 0, 0, None, None)

    def ask_for_reports(_, queues, seconds, everyone=False):
        """It is stopping and no page lists its queue, so only a question that waits for everyone finds it."""
        return [alive] if everyone and "unlisted" in queues else []

    monkeypatch.setattr(type(broker()), "reports", ask_for_reports)
    assert get_monitor().metrics.wait(TIMEOUT)
    former = get_html(staff, "/queues/consumers/").partition("Former workers")[2]
    rows = re.findall(r"web-1 <span[^>]*>(\w+)</span><small>pid (\d+)", former)
    assert rows == [("lost", "4002"), ("lost", "4001"), ("stopped", "4003")]
    assert "2 h" in former


def test_a_stopped_worker_keeps_its_idle_queues(staff: Client) -> None:
    backlog = dict.fromkeys(["orders", "refunds"], BacklogSample())
    running = MetricsRecord("web-1", 4001, time.time(), {}, backlog=backlog, stopped=False)
    stopped = MetricsRecord("web-1", 4001, time.time(), {"orders": Counts(1)}, stopped=True)
    for record in (running, stopped):
        broker().publish(METRICS, [Message(new_id(), msgspec.json.encode(record), {}, record.at)], 0, TIMEOUT)
    assert get_monitor().metrics.wait(TIMEOUT)
    assert "orders, refunds" in get_html(staff, "/queues/consumers/").partition("Former workers")[2]


def test_the_overview_shows_a_whole_error_to_those_who_may_see_payloads(root: Client, staff: Client) -> None:
    letter = Message(new_id(), b"{}", {h.REASON: "it failed: KeyError: 'postcode'"}, time.time())
    broker().queue("stocktaking").dead.append(letter)
    assert "KeyError: 'postcode'" in unescape(get_html(root, "/queues/"))
    assert "KeyError" in get_html(staff, "/queues/")
    assert "postcode" not in get_html(staff, "/queues/")
    assert "postcode" not in str(get_monitor().snapshot.get().problems)


def test_a_queue_that_the_broker_cannot_list_has_a_page(staff: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(type(broker()), "lists_queues", False)
    monkeypatch.setattr(type(broker()), "queues", lambda _: [])
    monkeypatch.setattr(type(broker()), "has_queue", lambda _, queue: queue == "renamed")
    assert staff.get("/queues/queue/renamed/").status_code == 200
    assert staff.get("/queues/queue/misspelled/").status_code == 404


def test_consumers_that_cannot_be_asked_are_not_called_absent(staff: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(*_: object, **__: object) -> None:
        raise BrokerError("no permission")

    monkeypatch.setattr(type(broker()), "reports", refuse)
    page = get_html(staff, "/queues/consumers/")
    assert "The workers could not be reached: no permission" in page
    assert "No worker is responding" not in page


@pytest.mark.medium
def test_a_schedule_is_shown_with_its_last_attempt_and_run_now(
    root: Client, staff: Client, postroom: Any, recorded: Any
) -> None:
    failed = RecordedAttempt("stocktaking", "tick-1", time.time(), 2.0, "failed", error="KeyError: secret")
    recorded(failed)
    page = get_html(root, "/queues/schedules/?find=stocktaking")
    assert "KeyError: secret" in page
    assert re.search(r'data-name="Next run"><time title="[^"]+">(in \d|now)', page)
    page = get_html(staff, "/queues/schedules/")
    assert "KeyError" in page
    assert "secret" not in page
    assert "Run now" not in page
    address = "/queues/schedules/stocktaking/"
    assert staff.post(address).status_code == 403
    assert root.post("/queues/schedules/orders/", {"name": "stocktaking"}).status_code == 404
    assert root.get(address).status_code == 200
    assert not postroom.published("stocktaking")
    assert "An extra job was enqueued" in root.post(address, follow=True).content.decode()
    assert len(postroom.published("stocktaking")) == 1
    assert [(each.who, each.action) for each in audit.audit_entries(broker(), 9)] == [("grace", "run")]


def test_a_schedule_without_a_worker_is_overdue(staff: Client, capsys: pytest.CaptureFixture[str]) -> None:
    broker().declare("stocktaking")
    page = get_html(staff, "/queues/schedules/")
    assert "No worker is running for" in page
    assert ">no workers<" in page
    assert ">overdue<" not in page
    schedule = str(current().registry.assignments["stocktaking"].schedule)
    last_run = ScheduleRecord(ScheduleRecordKind.DONE, schedule, datetime.now(UTC) - timedelta(hours=3))
    entry = Message(new_id(), msgspec.json.encode(last_run), {}, time.time())
    broker().publish(schedule_stream_name("stocktaking"), [entry], 0, TIMEOUT)
    assert ">overdue<" in get_html(staff, "/queues/schedules/")
    call_command("postroom", "schedule")
    assert re.search(r"stocktaking .* OVERDUE", capsys.readouterr().out)


def test_the_verdict_counts_the_queues_that_are_listed(staff: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    set_problems(monkeypatch)
    page = get_html(staff, "/queues/")
    listed_queues = re.findall(r'<tr[^>]* id="queue-([^"]+)"', page)
    assert "parcels" in listed_queues  # A flow has two more queues, which are not listed.
    assert f"No problems in {len(listed_queues)} queues" in page


def test_a_stored_schedule_shows_only_its_own_attempt(root: Client, postroom: Any, recorded: Any) -> None:
    # It has the name of the other schedule's queue, which must not run in its place.
    stored = Schedule.objects.create(name="stocktaking", queue="orders", payload="for ada", every="1h")
    due = datetime(2026, 1, 1, tzinfo=UTC)
    Schedule.objects.update(latest=due)
    recorded(RecordedAttempt("orders", "another", time.time(), 2.0, "consumed"))
    assert 'data-name="Last attempt">unknown' in get_html(root, "/queues/schedules/")
    recorded(RecordedAttempt("orders", stored.event_id(due), time.time(), 2.0, "buried"))
    assert ">dead<" in get_html(root, "/queues/schedules/")
    root.post("/queues/schedules/orders/", {"name": "stocktaking"})
    assert postroom.published("orders") == ["for ada"]
    assert not postroom.published("stocktaking")


@pytest.mark.parametrize("error", ["Lovelace has no card", "no card for Lovelace: sorry", "KeyError: Lovelace"])
def test_the_last_error_of_a_schedule_needs_the_payload_permission(
    root: Client, staff: Client, recorded: Any, error: str
) -> None:
    recorded(RecordedAttempt("stocktaking", "tick", time.time(), 2.0, "buried", error=error))
    assert error in get_html(root, "/queues/schedules/")
    page = get_html(staff, "/queues/schedules/")
    assert ">dead<" in page
    assert "Lovelace" not in page
    assert ("KeyError" in page) == ("KeyError" in error)


def test_a_stored_schedule_may_name_a_job_on_a_shared_queue(root: Client, postroom: Any, recorded: Any) -> None:
    count = job("count", queue="warehouse")(lambda: None)
    stored = Schedule.objects.create(name="hourly", queue="count", payload={}, every="1h")
    due = datetime(2026, 1, 1, tzinfo=UTC)
    Schedule.objects.update(latest=due)
    recorded(RecordedAttempt("warehouse", f"{stored.event_id(due)}@count", time.time(), 2.0, "buried"))
    assert ">dead<" in get_html(root, "/queues/schedules/")
    root.post("/queues/schedules/warehouse/", {"name": "hourly"})
    assert postroom.published(count) == [{}]


def test_an_entry_of_celery_beat_shows_the_outcome_of_its_task(
    staff: Client, recorded: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    plan = PlannedSchedule("celery-beat.clean", "every 1h", datetime.now(UTC), datetime.now(UTC) + timedelta(hours=1))
    monkeypatch.setattr("postroom.django.dashboard.schedules.search_schedules", lambda *_: ([plan], 1))
    recorded(RecordedAttempt(plan.queue, "tick", time.time(), 0.1, "consumed"))
    assert ">unknown" in get_html(staff, "/queues/schedules/")
    recorded(
        RecordedAttempt(
            "celery.celery", "task", time.time(), 2.0, "buried", parent_queue=plan.queue, parent_id="tick"
        )
    )
    page = get_html(staff, "/queues/schedules/")
    assert "From Celery beat" in page
    assert ">dead<" in page


def test_a_pause_is_recorded_with_its_reason(root: Client) -> None:
    broker().declare("orders")
    root.post("/queues/queue/orders/", {"pause": "", "reason": "the bank is down"})
    pause = audit.latest_pauses(broker(), ["orders"])["orders"]
    assert (pause.who, pause.via, pause.reason) == ("grace", "dashboard", "the bank is down")


@pytest.mark.medium
def test_the_flows_of_all_queues_are_listed_with_their_payloads(
    root: Client, staff: Client, postroom: Any, parcel: str
) -> None:
    queue_json_publish("offers", "bob", event_id="offer-2")
    postroom.drain(timeouts=False)
    get_monitor().forget("offers")
    assert re.findall(r"&quot;(\w+)&quot;\)</a>", get_html(root, "/queues/flows/")) == ["ada", "bob"]
    assert "No flow is dead." in get_html(root, "/queues/flows/?state=dead")
    assert "offer-2" in get_html(staff, "/queues/flows/")
    for path in ("/queues/flows/", "/queues/queue/offers/flow/?id=offer-2"):
        assert "bob" not in get_html(staff, path)
