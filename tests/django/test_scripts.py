"""Pages work although the static files come from another origin that sends no CORS headers, as S3 by default."""

from collections.abc import Iterator

import httpx
import pytest
from playwright.sync_api import Browser, Page

from postroom.django.scripts import FOLDER, on_this_site
from testbed.rabbit import free_ports
from testbed.waiting import TIMEOUT
from tests.live.browser_waits import until
from tests.live.conftest import SECRET, Server
from tests.live.served_pages import CONNECTED, RECORD, receives, serving

SITE = """
import sys
from types import SimpleNamespace

import django
from django.conf import settings
from django.core.management import call_command
from django.http import HttpResponse
from django.template import RequestContext, Template
from django.urls import include, path

from postroom import Queue, queue_json_publish, send_event
from postroom.live import page

port, static_port, live_port, broker, secret = sys.argv[1:]
exports = Queue("exports")

def audiences(request):
    return ["all"]

def as_staff(get_response):
    def middleware(request):
        flags = dict.fromkeys(["is_authenticated", "is_active", "is_staff", "is_superuser"], True)
        request.user = SimpleNamespace(pk=1, get_username=lambda: "ada", **flags)
        return get_response(request)
    return middleware

def home(request):
    template = Template("{% load postroom %}<body>{% live_events %}{% event_progress 'exports' event %}")
    return HttpResponse(template.render(RequestContext(request, {"event": queue_json_publish(exports, {})})))

def send(request):
    send_event("hello", to="all")
    return HttpResponse()

options = {"context_processors": ["django.template.context_processors.request"]}
settings.configure(
    ALLOWED_HOSTS=["127.0.0.1"],
    SECRET_KEY=secret,
    ROOT_URLCONF=__name__,
    STATIC_URL=f"http://127.0.0.1:{static_port}/",
    INSTALLED_APPS=["postroom.django"],
    TEMPLATES=[{"BACKEND": "django.template.backends.django.DjangoTemplates", "APP_DIRS": True, "OPTIONS": options}],
    MIDDLEWARE=[f"{__name__}.as_staff", "postroom.django.live.live_events"],
    POSTROOM={"BROKER": broker, "LIVE_URL": f":{live_port}/live/", "LIVE_AUDIENCES": f"{__name__}.audiences"},
)
django.setup()
page.WAIT = page.USABLE = 60.0  # on a loaded machine, a page would otherwise get no position and reload
urlpatterns = [path("", home), path("send", send), path("queues/", include("postroom.django.dashboard.urls"))]
call_command("runserver", port, use_reloader=False, skip_checks=True)
"""


@pytest.fixture(scope="module")
def static_url() -> Iterator[str]:
    (port,) = free_ports(1)
    with serving(port, "-m", "http.server", "--bind", "127.0.0.1", str(port), cwd=FOLDER.parent):
        yield f"http://127.0.0.1:{port}/"


@pytest.fixture(scope="module")
def url(static_url: str, tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    folder, (port, live_port) = tmp_path_factory.mktemp("site"), free_ports(2)
    broker = f"sqlite:///{folder}/postroom.db"
    arguments = map(str, (port, httpx.URL(static_url).port, live_port, broker, SECRET))
    with serving(port, "-c", SITE, *arguments, cwd=folder):
        live = Server(broker, live_port)
        yield f"http://127.0.0.1:{port}/"
        live.stop()


@pytest.fixture
def page(browser: Browser) -> Iterator[Page]:
    with browser.new_context() as context:
        context.set_default_timeout(TIMEOUT * 1000)
        context.add_init_script(RECORD)
        yield context.new_page()


def test_the_dashboard_updates_itself(page: Page, url: str, static_url: str) -> None:
    with page.expect_response("**/queues/?live=") as update:
        page.goto(f"{url}queues/")
    assert update.value.ok
    is_refused = "address => import(address).then(() => false, () => true)"
    assert page.evaluate(is_refused, f"{static_url}postroom/update.js")


def test_a_page_receives_live_events_and_follows_progress(page: Page, url: str) -> None:
    with page.expect_response("**/postroom-event?*") as progress:
        page.goto(url)
    assert progress.value.ok
    until(page, CONNECTED)
    assert page.request.get(f"{url}send").ok
    receives(page, "hello")


def test_two_copies_of_the_module_leave_each_others_events_alone(page: Page, url: str) -> None:
    """A page's own script may import the module from the static files, if those have CORS headers."""
    page.goto(url)
    until(page, CONNECTED)
    page.route("**/copy.js", lambda route: route.fulfill(path=FOLDER / "live.js"))
    stored = page.evaluate("""async () => {
      const { connect } = await import("/copy.js");
      live.publish("exports", "first");
      const other = connect(JSON.parse(document.querySelector("#postroom-live").text));
      other.forget(JSON.parse(sessionStorage["postroom-published"])[0].id);
      return JSON.parse(sessionStorage["postroom-published"]).map(({ state }) => state);
    }""")
    assert stored == ["sending"]


@pytest.mark.medium
@pytest.mark.parametrize("folder", ["postroom-scripts", "queues/scripts"])
def test_only_scripts_are_served(url: str, folder: str) -> None:
    script = httpx.get(f"{url}{folder}/update.js", timeout=TIMEOUT)
    assert script.content == (FOLDER / "update.js").read_bytes()
    for name in ("missing.js", "live.d.ts", "..%2F..%2Fscripts.py"):
        assert httpx.get(f"{url}{folder}/{name}", timeout=TIMEOUT).status_code == 404


@pytest.mark.parametrize(
    ("static", "chosen"),
    [
        ("/static/a.js", "/static/a.js"),
        ("https://cdn.example/a.js", "/own/a.js"),
        ("//cdn.example/a.js", "/own/a.js"),
    ],
)
def test_static_files_on_the_site_itself_keep_their_urls(static: str, chosen: str) -> None:
    assert on_this_site(static, "/own/a.js") == chosen
