"""A maintenance window in a browser, with a worker whose job does not end."""

import pytest
from playwright.sync_api import expect

from postroom.base.wire.reserved_names import ALL_QUEUES
from testbed.waiting import TIMEOUT
from tests.django.dashboard.server import dashboard, page, stage

__all__ = ["dashboard", "page", "stage"]


@pytest.mark.slow
def test_a_pause_of_all_queues_shows_what_runs_and_is_seen_until_it_ends(stage, dashboard, page):
    page.get_by_role("link", name="Pause all").click()
    page.get_by_label("Reason").fill("a migration")
    page.get_by_role("button", name="Pause all").click()
    page.locator("#running").get_by_role("link", name="unhurried", exact=True).wait_for()
    expect(page.locator("#idle")).to_have_count(0)
    page.goto(dashboard.url)
    expect(page.locator("#pause-of-all")).to_contain_text("a migration", timeout=TIMEOUT * 1000)
    page.get_by_role("link", name="Resume all").wait_for()
    stage.broker.resume(ALL_QUEUES)
    page.locator("#pause-of-all").wait_for(state="hidden")
    page.get_by_role("link", name="Pause all").wait_for()
