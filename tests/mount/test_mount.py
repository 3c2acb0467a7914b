"""Mounting in each kind of application, and what it leaves alone. A process can configure Django only once, so the
tests that show a page run in a child process."""

import subprocess
import sys
from pathlib import Path

import fastapi
import flask
import pytest

from postroom.errors import PostroomError
from postroom.mount import mount_dashboard, mount_live
from testbed.waiting import TIMEOUT

IN_A_TEST = """
import logging, os, sys, time
from types import SimpleNamespace

import flask, pytest
from fastapi import Depends, FastAPI
from starlette.applications import Starlette
from starlette.responses import PlainTextResponse, RedirectResponse
from starlette.routing import Mount
from starlette.testclient import TestClient
from werkzeug.test import Client

from postroom import Queue, assign_queue, configure, queue_json_publish, send_event
from postroom.mount import mount_dashboard, mount_live
from postroom.core.runtime import runtime

configure(publish_timeout=7)
ORDERS = Queue("orders", str)
ROOT = {"id": 1, "username": "root", "is_superuser": True}


@assign_queue(ORDERS)
def work(order: str) -> None: ...


def nobody():
    return None


app = FastAPI()
mount_dashboard(app, "/queues", user=nobody)
mount_live(app, "/live", user=nobody, audiences=lambda user: "all", secret="x" * 32)
IMPORTED = {"django", "aiohttp", "postroom.live.hub"} & set(sys.modules)


@pytest.fixture(autouse=True)
def patient_search(monkeypatch):
    # The page shows what it has found after a fraction of a second, which on a busy machine may be nothing.
    stopped = SimpleNamespace(**vars(time) | {"monotonic": lambda: 0.0})
    monkeypatch.setattr("postroom.operate.events.search_run.time", stopped)


@pytest.fixture(autouse=True)
def an_order(postroom):
    queue_json_publish(ORDERS, "confidential")


@pytest.mark.parametrize("again", [1, 2])
def test_fastapi(postroom, again):
    def state():
        loggers = logging.root.handlers[:], logging.getLogger("django").handlers[:]
        return time.tzname, os.environ.get("TZ"), loggers, runtime.settings(), runtime.current().database

    assert not IMPORTED
    before, client = state(), TestClient(app)
    app.dependency_overrides = {}
    assert client.get("/queues/").status_code == client.get("/live/token").status_code == 403
    app.dependency_overrides[nobody] = lambda: ROOT
    assert "confidential" in client.get("/queues/queue/orders/waiting/").text
    assert "orders" in client.get("/queues/").text
    assert state() == before
    assert not sys.modules["django.apps"].apps.ready
    assert app.openapi()["paths"] == {}
    postroom.drain()
    client.get("/live/token")
    since = client.get("/live/").json()["id"]
    send_event(again, to="all")
    assert [each["event"] for each in client.get("/live/", params={"since": since}).json()["events"]] == [again]


def test_starlette_below_a_mount_with_async_functions():
    async def user(request):
        return request.query_params.get("who") or RedirectResponse("/login")

    async def is_ada(user, queue=None):
        return user == "ada"

    inner = Starlette()
    mount_dashboard(inner, "/q/", user=user, visible_to=lambda user: user != "eve", payloads_visible_to=is_ada)
    client = TestClient(Starlette(routes=[Mount("/admin", inner)]), follow_redirects=False)
    address = "/admin/q/queue/orders/waiting/"
    assert client.get(address).headers["Location"] == "/login"
    assert client.get(address + "?who=eve").status_code == 403
    assert "confidential" not in client.get(address + "?who=bob").text
    page = client.get(address + "?who=ada").text
    assert "confidential" in page and 'href="/admin/q/dead/"' in page and "<button name=" not in page


def test_a_root_path_that_only_fastapi_knows():
    behind = mount_dashboard(FastAPI(root_path="/api"), "/queues", user=lambda: ROOT)
    assert 'href="/api/queues/dead/"' in TestClient(behind).get("/queues/").text


def test_any_asgi_application():
    client = TestClient(mount_dashboard(PlainTextResponse("its own"), "/queues", user=lambda request: ROOT))
    assert client.get("/queuesque").text == "its own"
    assert "orders" in client.get("/queues/").text


def test_any_wsgi_application():
    client = Client(mount_dashboard(flask.Response("its own"), "/queues", user=lambda environ: ROOT))
    assert client.get("/queuesque").text == "its own"
    assert 'href="/shop/queues/dead/"' in client.get("/queues/", base_url="http://localhost/shop").text


def test_flask_has_its_session_in_every_function():
    site = flask.Flask(__name__)
    site.secret_key = "x"
    mount_dashboard(
        site,
        "/queues",
        user=lambda: flask.session.get("user"),
        payloads_visible_to=lambda user, queue: queue in flask.session["queues"],
    )
    client = site.test_client()
    refused = [{"is_superuser": "false"}, {**ROOT, "is_authenticated": False}, {**ROOT, "is_active": False}]
    for user in (None, "root", *refused, {"is_staff": True}):
        with client.session_transaction() as session:
            session.update(user=user, queues=["orders"])
        page = client.get("/queues/queue/orders/waiting/")
        assert ("confidential" in page.text) == (page.status_code == 200) == (user == {"is_staff": True})
"""

WITH_DJANGO = """
import django, flask
from django.conf import settings
from postroom import configure
from postroom.errors import SettingsError
from postroom.mount import mount_dashboard

configure(broker="memory://")
app = mount_dashboard(flask.Flask("site"), "/queues", user=lambda: {"is_staff": True})
app.testing = True
settings.configure(FORCE_SCRIPT_NAME="/django", STATIC_URL="/theirs/")
try:
    app.test_client().get("/queues/")
except SettingsError as error:
    print(error)
django.setup()
print(app.test_client().get("/queues/").text, django.urls.get_script_prefix())
"""


def run(folder: Path, *arguments: str) -> str:
    done = subprocess.run(
        [sys.executable, *arguments], cwd=folder, capture_output=True, text=True, timeout=3 * TIMEOUT, check=False
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


@pytest.mark.slow
def test_each_kind_of_application_works_under_the_fixture_and_is_not_a_django_project(tmp_path: Path) -> None:
    (tmp_path / "test_site.py").write_text(IN_A_TEST)
    assert "7 passed" in run(tmp_path, "-m", "pytest", "-p", "no:django", "-p", "no:cacheprovider")


@pytest.mark.slow
def test_a_process_with_its_own_django_keeps_it(tmp_path: Path) -> None:
    printed = run(tmp_path, "-c", WITH_DJANGO)
    assert "call django.setup()" in printed
    assert 'href="/queues/static/postroom/page.css"' in printed
    assert printed.endswith("/django/\n")


def test_mistakes_are_refused_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    app, user = fastapi.FastAPI(), lambda: None
    for mistake, said in [
        (lambda: mount_dashboard(app, "queues", user=user), "not a valid prefix"),
        (lambda: mount_dashboard(app, "/queues", user=None), "user must be a function"),
        (lambda: mount_dashboard(flask.Flask("site"), "/queues", user=flask.g), "user must be a function"),
        (lambda: mount_dashboard(fastapi.APIRouter(), "/queues", user=user), "not in its APIRouter"),
        (lambda: mount_dashboard(flask.Blueprint("a", "a"), "/queues", user=user), "not in its Blueprint"),
        (lambda: mount_live(app, "/live", user=user, audiences=list, secret="dev"), "32 characters"),
    ]:
        with pytest.raises(PostroomError, match=said):
            mistake()
    monkeypatch.setitem(sys.modules, "django", None)
    with pytest.raises(PostroomError, match=r"postroom\[dashboard\]"):
        mount_dashboard(app, "/queues", user=user)
