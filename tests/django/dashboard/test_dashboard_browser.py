"""The dashboard's pages in a browser: with the keyboard, on a phone, with a screen reader."""

import re
import time
import urllib.error
import urllib.request
from pathlib import Path

import msgspec
import pytest
from playwright.sync_api import Browser, Page, Route

from postroom.base.wire import headers as h
from postroom.base.wire.message import Message, new_id
from postroom.core.consumer.recording.metrics_records import METRICS, Counts, MetricsRecord
from testbed.waiting import TIMEOUT
from tests.core.consumer.stage import Stage
from tests.django.dashboard.server import Dashboard, dashboard, page, stage

__all__ = ["dashboard", "page", "stage"]

Axe = pytest.importorskip(
    "axe_playwright_python.sync_playwright", reason="ACCESSIBILITY IS NOT TESTED: axe-playwright-python is missing"
).Axe


def test_every_page_is_accessible_and_fits_a_phone(dashboard: Dashboard, page: Page) -> None:
    """Every page fits a phone, which is also as wide as a small window at 200 %. Axe sees half of the pages in light
    colours, and half in dark ones."""
    assert "token" not in page.url
    page.get_by_text("Current stack").first.wait_for()  # the event runs for too long
    page.goto(f"{dashboard.url}dead/")
    error = page.get_by_role("link", name="nobody can mend this").get_attribute("href")
    assert error is not None
    pages = ["", "dead/", "dead/?find=nobody", error[1:], "queue/threads/", "queue/plain/waiting/", "finished/?id=0"]
    pages += ["queue/shop/flows/", "queue/shop/flow/?id=order-1", "flows/", "schedules/", "consumers/"]
    pages += ["search/", "search/drop/?queue=other", "event/other/?id=0", "audit/"]
    for number, address in enumerate(pages):
        page.emulate_media(color_scheme="dark" if number % 2 else "light")
        page.set_viewport_size({"width": 320, "height": 700})
        page.goto(dashboard.url + address)
        page.evaluate("for (const details of document.querySelectorAll('details')) details.open = true")
        assert page.evaluate("document.documentElement.scrollWidth") <= 320, address
        audit = Axe().run(page)
        assert not audit.response["violations"], f"{address}: {audit.generate_report()}"
        if address == "queue/threads/":
            assert page.get_by_label("3 of 10: page 3").get_attribute("value") == "0.300"


def test_results_are_selected_with_the_keyboard(dashboard: Dashboard, page: Page) -> None:
    page.goto(f"{dashboard.url}search/?state=dead&queue=other")
    everything = page.get_by_label("Select all that are listed")
    everything.press("Space")
    assert not page.locator("[name=pick]:not(:checked)").count()
    everything.press("Space")
    page.keyboard.press("Tab")
    page.keyboard.press("Space")
    assert page.get_by_text("Drop all").is_hidden()
    page.get_by_role("button", name="Drop 1 selected").press("Enter")
    page.get_by_role("heading", name="Drop 1 job?").wait_for()


def test_a_queue_is_found_by_typing(dashboard, page):
    page.goto(f"{dashboard.url}?period=day")
    assert page.locator("#charts").bounding_box()["y"] < page.locator("#queues").bounding_box()["y"]
    field = page.get_by_label("Part of a queue's name")
    field.press_sequentially("unhurr")
    names = page.locator(".queues tbody th > a")
    names.filter(has_not_text="unhurr").first.wait_for(state="detached")
    assert "unhurried" in names.all_text_contents()
    assert page.evaluate("document.activeElement.value") == "unhurr"
    field.press("Enter")  # The form needs no JavaScript.
    page.wait_for_url(f"{dashboard.url}?period=day&find=unhurr#queues")


def test_the_frame_has_an_icon_and_on_a_phone_one_row_for_its_menu(dashboard: Dashboard, page: Page) -> None:
    page.set_viewport_size({"width": 320, "height": 700})
    page.goto(f"{dashboard.url}audit/")
    boxes = page.locator(".bar nav a").evaluate_all("all => all.map(each => each.getBoundingClientRect().toJSON())")
    assert len({box["top"] for box in boxes}) == 1
    assert boxes[-1]["right"] <= 320
    for icon in (page.evaluate("document.querySelector('[rel=icon]').href"), f"{dashboard.url}favicon.ico"):
        assert page.request.get(icon).headers["content-type"] == "image/svg+xml"


def test_an_update_keeps_the_focus_and_says_nothing_without_need(page: Page) -> None:
    page.get_by_text("Current stack").first.focus()
    page.keyboard.press("Enter")
    page.evaluate("""() => {
      window.said = [];
      for (const region of document.querySelectorAll("[aria-live], [role=status]"))
        new MutationObserver(() => said.push(region.textContent)).observe(region, {
          childList: true, characterData: true, subtree: true });
    }""")
    at = page.get_by_text(re.compile("As of"))
    before = at.text_content()
    page.wait_for_function(
        "before => ![...document.querySelectorAll('p')].some(p => p.textContent === before)", arg=before
    )
    assert page.evaluate("document.activeElement.textContent") == "Current stack"
    assert page.evaluate("document.activeElement.parentElement.open")
    assert page.evaluate("said") == []


def test_a_chart_is_read_with_the_keyboard_and_the_pointer(stage: Stage, dashboard: Dashboard, page: Page) -> None:
    """Under a strict Content-Security-Policy."""
    record = MetricsRecord("host-1", 1, time.time() - 600, {"plain": Counts(7, 2)})
    stage.broker.publish(METRICS, [Message(new_id(), msgspec.json.encode(record), {}, time.time())], 0, TIMEOUT)

    def add_policy(route: Route) -> None:
        answer = route.fetch()
        route.fulfill(response=answer, headers={**answer.headers, "Content-Security-Policy": "default-src 'self'"})

    errors: list[str] = []
    page.on("console", lambda message: errors.append(message.text))
    page.route("**/queue/plain/", add_policy)
    page.goto(f"{dashboard.url}queue/plain/")
    page.get_by_text("7 succeeded", exact=True).wait_for()
    chart, tip = page.get_by_role("img", name="Throughput"), page.locator(".tip")
    tooltips = set()
    for _ in range(30):
        chart.press("ArrowLeft")
        tooltips.add(tip.inner_text().partition(": ")[2])
    assert tooltips == {"0 succeeded, 0 failed", "7 succeeded, 2 failed"}
    page.keyboard.press("Escape")
    assert not tip.inner_text()
    chart.hover()
    tip.get_by_text("0 succeeded").wait_for()
    assert not [each for each in errors if "Content Security Policy" in each]


def test_a_letter_is_edited_with_the_keyboard(stage: Stage, dashboard: Dashboard, page: Page) -> None:
    page.goto(f"{dashboard.url}dead/")
    page.get_by_role("link", name="nobody can mend this").press("Enter")
    page.get_by_text("Edit and requeue …").press("Enter")
    text = page.get_by_label("Payload, as JSON")
    text.fill("[1]")
    page.get_by_role("button", name="Requeue with this payload").press("Enter")
    page.get_by_role("alert").get_by_text("does not match").wait_for()
    assert page.evaluate("document.activeElement.value") == "[1]"
    text.fill('{"n": "edited"}')
    page.get_by_role("button", name="Requeue with this payload").press("Enter")
    page.get_by_text("The dead letter was replaced by a new job").wait_for()
    stage.until(lambda: "edited" in stage.ns())
    assert len(stage.dead("other")) == 1
    assert "somebody with the token has requeued dead letter" in stage.log(dashboard.process)


def test_an_event_that_hangs_is_stopped(stage: Stage, dashboard: Dashboard, page: Page) -> None:
    page.goto(f"{dashboard.url}queue/unhurried/")
    page.get_by_text("Stop …").press("Enter")
    page.get_by_role("button", name="Stop").press("Enter")
    stage.until(lambda: stage.dead("unhurried"))
    (letter,) = stage.dead("unhurried")
    assert "it was cancelled after" in h.text(letter.headers, h.REASON)
    assert "in swallow" in h.text(letter.headers, h.TRACEBACK)
    page.get_by_text("No worker is reporting a running job.").wait_for()
    stage.broker.purge_dead("unhurried")
    stage.publish("unhurried", {"do": "swallow"})  # for the other tests


@pytest.mark.slow
def test_a_queues_page_says_what_holds_its_backlog_back(tmp_path: Path) -> None:
    stage = Stage(tmp_path, f"sqlite:///{tmp_path}/postroom.db")
    try:
        stage.publish("plain", *[{"do": "gate"}] * 5)
        stage.consumer("--queue", "plain")
        stage.until(lambda: stage.ns("begin"))
        opener = urllib.request.build_opener(urllib.request.HTTPCookieProcessor())
        shown = Dashboard(stage)
        opener.open(shown.login_url, timeout=TIMEOUT).close()

        def page() -> str:
            with opener.open(shown.url + "queue/plain/", timeout=TIMEOUT) as answer:
                return answer.read().decode()

        stage.until(lambda: 'id="held-back">It runs 1 job at a time, as declared' in page())
    finally:
        stage.end()


@pytest.mark.slow
def test_many_problems_leave_the_numbers_on_the_first_screen_of_a_laptop(tmp_path: Path, browser: Browser) -> None:
    stage = Stage(tmp_path, f"sqlite:///{tmp_path}/postroom.db")
    context = browser.new_context(viewport={"width": 1280, "height": 650})
    try:
        queues = ["plain", "other", "unhurried", "threads"]
        for queue in queues:
            stage.publish(queue, {"do": "bury"})
        stage.consumer(*(f"--queue={queue}" for queue in queues))
        stage.until(lambda: all(stage.dead(queue) for queue in queues))
        stage.publish("archive", {})
        stage.broker.pause("archive")
        context.set_default_timeout(TIMEOUT * 1000)
        page = context.new_page()
        page.goto(Dashboard(stage).login_url)
        page.get_by_text("more problem").press("Enter")
        page.locator("#more-problems .problems").wait_for()
        page.evaluate("scrollTo(0, 0)")
        for selector in ("#totals", ".problems > li"):
            assert page.locator(selector).first.evaluate("each => each.getBoundingClientRect().bottom") < 650
        assert page.locator("#totals").evaluate("each => each.offsetHeight") < 100  # one row
    finally:
        context.close()
        stage.end()
