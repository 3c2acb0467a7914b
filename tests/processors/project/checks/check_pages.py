"""All pages, on sites with other settings than ours."""

import re
import time
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any
from urllib.parse import urldefrag, urljoin

import pytest
from django.contrib.auth.models import User
from django.http import HttpResponse
from django.template.loader import render_to_string
from django.test import Client
from django.urls import clear_script_prefix, get_script_prefix, include, path, set_script_prefix

from postroom import Queue, assign_queue, queue_json_publish
from postroom.processors.activity.models import ActiveUser, PageDay, Person
from postroom.processors.errors.models import ErrorKind, ErrorSample
from postroom.processors.slow_queries.models import SlowQuery

STARTS = ("/activity/", "/errors/", "/slow-queries/", "/queues/", "/unsubscribe/")
orders = Queue("baskets", str, max_attempts=1)


@assign_queue(orders)
def order(text: str) -> None:
    raise LookupError(f"no customer {text}")


@pytest.fixture
def site(postroom: Any, db: None, client: Client) -> Client:
    """Something is on every page."""
    client.force_login(User.objects.create_superuser("ada"))
    now = time.time()
    Person.objects.create(user="a/b", last_seen=now)
    PageDay.objects.create(day=datetime.now(UTC).date(), page="/", views=12345)
    today = datetime.now(UTC).date()
    ActiveUser.objects.bulk_create(
        ActiveUser(period="day", start=today - timedelta(days=number % 7), user=str(number)) for number in range(1234)
    )
    kind = ErrorKind.objects.create(kind="k", title="KeyError", count=12345, first_seen=now, last_seen=now)
    report = '{"id": "a", "at": 1, "platform": "p", "message": "m", "exceptions": []}'
    for number in (1234, 1235):
        ErrorSample.objects.create(pk=number, kind=kind, at=now, report=report)
    SlowQuery.objects.create(kind="q", sql="SELECT 1", count=12345, durations={"1": 1}, times=1, last_seen=now)
    queue_json_publish(orders, "Ada")
    postroom.drain(raises=False)
    queue_json_publish(orders, "Bob")
    return client


def pages(client: Client) -> Iterator[tuple[str, str]]:
    """Each page that links lead to, with its HTML. No link leaves the site."""
    root = get_script_prefix()
    waiting, seen = [urljoin(root, start[1:]) for start in STARTS], set()
    while waiting:
        address = waiting.pop()
        if address in seen:
            continue
        seen.add(address)
        answer = client.get("/" + address.removeprefix(root), SCRIPT_NAME=root.rstrip("/"))
        assert answer.status_code == (400 if "unsubscribe" in address else 200), address
        if not answer["Content-Type"].startswith("text/html"):
            continue
        html = answer.content.decode()
        yield address, html
        for link in re.findall(r'(?:href|src|action)="([^"]*)"', html):
            target = urldefrag(urljoin(address, link.replace("&amp;", "&"))).url
            assert target.startswith(root), f"{address} leads to {target}"
            if "/static/" not in target:
                waiting.append(target)


@pytest.fixture
def _below_a_path() -> Iterator[None]:
    set_script_prefix("/shop/")
    yield
    clear_script_prefix()


@pytest.mark.slow
@pytest.mark.usefixtures("_below_a_path")
def test_all_links_lead_to_pages_of_the_site(site: Client, settings: Any) -> None:
    settings.USE_TZ, settings.TIME_ZONE = False, "Europe/Berlin"
    settings.LANGUAGE_CODE, settings.USE_THOUSAND_SEPARATOR = "de", True
    site_pages = dict(pages(site))
    assert {"/shop/activity/people/a/b/", "/shop/errors/k/?report=1234", "/shop/slow-queries/q/"} < site_pages.keys()
    assert site.post("/errors/k/", {"resolve": ""}, SCRIPT_NAME="/shop")["Location"] == "/shop/errors/"
    assert 'const SITE = "/shop/"' in site.get("/push/worker.js").content.decode()


@pytest.mark.medium
@pytest.mark.parametrize("address", ["/activity/", "/activity/people/a/b/", "/errors/k/", "/queues/"])
def test_numbers_are_the_same_in_every_language(site: Client, settings: Any, address: str) -> None:
    def numbers() -> list[str]:
        html = site.get(address).content.decode()
        return re.findall(r'(?:href|x|y|width|height|viewBox|d)="([^"]*\d[^"]*)"', html)

    before = numbers()
    assert before
    settings.LANGUAGE_CODE, settings.USE_THOUSAND_SEPARATOR = "de", True
    assert numbers() == before


@pytest.mark.medium
def test_the_projects_templates_override_ours_and_do_not_clash(site: Client, settings: Any, tmp_path: Path) -> None:
    settings.TEMPLATES = [{**settings.TEMPLATES[0], "DIRS": [tmp_path]}]
    templates = {
        "errors/error.html": "SORRY {{ code }}",
        "postroom/errors/overview.html": "{% for error, seen in rows %}OWN {{ error.title }}{% endfor %}",
        "postroom/activity/report.html": (
            '{% extends "postroom/activity/report.html" %}{% block title %}OWN{% endblock %}'
        ),
        "postroom/activity/person.html": '{% extends "postroom/page.html" %}{% block postroom %}OWN{% endblock %}',
        "postroom/slow_queries/query.html": "OWN",
    }
    for name, text in templates.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    assert render_to_string("errors/error.html", {"code": 7}) == "SORRY 7"
    assert "KeyError" in site.get("/errors/k/").content.decode()
    for address in ("/errors/", "/activity/", "/activity/people/a/b/", "/slow-queries/q/"):
        assert "OWN" in site.get(address).content.decode()


def test_endpoints_for_programs_need_no_login(
    client: Client, postroom: Any, settings: Any, db: None, monkeypatch: pytest.MonkeyPatch
) -> None:
    """They get their answer, also where Django sends everybody else to the login page."""
    required = "django.contrib.auth.middleware.LoginRequiredMiddleware"
    settings.MIDDLEWARE = [*settings.MIDDLEWARE, required, "postroom.django.live.live_events"]
    monkeypatch.setattr("postroom.django.live.audiences", lambda: lambda request: [])
    statuses = {
        "/unsubscribe/?token=x": 400,
        "/push/": 403,
        "/push/push.js": 200,
        "/push/worker.js": 200,
        "/errors/api/1/store/": 405,
        "/errors/api/1/envelope/": 405,
        "/postroom-live-token": 403,
        "/errors/": 302,
    }
    assert {address: client.get(address).status_code for address in statuses} == statuses


own = [path("", lambda request: HttpResponse("own"), name="report")]
urlpatterns = [path("own/", include((own, "activity"))), path("", include("site_.urls"))]


@pytest.mark.medium
def test_navigation_leaves_out_the_projects_own_addresses(site: Client, settings: Any) -> None:
    settings.ROOT_URLCONF = __name__
    html = site.get("/activity/people/a/b/").content.decode()
    assert "/own/" not in html
    assert "/errors/" in html


def test_the_csrf_token_is_checked_without_the_middleware(postroom: Any, db: None, settings: Any) -> None:
    settings.MIDDLEWARE = [name for name in settings.MIDDLEWARE if "Csrf" not in name]
    browser = Client(enforce_csrf_checks=True)
    browser.force_login(User.objects.create_superuser("grace"))
    for address in ("/errors/", "/errors/1/", "/slow-queries/1/", "/push/"):
        assert browser.post(address).status_code == 403, address
