"""The browser's module, in Chromium."""

import json
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest
from playwright.sync_api import Browser, BrowserContext, Page

from postroom import Queue, send_event
from postroom.base.wire.headers import CANCELS
from postroom.core.runtime import runtime
from postroom.live import revoke
from postroom.live.grant import MEDIA_TYPE
from postroom.live.send import EVENTS
from postroom.live.token import own_audience
from postroom.live.window import position_of
from testbed.waiting import TIMEOUT
from tests.live.browser_waits import BLOCKED, until
from tests.live.conftest import Server, on_sqlite, token

PAGE = """
<!doctype html><title>0</title><script type="module">
  import { connect } from "%slive.js";
  window.got = [];
  window.states = [];
  window.published = [];
  document.addEventListener("live:event", ({ detail }) => got.push(detail));
  document.addEventListener("live:revoked", (event) => { window.revoked = true; event.preventDefault(); });
  document.addEventListener("live:state", ({ detail }) => states.push(detail));
  document.addEventListener("live:publish", ({ detail }) => published.push(detail));
  window.live = connect({ url: "%s", since: "%s", renew: "/renew", rights: "%s", user: "7" });
</script>
"""


class Site:
    """A web server with one page, and a view that renews the token."""

    def __init__(self) -> None:
        self.page = ""
        self.renews = 200
        self.rights = "all"
        self.grant: dict[str, str] = {}  # the answer at /grant
        site = self

        class Handler(BaseHTTPRequestHandler):
            def do_GET(self) -> None:
                if self.path == "/grant":
                    self.send_response(200)
                    self.send_header("Content-Type", MEDIA_TYPE)
                    self.end_headers()
                    self.wfile.write(json.dumps(site.grant).encode())
                    return
                renewing = self.path == "/renew"
                self.send_response(site.renews if renewing else 200)
                self.send_header("Content-Type", "text/html")
                if renewing and site.renews == 200:
                    self.send_header("Set-Cookie", f"postroom_live={token(publish=['notes'])}; path=/")
                self.end_headers()
                self.wfile.write((site.rights if renewing else site.page).encode())

            def log_message(self, format: str, *args: object) -> None:
                return

        self._server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
        self.url = f"http://127.0.0.1:{self._server.server_port}/"
        threading.Thread(target=self._server.serve_forever, daemon=True).start()

    def close(self) -> None:
        self._server.shutdown()
        self._server.server_close()


@pytest.fixture
def site() -> Iterator[Site]:
    site = Site()
    yield site
    site.close()


@pytest.fixture(autouse=True)
def notes() -> Iterator[None]:
    snapshot = runtime.swap(runtime.current().copy())
    Queue("notes", dict[str, str])
    yield
    runtime.swap(snapshot)


@pytest.fixture
def context(browser: Browser) -> Iterator[BrowserContext]:
    context = browser.new_context()
    context.set_default_timeout(TIMEOUT * 1000)
    context.add_cookies([{"name": "postroom_live", "value": token(publish=["notes"]), "url": "http://127.0.0.1/"}])
    yield context
    context.close()


def show(site: Site, context: BrowserContext, server: Server, since: str = "") -> Page:
    """A page of another port than the server's, once it is connected."""
    site.page = PAGE % (server.url, server.url, since, site.rights)
    page = context.new_page()
    page.goto(site.url)
    until(page, "window.states?.at(-1) === 'connected'")
    return page


def send(*numbers: int) -> None:
    """Sends events, from another thread: playwright runs an event loop in this one."""
    with ThreadPoolExecutor(1) as thread:
        for number in numbers:
            thread.submit(send_event, number, to="all").result()


def position(server: Server) -> str:
    """That of the stream's latest event."""
    return position_of(server.broker.newest(EVENTS))


def end(event_id: str, state: str, reason: str = "") -> None:
    """What the worker's process does when the worker has ended."""
    outcome = {"live:publish": {"id": event_id, "state": state, "reason": reason}}
    with ThreadPoolExecutor(1) as thread:
        thread.submit(send_event, outcome, to=own_audience("7")).result()


def expect(page: Page, events: list[int]) -> None:
    until(page, "count => got.length >= count", arg=len(events))
    assert page.evaluate("got") == events


SILENT = "window.WebSocket = class { close() {} };"
IMPATIENT = "{ const wait = setTimeout; window.setTimeout = (call, ms) => wait(call, ms === 10_000 ? 100 : ms); }"
"""Shortens the ten seconds in which a WebSocket must open."""
SHORT_BACKOFF = "{ const random = Math.random; Math.random = () => random() / 10; }"


@on_sqlite
def test_a_websocket_that_is_neither_let_through_nor_refused_is_given_up(
    start: Callable[..., Server], site: Site, context: BrowserContext
) -> None:
    context.add_init_script(SILENT)
    context.add_init_script(IMPATIENT)
    page = show(site, context, start())
    send(1)
    expect(page, [1])


@pytest.mark.parametrize("transport", BLOCKED)
@on_sqlite
def test_the_client_falls_back_and_resumes_after_being_offline(
    start: Callable[..., Server], site: Site, context: BrowserContext, transport: str
) -> None:
    context.add_init_script(BLOCKED[transport])
    page = show(site, context, start())
    send(1)
    expect(page, [1])
    context.set_offline(True)
    until(page, "states.at(-1) === 'connecting'")
    send(2, 3)
    context.set_offline(False)
    expect(page, [1, 2, 3])


@pytest.mark.parametrize("transport", ["stream", "poll"])
@on_sqlite
def test_without_websockets_eight_tabs_get_everything_also_when_some_are_closed(
    start: Callable[..., Server], site: Site, context: BrowserContext, transport: str
) -> None:
    """Each has its module from the live server, and a browser opens six connections to it."""
    context.add_init_script(SHORT_BACKOFF)  # each tab fails four times before it polls
    context.add_init_script(BLOCKED[transport])
    server = start()
    pages: list[Page] = []
    sent = [0]
    send(0)
    since = position(server)
    for number in range(1, 9):
        pages.append(show(site, context, server, since))
        send(number)
        sent.append(number)
    for page in pages:
        expect(page, sent[1:])
    pages[0].evaluate("document.dispatchEvent(new Event('visibilitychange'))")  # somebody looks at the first one
    sent.append(9)
    send(9)
    for page in pages:
        expect(page, sent[1:])
        assert page.evaluate("states") == ["connecting", "connected"]
    for _ in range(3):
        pages.pop().close()  # the latest one has the connection
        sent.append(len(sent))
        send(sent[-1])
        for page in pages:
            expect(page, sent[1:])
    context.set_offline(True)
    for page in pages:
        until(page, "states.at(-1) === 'connecting'")
    send(100, 101)
    context.set_offline(False)
    for page in pages:
        expect(page, [*sent[1:], 100, 101])


@on_sqlite
def test_without_websockets_all_tabs_are_told_that_rights_have_changed(
    start: Callable[..., Server], site: Site, context: BrowserContext
) -> None:
    context.add_init_script(BLOCKED["stream"])
    server = start()
    pages = [show(site, context, server) for _ in range(3)]
    site.rights = "fewer"
    with ThreadPoolExecutor(1) as thread:
        thread.submit(revoke, 7).result()
    for page in pages:
        until(page, "window.revoked && states.at(-1) === 'connected'")
    send(1)
    for page in pages:
        expect(page, [1])


@on_sqlite
def test_revoked_it_fetches_a_new_token_and_misses_nothing(
    start: Callable[..., Server], site: Site, context: BrowserContext
) -> None:
    page = show(site, context, start())
    for number, changed in enumerate((False, True), 1):
        site.rights = "fewer" if changed else "all"
        with page.expect_response("**/renew"), ThreadPoolExecutor(1) as thread:
            thread.submit(revoke, 7).result()
        send(number)
        expect(page, list(range(1, number + 1)))
        assert page.evaluate("window.revoked === true") == changed
    assert "logged out" not in page.evaluate("states")


@on_sqlite
def test_a_revocation_is_reported_only_when_the_application_answers_again(
    start: Callable[..., Server], site: Site, context: BrowserContext
) -> None:
    page = show(site, context, start())
    site.rights, site.renews = "fewer", 502
    with page.expect_response("**/renew"), ThreadPoolExecutor(1) as thread:
        thread.submit(revoke, 7).result()
    until(page, "states.at(-1) === 'connecting'")
    assert not page.evaluate("window.revoked")  # by default, it would load an error page now
    site.renews = 200
    until(page, "window.revoked && states.at(-1) === 'connected'")


def test_a_page_from_an_unknown_position_is_loaded_again_once(
    start: Callable[..., Server], site: Site, context: BrowserContext
) -> None:
    page = show(site, context, start(), since="unknown")
    until(page, "performance.getEntriesByType('navigation')[0].type === 'reload'")
    until(page, "window.states?.at(-1) === 'connected'")
    until(page, "Number(sessionStorage.getItem('postroom-live')) > Date.now()")  # the next one waits


STATES = "published.map(({ payload, state }) => `${payload.text} ${state}`)"


@pytest.mark.parametrize("transport", ["websocket", "poll", "stream"])
@on_sqlite
def test_what_is_published_offline_is_sent_in_order_when_it_is_back(
    start: Callable[..., Server], site: Site, context: BrowserContext, transport: str
) -> None:
    context.add_init_script(BLOCKED[transport])
    server = start()
    page = show(site, context, server)
    context.set_offline(True)
    until(page, "states.at(-1) === 'connecting'")
    page.evaluate("for (const text of 'ab') live.publish('notes', { text })")
    context.set_offline(False)
    until(page, "published.length === 4")
    assert page.evaluate(STATES) == ["a sending", "b sending", "a accepted", "b accepted"]
    sent = server.broker.peek("notes", 10)
    assert list(dict.fromkeys(each.body for each in sent)) == [b'{"text":"a"}', b'{"text":"b"}']
    end(sent[0].id, "done")
    until(page, "published.at(-1).state === 'done'")
    assert page.evaluate("got") == []


@on_sqlite
def test_after_a_reload_it_asks_what_became_of_an_event(
    start: Callable[..., Server], site: Site, context: BrowserContext
) -> None:
    server = start()
    page = show(site, context, server)
    page.evaluate("live.publish('notes', { text: 'a' })")
    until(page, "published.at(-1).state === 'accepted'")
    page.reload()
    until(page, "window.published?.at(-1)?.state === 'accepted'")
    assert page.evaluate(STATES) == ["a sending", "a accepted"]
    first, again = server.broker.peek("notes", 10)
    assert first.id == again.id  # a worker that is once=True knows it
    end(first.id, "done")
    until(page, "published.at(-1).state === 'done'")
    page.reload()
    until(page, "window.states?.at(-1) === 'connected'")
    assert page.evaluate("published") == []


@on_sqlite
def test_a_failure_is_kept_until_it_is_tried_again_or_forgotten(
    start: Callable[..., Server], site: Site, context: BrowserContext
) -> None:
    server = start()
    page = show(site, context, server)
    page.evaluate("live.publish('secrets', { text: 'a' })")
    until(page, "published.at(-1).state === 'failed'")
    assert page.evaluate("published.at(-1).reason") == "you may not publish to queue 'secrets'"
    page.evaluate("live.forget(published.at(-1).id)")
    page.evaluate("live.publish('notes', { text: 'x'.repeat(70000) })")
    until(page, "published.at(-1).state === 'failed'")
    assert page.evaluate("published.at(-1).reason") == "it is larger than 65536 bytes"
    page.evaluate("live.forget(published.at(-1).id)")
    failed = page.evaluate("live.publish('notes', { text: 'b' })")
    until(page, "published.at(-1).state === 'accepted'")
    end(failed, "failed", "not now")
    until(page, "published.at(-1).reason === 'not now'")
    page.reload()
    until(page, "window.states?.at(-1) === 'connected'")
    assert page.evaluate(STATES) == ["b failed"]
    page.evaluate("live.publish('notes', published[0].payload, published[0].id)")
    until(page, "published.at(-1).state === 'accepted'")
    end(failed, "failed")
    until(page, "published.at(-1).state === 'failed'")
    page.evaluate("live.forget(published[0].id)")
    until(page, "sessionStorage.getItem('postroom-published') === '[]'")  # the server knows
    messages = server.broker.peek("notes", 10)
    assert [each.id for each in messages] == [failed] * 3
    assert [CANCELS in each.headers for each in messages] == [False, False, True]


@on_sqlite
def test_a_full_storage_does_not_stop_an_event(
    start: Callable[..., Server], site: Site, context: BrowserContext
) -> None:
    page = show(site, context, start())
    page.evaluate("""() => {
      let size = 1 << 20;
      for (let n = 0; size > 8; n++)
        try { sessionStorage.setItem(n, "x".repeat(size)); } catch { size /= 2; }
    }""")
    page.evaluate("live.publish('notes', { text: 'a' })")
    until(page, "published.at(-1).state === 'accepted'")


@on_sqlite
def test_events_of_the_last_user_are_not_sent_by_the_next_one(
    start: Callable[..., Server], site: Site, context: BrowserContext
) -> None:
    server = start()
    page = show(site, context, server)
    page.evaluate("live.publish('notes', { text: 'a' })")
    until(page, "published.at(-1).state === 'accepted'")
    site.page = site.page.replace('user: "7"', 'user: "8"')
    page.reload()
    until(page, "window.states?.at(-1) === 'connected'")
    assert page.evaluate("published") == []
    assert len(server.broker.peek("notes", 10)) == 1


def grant(server: Server, user: str = "7") -> dict[str, str]:
    return {"url": server.url, "user": user, "rights": f"of {user}", "token": token(user, publish=["notes"])}


def show_with_grant(site: Site, context: BrowserContext, server: Server, how: str) -> Page:
    """A page of user 7 that is connected by its "tag", or by calling "join" or "connect"."""
    site.grant = grant(server)
    options = json.dumps({**site.grant, "renew": "/grant"})
    listeners = PAGE.partition("window.live =")[0].replace("{ connect }", "{ connect, join }") % server.url
    site.page = (
        listeners
        + {
            "tag": f'</script><script id="postroom-live" type="application/json">{options}</script>',
            "join": 'window.live = await join({ renew: "/grant" });</script>',
            "connect": f"window.live = connect({options});</script>",
        }[how]
    )
    page = context.new_page()
    page.goto(site.url)
    until(page, "window.states?.at(-1) === 'connected'")
    return page


@pytest.mark.parametrize("how", ["tag", "join"])
@on_sqlite
def test_a_page_follows_the_live_server_to_a_new_address(
    start: Callable[..., Server], site: Site, context: BrowserContext, how: str
) -> None:
    context.add_init_script(SHORT_BACKOFF)
    old = start()
    page = show_with_grant(site, context, old, how)
    send(1)
    expect(page, [1])
    old.stop()
    send(2)
    site.grant = grant(start())
    expect(page, [1, 2])


@on_sqlite
def test_an_address_that_a_script_has_chosen_stays(
    start: Callable[..., Server], site: Site, context: BrowserContext
) -> None:
    page = show_with_grant(site, context, start(), "connect")
    site.grant["url"] = f"{site.url}elsewhere/"
    page.evaluate("live.renew()")
    send(1)
    expect(page, [1])


@pytest.mark.parametrize("how", ["tag", "join", "connect"])
@on_sqlite
def test_a_page_that_is_not_reloaded_does_not_pass_to_the_next_user(
    start: Callable[..., Server], site: Site, context: BrowserContext, how: str
) -> None:
    server = start()
    page = show_with_grant(site, context, server, how)
    site.grant = grant(server, "8")
    with ThreadPoolExecutor(1) as thread:
        thread.submit(revoke, 7).result()
    until(page, "window.revoked")
    assert page.evaluate("states.at(-1)") == "logged out"
    with page.expect_response("**/grant"):
        page.evaluate("live.publish('notes', { text: 'a' })")
    assert server.broker.peek("notes", 10) == []

    site.grant = grant(server)  # the first user is back
    until(page, "published.at(-1).state === 'accepted'")
    assert {each.id.partition(":")[0] for each in server.broker.peek("notes", 10)} == {"7"}


@on_sqlite
def test_a_page_passes_to_the_next_user_if_it_asks_for_that(
    start: Callable[..., Server], site: Site, context: BrowserContext
) -> None:
    server = start()
    page = show_with_grant(site, context, server, "join")
    site.grant = grant(server, "8")
    page.evaluate("live.renew()")
    page.evaluate("live.publish('notes', { text: 'a' })")
    until(page, "published.at(-1).state === 'accepted'")
    assert {each.id.partition(":")[0] for each in server.broker.peek("notes", 10)} == {"8"}
