"""The numbers and charts of the overview and of a queue's page."""

import re
import time
from html import unescape
from typing import Any

import msgspec
import pytest
from checks.clients import dashboard_site, get_html, root, staff
from checks.sample_health import publish_metrics, set_problems
from checks.sample_jobs import offered
from django.core.management import call_command
from django.test import Client

from postroom import Retry, Run, flow, queue_json_publish
from postroom.base.formatting import UNKNOWN
from postroom.base.policy.checks import CheckState, Level
from postroom.base.problem import Problem
from postroom.base.wire import headers as h
from postroom.base.wire.message import Headers, Message, new_id
from postroom.brokers.interface.inspection import Figures
from postroom.core.consumer.recording.metrics_records import METRICS, BacklogSample, Counts, MetricsRecord
from postroom.core.runtime.runtime import broker
from testbed.waiting import TIMEOUT, eventually

__all__ = ["dashboard_site", "offered", "root", "staff"]


@flow("naps", max_attempts=1)  # An automatic retry has a random delay, so it could become ready during a test.
def nap(run: Run, seconds: int) -> None:
    if seconds < 0:
        raise Retry("not tired", after=600, max_attempts=2)
    if not seconds:
        raise ValueError("no time")
    run.sleep(seconds)


def read_row(client: Client, queue: str) -> dict[str, str]:
    """Returns the numbers of a queue in the overview, by column."""
    cells = get_html(client, "/queues/").partition(f'id="queue-{queue}"')[2].partition("</tr>")[0]
    return dict(re.findall(r'data-name="(\w+)"><a [^>]+>([^<]+)', cells))


def delay(queue: str, number: int, seconds: float, headers: Headers, body: bytes = b"{}") -> None:
    broker().publish(queue, [Message(new_id(), body, headers, time.time()) for _ in range(number)], seconds, TIMEOUT)


@pytest.mark.medium
def test_retries_are_counted_apart_from_scheduled_events(staff: Client) -> None:
    delay("orders", 2, 600, {h.ATTEMPTS: 1})
    delay("orders", 1, 600, {h.NAME: "add"}, b'{"task": "add", "headers": {"retries": 1}}')
    delay("orders", 5, 900, {h.NAME: "add"})
    assert read_row(staff, "orders").items() >= {"Retrying": "3", "Scheduled": "5"}.items()
    assert "sample" not in get_html(staff, "/queues/")


@pytest.mark.medium
def test_a_count_from_a_sample_says_so(staff: Client) -> None:
    delay("orders", 2, 600, {h.ATTEMPTS: 1})
    delay("orders", 600, 900, {})
    assert read_row(staff, "orders").items() >= {"Retrying": "≥ 2", "Scheduled": "≤ 600"}.items()
    assert "come from a sample" in get_html(staff, "/queues/queue/orders/")


def test_what_the_broker_does_not_count_is_unknown(staff: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    delay("orders", 2, 600, {h.ATTEMPTS: 1})
    of_rabbitmq = Figures(0, None, None, 0, 0, None, paused=False)
    monkeypatch.setattr(type(broker()), "all_figures", lambda _, queues, age=0: dict.fromkeys(queues, of_rabbitmq))
    assert read_row(staff, "orders").items() >= {"Retrying": UNKNOWN, "Scheduled": UNKNOWN}.items()
    assert "All queues together have 2," in get_html(staff, "/queues/queue/orders/")


@pytest.mark.medium
def test_a_flow_is_one_row_that_counts_flows(staff: Client, offered: str) -> None:
    delay("offers.steps", 1, 600, {h.ATTEMPTS: 1})
    publish_metrics(90, "", **{"offers": Counts(9, flows_ended=3), "offers.steps": Counts(6, 2), "orders": Counts(1)})
    expected = {"Retrying": "1", "Scheduled": "0", "Succeeded": "3", "Failed": "2"}
    eventually(lambda: read_row(staff, "offers").items() >= expected.items())
    assert not read_row(staff, "offers.steps")
    assert not read_row(staff, "offers.signals")
    assert ">4 succeeded" in get_html(staff, "/queues/")
    for path in ("/queues/", "/queues/queue/offers/"):
        assert "last hour's numbers are updated each minute" in get_html(staff, path)


@pytest.mark.medium
def test_the_numbers_of_a_flow_lead_to_the_jobs_of_all_its_queues(root: Client) -> None:
    queues = ("naps", "naps.steps", "naps.signals")
    for queue in queues:
        broker().publish(queue, [Message(f"ready-{queue}-1", b"{}", {}, time.time())], 0, TIMEOUT)
        broker().publish(queue, [Message(f"retrying-{queue}-1", b"{}", {h.ATTEMPTS: 1}, time.time())], 600, TIMEOUT)
    assert read_row(root, "naps").items() >= {"Ready": "3", "Retrying": "3"}.items()
    for state in ("ready", "retrying"):
        address = f"/queues/search/?queue=naps&amp;state={state}"
        assert address in get_html(root, "/queues/")
        page = get_html(root, unescape(address))
        assert all(f"{state}-{queue}-1" in page for queue in queues)


def test_a_sleeping_flow_is_not_scheduled(staff: Client, postroom: Any) -> None:
    queue_json_publish("naps", 3600)
    queue_json_publish("naps", 0, delay=60)  # its failure ends the drain before the first flow wakes up
    with pytest.raises(ValueError, match="no time"):
        postroom.drain()
    assert read_row(staff, "naps").items() >= {"Sleeping": "1", "Scheduled": "0"}.items()


@pytest.mark.medium
@pytest.mark.parametrize(("scheduled", "expected"), [(5, "5"), (600, "≤600")], ids=["exact", "sample"])
def test_the_command_and_the_dashboard_show_the_same_numbers(staff, postroom, capsys, scheduled, expected):
    queue_json_publish("naps", 3600)  # Its timer is due last, so a sample does not have it.
    queue_json_publish("naps", -1)  # This flow waits for its own retry.
    queue_json_publish("naps", 0, delay=60)
    with pytest.raises(ValueError, match="no time"):
        postroom.drain()
    delay("naps", 2, 600, {h.ATTEMPTS: 1})
    delay("naps", scheduled, 900, {})
    delay("naps", 4, 0, {})

    call_command("postroom", "queues", "naps")
    headings, cells = (re.split(r"\s{2,}", line) for line in capsys.readouterr().out.splitlines()[:2])
    printed_row = dict(zip(headings, cells, strict=False))
    dashboard_row = read_row(staff, "naps")
    for column in ("Ready", "Running", "Retrying", "Scheduled", "Dead", "Workers"):
        assert printed_row[column.upper()] == dashboard_row[column].replace(" ", ""), column
    assert printed_row["READY"] == "4"
    assert printed_row["RETRYING"].removeprefix("≥") == "3"
    assert printed_row["SCHEDULED"] == expected


@pytest.mark.medium
def test_a_queue_without_consumers_says_so(staff: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    set_problems(monkeypatch)
    delay("unserved", 1, 0, {})
    assert read_row(staff, "unserved")["Workers"] == "0"
    assert ">no workers<" in get_html(staff, "/queues/?find=unserved")
    assert "This queue has no workers." in get_html(staff, "/queues/queue/unserved/")


def test_the_metrics_of_two_workers_give_one_backlog_and_separate_failures(staff: Client) -> None:
    at = time.time() - 300
    for host, counts in (("good", Counts(9)), ("bad", Counts(1, 3))):
        record = MetricsRecord(host, 1, at, {"orders": counts}, backlog={"orders": BacklogSample(100, 10)})
        broker().publish(METRICS, [Message(new_id(), msgspec.json.encode(record), {}, at)], 0, TIMEOUT)
    eventually(lambda: "Failures by worker" in get_html(staff, "/queues/queue/orders/"))
    page = get_html(staff, "/queues/queue/orders/?period=15min")
    assert re.findall(r"(\d+) ready or prefetched</title>", page) == ["120", "0"]
    assert page.count("unknown</title>") == 13
    assert page.index(">bad <") < page.index("(75.0 %)") < page.index(">good <")


def test_a_paused_queue_has_no_time_to_clear(root: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    set_problems(monkeypatch)
    monkeypatch.setattr("postroom.operate.health.listing.ListedQueue.time_to_clear", 667.0)
    delay("orders", 1, 0, {})
    assert "about 11 minutes to clear" in get_html(root, "/queues/")
    root.post("/queues/queue/orders/", {"pause": ""})
    assert "to clear" not in get_html(root, "/queues/")


@pytest.mark.parametrize("attempts", [0, 1])
def test_only_failed_events_are_offered_a_retry(root: Client, monkeypatch: pytest.MonkeyPatch, attempts: int) -> None:
    set_problems(monkeypatch, Problem(Level.WARNING, CheckState.OFTEN_FAILING, "orders", "half fail", queue="orders"))
    delay("orders", 1, 600, {h.ATTEMPTS: attempts})
    assert ("Retry all" in get_html(root, "/queues/")) == bool(attempts)


def test_a_row_counts_its_dropped_events(staff: Client) -> None:
    publish_metrics(90, "", orders=Counts(1, dropped=43))
    eventually(lambda: 'outcome=dropped">43 dropped or expired' in get_html(staff, "/queues/"))
