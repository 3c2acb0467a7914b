"""The chat in real browsers: what one writes, the other sees."""

import json
import re
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from playwright.sync_api import APIResponse, Browser, Page, Route, expect

from postroom.base.wire.message import Message, new_id
from postroom.brokers.connect import connect
from testbed.push_services import PushServices
from testbed.rabbit import free_ports
from testbed.waiting import TIMEOUT, eventually
from tests.examples.browsing import say, sign_in, sign_in_on
from tests.examples.conftest import Run

expect.set_options(timeout=TIMEOUT * 1000)


@pytest.fixture(scope="module")
def chat(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Run]:
    """One chat for all tests that need no settings of their own. At the end SIGTERM leaves nothing of it."""
    run = Run(tmp_path_factory.mktemp("chat"), "--port", str(free_ports(1)[0]))
    yield run
    run.end()
    assert run.process.returncode == 0
    assert run.processes() == {}
    assert list(run.tmp.glob("chat-*")) == []


def test_two_browsers_talk_and_one_shows_what_it_missed_while_offline(chat: Run, browser: Browser) -> None:
    url = chat.url
    dana = sign_in(browser, url, "demo@example.com")
    grace = sign_in(browser, url, "grace@example.com")
    mistakes: list[str] = []
    for page in (dana, grace):
        page.on("pageerror", lambda error: mistakes.append(str(error)))

    # Nobody reloads a page from here on.
    dana.locator("#text").press_sequentially("hel")
    expect(grace.locator(".typing")).to_have_text("Dana Demo is typing …")
    say(dana, "hello <b>Grace</b>")
    for page in (dana, grace):
        expect(page.locator(".group").last).to_contain_text("hello <b>Grace</b>")

    grace.context.set_offline(True)
    expect(grace.locator(".offline")).to_be_visible()
    for number in range(3):
        say(dana, f"while you were away {number}")
        expect(dana.get_by_text(f"while you were away {number}")).to_be_visible()
    grace.context.set_offline(False)
    expect(grace.locator(".offline")).to_be_hidden()
    expect(grace.locator(".message").last).to_have_text("while you were away 2")
    assert re.findall(r"away (\d)", grace.inner_text(".lines")) == ["0", "1", "2"]

    # What is written offline waits, also when the page is loaded again.
    dana.context.set_offline(True)
    say(dana, "from a tunnel")
    expect(dana.locator(".unsent")).to_contain_text("from a tunnel Sending …", use_inner_text=True)
    dana.context.set_offline(False)
    dana.reload()
    expect(grace.locator(".message").last).to_have_text("from a tunnel")
    expect(dana.locator(".unsent > *")).to_have_count(0)
    assert dana.inner_text(".lines").count("from a tunnel") == 1
    dana.evaluate(
        "live.publish('message_sender', { channel: Number(document.querySelector('.log').dataset.channel), "
        "text: 'x'.repeat(4001) })"
    )
    expect(dana.locator(".unsent")).to_contain_text("Not sent. A message may have 4,000 characters.")
    dana.click("text=Delete")
    expect(dana.locator(".unsent > *")).to_have_count(0)

    # She signs out on another device: only the pages there are loaded again.
    laptop = sign_in(browser, url, "demo@example.com")
    tab = laptop.context.new_page()
    tab.goto(laptop.url)
    dana.evaluate("document.title = 'not reloaded'")
    laptop.click("text=Sign out")
    expect(tab.locator("[name=password]")).to_be_visible()
    say(grace, "still there?")
    expect(dana.locator(".message").last).to_have_text("still there?")
    assert dana.title() == "not reloaded"

    dana.click("text=New channel")
    dana.fill("[name=name]", "moths")
    dana.click("main button")
    expect(grace.locator(".channels")).to_contain_text("moths")
    say(dana, "a bug")
    expect(grace.locator(".channels a", has_text="moths").locator(".count")).to_have_text("1")
    assert mistakes == []


def test_two_rooms_are_open_in_two_tabs(chat: Run, browser: Browser) -> None:
    grace = sign_in(browser, chat.url, "grace@example.com")
    dana = sign_in(browser, chat.url, "demo@example.com").context
    dana.add_init_script("""window.typedIn = new Set();
      document.addEventListener("live:event", ({ detail }) =>
        detail.type === "typing" && typedIn.add(detail.channel));
    """)
    tabs = {}
    for room in ("red", "blue"):
        grace.click("text=New channel")
        grace.fill("[name=name]", room)
        grace.click("main button")
        grace.wait_for_url(f"**/{room}/")
        tabs[room] = dana.new_page()
        tabs[room].goto(grace.url)
    dana.set_offline(True)  # Both tabs connect again, after the blue page has set its cookies.
    expect(tabs["red"].locator(".offline")).to_be_visible()
    dana.set_offline(False)
    for room, tab in tabs.items():
        grace.goto(tab.url)
        say(grace, f"hello {room}")
        expect(tab.locator(".message")).to_have_text([f"hello {room}"])
        tab.wait_for_function("() => typedIn.size", polling=50)
    for tab in tabs.values():
        assert tab.evaluate("[...typedIn].join()") == tab.get_attribute(".log", "data-channel")
    dana.close()
    grace.context.close()


def test_a_backlog_drains_and_all_of_one_error_are_requeued(chat: Run, browser: Browser) -> None:
    (file,) = chat.tmp.glob("chat-*/queues.db")
    broker = connect(f"sqlite:///{file}")
    broker.purge_dead("mistakes")  # another test may have left one
    broker.pause("mistakes")
    page = sign_in(browser, chat.url, "demo@example.com")
    mistakes: list[str] = []
    page.on("pageerror", lambda error: mistakes.append(str(error)))
    page.click("text=Queues")

    # Nobody reloads the page from here on.
    row = page.locator("#queue-mistakes")
    expect(row.locator(".badge")).to_have_text("paused")
    broker.publish("mistakes", [Message(new_id(), b"%d" % number, {}, 1.0) for number in range(30)], 0, TIMEOUT)
    expect(row.locator("[data-name=Ready]")).to_have_text("30")
    broker.resume("mistakes")
    expect(row.locator("[data-name=Dead]")).to_have_text("30")
    expect(row.locator("[data-name=Ready]")).to_have_text("0")
    page.context.set_offline(True)
    expect(page.get_by_text("The connection to the web server was lost")).to_be_visible()
    page.context.set_offline(False)
    expect(page.get_by_text("The connection to the web server was lost")).to_be_hidden()

    page.click(".dashboard nav >> text=Dead letters")
    page.click("text=is one too many")
    page.click("text=Requeue all 30")
    expect(page.get_by_text("30 dead letters requeued.")).to_be_visible()
    assert mistakes == []


# Chromium subscribes at Google's push service, which tests cannot reach. So it gets a subscription of ours.
SUBSCRIBED = """
  let subscription = null;
  PushManager.prototype.getSubscription = async () => subscription;
  PushManager.prototype.subscribe = async () => (subscription = { toJSON: () => (%s) });
"""
SHOW = """async ({ title, tag }) => {
  const registration = await navigator.serviceWorker.getRegistration("/push/");
  await registration.showNotification(title, { tag, requireInteraction: true }); // otherwise it closes by itself
}"""
SHOWN = """async () => {
  const registration = await navigator.serviceWorker.getRegistration("/push/");
  return (await registration.getNotifications()).map(({ title }) => title);
}"""


def test_an_absent_user_gets_notifications_until_they_return(
    start: Callable[..., Run], notified_browser: Browser, tmp_path: Path
) -> None:
    with PushServices(tmp_path) as services:
        run = start("--port", str(free_ports(1)[0]), CHAT_PUSH_AFTER="3", **services.environment)
        dana = sign_in(notified_browser, run.url, "demo@example.com")
        grace = sign_in(notified_browser, run.url, "grace@example.com", permissions=["notifications"])
        grace.clock.install()
        grace.add_init_script(SUBSCRIBED % json.dumps(services.subscription("grace")))
        grace.click("text=Notifications")
        grace.click("text=Notify me on this device")
        expect(grace.locator(".device")).to_contain_text("Stop on this device")
        grace.goto(run.url)
        grace.clock.fast_forward("05:00")  # the chat is on her screen, and she is at lunch
        say(dana, "@grace?")
        expect(grace.get_by_text("@grace?")).to_be_visible()
        eventually(lambda: services.received, run.output)
        grace.evaluate(SHOW, services.received[0].content)  # what the browser does when it arrives
        assert grace.evaluate(SHOWN) == ["Dana Demo in #general"]
        grace.mouse.move(100, 100)
        grace.mouse.move(200, 200)
        eventually(lambda: grace.evaluate(SHOWN) == [])


def test_errors_of_pages_workers_and_browsers_are_listed(chat: Run, browser: Browser) -> None:
    url = chat.url
    page = sign_in(browser, url, "demo@example.com")
    page.evaluate("setTimeout(() => oops())")
    page.evaluate("() => { Promise.reject(new TypeError('a broken promise')) }")
    with page.expect_response(lambda response: "out of tea" in (response.request.post_data or "")):
        page.evaluate("() => { Promise.reject({ status: 418, message: 'out of tea' }) }")
    page.goto(f"{url}mistake/")
    invite(page, chat, "bounce@example.com")
    messages = (
        "oops is not defined",
        "a broken promise",
        '{"status":418,"message":"out of tea"}',
        "this page does not exist yet",
        "13 is one too many",
        "the mail server refused it",
    )
    eventually(lambda: page.goto(f"{url}errors/") and all(each in page.inner_text("main") for each in messages))
    expect(page.get_by_role("link", name="the mail server refused it")).to_be_visible()
    page.context.close()


def test_the_chat_works_without_javascript(chat: Run, browser: Browser) -> None:
    url = chat.url
    page = sign_in(browser, url, "demo@example.com", java_script_enabled=False)
    page.fill("#text", "no script")
    page.click(".composer button")
    expect(page.get_by_text("no script")).to_be_visible()


def invite(page: Page, chat: Run, *addresses: str) -> None:
    page.goto(f"{chat.url}t/babbage/invite/")
    page.fill("[name=addresses]", " ".join(addresses))
    page.click("main form button")
    expect(page.locator(".result")).to_contain_text("on the way")


def test_people_shows_the_last_invitation_although_answers_are_slow(chat: Run, browser: Browser) -> None:
    dana = sign_in(browser, chat.url, "demo@example.com")
    people = dana.context.new_page()
    people.goto(f"{chat.url}t/babbage/people/")
    # The server answers the first refresh at once, but the page gets that answer only after all mails are sent.
    held: list[tuple[Route, APIResponse]] = []
    people.route(people.url, lambda route: route.continue_() if held else held.append((route, route.fetch())))
    invite(dana, chat, "early@example.com")
    eventually(lambda: people.title() and held)  # Playwright runs its callbacks only during a call.
    invite(dana, chat, *(f"guest{number}@example.com" for number in range(29)))
    dana.goto(people.url)
    expect(dana.locator(".progress")).to_have_text(re.compile(r"^(\d+) of \1 done$"))
    route, old_answer = held[0]
    route.fulfill(response=old_answer)
    expect(people.locator(".progress")).to_have_text(dana.inner_text(".progress"))
    dana.context.close()


START_AT = """document.addEventListener("DOMContentLoaded", () => {
  const tag = document.getElementById("postroom-live");
  tag.textContent = JSON.stringify({ ...JSON.parse(tag.textContent), since: %s });
})"""


def test_events_that_a_page_already_shows_do_not_change_its_unread_count(chat: Run, browser: Browser) -> None:
    grace = sign_in(browser, chat.url, "grace@example.com")
    dana = sign_in(browser, chat.url, "demo@example.com")
    general, lunch = dana.url, f"{chat.url}t/babbage/c/lunch/"
    earlier = json.loads(dana.inner_text("#postroom-live"))["since"]

    def post(text: str) -> None:
        say(grace, text)
        expect(grace.locator(".message").last).to_have_text(text)

    grace.goto(lunch)
    post("soup")
    dana.goto(lunch)
    dana.goto("about:blank")
    post("salad")
    # A page's position may be some seconds old. This one gets both messages again, and that Dana has read the first.
    dana.add_init_script(START_AT % json.dumps(earlier))
    dana.goto(general)
    badge = dana.locator(".channels a", has_text="lunch").locator(".count")
    for text, unread in (("bread", "2"), ("cheese", "3")):
        post(text)
        expect(badge).to_have_text(unread)
    dana.context.new_page().goto(lunch)
    expect(badge).to_be_hidden()
    for page in (dana, grace):
        page.context.close()


def open_invitation(browser: Browser, chat: Run, address: str) -> Page:
    """Returns the form with which a new guest joins, filled in."""
    dana = sign_in(browser, chat.url, "demo@example.com")
    invite(dana, chat, address)
    dana.context.close()
    guest = browser.new_context().new_page()
    mail = guest.get_by_text("invites you")
    eventually(lambda: guest.goto(f"{chat.url}mailbox/?to={address}") and mail.count())
    mail.click()
    guest.click("a[href*='/join/']")
    guest.fill("[name=name]", "Guest")
    guest.fill("[name=password]", "difference engine")
    return guest


def test_two_joins_at_the_same_time_both_lead_to_the_team(chat: Run, browser: Browser) -> None:
    guest = open_invitation(browser, chat, "twice@example.com")
    answers = guest.evaluate("""() => {
      const body = new URLSearchParams(new FormData(document.querySelector("main form")));
      const send = () => fetch("", { method: "POST", body }).then(({ status, url }) => [status, url]);
      return Promise.all([send(), send()]);
    }""")
    assert answers == [[200, f"{chat.url}t/babbage/c/general/"]] * 2
    guest.context.close()


def test_a_double_click_on_join_sends_one_request(chat: Run, browser: Browser) -> None:
    guest = open_invitation(browser, chat, "double@example.com")
    guest.evaluate("addEventListener('submit', () => (sessionStorage.sent = Number(sessionStorage.sent ?? 0) + 1))")
    guest.dblclick("main button")
    expect(guest.get_by_text("Welcome to Babbage & Co!")).to_be_visible()
    assert guest.evaluate("sessionStorage.sent") == "1"
    guest.context.close()


def test_the_demo_user_enqueues_a_job_and_runs_it_again(chat: Run, browser: Browser) -> None:
    page = sign_in(browser, chat.url, "demo@example.com")
    page.goto(f"{chat.url}queues/queue/send_invitations/")
    page.get_by_role("link", name="Enqueue").click()
    page.fill("[name=argument-invitation_ids]", "[404]")
    page.get_by_role("button", name="Enqueue").click()
    page.get_by_role("link", name="Run again").click()
    first = page.url.rpartition("=")[2]
    expect(page.locator("[name=argument-invitation_ids]")).to_have_value(re.compile("404"))
    page.locator(".dashboard form[method=post] button").last.click()
    expect(page.get_by_role("link", name="Run again")).to_be_visible()
    assert first not in page.url
    page.context.close()


def change_user(page: Page, chat: Run, email: str) -> None:
    page.goto(f"{chat.url}notifications/")
    page.get_by_role("button", name="Sign out").click()
    page.wait_for_url(chat.url)
    sign_in_on(page, chat.url, email)


def test_a_tab_works_as_before_after_its_user_has_signed_in_again(chat: Run, browser: Browser) -> None:
    first = sign_in(browser, chat.url, "ada@example.com")
    first.fill("#text", "a draft, which keeps the page from reloading")
    second = first.context.new_page()
    change_user(second, chat, "ada@example.com")
    second.goto("about:blank")
    first.evaluate("dispatchEvent(new Event('online'))")  # It reconnects without the rest of its backoff.
    grace = sign_in(browser, chat.url, "grace@example.com")
    with first.expect_response("**/seen/*/") as seen:
        say(grace, "welcome back")
    assert seen.value.status == 204

    change_user(second, chat, "ada@example.com")
    first.get_by_role("button", name="Sign out").click()
    expect(first.get_by_role("link", name="Sign up").first).to_be_visible()
    for page in (first, grace):
        page.context.close()


def test_a_form_is_not_sent_as_the_next_user(chat: Run, browser: Browser) -> None:
    first = sign_in(browser, chat.url, "ada@example.com")
    first.goto(f"{chat.url}teams/new/")
    first.fill("[name=name]", "Ada's own")
    change_user(first.context.new_page(), chat, "grace@example.com")
    with first.expect_response(lambda response: response.request.method == "POST") as sent:
        first.click("main button")
    assert sent.value.status == 403
    first.context.close()


def test_the_result_of_a_form_asks_for_a_reload_when_it_is_out_of_date(chat: Run, browser: Browser) -> None:
    first = sign_in(browser, chat.url, "demo@example.com")
    invite(first, chat, "stale@example.com")
    second = first.context.new_page()
    change_user(second, chat, "grace@example.com")
    expect(first.get_by_text("This page is out of date.")).to_be_visible()
    change_user(second, chat, "demo@example.com")
    expect(first.get_by_text("Not connected.")).to_be_hidden()
    with first.expect_request(first.url) as reload:
        first.get_by_role("link", name="Reload it").click()
    assert reload.value.method == "GET"
    expect(first.locator(".result")).to_have_count(0)
    expect(first.locator(".offline")).to_be_hidden()
    first.context.close()
