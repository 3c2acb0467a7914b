"""The project of the how-to sends notifications, and Chromium shows them."""

import json
import os
import subprocess
import sys
from functools import partial
from pathlib import Path
from typing import Any

from playwright.sync_api import Browser, Page, expect

from testbed.push_services import PushServices
from testbed.rabbit import free_ports
from testbed.waiting import TIMEOUT, eventually, is_serving

from .pages import ROOT, steps
from .story import Story

# Chromium subscribes over the internet, at Google's push service. So the page gets a subscription of ours.
SUBSCRIBED = """
  const bytes = (text) => Uint8Array.fromBase64(text, { alphabet: "base64url" });
  const subscription = () => localStorage.subscribed && {
    options: { applicationServerKey: bytes(localStorage.subscribed).buffer },
    toJSON: () => (%s),
    unsubscribe: async () => localStorage.removeItem("subscribed"),
  };
  PushManager.prototype.getSubscription = async () => subscription() || null;
  PushManager.prototype.subscribe = async ({ applicationServerKey }) => {
    localStorage.subscribed = applicationServerKey;
    return subscription();
  };
"""

OFFLINE = "() => { PushManager.prototype.subscribe = () => Promise.reject(new Error('no internet')); }"

# Without requireInteraction, a notification closes by itself on a slow machine.
COUNT_SHOWN = """() => {
  const show = registration.showNotification.bind(registration);
  registration.showNotification = async (title, options) => {
    await show(title, { ...options, requireInteraction: true });
    self.shown++;
  };
}"""

SHOWN = """async () => {
  const registration = await navigator.serviceWorker.getRegistration("/push/");
  return (await registration.getNotifications()).map(({ title, body, tag }) => [title, body, tag]);
}"""


class Site:
    """The project in ``folder``, with its web server and its worker."""

    def __init__(self, folder: Path, environment: dict[str, str]) -> None:
        self._folder = folder
        self._environment = os.environ | {"PYTHONPATH": "."} | environment
        (port,) = free_ports(1)
        self.address = f"http://localhost:{port}"
        self._log = (folder / "log").open("w")
        self._running = [self._start("runserver", "--noreload", str(port)), self._start("postroom", "worker")]

    def _start(self, *words: str) -> subprocess.Popen[bytes]:
        command = [sys.executable, "manage.py", *words]
        return subprocess.Popen(command, cwd=self._folder, env=self._environment, stdout=self._log, stderr=self._log)

    def run(self, program: str) -> None:
        """A line of Python."""
        assert self._start("shell", "-c", program).wait(TIMEOUT) == 0, self.log()

    def log(self) -> str:
        return (self._folder / "log").read_text()

    def end(self) -> None:
        for process in self._running:
            process.terminate()
        for process in self._running:
            process.wait(TIMEOUT)
        self._log.close()


def _deliverer(page: Page, origin: str) -> Any:
    """A function that does what the browser's push service does."""
    tools = page.context.new_cdp_session(page)
    registration_ids: list[str] = []

    def note(event: Any) -> None:
        registration_ids.extend(
            each["registrationId"] for each in event["registrations"] if each["scopeURL"].endswith("/push/")
        )

    tools.on("ServiceWorker.workerRegistrationUpdated", note)
    tools.send("ServiceWorker.enable")

    def deliver(content: dict[str, Any]) -> None:
        while not registration_ids:
            page.wait_for_timeout(10)  # the browser's events arrive meanwhile
        message = {"origin": origin, "registrationId": registration_ids[0], "data": json.dumps(content)}
        tools.send("ServiceWorker.deliverPushMessage", message)

    return deliver


def test_a_browser_shows_notifications(tmp_path: Path, notified_browser: Browser) -> None:
    Story(tmp_path).run(steps(ROOT / "docs" / "how-to" / "push.md"))
    folder = tmp_path / "services"
    folder.mkdir()
    with PushServices(folder) as services:
        site = Site(tmp_path, services.environment)
        try:
            context = notified_browser.new_context()
            context.grant_permissions(["notifications"], origin=site.address)
            context.add_init_script(SUBSCRIBED % json.dumps(services.subscription("ada")))
            page = context.new_page()
            page.set_default_timeout(TIMEOUT * 1000)
            eventually(partial(is_serving, site.address))
            page.goto(site.address)
            _sign_in(page, "ada")
            _button_says(page, "off")
            page.evaluate(OFFLINE)
            page.click("#push")
            _button_says(page, "that did not work: no internet")
            page.reload()
            _button_says(page, "off")
            page.click("#push")
            _button_says(page, "on")
            site.run("from site_.notify import greet; greet('ada')")
            eventually(lambda: services.received, site.log)
            _shows(page, services.received[0].content, _deliverer(page, site.address))
            _others_do_not_get_them(page, site, services)
            _a_new_subscription_is_registered(page, site, services)
            page.click("#push")
            _button_says(page, "off")
        finally:
            site.end()


def _sign_in(page: Page, name: str) -> None:
    page.fill("[name=username]", name)
    page.fill("[name=password]", "secret")
    page.click("[type=submit]")


def _sign_out(page: Page) -> None:
    page.evaluate("""async () => {
      const { token } = await (await fetch("/push/")).json();
      await fetch("/admin/logout/", { method: "POST", headers: { "X-CSRFToken": token } });
    }""")
    page.goto(page.url)


def _button_says(page: Page, state: str) -> None:
    expect(page.locator("#push")).to_have_text(f"Notifications: {state}", timeout=TIMEOUT * 1000)


def _others_do_not_get_them(page: Page, site: Site, services: PushServices) -> None:
    """Somebody else uses the browser. Then Ada comes back, and gets her notifications again."""
    site.run("from django.contrib.auth.models import User; User.objects.create_superuser('bob', password='secret')")
    _sign_out(page)
    _sign_in(page, "bob")
    _button_says(page, "off")
    page.wait_for_function("!localStorage.subscribed")
    services.received.clear()
    site.run("from site_.notify import greet; greet('ada'); greet('bob')")
    _sign_out(page)
    with page.expect_response(lambda response: response.request.method == "POST" and "/push/" in response.url):
        _sign_in(page, "ada")
    _button_says(page, "on")
    site.run("from site_.notify import greet; greet('ada')")
    eventually(lambda: services.received, site.log)
    assert len(services.received) == 1


def _a_new_subscription_is_registered(page: Page, site: Site, services: PushServices) -> None:
    """As after ``pushsubscriptionchange``, which only the browser can send."""
    fresh = services.subscription("fresh")
    (worker,) = page.context.service_workers
    worker.evaluate("(subscription) => renew(subscription)", fresh)
    site.run("from site_.notify import greet; greet('ada')")
    eventually(lambda: fresh["endpoint"] in [each.address for each in services.received], site.log)


def _shows(page: Page, content: dict[str, Any], deliver: Any) -> None:
    (worker,) = page.context.service_workers
    worker.evaluate(COUNT_SHOWN)

    def shown_after(*contents: dict[str, Any]) -> list[list[str]]:
        """Reads the list only afterwards, because Chromium would forget a notification that is being shown."""
        worker.evaluate("self.shown = 0")
        for each in contents:
            deliver(each)
        eventually(lambda: worker.evaluate("self.shown") == len(contents))
        return sorted(page.evaluate(SHOWN))

    tag = content["tag"]
    newer = content | {"title": "Newer", "sent": content["sent"] + 1, "badge": 3, "data": {"thread": "7"}}
    worker.evaluate("() => { navigator.setAppBadge = async (count) => { self.badge = count; }; }")
    assert shown_after(content) == [["Hello", "It works.", tag]]
    assert shown_after(newer) == [["Newer", "It works.", tag]]
    assert worker.evaluate("async () => (await registration.getNotifications())[0].data.data") == {"thread": "7"}
    assert worker.evaluate("self.badge") == 3
    others = [["Hello", "It works.", f"other-{number}"] for number in range(9)]
    at_once = shown_after(content, *(content | {"tag": other[2]} for other in others))
    assert at_once == [*others, ["Newer", "It works.", tag]], "an old one that comes late replaces nothing"
    # A worker may open pages only after a real click, and Chromium's errors say what it has tried.
    for address, tried in ((f"{page.url}#m5", "focus"), (f"{page.url}other/", "open")):
        assert tried in worker.evaluate("(url) => open(url).catch((error) => error.message)", address)
    page.evaluate("async (tag) => (await import('/push/push.js')).close(tag)", tag)
    eventually(lambda: sorted(page.evaluate(SHOWN)) == others, lambda: page.evaluate(SHOWN))
