"""The dashboard's pages, on a real broker in memory."""

import re
import threading
import time
from importlib import import_module
from typing import Any

import msgspec
import pytest
from checks.clients import dashboard_site, get_html, root, staff
from checks.sample_jobs import orders
from django import urls
from django.contrib.auth.models import User
from django.contrib.auth.views import LoginView
from django.core.mail import send_mail
from django.test import Client
from django.utils.html import escape

from postroom import find_jobs, job, queue_json_publish
from postroom.base.wire import headers as h
from postroom.base.wire.message import Message, new_id
from postroom.base.wire.states import CancelOutcome
from postroom.core.consumer.recording.metrics_records import (
    METRICS,
    Counts,
    MetricsRecord,
    Outcomes,
)
from postroom.core.runtime.runtime import broker, current
from postroom.django.dashboard.monitor import get_monitor
from postroom.operate.events.dead import change_dead_letters
from testbed.waiting import TIMEOUT, eventually

__all__ = ["dashboard_site", "root", "staff"]


def without_times(html: str) -> str:
    """Seconds may pass between two answers."""
    return re.sub(r"\d\d:\d\d:\d\d|\b\d+ s\b", "", html)


def bury(postroom: Any, *payloads: str) -> None:
    for payload in payloads:
        queue_json_publish("orders", payload)
    postroom.drain(raises=False)


def find_error_pages(client: Client) -> list[str]:
    """The addresses of the pages about errors."""
    return re.findall(r'href="(/queues/dead/orders/\w+/)"', get_dead_letters_page(client))


def get_dead_letters_page(client: Client) -> str:
    """The page about dead letters, when they are read."""
    eventually(lambda: "are read so far" not in get_html(client, "/queues/dead/"))
    return get_html(client, "/queues/dead/")


def test_a_superuser_without_is_staff_signs_in_at_the_projects_login(client: Client, settings: Any) -> None:
    User.objects.create_user("root", password="secret", is_superuser=True)
    login = urls.path("sign-in/", LoginView.as_view())
    settings.ROOT_URLCONF = (*import_module(settings.ROOT_URLCONF).urlpatterns, login)
    settings.LOGIN_URL = "/sign-in/"
    login_url = client.get("/queues/").headers["Location"]
    response = client.post(login_url, {"username": "root", "password": "secret"}, follow=True)
    assert (response.redirect_chain, response.status_code) == ([("/queues/", 302)], 200)


def test_only_staff_sees_the_pages(client: Client, settings: Any) -> None:
    assert client.get("/queues/").headers["Location"] == "/admin/login/?next=/queues/"
    own = urls.path("accounts/login/", lambda request: None)
    settings.ROOT_URLCONF = (*import_module(settings.ROOT_URLCONF).urlpatterns, own)
    assert client.get("/queues/").headers["Location"] == "/accounts/login/?next=/queues/"
    client.force_login(User.objects.create_user("bob"))
    for path in ("/queues/", "/queues/dead/", "/queues/dead/orders/abc/"):
        assert client.get(path).status_code == 403


def test_a_superuser_need_not_be_staff(client: Client) -> None:
    client.force_login(User.objects.create_user("eve", is_superuser=True))
    assert "Overview</h1>" in get_html(client, "/queues/")


def test_a_layout_does_not_repeat_the_heading(staff: Client, settings: Any, tmp_path: Any) -> None:
    (tmp_path / "postroom").mkdir()
    (tmp_path / "postroom/page.html").write_text(
        "{% extends 'admin/base_site.html' %}{% block content %}{% block postroom %}{% endblock %}{% endblock %}"
    )
    settings.TEMPLATES = [{**settings.TEMPLATES[0], "DIRS": [tmp_path]}]
    assert get_html(staff, "/queues/").count("Overview</h1>") == 1


@pytest.mark.medium
def test_the_overview_says_what_is_wrong(staff: Client, postroom: Any) -> None:
    queue_json_publish("orders", "a")
    assert postroom.published("orders")  # the transaction of the test counts as committed
    page = get_html(staff, "/queues/")
    assert "No worker is connected" in page
    assert re.search(r"No worker is running for \d+ queues \(orders, .*\)\..* 1 job is waiting", page)
    assert re.search(
        "No worker is running for this queue.* 1 job is waiting", get_html(staff, "/queues/queue/orders/")
    )
    assert "No dead letters." in get_dead_letters_page(staff)

    def has_the_live_part() -> bool:
        """The charts move on when a minute begins between the two answers."""
        update = staff.get("/queues/?live").json()["html"]
        banner, _, rest = without_times(update).partition("</p>")  # These two stand outside the live part.
        button, _, live_part = rest.partition("</div>")
        html = without_times(get_html(staff, "/queues/"))
        return all(part.strip() in html for part in (banner, button, live_part))

    eventually(has_the_live_part)


def test_the_queues_are_filtered_by_group(staff: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    registry = current().registry
    monkeypatch.setattr(registry, "queues", dict(registry.queues))
    monkeypatch.setattr(registry, "assignments", dict(registry.assignments))
    for name, group in (("render", "gpu"), ("train", "gpu"), ("tidy", "low")):
        job(name, group=group)(lambda: None)
    page = get_html(staff, "/queues/?group=gpu")
    assert re.findall(r'id="queue-(\w+)"', page) == ["render", "train"]
    assert "<option selected>gpu</option><option>low</option>" in page
    assert "No queue of the group" in get_html(staff, "/queues/?group=gpu&find=tidy")


def test_of_many_queues_those_with_problems_are_listed(staff: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("postroom.django.dashboard.overview.MAX_QUEUES", 3)
    for number in range(5):
        broker().declare(f"idle{number}")
    listed = re.findall(r'id="queue-(\w+)"', get_html(staff, "/queues/"))
    assert len(listed) == 3
    assert not [queue for queue in listed if queue.startswith("idle")]  # the others have workers, and no consumer
    assert re.findall(r'id="queue-(\w+)"', get_html(staff, "/queues/?find=LE4")) == ["idle4"]
    assert "No queue has" in get_html(staff, "/queues/?find=%3Cb")


@pytest.mark.medium
def test_dead_letters_are_requeued_and_dropped(root: Client, postroom: Any, caplog: Any) -> None:
    bury(postroom, "unknown 1", "unknown 2", "unknown 3", "refused")
    page = get_dead_letters_page(root)
    assert "LookupError: no customer unknown 3" in page
    refused, unknown = find_error_pages(root)  # the latest first
    ids = re.findall(r'name="id" value="(\w+)"', get_html(root, unknown))
    assert len(ids) == 3
    assert "in order" in get_html(root, f"{unknown}?letter={ids[1]}")  # the traceback
    assert "&quot;unknown 2&quot;" in get_html(root, f"{unknown}?letter={ids[1]}")

    answer = root.post(unknown, {"requeue": "selected", "id": ids[:1]}, follow=True)
    assert "1 dead letter requeued." in answer.content.decode()
    assert [message.body for message in broker().peek("orders", 9)] == [b'"unknown 3"']
    assert "grace has requeued 1 dead letter of orders" in caplog.text
    root.post(unknown, {"requeue": "all"})
    assert [message.body[9:] for message in broker().peek("orders", 9)] == [b'3"', b'1"', b'2"']
    assert find_error_pages(root) == [refused]
    root.post(refused, {"drop": "all"})
    assert find_error_pages(root) == []
    assert "grace has dropped 1 dead letter of orders" in caplog.text
    assert len(broker().peek("orders", 9)) == 3


@pytest.mark.medium
def test_many_letters_are_moved_after_the_answer(
    root: Client, postroom: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    bury(postroom, *["unknown"] * 500)
    (error,) = find_error_pages(root)
    answered = threading.Event()
    monkeypatch.setattr(
        "postroom.django.dashboard.dead_letter_pages.change_dead_letters",
        lambda *arguments, **options: answered.wait(TIMEOUT) and change_dead_letters(*arguments, **options),
    )
    monkeypatch.setattr("postroom.django.dashboard.dead_letter_pages.MOVE_TIMEOUT", 0)
    assert (
        "remaining dead letters are still being processed"
        in root.post(error, {"requeue": "all"}, follow=True).content.decode()
    )
    answered.set()
    eventually(lambda: broker().figures("orders").ready == 500)


def test_a_letter_is_requeued_with_another_payload(root: Client, postroom: Any, caplog: Any) -> None:
    bury(postroom, "unknown 1\u00a0", "unknown 2\u00a0")
    (error,) = find_error_pages(root)
    page = get_html(root, error)
    letter = re.findall(r'name="edit" value="(\w+)"', page)[0]
    for payload, problem in (("[1", "this is not JSON"), ("[1]", "does not match str"), ('"<b>', "this is not JSON")):
        page = root.post(error, {"edit": letter, "payload": payload}).content.decode()
        assert problem in re.findall(r'role="alert">(.*)</p>', page)[0]
        assert f"\n{escape(payload)}</textarea>" in page
    assert broker().figures("orders").ready == 0
    page = root.post(error, {"edit": letter, "payload": '"known"'}, follow=True).content.decode()
    assert f'?id={broker().peek("orders", 1)[0].id}">Show the job' in page
    assert [message.body for message in broker().peek("orders", 9)] == [b'"known"']
    assert broker().figures("orders").dead == 1
    assert f"grace has requeued dead letter {letter} of orders with another payload" in caplog.text
    assert "unknown 1\\u00a0&quot;</textarea>" in get_html(root, error)
    assert "is gone" in root.post(error, {"edit": letter, "payload": '"known"'}, follow=True).content.decode()


def test_editing_needs_both_permissions(staff: Client, root: Client, postroom: Any, settings: Any) -> None:
    bury(postroom, "unknown")
    (error,) = find_error_pages(root)
    settings.DASHBOARD_CHANGED_BY = f"{__name__}.everybody"
    assert "<textarea" not in get_html(staff, error)
    assert staff.post(error, {"edit": "any", "payload": '"known"'}).status_code == 403
    assert broker().figures("orders").dead == 1


@pytest.mark.medium
def test_dead_letters_and_waiting_events_are_found(root: Client, staff: Client, postroom: Any) -> None:
    bury(postroom, "unknown ada", "unknown bob")

    def found(client: Client, words: str) -> list[str]:
        page = client.get(f"/queues/dead/?find={words}", follow=True).content.decode()
        return re.findall(r"unknown (\w+)&quot;\)</a>", page)

    assert found(root, "ADA") == ["ada"]
    assert sorted(found(root, "LookupError")) == ["ada", "bob"]
    assert found(root, "eve") == []
    assert found(staff, "ada") == []  # who may not see payloads does not learn that a text is in one
    queue_json_publish("orders", "for ada")
    queue_json_publish("orders", "for bob", delay=3600)
    assert postroom.published("orders")
    page = get_html(root, "/queues/queue/orders/waiting/?find=ada")
    assert "for ada" in page
    assert "for bob" not in page
    assert "for bob" in get_html(root, "/queues/queue/orders/waiting/?find=bob")


@pytest.mark.slow
def test_a_queue_is_paused_resumed_and_purged(root: Client, postroom: Any, caplog: Any) -> None:
    queue_json_publish("orders", "a")
    assert postroom.published("orders")
    assert 'name="pause"' in get_html(root, "/queues/queue/orders/")
    page = root.post("/queues/queue/orders/", {"pause": ""}, follow=True).content.decode()
    assert "</span>paused</span>" in page
    assert broker().figures("orders").paused
    root.post("/queues/queue/orders/", {"resume": ""})
    assert not broker().figures("orders").paused
    root.post("/queues/queue/orders/", {"purge": ""})
    assert broker().figures("orders").ready == 0
    for done in ("paused orders", "resumed orders", "deleted 1 job of orders"):
        assert f"grace has {done}" in caplog.text
    assert root.get("/queues/queue/ordres/").status_code == 404


@job(limit=2, limit_by="tenant")
def sync_tenant(tenant: str) -> None: ...


def test_a_key_is_limited_paused_and_resumed(root, staff, postroom):
    path, key = "/queues/queue/sync_tenant/", "<b>acme"
    job_id = sync_tenant.enqueue(key)
    assert postroom.published("sync_tenant")
    refused = root.post(path, {"limits": "pause", "key": key, "limit": "0"})
    assert refused.status_code == 400
    assert "give a whole number" in refused.content.decode()
    assert staff.post(path, {"limits": "pause", "key": key}).status_code == 403
    assert sync_tenant.status(job_id).blocked_by is None
    root.post(path, {"limits": "pause", "key": key, "limit": "10", "rate": ""})
    assert "its key is paused" in get_html(root, f"/queues/event/sync_tenant/?id={job_id}")
    for address in (path, "/queues/audit/"):
        assert escape(key) in get_html(root, address)
        assert not re.search(f"acme|{key.encode().hex()}", get_html(staff, address))
    (listed_key,) = re.findall(r'name="listed_key" value="(\w+)"', get_html(root, path))
    root.post(path, {"limits": "resume", "listed_key": listed_key})
    assert sync_tenant.status(job_id).blocked_by is None
    assert "10 (declared: 2)" in get_html(root, path)
    assert "Cost rate" not in get_html(root, path)


@job(cost="tokens", cost_rate="60000/m", fair_by="tenant")
def ask_model(tenant: str, tokens: int) -> None: ...


def test_the_cost_rates_of_a_queue_and_of_a_key_are_changed(root, postroom):
    path = "/queues/queue/ask_model/"
    assert {"cost_rate", "total_cost_rate"} <= set(re.findall(r'<input id="(\w+)"', get_html(root, path)))
    refused = root.post(path, {"limits": "change", "total_cost_rate": "lots"})
    assert escape(": cost_rate is 'lots'; write") in refused.content.decode()
    root.post(path, {"limits": "change", "total_cost_rate": "5000/10s", "total_rate": "1/7s"})
    root.post(path, {"limits": "change", "key": "acme", "cost_rate": "900/m"})
    page = get_html(root, path)
    for text in ("30000/m (declared: 60000/m)", "1/7s (declared: unlimited)", "900/m (declared: unlimited)"):
        assert text in page


@pytest.mark.medium
def test_a_held_queue_says_why_it_waits_and_can_be_resumed(root, postroom):
    broker().queue("orders").held_until = broker().clock() + 600
    get_monitor().forget("orders")
    page = get_html(root, "/queues/queue/orders/")
    assert "This queue is held for another" in page
    assert 'name="resume"' in page
    root.post("/queues/queue/orders/", {"resume": ""})
    assert not broker().figures("orders").held_for


def test_waiting_events_are_shown_and_delayed_ones_cancelled(root: Client, staff: Client, postroom: Any) -> None:
    queue_json_publish("orders", "for ada")
    event = queue_json_publish("orders", "for bob", delay=3600)
    assert postroom.published("orders")
    page = get_html(root, "/queues/queue/orders/waiting/")
    assert "for ada" in page
    assert "for bob" in page
    page = get_html(staff, "/queues/queue/orders/waiting/")
    assert event in page
    assert "for bob" not in page
    assert staff.post("/queues/queue/orders/waiting/", {"cancel": event}).status_code == 403
    failed = Message(new_id(), b'"for eve"', {h.ATTEMPTS: 1, h.TRACEBACK: "in order"}, time.time())
    broker().publish("orders", [failed], 3600, TIMEOUT)
    assert "<code>in order</code>" in get_html(root, "/queues/queue/orders/waiting/")
    assert "in order" not in get_html(staff, "/queues/queue/orders/waiting/")
    root.post("/queues/queue/orders/waiting/", {"cancel": event})
    assert f'cancelled. <a href="/queues/event/orders/?id={event}">' in get_html(
        root, "/queues/queue/orders/waiting/"
    )
    assert event not in get_html(root, "/queues/queue/orders/waiting/")
    assert "for ada" in get_html(root, "/queues/queue/orders/waiting/")


@pytest.mark.parametrize(("answer", "known"), [("CANCELLED", True), ("MARKED", True), ("TOO_LATE", False)])
def test_a_cancellation_that_the_broker_only_notes_is_recorded(root, postroom, monkeypatch, caplog, answer, known):
    event = queue_json_publish("orders", "for bob")
    monkeypatch.setattr(broker(), "cancel", lambda *_, **__: CancelOutcome[answer])
    monkeypatch.setattr(broker(), "deletes_events", False)
    root.post("/queues/queue/orders/waiting/", {"cancel": event})
    assert (f"has cancelled {event}" in caplog.text) == known


def test_a_cancellation_that_comes_too_late_is_reported(root: Client, postroom: Any) -> None:
    finished_id = queue_json_publish("orders", "for ada")
    postroom.drain()
    waiting_id = queue_json_publish("orders", "for bob", delay=3600)
    assert postroom.published("orders")
    address = "/queues/queue/orders/waiting/"
    assert "too late" in root.post(address, {"cancel": finished_id}, follow=True).text
    assert "too late" not in root.post(address, {"cancel": waiting_id}, follow=True).text


def test_failed_events_run_now(root: Client, staff: Client, postroom: Any) -> None:
    failed = Message(new_id(), b'"for ada"', {h.ATTEMPTS: 1, h.LAST_ERROR: "ValueError: no ada"}, time.time())
    broker().publish("orders", [failed], 3600, 30)
    planned = [queue_json_publish("orders", "for bob", delay=3600) for _ in range(2)]
    assert len(postroom.published("orders")) == 3
    address = "/queues/queue/orders/waiting/"
    page = get_html(root, address)
    assert 'data-name="Attempt">2<' in page
    assert "ValueError: no ada" in page
    assert "no ada" not in get_html(staff, address)
    assert staff.post(address, {"retry_all": ""}).status_code == 403
    root.post(address, {"retry_all": ""})
    assert [each.id for each in broker().peek("orders", 9)] == [failed.id]
    root.post(address, {"retry": planned[1]})
    assert [each.id for each in broker().peek("orders", 9)] == [failed.id, planned[1]]
    assert "Run failed and postponed" not in get_html(root, address)


def test_a_queue_that_is_slower_than_usual_is_named(staff: Client) -> None:
    broker().declare("orders")
    now = time.time()
    # So many that the mean stays the same if a quarter of an hour begins now, and the latest count as usual too.
    for ago, events, seconds in ((6 * 3600, 10_000_000, 100_000.0), (1, 20, 40.0)):
        counts = {"orders": Counts(consumed=events, seconds=seconds)}
        record = MetricsRecord("host-1", int(ago), now - ago, counts)
        broker().publish(METRICS, [Message(new_id(), msgspec.json.encode(record), {}, now - ago)], 0, TIMEOUT)
    says = "A job now takes 2 seconds, 200 times as long as usual"
    eventually(lambda: says in get_html(staff, "/queues/queue/orders/"))


def test_a_change_needs_the_permission_and_a_token(staff: Client, root: Client, postroom: Any) -> None:
    bury(postroom, "unknown")
    (error,) = find_error_pages(root)
    assert "<button" not in get_html(staff, error)
    assert staff.post(error, {"drop": "all"}).status_code == 403
    strict = Client(enforce_csrf_checks=True)
    strict.force_login(User.objects.get(username="grace"))
    assert strict.post(error, {"drop": "all"}).status_code == 403
    assert broker().figures("orders").dead == 1


def test_payloads_are_hidden_without_the_permission(staff: Client, root: Client, postroom: Any) -> None:
    bury(postroom, "unknown secret <b>")
    (error,) = find_error_pages(root)
    assert "unknown secret &lt;b&gt;" in get_html(root, error)
    assert "secret <b>" not in get_html(root, error)
    for path in ("/queues/", "/queues/dead/", error):
        assert "secret" not in get_html(staff, path)
    assert "LookupError" in get_html(staff, error)


@pytest.mark.slow
def test_the_payloads_of_mails_are_hidden_from_all(root: Client, postroom: Any, settings: Any) -> None:
    settings.EMAIL_PORT = 1  # nobody listens
    send_mail("Reset", "https://example.com/reset/secret", None, ["ada@example.com"])
    postroom.drain(raises=False)
    assert broker().figures("email").dead == 1
    (error,) = re.findall(r'href="(/queues/dead/email/\w+/)"', get_dead_letters_page(root))
    assert "secret" not in get_html(root, error)
    settings.DASHBOARD_PAYLOADS_VISIBLE_TO = f"{__name__}.everybody"
    assert "secret" in get_html(root, error)


def everybody(user: Any, queue: str) -> bool:
    return True


def test_an_unavailable_broker_is_reported(staff: Client, monkeypatch: pytest.MonkeyPatch, tmp_path: Any) -> None:
    monkeypatch.setenv("POSTROOM_BROKER", f"sqlite:///{tmp_path}/none/postroom.db")
    assert "The broker cannot be used." in get_html(staff, "/queues/")
    assert staff.get("/queues/dead/").status_code == 503


def test_events_are_shown_by_name(root: Client, postroom: Any) -> None:
    for name in ("shop.mail", "shop.export"):
        queue_json_publish("orders", "refused", name=name)
    assert postroom.published("orders")
    assert "<b>shop.mail</b>" in get_html(root, urls.reverse("postroom:waiting", args=["orders"]))
    postroom.drain(raises=False)
    assert "<b>shop.export</b>" in get_dead_letters_page(root)
    first, _ = find_error_pages(root)
    root.post(first, {"requeue": "all"})
    assert len(broker().peek("orders", 9)) == 1
    record = MetricsRecord("h", 1, time.time(), {"orders": Counts(7)}, {"orders": {"shop.mail": Outcomes(7)}})
    broker().publish(METRICS, [Message(new_id(), msgspec.json.encode(record), {}, time.time())], 0, TIMEOUT)
    eventually(lambda: 'name=shop.mail">7</a>' in get_html(root, urls.reverse("postroom:queue", args=["orders"])))


def test_the_token_is_checked_without_the_middleware(postroom: Any, settings: Any) -> None:
    settings.MIDDLEWARE = [name for name in settings.MIDDLEWARE if "Csrf" not in name]
    browser = Client(enforce_csrf_checks=True)
    browser.force_login(User.objects.create_superuser("grace"))
    queue_json_publish(orders, "one")
    page = "/queues/queue/orders/"
    assert browser.post(page, {"pause": "1"}).status_code == 403
    assert not broker().figures("orders").paused
    token = re.findall(r'name="csrfmiddlewaretoken" value="(\w+)"', browser.get(page).text)[0]
    assert browser.post(page, {"pause": "1", "csrfmiddlewaretoken": token}).status_code == 302
    assert broker().figures("orders").paused


def test_find_jobs_sees_what_the_tests_transaction_has_published(postroom: Any) -> None:
    event = queue_json_publish(orders, "one")
    assert [found.id for found in find_jobs(orders)] == [event]
