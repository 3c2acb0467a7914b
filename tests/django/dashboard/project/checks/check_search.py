"""The dashboard's search, its actions and its audit log."""

import re
import time
from html import unescape
from typing import Any

import pytest
from checks.clients import dashboard_site, get_html
from django.contrib.auth.models import User
from django.test import Client
from site_ import tasks  # type: ignore[import-not-found]

from postroom import Queue, assign_queue, queue_json_publish
from postroom.base.wire import headers as h
from postroom.base.wire.message import Message
from postroom.brokers.segments import GapRow
from postroom.core.history.attempt import LogLine, RecordedAttempt
from postroom.core.history.store import store_of
from postroom.core.runtime.runtime import broker
from tests.operate.events.every_phase import ATTEMPTS, STORED_PHASES, store_every_phase

__all__ = ["dashboard_site"]

payments = Queue("payments", dict, max_attempts=1, search_by=["order"])


@assign_queue(payments)
def pay(event: Any) -> None:
    raise RuntimeError(f"HTTP status {event['status']} for {event['order']}")


def client_of(name: str, **rights: bool) -> Client:
    client = Client()
    client.force_login(User.objects.create_user(name, is_staff=True, **rights))
    return client


def get_unescaped_html(client: Client, path: str) -> str:
    return unescape(get_html(client, path))


def field(page: str, name: str) -> str:
    return str(re.findall(f'name="{name}" value="([^"]*)"', page)[0])


def bury(postroom: Any, status: int, *orders: int) -> list[str]:
    ids = [queue_json_publish(payments, {"order": order, "status": status}) for order in orders]
    postroom.drain(raises=False)
    return ids


@pytest.mark.medium
def test_an_action_changes_what_its_preview_has_shown_and_is_recorded(postroom: Any) -> None:
    root, staff = client_of("grace", is_superuser=True), client_of("bob")
    bury(postroom, 503, 1, 2)
    bury(postroom, 402, 3)
    address = "/queues/search/drop/?q=503"
    assert f'href="{address}"' in get_unescaped_html(root, "/queues/search/?q=503")
    preview = get_unescaped_html(root, address)
    assert "Drop 2 jobs?" in preview
    bury(postroom, 503, 4)
    form = {"marks": field(preview, "marks"), "reason": "<b>refunded"}
    assert staff.get(address).status_code == staff.post(address, form).status_code == 403
    assert root.post(address, {"marks": "payments:A"}).status_code == 503
    assert "2 jobs dropped." in root.post(address, form, follow=True).content.decode()
    assert broker().figures("payments").dead == 2
    log = staff.get("/queues/audit/?queue=payments").content.decode()
    assert all(each in log for each in ("grace", "Dropped 2 jobs of payments", "&lt;b&gt;refunded"))


@pytest.mark.medium
def test_an_action_takes_only_the_selected_results(postroom: Any) -> None:
    root, staff = client_of("grace", is_superuser=True), client_of("bob")
    bury(postroom, 503, 1, 2, 3)
    pick, event = re.findall(
        r'name="pick" value="(\w+)".*Select payments (\w+)', get_unescaped_html(root, "/queues/search/")
    )[1]
    form = {"selected": "", "pick": pick}
    assert 'name="pick"' not in get_unescaped_html(staff, "/queues/search/")
    assert staff.post("/queues/search/retry/", form).status_code == 403
    assert b'name="marks"' not in root.post("/queues/search/retry/", {"selected": ""}).content
    preview = root.post("/queues/search/retry/", form).content.decode()
    assert broker().figures("payments").dead == 3
    root.post("/queues/search/retry/", {"marks": field(preview, "marks")})
    assert [each.id for each in broker().peek("payments", 9)] == [event]


def test_the_query_string_accepts_every_displayed_state(postroom: Any) -> None:
    root = client_of("grace", is_superuser=True)
    store_every_phase(broker())

    def listed_phases(path: str) -> set[str]:
        return set(re.findall(r"id=is-(\w+)", root.get(f"/queues/search/{path}&longer=1").content.decode()))

    for phase in set(STORED_PHASES) - {"dead"}:
        assert listed_phases(f"?state={phase}") == {phase}
    for phase in ATTEMPTS:
        assert phase in listed_phases(f"?outcome={phase}")
    assert listed_phases("cancel/?state=waiting") == {"waiting"}
    assert listed_phases("cancel/?state=succeeded") == set()


def test_retries_are_listed_and_cancelled_apart_from_scheduled_events(postroom: Any) -> None:
    root = client_of("grace", is_superuser=True)
    queue_json_publish(payments, {"order": 1}, delay=3600)
    assert postroom.published("payments")
    broker().publish("payments", [Message("again", b'{"order":2}', {h.ATTEMPTS: 1}, time.time())], 3600, 10)
    for state, order in (("scheduled", "1"), ("retrying", "2")):
        for path in ("search", "search/cancel"):
            assert re.findall(r"\(order=(\d)\)", get_unescaped_html(root, f"/queues/{path}/?state={state}")) == [
                order
            ]


def test_rows_and_suggestions_name_the_job_and_their_arguments_need_the_permission(postroom: Any) -> None:
    queue_json_publish(payments, {"order": 7, "voucher": "<i>"})
    tasks.add.enqueue(40, 2)
    assert postroom.published("payments")
    root, staff = client_of("grace", is_superuser=True), client_of("bob")
    page = root.get("/queues/search/").content.decode()
    assert "<b>payments</b>(order=7, voucher=&quot;&lt;i&gt;&quot;)" in page
    assert "<b>site_.tasks.add</b>(40, 2)" in page
    assert {"voucher=", "site_.tasks.add"} <= set(re.findall('<option value="([^"]*)"', page))
    page = get_unescaped_html(staff, "/queues/search/")
    assert "<b>site_.tasks.add</b></a>" in page
    assert "voucher" not in page


@pytest.mark.slow
def test_a_problem_offers_its_remedy_to_those_who_may_apply_it(postroom: Any) -> None:
    root, staff = client_of("grace", is_superuser=True), client_of("bob")
    bury(postroom, 503, 1, 2)
    root.post("/queues/queue/payments/", {"pause": ""})
    page = get_unescaped_html(root, "/queues/")
    assert "Requeue 2 jobs?" in get_unescaped_html(root, re.findall(r'href="([^"]*)">Requeue all', page)[0])
    for_staff = get_unescaped_html(staff, "/queues/")
    assert "Show them" in for_staff
    assert not re.search('Requeue all|name="resume"', for_staff)
    root.post(re.findall(r'action="([^"]*)">.*name="resume"', page)[0], {"resume": ""})
    assert not broker().figures("payments").paused


def test_requeue_all_takes_the_letters_that_the_page_has_counted(postroom: Any) -> None:
    root = client_of("grace", is_superuser=True)
    (event,) = bury(postroom, 503, 1)
    (group,) = re.findall(
        r'href="(/queues/dead/payments/\w+/)', get_unescaped_html(root, f"/queues/event/payments/?id={event}")
    )
    until = field(get_unescaped_html(root, group), "until")
    bury(postroom, 503, 2)
    root.post(group, {"requeue": "all", "until": until})
    assert [each.id for each in broker().peek("payments", 9)] == [event]


@pytest.mark.medium
def test_finished_events_are_found_and_their_details_need_the_permission(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Any
) -> None:
    monkeypatch.setenv("POSTROOM_BROKER", f"sqlite:///{tmp_path}/postroom.db")
    root, staff = client_of("grace", is_superuser=True), client_of("bob")
    broker().declare("payments")
    store, now = store_of(broker()), time.time()
    attempts = [
        RecordedAttempt("payments", f"01K{n:03}", now - n, 0.5, "consumed", host="host-1") for n in range(1, 150)
    ]
    secret = RecordedAttempt("payments", "first", now, 0.5, "failed", error="KeyError: 'secret'", release="v2")
    secret.fields, secret.payload, secret.log = {"order": ["secret"]}, b'"secret"', [LogLine(now, "INFO", "secret")]
    store.append(store.pack([*attempts, secret]), [GapRow("consumer", now, now, "pending", "payments")])
    page = get_unescaped_html(staff, "/queues/finished/?id=01K002")
    assert "500 ms" in page
    assert "01K001" not in page
    assert "A matching job may still exist" in get_unescaped_html(staff, "/queues/finished/?queue=other")
    (older,) = re.findall(r'href="([^"]*)">Older', page := get_unescaped_html(staff, "/queues/finished/"))
    assert len(re.findall('class="payload"', page + get_unescaped_html(staff, older))) == 150
    assert len(re.findall('class="payload"', get_unescaped_html(staff, "/queues/finished/?release=v2"))) == 1
    assert "id=first" in get_unescaped_html(root, "/queues/search/?q=order%3Dsecret")
    assert "id=first" not in get_unescaped_html(staff, "/queues/search/?q=secret")
    assert get_unescaped_html(root, "/queues/event/payments/?id=first").count("secret") >= 3
    for path in ("event/payments/?id=first", "search/?q=first", "finished/?outcome=failed"):
        page = get_unescaped_html(staff, f"/queues/{path}")
        assert "KeyError" in page
        assert "secret" not in page


def test_errors_and_payloads_are_filtered_only_for_those_who_may_see_them(postroom: Any) -> None:
    root, staff = client_of("grace", is_superuser=True), client_of("bob")
    (wanted,) = bury(postroom, 503, 4711)
    others = bury(postroom, 503, 8) + bury(postroom, 402, 4712)
    address = "/queues/search/?error=STATUS+50&payload=471&state=dead"
    page = get_unescaped_html(root, address)
    assert [job_id for job_id in (wanted, *others) if job_id in page] == [wanted]
    assert "Requeue 1 job?" in get_unescaped_html(root, re.findall(r'href="([^"]*)"[^>]*>Requeue all', page)[0])
    for hidden_filter in ("error=503", "payload=4711"):
        for_staff = get_unescaped_html(staff, f"/queues/search/?{hidden_filter}")
        assert wanted not in for_staff
        assert "You may not see the payloads of" in for_staff


def test_an_action_refuses_an_unknown_state(postroom: Any) -> None:
    root = client_of("grace", is_superuser=True)
    bury(postroom, 503, 1)
    address = re.findall(r'href="([^"]*)">Requeue all', get_unescaped_html(root, "/queues/"))[0]
    assert root.get(address.replace("state=dead", "state=daed")).status_code == 404


def test_a_dead_letter_cannot_reverse_the_text_of_its_page(postroom: Any) -> None:
    root = client_of("grace", is_superuser=True)
    queue_json_publish(payments, {"status": 503, "order": "a\u202eb"})
    postroom.drain(raises=False)
    page = get_unescaped_html(
        root, re.findall(r'href="([^"?]*/dead/[^"?]+)"', get_unescaped_html(root, "/queues/dead/"))[0]
    )
    assert "\u202e" not in page
    assert '"a\\u202eb"' in page.partition("<textarea")[2].partition("</textarea>")[0]
