"""Finds a customer's finished job in a browser, with nothing but the setting ``keep_details``."""

import pytest

from postroom.base.settings import HistoryOptions
from postroom.core.history.store import HistoryStore
from tests.core.consumer.conftest import stage
from tests.django.dashboard.server import Dashboard, page

__all__ = ["page", "stage"]


@pytest.fixture
def dashboard(stage):
    """A dashboard that knows neither the application nor the setting."""
    stage.publish("export", *({"customer_id": customer, "note": "<b>yearly</b>"} for customer in (4711, 47110, 13)))
    stage.consumer("--queue=export", app="tests.apps.kept_details", POSTROOM_KEEP_DETAILS="failures")
    stage.until(lambda: len(HistoryStore(stage.broker, HistoryOptions()).find()) == 3)
    return Dashboard(stage)


def test_the_export_of_a_customer_is_found(dashboard, page):
    def search(text):
        page.goto(f"{dashboard.url}search/")
        field = page.get_by_label("Id, value or field=value")
        field.fill(text)
        field.press("Enter")
        page.wait_for_url(lambda url: "q=" in url)
        return page.locator(".results tbody tr")

    for text in ("4711", "customer_id=4711"):
        (row,) = search(text).all_text_contents()
        assert "export(customer_id=4711, …)" in row
    page.locator(".results a[href*='event/export']").first.click()
    page.get_by_role("link", name="4711", exact=True).wait_for()
    assert "yearly" not in page.content()

    page.goto(f"{dashboard.url}finished/")
    assert 'export(customer_id=13, note="<b>yearly</b>")' in page.locator(".results").text_content()

    assert not search("4712").count()
    page.get_by_text("Missing a job?").press("Enter")
    page.get_by_text("the setting keep_details").wait_for()
