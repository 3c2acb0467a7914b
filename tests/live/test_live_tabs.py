"""A seed draws what people do in two browsers, and restarts of the live server. Each page must get exactly the events
of its audiences, in order, and none after its login has ended. A seed repeats the steps, but not their timing."""

import asyncio
import json
import random
import re
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from typing import Any

import httpx
import pytest
from playwright.sync_api import Browser, BrowserContext, ConsoleMessage, Page

from postroom.base.wire.message import new_id
from postroom.live.hub import Hub
from postroom.live.token import Claims
from testbed.rabbit import free_ports
from testbed.waiting import TIMEOUT, eventually
from tests import long_runs
from tests.live.browser_waits import BLOCKED, until
from tests.live.club import LEASE
from tests.live.conftest import SECRET, Server, token
from tests.live.served_pages import serving

ROOMS = ["lobby", "red", "blue", "locked"]
STEPS = ["open", "open", "load", "swap", "swap", "back", "close", "restart"]
SESSION_ENDS = ["logout", "flush", "replace", "expire"]
USER_ENDS = ["password", "deactivate", "delete", "update"]
UNSIGNALLED = ["expire", "update"]
MAX_TABS = 4


@dataclass
class Site:
    url: str
    broker: str
    live: Server
    http: httpx.Client
    events: list[list[str]] = field(default_factory=list)  # the audiences of each; its payload is its index

    def send(self, audiences: list[list[str]]) -> range:
        """Sends an event for each list of audiences, and returns their numbers."""
        first = len(self.events)
        self.events += audiences
        self.http.post(f"{self.url}send", json=list(enumerate(audiences, first))).raise_for_status()
        return range(first, len(self.events))

    def await_revocations(self) -> None:
        """Waits until the live server has read all revocations so far, without assuming that there are any."""
        name = new_id()
        headers = {"Postroom-Token": token(name)}
        self.http.post(f"{self.url}account/revoke/{name}").raise_for_status()
        eventually(lambda: self.http.get(self.live.url, headers=headers).status_code == 410)


@dataclass
class Visit:
    """One rendering of a page. It must get the events from number ``first`` on, and none from ``ended`` on."""

    url: str
    user: str
    audiences: set[str]
    first: int
    ended: int | None = None
    state: str = ""
    got: list[int] = field(default_factory=list)


@dataclass
class Tab:
    page: Page
    visit: Visit
    snapshots: list[tuple[Visit, str]] = field(default_factory=list)  # like the history cache of htmx or Turbo


@dataclass
class Device:
    context: BrowserContext
    user: str = ""
    tabs: list[Tab] = field(default_factory=list)
    abandoned: list[Tab] = field(default_factory=list)  # the tabs of the previous login, which stay open


class Round:
    def __init__(self, site: Site, contexts: list[BrowserContext], seed: int) -> None:
        self.site, self.seed, self.random = site, seed, random.Random(seed)
        self.devices = [Device(context) for context in contexts]
        self.users = [f"ada{seed}", f"bob{seed}"]
        self.visits: list[Visit] = []
        self.errors: list[object] = []
        self.server_runs = True
        for context in contexts:
            context.set_default_timeout(TIMEOUT * 1000)
            context.on("console", self.record)
            context.on("weberror", lambda error: self.errors.append(error.error))

    def play(self, steps: list[str]) -> None:
        for step in ["open", "open", *self.random.sample(steps, len(steps))]:
            self.take(step)
            self.send()
            if self.random.random() < 0.6:  # otherwise the next step meets events that are on their way
                self.settle()
        self.settle()

    def take(self, step: str) -> None:
        device = self.random.choice(self.devices)
        if not device.user:
            self.log_in(device, self.random.choice(self.users))
        if not device.tabs:
            self.open(device)
        tab = self.random.choice(device.tabs)
        print(f"{step}: browser {self.devices.index(device)}, {device.user}, event {len(self.site.events)}")
        match step:
            case "open":
                self.open(device)
            case "load":
                tab.visit, tab.snapshots = self.draw_visit(device), []
                tab.page.goto(tab.visit.url)
            case "swap":
                self.swap(device, tab)
            case "back":
                self.go_back(device, tab)
            case "close":
                device.tabs.remove(tab)
                tab.page.close()
            case "restart":
                self.restart()
            case _:
                self.end_login(device, step)

    def draw_visit(self, device: Device) -> Visit:
        (room,) = self.random.choices(ROOMS, [2, 3, 3, 1])
        audiences = set() if room == "locked" else {f"room:{room}", f"user:{device.user}"}
        url = f"{self.site.url}rooms/{room}/{len(self.visits)}?seed={self.seed}&{new_id()}"
        self.visits.append(Visit(url, device.user, audiences, len(self.site.events)))
        return self.visits[-1]

    def open(self, device: Device) -> None:
        if len(device.tabs) == MAX_TABS:
            device.tabs.pop(0).page.close()
        tab = Tab(device.context.new_page(), self.draw_visit(device))
        tab.page.goto(tab.visit.url)
        device.tabs.append(tab)

    def swap(self, device: Device, tab: Tab) -> None:
        visit = self.draw_visit(device)
        body = device.context.request.get(visit.url).text().partition("<body>")[2]
        self.send()  # after the page was rendered, and before it is shown
        tab.snapshots.append((tab.visit, replace_body(tab.page, body)))
        tab.visit = visit

    def go_back(self, device: Device, tab: Tab) -> None:
        if not tab.snapshots:
            self.send()
            self.settle()
            self.swap(device, tab)
        tab.visit, body = tab.snapshots.pop()
        replace_body(tab.page, body)

    def restart(self) -> None:
        self.site.live.stop()
        self.server_runs = False
        try:
            self.send()
            self.take(self.random.choice(["load", "swap", "logout", "password"]))
            self.send()
        finally:
            self.site.live = Server(self.site.broker, self.site.live.port)
            self.server_runs = True

    def log_in(self, device: Device, user: str) -> None:
        self.check()
        for tab in device.abandoned:
            if tab.visit.user == user:  # the same person is back, so the page may resume
                tab.visit.ended = None
        assert device.context.request.post(f"{self.site.url}account/login/{user}").ok
        device.user = user

    def end_login(self, device: Device, how: str) -> None:
        user = device.user
        affected = [each for each in self.devices if each is device or (how in USER_ENDS and each.user == user)]
        for each in affected:
            for tab in each.abandoned:
                tab.page.close()
            each.user, each.tabs, each.abandoned = "", [], each.tabs
        if how == "replace":
            self.log_in(device, next(other for other in self.users if other != user))
        else:
            assert device.context.request.post(f"{self.site.url}account/{how}/{user}").ok
        if how in UNSIGNALLED:
            time.sleep(LEASE)  # the time that is promised
        if self.server_runs:
            self.site.await_revocations()
        visits = [tab.visit for each in affected for tab in each.abandoned if tab.visit.audiences]
        for visit in visits:
            visit.ended = len(self.site.events)
        self.send()
        if self.server_runs:
            self.wait_for(lambda: [visit for visit in visits if visit.state not in ("logged out", "stale")])
        if how in USER_ENDS and how != "password":  # this user cannot log in again
            self.users[self.users.index(user)] = f"{user}x"

    def send(self) -> None:
        """Sends an event to each audience, and one to several."""
        names = [*(f"room:{room}" for room in ROOMS), *(f"user:{user}" for user in self.users)]
        self.site.send([self.random.sample(names, 3), *([name] for name in self.random.sample(names, len(names)))])

    def record(self, message: ConsoleMessage) -> None:
        if message.type == "info":
            number, kind, detail = json.loads(message.text)
            if kind == "event":
                self.visits[number].got.append(detail)
            else:
                self.visits[number].state = detail

    def expected(self, visit: Visit) -> list[int]:
        first = min([visit.first, *visit.got[:1]])  # a new page may replay the last seconds
        events = enumerate(self.site.events[first : visit.ended], first)
        return [number for number, to in events if visit.audiences.intersection(to)]

    def check(self) -> None:
        assert self.errors == []
        for visit in self.visits:
            assert visit.got == self.expected(visit)[: len(visit.got)], str(visit)

    def settle(self) -> None:
        shown = [tab.visit for device in self.devices for tab in device.tabs]
        self.wait_for(lambda: [visit for visit in shown if visit.got != self.expected(visit)])

    def wait_for(self, late: Callable[[], list[Visit]]) -> None:
        deadline = time.monotonic() + TIMEOUT
        self.check()
        while visits := late():
            assert time.monotonic() < deadline, f"not settled within {TIMEOUT} s: {visits}"
            time.sleep(0.05)
            self.devices[0].context.cookies()  # Playwright passes on the pages' messages only during a call
            self.check()


def replace_body(page: Page, html: str) -> str:
    """Navigates within the document, and returns a snapshot of the previous page."""
    swap = """html => {
      const snapshot = document.body.innerHTML;
      document.body.replaceChildren(document.createRange().createContextualFragment(html));
      return snapshot;
    }"""
    return page.evaluate(swap, html)


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    folder, (port, live_port) = tmp_path_factory.mktemp("club"), free_ports(2)
    broker = f"sqlite:///{folder}/postroom.db"
    arguments = map(str, (port, live_port, folder, broker, SECRET))
    with serving(port, "-m", "tests.live.club", *arguments), httpx.Client(timeout=TIMEOUT) as http:
        site = Site(f"http://127.0.0.1:{port}/", broker, Server(broker, live_port), http)
        yield site
        site.live.stop()


def play(site: Site, browser: Browser, seed: int, steps: list[str]) -> None:
    with browser.new_context() as first, browser.new_context() as second:
        second.add_init_script(BLOCKED["stream"])  # without WebSockets, tabs share their connections
        Round(site, [first, second], seed).play(steps)


@pytest.mark.slow
@pytest.mark.timeout(900)
@pytest.mark.parametrize("seed", range(1, long_runs.size(2, 7)))
def test_each_page_gets_exactly_its_events(site: Site, browser: Browser, seed: int) -> None:
    play(site, browser, seed, [*STEPS * long_runs.size(1, 3), *SESSION_ENDS, *USER_ENDS])


def token_of(page: httpx.Response) -> dict[str, str]:
    return {"Postroom-Token": re.findall(r'"token": "(.*?)"', page.text)[0]}


@pytest.mark.slow
def test_a_cached_page_does_not_give_away_an_anonymous_visitors_events(site: Site) -> None:
    with httpx.Client(timeout=TIMEOUT) as ada, httpx.Client(timeout=TIMEOUT) as bob:
        for visit in ("first", "second"):  # a session has no key during its first request
            cached = f"{site.url}cached?name=ada&{visit}"
            bob.get(f"{site.url}cart?name=bob").raise_for_status()
            own = token_of(ada.get(cached))
            assert ada.get(site.live.url, headers=own).status_code == 200
            assert token_of(bob.get(cached)) == own
            assert bob.get(site.live.url, headers=own).status_code == 401


@pytest.mark.slow
def test_a_sign_out_ends_the_tokens_of_an_impersonated_user(site: Site) -> None:
    with httpx.Client(base_url=site.url, timeout=TIMEOUT) as staff:
        staff.post("account/login/staff").raise_for_status()
        staff.post("account/impersonate/customer").raise_for_status()
        staff.headers["Impersonating"] = "yes"
        staff.get("rooms/red/0").raise_for_status()
        headers = {"Postroom-Token": staff.cookies["postroom_live"]}  # this token outlasts the short lease
        staff.post("account/logout/customer").raise_for_status()
        site.await_revocations()
        assert staff.get(site.live.url, headers=headers).status_code == 410


@pytest.mark.medium
def test_a_poll_that_is_revoked_while_it_is_slowed_down_gets_nothing(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    poll = Hub.poll

    async def delayed(hub: Hub, transport: Any, claims: Claims, position: str, wait: bool) -> bytes:
        if claims.user == "hasty":
            await asyncio.to_thread(site.http.post, f"{site.url}account/revoke/hasty")
            await asyncio.to_thread(site.await_revocations)
        return await poll(hub, transport, claims, position, wait)

    monkeypatch.setattr(Hub, "poll", delayed)
    assert site.http.get(site.live.url, headers={"Postroom-Token": token("hasty")}).status_code == 410


def test_headers_that_never_come_are_asked_for_again(site: Site, browser: Browser) -> None:
    with browser.new_context() as context:
        assert context.request.post(f"{site.url}account/login/patient").ok
        page = context.new_page()
        page.goto(f"{site.url}rooms/locked/0?{new_id()}")
        page.evaluate("""async () => {
          const { join } = await import("/static/postroom/live.js");
          const timeout = AbortSignal.timeout;
          AbortSignal.timeout = () => ((AbortSignal.timeout = timeout), AbortSignal.timeout(1));
          let calls = 0;
          const headers = () => (calls++ ? {} : new Promise(() => {}));
          join({ renew: "/postroom-live-token", headers }).then(() => (window.joined = true));
        }""")
        until(page, "window.joined")


def test_going_back_restores_the_room_of_a_tag_in_the_head(site: Site, browser: Browser) -> None:
    add_missing_tag = """html => {
      const tag = document.createRange().createContextualFragment(html).querySelector("#postroom-live");
      if (![...document.scripts].some(({ text }) => text === tag.text)) document.head.append(tag);
    }"""  # as Turbo does, which never removes a script from the head
    with browser.new_context() as context:
        assert context.request.post(f"{site.url}account/login/returning").ok
        red, blue = (context.request.get(f"{site.url}rooms/{room}/0?{new_id()}").text() for room in ("red", "blue"))
        page = context.new_page()
        page.goto(f"{site.url}rooms/locked/0?{new_id()}")
        page.add_script_tag(url="/static/postroom/live.js", type="module")
        for html in (red, blue, red):
            page.evaluate(add_missing_tag, html)
        page.evaluate("window.got = []; document.addEventListener('live:event', ({ detail }) => got.push(detail))")
        blue_event, red_event, last = site.send([["room:blue"], ["room:red"], ["user:returning"]])
        until(page, "last => got.includes(last)", last)
        assert {blue_event, red_event}.intersection(page.evaluate("got")) == {red_event}
