"""Everyday chores on the pages of one job and of one flow, in a browser."""

import pytest

from testbed.waiting import TIMEOUT
from tests.core.consumer.stage import Stage
from tests.django.dashboard.server import Dashboard, page

__all__ = ["page"]
pytestmark = pytest.mark.slow

APP = "tests.apps.warehouse"
MARKUP = "</title><i>orders</i>"


@pytest.fixture
def stage(tmp_path):
    stage = Stage(tmp_path, f"sqlite:///{tmp_path}/postroom.db")
    stage.command = "worker"
    yield stage
    stage.end()


@pytest.fixture
def dashboard(stage):
    return Dashboard(stage, "--app", APP)


def check_on_a_phone(page):
    axe = pytest.importorskip("axe_playwright_python.sync_playwright").Axe()
    page.set_viewport_size({"width": 320, "height": 700})
    page.emulate_media(color_scheme="dark")
    assert page.evaluate("document.documentElement.scrollWidth") <= 320
    audit = axe.run(page)
    assert not audit.response["violations"], audit.generate_report()


def test_a_log_is_read_undisturbed_from_the_wait_to_the_end(stage, dashboard, page):
    (job_id,) = stage.publish("rebuild", {"table": MARKUP, "lines": 90})
    page.goto(f"{dashboard.url}event/rebuild/?id={job_id}")
    call = f'rebuild(table="{MARKUP}", lines=90)'
    assert (page.inner_text("h1"), page.title()) == (call, f"{call} · Postroom")
    page.get_by_role("link", name="Cancel …").wait_for()

    stage.consumer(app=APP)
    page.get_by_text(f"line 89 of {MARKUP}").wait_for()
    log = page.locator("#log pre")
    assert log.evaluate("log => log.scrollTop") > 0
    log.focus()
    line = page.get_by_text("line 50 of")
    line.select_text()
    find_offset = "line => line.getBoundingClientRect().top - line.closest('pre').getBoundingClientRect().top"
    offset = line.evaluate(find_offset)

    stage.open_gate("more")
    page.get_by_text("line 119 of").wait_for()
    stage.open_gate("end")
    page.get_by_text("Attempt 1: succeeded").wait_for()
    page.get_by_role("link", name="Run again …").wait_for()
    assert f"line 50 of {MARKUP}" in page.evaluate("getSelection().toString()")
    assert log.evaluate("log => log === document.activeElement")
    assert line.evaluate(find_offset) == pytest.approx(offset, abs=2)
    assert not page.locator("i").count()
    check_on_a_phone(page)


def test_a_stuck_job_is_watched_and_stopped(stage, dashboard, page):
    (job_id,) = stage.publish("stuck", {"table": "orders"})
    stage.consumer(app=APP)
    page.goto(f"{dashboard.url}queue/stuck/")
    page.get_by_role("link", name='stuck(table="orders")').click()
    page.wait_for_url(f"**?id={job_id}")
    assert page.get_by_label("37 of 120: copying orders").get_attribute("value") == "0.308"
    page.get_by_text("Stop …").press("Enter")
    page.keyboard.press("Tab")
    page.locator("#code").get_by_text("in wait_at").wait_for()
    page.keyboard.press("Enter")
    page.get_by_role("link", name="Requeue …").wait_for()
    assert "it was cancelled after" in stage.reasons("stuck")[job_id]
    assert f"has stopped {job_id} of stuck" in stage.log(dashboard.process)
    check_on_a_phone(page)


def test_a_page_that_is_opened_too_early_gets_its_call_and_its_output(stage, dashboard, page):
    page.goto(f"{dashboard.url}event/describe/?id=early")
    page.get_by_text("This job was not found", exact=True).wait_for()
    publish = ("publish", "--app", APP, "describe", f'{{"text": "{MARKUP}"}}', "--job-id", "early")
    assert stage.fork("-m", "postroom", *publish).wait(TIMEOUT) == 0, stage.log()
    stage.consumer(app=APP)
    output = page.locator("#output pre")
    output.get_by_text(MARKUP).wait_for()
    assert output.inner_text() == MARKUP
    stage.open_gate("more")
    page.locator("#result").get_by_text("described").wait_for()
    page.get_by_text("Showing only the end, up to about 20,000 characters.").wait_for()
    assert output.text_content().endswith('xx{"pages":2}\n')
    assert len(output.text_content()) < 25_000
    assert page.inner_text("h1") == f'describe(text="{MARKUP}")'
    assert MARKUP in page.inner_text("#payload")
    page.reload()
    assert "keep_details" in page.inner_text("#payload")


def test_the_slowest_parallel_step_is_named_and_drawn(stage, dashboard, page):
    (flow_id,) = stage.publish("ship", "Ada")
    page.goto(f"{dashboard.url}queue/ship/flow/?id={flow_id}")
    stage.consumer(app=APP)
    page.locator("#result").get_by_text("shipped to Ada").wait_for()
    page.get_by_text("Slowest: book").wait_for()
    page.get_by_text("Slowest: item 3,").wait_for()
    assert page.inner_text("h1") == 'ship("Ada")'
    page.reload()
    assert "Ada" in page.inner_text("#payload")
    page.get_by_role("link", name="Run again …").wait_for()
    book, label, *items = [bar.bounding_box()["width"] for bar in page.locator(".parts rect").all()]
    assert book > label
    assert len(items) == 5
    check_on_a_phone(page)
    page.get_by_role("link", name="book").click()
    page.get_by_role("heading", name="ship: book").wait_for()

    command = stage.fork("-m", "postroom", "flows", "--app", APP, "ship", flow_id)
    assert command.wait(TIMEOUT) == 0
    for text in ('ship("Ada")', "slowest: book", "slowest: item 3,", "shipped to Ada"):
        assert text in stage.log(command)
