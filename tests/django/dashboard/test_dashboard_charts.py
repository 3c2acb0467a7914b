"""Finds the job that costs most, and the jobs of a chart's bar, in a browser."""

import time
from datetime import datetime
from urllib.parse import parse_qsl, urlsplit

import msgspec
import pytest
from playwright.sync_api import expect

from postroom.base.wire.message import Message, new_id
from postroom.core.consumer.recording.metrics_records import METRICS, Counts, MetricsRecord
from postroom.operate.health.periods import DAY, HOUR
from testbed.waiting import TIMEOUT
from tests.core.consumer.stage import Stage
from tests.django.dashboard.server import Dashboard, page

__all__ = ["page"]

APP = "tests.apps.costly"
LAST_WEEK = time.time() - 6.5 * DAY
TIMEOUT_MS = TIMEOUT * 1000


@pytest.fixture(scope="module")
def dashboard(tmp_path_factory):
    folder = tmp_path_factory.mktemp("stage")
    stage = Stage(folder, f"sqlite:///{folder}/postroom.db")
    stage.command = "worker"
    record = MetricsRecord("host", 1, LAST_WEEK, {"compute_and_fail": Counts(7, 2, seconds=600)})
    stage.broker.publish(METRICS, [Message(new_id(), msgspec.json.encode(record), {}, LAST_WEEK)], 0, TIMEOUT)
    stage.publish("allocate", {"size": 50_000_000})
    assert stage.consumer("--until-empty", app=APP).wait(TIMEOUT) == 0
    stage.publish("compute", {"seconds": 0.5})
    stage.publish("wait", *[{"seconds": 1}] * 8)
    stage.publish("compute_and_fail", {"seconds": 0})
    assert stage.consumer("--until-empty", app=APP).wait(TIMEOUT) == 0
    yield Dashboard(stage, "--app", APP)
    stage.end()


def locate_bar(page, chart, text):
    """Returns the coordinates of the bar whose values have this text."""
    bar = page.get_by_role("img", name=chart).locator("rect", has_text=text)
    bar.scroll_into_view_if_needed()
    box = bar.bounding_box()
    return box["x"] + box["width"] / 2, box["y"] + box["height"] / 2


def read_filters(page):
    page.wait_for_url("**/finished/?*")
    return dict(parse_qsl(urlsplit(page.url).query))


def test_the_job_that_costs_most_is_one_click_away(page):
    first_row = page.locator(".queues tbody tr").first
    for figure, queue in [("CPU time", "compute"), ("Memory", "allocate"), ("Run time", "wait")]:
        page.get_by_label("Order of the queues").get_by_role("link", name=figure).click()
        expect(first_row).to_have_id(f"queue-{queue}", timeout=TIMEOUT_MS)
        expect(page.locator("[aria-sort]")).to_contain_text(figure)
    expect(page.locator("#cost-note")).to_contain_text("in the last hour")
    page.get_by_role("link", name="7 days").click()
    expect(first_row.locator("[data-name='Run time']")).to_have_text("≥ 10 min", timeout=TIMEOUT_MS)
    expect(page.locator("#cost-note")).to_contain_text("in the last 7 days")
    page.set_viewport_size({"width": 320, "height": 700})
    assert page.evaluate("document.documentElement.scrollWidth") <= 320


def test_a_click_on_a_bar_lists_its_jobs(page):
    page.mouse.click(*locate_bar(page, "Failures", "1 failed"))
    assert read_filters(page)["outcome"] == "failed"
    expect(page.locator(".results tbody tr")).to_have_count(1, timeout=TIMEOUT_MS)
    expect(page.locator(".results tbody tr")).to_contain_text("in vain")


def test_the_keyboard_reaches_a_bar_of_last_week(dashboard, page):
    page.goto(f"{dashboard.url}queue/compute_and_fail/?period=week")
    locate_bar(page, "Throughput", "7 succeeded")
    page.get_by_role("img", name="Throughput").press("Home")
    for _ in range(10):
        if "7 succeeded" not in page.locator(".tip").inner_text():
            page.keyboard.press("ArrowRight")
    page.keyboard.press("Enter")
    filters = read_filters(page)
    since, until = (datetime.fromisoformat(filters[name]).timestamp() for name in ("since", "until"))
    assert since <= LAST_WEEK < until == since + 2 * HOUR
    assert filters["queue"] == "compute_and_fail"
    assert not page.get_by_text("in vain").count()


def test_a_tap_shows_the_values_of_a_bar_which_link_to_its_jobs(dashboard, browser):
    with browser.new_context(has_touch=True, viewport={"width": 375, "height": 700}) as context:
        page = context.new_page()
        page.goto(dashboard.login_url)
        page.touchscreen.tap(*locate_bar(page, "Failures", "1 failed"))
        page.locator(".tip", has_text="1 failed").tap()
        read_filters(page)
        expect(page.locator(".results tbody tr")).to_contain_text("in vain", timeout=TIMEOUT_MS)
