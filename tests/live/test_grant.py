"""Each page has a grant of its own, which ends with its login. A Django site, live servers and Chromium."""

import json
import subprocess
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import httpx
import pytest
from playwright.sync_api import Browser, BrowserContext, Page

from postroom.base.wire.message import new_id
from postroom.live.grant import LEASE, MEDIA_TYPE, with_scope
from testbed.rabbit import free_ports
from testbed.releases import RELEASES
from testbed.waiting import TIMEOUT, eventually
from tests.live.browser_waits import BLOCKED, until
from tests.live.conftest import ALLOWED_ORIGIN, SECRET, Server
from tests.live.served_pages import CONNECTED, RECORD, ROOT, receives, serving


@dataclass
class Rooms:
    url: str
    broker: str
    live: Server


@dataclass
class Visitor:
    site: Rooms
    context: BrowserContext
    name: str

    def do(self, action: str, value: object = "") -> None:
        response = self.context.request.get(f"{self.site.url}do/{action}/{self.name}", params={"value": str(value)})
        assert response.ok, response.text()

    def open(self, room: str = "", state: str = CONNECTED) -> Page:
        page = self.context.new_page()
        page.goto(f"{self.site.url}?room={room}")
        until(page, state)
        return page


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Rooms]:
    folder, (port,) = tmp_path_factory.mktemp("rooms"), free_ports(1)
    broker = f"sqlite:///{folder}/postroom.db"
    with serving(port, "-m", "tests.live.rooms", str(port), str(folder), broker, SECRET):
        live = Server(broker)
        yield Rooms(f"http://127.0.0.1:{port}/", broker, live)
        live.stop()


@pytest.fixture
def ada(site: Rooms, browser: Browser) -> Iterator[Visitor]:
    with browser.new_context() as context:
        context.set_default_timeout(TIMEOUT * 1000)
        context.add_init_script(RECORD)
        errors: list[object] = []
        context.on("weberror", lambda error: errors.append(error.error))
        visitor = Visitor(site, context, new_id())
        visitor.do("server", site.live.port)
        visitor.do("lease", LEASE)
        visitor.do("login")
        yield visitor
        assert errors == []


@pytest.fixture(scope="module")
def release(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The source of the last release."""
    archive = subprocess.run(["git", "archive", RELEASES[-1], "src"], cwd=ROOT, capture_output=True, check=False)
    if archive.returncode:
        pytest.skip("this checkout lacks the history with the last release")
    folder = tmp_path_factory.mktemp("release")
    subprocess.run(["tar", "x"], input=archive.stdout, cwd=folder, check=True)
    return folder / "src"


@pytest.mark.parametrize(("transport", "count"), [("stream", 7)])
def test_tabs_keep_their_rooms_through_a_renewal(ada: Visitor, transport: str, count: int) -> None:
    """Seven streams would be more than a browser opens to one host."""
    ada.context.add_init_script(BLOCKED[transport])
    tabs = {f"room{number}": ada.open(f"room{number}", "true") for number in range(count)}
    for tab in tabs.values():
        until(tab, CONNECTED)
    with tabs["room0"].expect_response("**/postroom-live-token?*"):
        ada.do("revoke")
    for number in (1, 2):
        for room in tabs:
            ada.do("send", f"{room} {number}")
    for room, tab in tabs.items():
        receives(tab, f"{room} 1", f"{room} 2")


def test_a_pages_token_needs_the_cookie_of_its_login(ada: Visitor) -> None:
    page = ada.open("red")
    token = json.loads(page.text_content("#postroom-live") or "")["token"]
    assert page.evaluate("document.cookie") == ""
    assert all(cookie["httpOnly"] for cookie in ada.context.cookies())
    assert ada.context.request.get(ada.site.live.url, headers={"Postroom-Token": token}).status == 200
    for copied in (token, token.removeprefix("~")):
        assert httpx.get(ada.site.live.url, headers={"Postroom-Token": copied}, timeout=TIMEOUT).status_code == 401


def test_only_an_allowed_page_on_another_host_gets_a_token_that_needs_no_cookie(ada: Visitor) -> None:
    for origin, status in ((ALLOWED_ORIGIN, 200), ("https://other.example.com", 401)):
        headers = {"Accept": MEDIA_TYPE, "Authorization": f"Bearer {ada.name}", "Origin": origin}
        token = httpx.get(f"{ada.site.url}bearer", headers=headers, timeout=TIMEOUT).json()["token"]
        assert httpx.get(ada.site.live.url, headers={"Postroom-Token": token}, timeout=TIMEOUT).status_code == status


@pytest.mark.parametrize("end", ["logout", "replace", "password", "deactivate", "delete", "revoke_session"])
def test_the_end_of_a_login_revokes_its_tokens(ada: Visitor, end: str) -> None:
    grant = ada.context.request.get(f"{ada.site.url}postroom-live-token", headers={"Accept": MEDIA_TYPE}).json()
    cookies = {cookie["name"]: cookie["value"] for cookie in ada.context.cookies()}
    with httpx.Client(cookies=cookies, headers={"Postroom-Token": grant["token"]}, timeout=TIMEOUT) as client:
        assert client.get(ada.site.live.url).status_code == 200
        ada.do(end)
        eventually(lambda: client.get(ada.site.live.url).status_code == 410)


def test_the_lease_is_renewed_until_the_login_ends_without_a_signal(ada: Visitor) -> None:
    ada.do("lease", 4)
    page = ada.open("red")
    for number in (1, 2):
        with page.expect_response("**/postroom-live-token?*"):
            ada.do("send", f"red {number}")
    ada.do("send", "red 3")
    receives(page, "red 1", "red 2", "red 3")
    ada.do("update")
    until(page, "states.at(-1) === 'logged out'")


def test_a_renewal_does_not_prolong_the_session(ada: Visitor) -> None:
    expiry = f"{ada.site.url}do/expiry/{ada.name}"
    before = httpx.get(expiry, timeout=TIMEOUT).raise_for_status().text
    assert ada.context.request.get(f"{ada.site.url}postroom-live-token").ok
    assert httpx.get(expiry, timeout=TIMEOUT).text == before


def test_a_malformed_scope_is_refused(ada: Visitor) -> None:
    for scope in ("{", "[]", '{"room": 1}', json.dumps({"room": "x" * 1000})):
        assert ada.context.request.get(f"{ada.site.url}postroom-live-token", params={"scope": scope}).status == 400


def test_only_a_function_that_asks_for_the_scope_gets_it() -> None:
    given = {"room": "7"}
    assert with_scope(lambda user: user, given)("ada") == "ada"
    assert with_scope(lambda user, prefix="team": prefix, given)("ada") == "team"
    for function in (lambda user, page: page, lambda user, scope=None: scope, lambda user, *, scope: scope):
        assert with_scope(function, given)("ada") == given


@pytest.mark.parametrize(("status", "state"), [(401, "logged out"), (429, "connecting")])
def test_a_refusal_is_tried_again_without_a_reload(ada: Visitor, status: int, state: str) -> None:
    page = ada.open("red")
    page.route("**/postroom-live-token?*", lambda route: route.fulfill(status=status), times=1)
    with page.expect_response("**/postroom-live-token?*"):
        ada.do("revoke")
    ada.do("send", "red")
    receives(page, "red")
    assert page.evaluate("states.slice(-3)") == ["connected", state, "connected"]


def test_a_new_body_brings_its_own_room_and_position(ada: Visitor) -> None:
    page = ada.open("red")
    html = ada.context.request.get(f"{ada.site.url}?room=blue").text()
    ada.do("send", "blue 1")
    page.evaluate("html => { document.body.innerHTML = html }", html)
    ada.do("send", "red")
    ada.do("send", "blue 2")
    receives(page, "blue 1", "blue 2")
    page.evaluate("document.body.replaceChildren()")
    eventually(lambda: ada.context.request.get(f"{ada.site.live.url}health").json()["clients"] == 0)


@pytest.mark.parametrize("declared", [True, False])
def test_a_post_is_never_repeated(ada: Visitor, declared: bool) -> None:
    page = ada.open("red")
    page.click("button")
    until(page, f"document.title === 'POST' && {CONNECTED}")
    if not declared:
        page.evaluate("const tag = window['postroom-live']; tag.text = tag.text.replace('\"POST\"', 'null')")
    ada.do("promote")
    ada.do("revoke")
    until(page, "states.at(-1) === 'stale'" if declared else "document.title === 'GET'")
    assert page.evaluate("'postroom-live' in sessionStorage") != declared  # whether a reload was scheduled


def test_components_with_a_bearer_token_join_and_leave(ada: Visitor) -> None:
    ada.context.clear_cookies()
    page = ada.open(state="true")
    rejected = page.evaluate(
        """async (name) => {
          const { join } = await import("/static/postroom/live.js");
          const headers = async () => ({ Authorization: `Bearer ${name}` });
          const enter = (room, signal) => join({ renew: "/bearer", headers, scope: { room }, signal });
          const unmounted = new AbortController();
          const [closed] = await Promise.all([enter("red"), enter("green", unmounted.signal), enter("blue")]);
          const waiting = join({ renew: "/postroom-live-token", signal: unmounted.signal });
          closed.close();
          unmounted.abort();
          return waiting.catch((error) => error.name);
        }""",
        ada.name,
    )
    assert rejected == "AbortError"
    for room in ("red", "green", "blue"):
        ada.do("send", room)
    receives(page, "blue")


def test_two_connections_keep_each_others_unsent_events(ada: Visitor) -> None:
    page = ada.open("red")
    stored = page.evaluate("""async () => {
      const other = await (await import("/static/postroom/live.js")).join({ renew: "/postroom-live-token" });
      live.publish("notes", "first");
      other.publish("notes", "second");
      other.close();
      return JSON.parse(sessionStorage["postroom-published"]).map(({ payload }) => payload);
    }""")
    assert stored == ["first", "second"]


@pytest.mark.parametrize("room", ["", "red"])
def test_the_cached_script_of_the_last_release_works(ada: Visitor, release: Path, room: str) -> None:
    script = release / "postroom/django/static/postroom/live.js"
    cached = script.read_text() + "window.isCached = true;"
    ada.context.route("**/live.js", lambda route: route.fulfill(body=cached, content_type="text/javascript"))
    page = ada.open(room)
    with page.expect_response("**/postroom-live-token*"):
        ada.do("revoke")
    ada.do("send", room or "lobby")
    receives(page, room or "lobby")
    assert page.evaluate("[window.isCached, 'postroom-live' in sessionStorage]") == [True, False]


def test_pages_outlast_the_upgrade_of_their_live_server(ada: Visitor, release: Path) -> None:
    (port,) = free_ports(1)
    ada.do("server", port)
    settings = {"PYTHONPATH": str(release), "POSTROOM_BROKER": ada.site.broker, "POSTROOM_LIVE_SECRET": SECRET}
    (release / "shop.py").touch()
    settings["POSTROOM_APP"] = "shop"
    with serving(port, "-m", "postroom", "live", "--listen", str(port), cwd=release.parent, **settings):
        red, lobby = ada.open("red"), ada.open()
        ada.do("send", "red")
        ada.do("send", "lobby 1")
        receives(lobby, "lobby 1")
        receives(red, "red")
    upgraded = Server(ada.site.broker, port)
    try:
        ada.do("send", "lobby 2")
        ada.do("send", "red 2")
        receives(red, "red", "red 2")
        receives(lobby, "lobby 1", "lobby 2")
    finally:
        upgraded.stop()
