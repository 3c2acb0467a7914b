"""``{% event_progress %}``, on a real broker in memory."""

import asyncio
import re
import shutil
import time
from concurrent.futures import ThreadPoolExecutor
from importlib import import_module
from pathlib import Path
from threading import Event
from typing import Any

import pytest
from axe_playwright_python.sync_playwright import Axe
from django import urls
from django.contrib.auth.models import User
from django.http import HttpRequest, HttpResponse
from django.template import RequestContext, Template
from django.test import AsyncClient, Client
from playwright.sync_api import sync_playwright

import postroom.django
from postroom import Bury, JobStatus, Progress, Queue, assign_queue, job, queue_json_publish
from postroom.base.wire.message import new_id
from postroom.django.event_progress import shown
from postroom.errors import PostroomError, UnknownQueue
from testbed.waiting import TIMEOUT, eventually

STATIC = Path(str(postroom.django.__file__)).parent / "static" / "postroom"
PAGE = """{% load postroom %}<!doctype html><html lang="en"><title>Exports</title><main><h1>Exports</h1>
{% event_progress queue event %}</main>"""
UNANSWERED_PAGE = """<postroom-progress></postroom-progress><script type="module" src="progress.js"></script><script>
window.answers = [];
window.fetch = async () => ({ ok: true, json: () => new Promise((resolve) => answers.push(resolve)) });
</script>"""

exports = Queue("exports", int)


@assign_queue(exports, keep_results=60)
def export(customer: int) -> str:
    if customer == 13:
        raise Bury("no secret <key>")
    return "export.csv"


@job(queue="yearly", keep_results=60)
def yearly_report() -> None: ...


def page(request: HttpRequest) -> HttpResponse:
    context = {"queue": request.GET.get("queue", "exports"), "event": request.GET.get("event", "")}
    return HttpResponse(Template(PAGE).render(RequestContext(request, context)))


@pytest.fixture(autouse=True)
def _site(settings: Any, postroom: Any) -> None:
    settings.ROOT_URLCONF = (*import_module(settings.ROOT_URLCONF).urlpatterns, urls.path("page/", page))


def address(client: Client, event: str, queue: str = "exports") -> str:
    """Where the page asks."""
    match = re.search(r'data-url="([^"]+)"', client.get("/page/", {"event": event, "queue": queue}).content.decode())
    assert match is not None
    return match[1]


def test_the_script_has_the_nonce_of_the_content_security_policy(db: None, postroom: Any, client: Client) -> None:
    client.force_login(User.objects.create_user("ada"))
    request = client.get("/").wsgi_request
    template = Template("{% load postroom %}{% event_progress queue id %}")
    context = RequestContext(request, {"queue": exports, "id": "7", "csp_nonce": "abc"})
    assert re.search(r'<script [^>]*progress.js[^>]* nonce="abc">', template.render(context))


def test_progress_is_shown_only_to_the_user_of_the_page(db: None, postroom: Any) -> None:
    ada, bob = Client(), Client()
    ada.force_login(User.objects.create_user("ada"))
    bob.force_login(User.objects.create_user("bob"))
    done, dead = queue_json_publish(exports, 7), queue_json_publish(exports, 13)
    url = address(ada, done)
    assert ada.get(url).json()["state"] == "ready"
    assert [client.get(url).status_code for client in (bob, Client())] == [403, 403]
    assert ada.get(url.replace("event=", "event=x")).status_code == 403
    postroom.drain(raises=False)
    assert ada.get(url).json()["state"] == "done"
    answer = ada.get(address(ada, dead)).json()
    assert (answer["state"], "Failed" in answer["html"], "secret" in answer["html"]) == ("dead", True, False)


def test_a_job_on_a_shared_queue_is_found_by_its_own_key(db: None, postroom: Any) -> None:
    yearly_report.with_options(job_id="2030").enqueue()
    postroom.drain()
    assert Client().get(address(Client(), "2030", "yearly_report")).json()["state"] == "done"


def test_an_event_that_is_not_published_yet_waits(db: None) -> None:
    url = address(Client(), "in a transaction")
    assert Client().get(url).json()["state"] == "ready"
    assert asyncio.run(AsyncClient().get(url)).json()["state"] == "ready"
    after = [Client().get(f"{url}&seen={seen}").json()["state"] for seen in ("running", "ending", "ended")]
    assert after == ["ending", "ended", "unknown"]


def test_an_old_event_that_is_unknown_has_ended(db: None, monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as earlier:
        now = time.time()
        earlier.setattr(time, "time", lambda: now - 20)
        old = new_id()
        earlier.setattr(time, "time", lambda: now - 4)
        pages = [address(Client(), event) for event in (old, new_id(), "of another program")]
    assert [Client().get(its).json()["state"] for its in pages] == ["unknown", "ready", "ready"]
    assert Client().get(address(Client(), old)).json()["state"] == "ready"  # a long transaction may have ended now


def test_a_running_job_shows_its_escaped_progress(settings: Any) -> None:
    settings.LANGUAGE_CODE = "de"
    html = shown("exports", "7", JobStatus("running", progress=Progress(1, 4, "<b>ada")))
    assert "1 of 4: &lt;b&gt;ada" in html
    assert '<progress value="0.250">' in html


def test_the_tag_and_the_template_have_names_for_jobs(
    db: None, client: Client, settings: Any, tmp_path: Path
) -> None:
    (tmp_path / "postroom").mkdir()
    (tmp_path / "postroom" / "job_progress.html").write_text("progress of {{ job_id }}")
    settings.TEMPLATES = [{**settings.TEMPLATES[0], "DIRS": [tmp_path]}]
    request = client.get("/page/").wsgi_request
    template = Template('{% load postroom %}{% job_progress "exports" "7" %}')
    assert "progress of 7" in template.render(RequestContext(request))


def test_wrong_uses_of_the_tag_are_explained(db: None, client: Client, settings: Any) -> None:
    assert "postroom-progress" not in client.get("/page/").content.decode()
    with pytest.raises(UnknownQueue, match="did you mean 'exports'"):
        client.get("/page/", {"queue": "export", "event": "7"})
    settings.MIDDLEWARE = settings.MIDDLEWARE[:-1]
    with pytest.raises(PostroomError, match=r"{% event_progress %} needs the middleware"):
        Client().get("/page/", {"event": "7"})


@pytest.mark.browser
def test_the_page_follows_the_event(live_server: Any, postroom: Any) -> None:
    event = queue_json_publish(exports, 7)

    seen = Event()

    def look() -> None:
        with sync_playwright() as playwright:
            browser = playwright.chromium.launch(executable_path=shutil.which("chromium-headless-shell"))
            tab = browser.new_page()
            tab.set_default_timeout(TIMEOUT * 1000)
            # The project has no app for static files.
            tab.route(
                "**/static/postroom/*", lambda route: route.fulfill(path=STATIC / route.request.url.split("/")[-1])
            )
            tab.goto(f"{live_server.url}/page/?event={event}")
            tab.get_by_label("Waiting").wait_for()
            audit = Axe().run(tab)
            assert not audit.response["violations"], audit.generate_report()
            seen.set()
            tab.get_by_label("Done").wait_for()
            assert tab.get_by_role("status").text_content() == "Done"
            browser.close()

    with ThreadPoolExecutor(1) as other:  # playwright runs an event loop, and Django refuses to work beside one
        looking = other.submit(look)
        eventually(lambda: seen.is_set() or looking.done())
        postroom.drain()
        looking.result()


@pytest.mark.browser
def test_a_slow_answer_does_not_replace_a_newer_one() -> None:
    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=shutil.which("chromium-headless-shell"))
        tab = browser.new_page()
        tab.set_default_timeout(TIMEOUT * 1000)
        tab.route("**/*.js", lambda route: route.fulfill(path=STATIC / route.request.url.split("/")[-1]))
        tab.route("**/page/", lambda route: route.fulfill(content_type="text/html", body=UNANSWERED_PAGE))
        tab.goto("http://127.0.0.1/page/")
        tab.evaluate("document.dispatchEvent(new Event('visibilitychange'))")
        tab.evaluate("answers[1]({ state: 'done', html: 'Done' })")
        tab.evaluate("answers[0]({ state: 'running', html: 'Running' })")
        assert tab.text_content("postroom-progress") == "Done"
        browser.close()
