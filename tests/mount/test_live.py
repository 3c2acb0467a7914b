"""Live events in FastAPI and Flask, behind real web servers. What all live servers share is tested in tests/live."""

import asyncio
import json
import time
from collections.abc import Callable

import pytest
from playwright.sync_api import Browser

from postroom import configure, send_event
from postroom.base.system.threads import in_background
from postroom.core.runtime import runtime
from postroom.live import revoke
from postroom.mount.live_server import STREAM_LIFETIME
from testbed.live_client import LiveClient
from testbed.waiting import TIMEOUT, eventually
from tests.core.consumer.stage import Stage
from tests.live.client_reads import take
from tests.mount.conftest import Site

STREAM = {"Accept": "text/event-stream"}


@pytest.fixture(autouse=True)
def _same_broker(stage: Stage):
    previous = runtime.swap(runtime.current().copy())
    configure(broker=stage.url)
    yield
    runtime.swap(previous)


def off_the_loop(function: Callable[..., object], *arguments: object, **named: object) -> None:
    """Playwright runs an event loop on the tests' thread."""
    in_background(lambda: function(*arguments, **named)).result()


def token_and_position(site: Site, who: str) -> tuple[str, str]:
    """Returns a token for a client that has no cookies."""
    with site.client() as client:
        token = client.get("/live/token", headers={"Authorization": f"Bearer {who}"}).cookies["postroom_live"]
        return token, client.get("/live/health").json()["position"]


def receives_in_order(site: Site) -> None:
    token, since = token_and_position(site, "staff")
    for number in range(300):  # more than one answer has
        send_event(number, to="user:2")
    send_event("not for this user", to="user:3")
    send_event("last", to="all")

    async def listen() -> None:
        async with LiveClient(
            f"{site.url}/live/", token, since, "stream" if site.kind == "uvicorn" else "poll"
        ) as client:
            assert await take(client, 301) == [*range(300), "last"]

    asyncio.run(listen())


@pytest.mark.slow
def test_a_user_receives_what_was_missed_and_nothing_of_others(site: Site) -> None:
    off_the_loop(receives_in_order, site)


@pytest.mark.slow
def test_under_gevent_all_but_the_server_works(stage: Stage) -> None:
    site = Site(stage, "gevent")
    with site.client("root") as root:
        for address in ("/queues/", "/live/live.js", "/live/token"):
            assert root.get(address).status_code == 200
        assert root.get("/live/").status_code == 500
    assert stage.stop(site.process) == 0
    assert "cannot run beside gevent: run postroom live" in stage.log(site.process)
    stage.ignore_log(site.process)


@pytest.mark.medium
def test_an_unauthorised_user_is_refused(site: Site) -> None:
    with site.client() as nobody, site.client("customer") as customer:
        assert nobody.get("/live/token").headers["Location"] == "/login"
        assert nobody.get("/live/").status_code == 401
        assert customer.get("/live/token").is_success
        assert customer.get("/live/", headers={"Origin": "https://elsewhere.example.com"}).status_code == 403
        assert customer.post("/live/", json={"queue": "other", "id": "3:a", "payload": {}}).status_code == 403
        assert customer.post("/live/", content=b" " * 70_000).status_code == 413
        assert customer.get("/live/").status_code == 200
        off_the_loop(revoke, 3)
        eventually(lambda: customer.post("/live/").status_code == 410)


@pytest.mark.medium
def test_a_polling_user_is_online(site: Site) -> None:
    def reported() -> bool:
        client.get("/live/?now")
        return any("2" in json.loads(each.body)["came"] for each in site.stage.broker.peek("presence", 1000))

    with site.client("staff") as client:
        client.get("/live/token")
        eventually(reported)


def test_a_page_receives_and_publishes_also_after_a_revocation(site: Site, browser: Browser) -> None:
    with browser.new_context() as context:
        context.set_default_timeout(TIMEOUT * 1000)
        context.add_cookies([{"name": "who", "value": "root", "url": site.url}])
        page = context.new_page()
        sockets: list[object] = []
        page.on("websocket", lambda socket: sockets.append(socket))
        page.goto(site.url)
        off_the_loop(send_event, f"first {site.kind}", to="user:1")
        page.wait_for_function("kind => seen.event.includes(`first ${kind}`)", arg=site.kind)
        with page.expect_response("**/live/token"):
            off_the_loop(revoke, 1)
        off_the_loop(send_event, f"second {site.kind}", to="user:1")
        page.wait_for_function("kind => seen.event.includes(`second ${kind}`)", arg=site.kind)
        page.evaluate("live.publish('mounted_notes', { text: 'hello' })")
        page.wait_for_function("seen.publish.at(-1).state === 'accepted'")
        assert page.evaluate("seen.event").count(f"first {site.kind}") == 1
        assert not sockets


@pytest.mark.medium
def test_a_page_stops_after_a_sign_out(site: Site, browser: Browser) -> None:
    with browser.new_context() as context:
        context.set_default_timeout(TIMEOUT * 1000)
        context.add_cookies([{"name": "who", "value": "root", "url": site.url}])
        page = context.new_page()
        page.goto(site.url)
        page.wait_for_function("seen.state.at(-1) === 'connected'")
        context.clear_cookies(name="who")
        page.evaluate("dispatchEvent(new Event('online'))")  # begins the next stream at once
        page.wait_for_function("seen.state.at(-1) === 'logged out'")


@pytest.mark.medium
def test_a_page_with_a_bearer_token_receives_and_publishes_until_it_signs_out(site: Site, browser: Browser) -> None:
    with browser.new_context() as context:
        context.set_default_timeout(TIMEOUT * 1000)
        page = context.new_page()
        page.goto(site.url)
        page.evaluate("""async () => {
          document.querySelector("[data-postroom-live]").remove();
          window.who = "root";
          const { join } = await import("/live/live.js");
          window.joined = await join({ headers: () => (who ? { Authorization: `Bearer ${who}` } : {}) });
          joined.publish("mounted_notes", { text: "hello" });
        }""")
        page.wait_for_function("seen.publish.at(-1).state === 'accepted'")
        off_the_loop(send_event, f"bearer {site.kind}", to="user:1")
        page.wait_for_function("kind => seen.event.includes(`bearer ${kind}`)", arg=site.kind)
        page.evaluate("who = ''; dispatchEvent(new Event('online'))")
        page.wait_for_function("seen.state.at(-1) === 'logged out'")


def test_a_page_follows_the_scope_of_its_tag(site: Site, browser: Browser) -> None:
    with browser.new_context() as context:
        context.set_default_timeout(TIMEOUT * 1000)
        context.add_cookies([{"name": "who", "value": "root", "url": site.url}])
        page = context.new_page()
        page.goto(site.url)
        page.evaluate("""document.querySelector("[data-postroom-live]").dataset.scope = '{"room": "red"}'""")
        for room in ("all", "red"):
            off_the_loop(send_event, f"to {room} {site.kind}", to=room)
        page.wait_for_function("kind => seen.event.includes(`to red ${kind}`)", arg=site.kind, polling=50)
        assert f"to all {site.kind}" not in page.evaluate("seen.event")


@pytest.mark.slow
def test_a_stream_ends_with_its_browser_and_does_not_hold_up_uvicorn(stage: Stage) -> None:
    site = Site(stage, "uvicorn")
    with site.client("staff") as client:
        client.get("/live/token")
        began = time.monotonic()
        with client.stream("GET", "/live/", headers=STREAM):
            eventually(lambda: client.get("/live/health").json()["clients"] == 1)
        eventually(lambda: client.get("/live/health").json()["clients"] == 0)
        with client.stream("GET", "/live/", headers=STREAM) as stream:
            eventually(lambda: client.get("/live/health").json()["clients"] == 1)
            stage.stop(site.process)
            assert stream.read().startswith(b"retry:")
        assert time.monotonic() - began < STREAM_LIFETIME
    assert "Traceback" not in stage.log(site.process)
