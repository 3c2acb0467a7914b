"""Retrying last night's failures in a browser."""

import re
import time
from datetime import UTC, datetime
from urllib.parse import urlencode

import pytest

from postroom.base.formatting import format_time
from postroom.base.wire import headers as h
from postroom.base.wire.message import Message
from postroom.core.history.attempt import RecordedAttempt
from postroom.core.history.store import store_of
from tests.core.consumer.stage import Stage
from tests.django.dashboard.server import APP, Dashboard, page

__all__ = ["page"]

HOURS_AGO = {"night-before": 32, "last-night-1": 9, "last-night-2": 7, "this-morning": 1}


def hours_ago(hours):
    return time.time() - hours * 3600


@pytest.fixture
def stage(tmp_path):
    stage = Stage(tmp_path, f"sqlite:///{tmp_path}/postroom.db")
    for event_id, hours in HOURS_AGO.items():
        headers = {h.DIED: hours_ago(hours), h.REASON: "ConnectionError: the bank is away"}
        stage.broker.add_dead("plain", [Message(event_id, b"{}", headers, hours_ago(40))])
        store_of(stage.broker).add([RecordedAttempt("plain", event_id, hours_ago(hours), 0.1, "buried")])
    yield stage
    stage.end()


@pytest.fixture
def dashboard(stage):
    return Dashboard(stage, *APP)


def ready_ids(stage):
    return [event.id for event in stage.broker.peek("plain", 9)]


def stated_range(page):
    return (
        page.get_by_text("Showing only jobs since").inner_text().removeprefix("Showing only jobs ").removesuffix(".")
    )


@pytest.mark.parametrize(
    ("address", "link", "button"),
    [
        ("search/", "Requeue all", "Requeue 2 jobs"),
        ("dead/", "Requeue all", "Requeue 2 jobs"),
        ("dead/", "the bank is away", "Requeue all 2"),
    ],
)
def test_only_last_nights_failures_are_retried(stage, dashboard, page, address, link, button):
    evening = hours_ago(12)
    page.goto(dashboard.url + address)
    page.get_by_label("Since").fill(format_time(evening))
    page.get_by_label("Until").fill("4h")
    page.get_by_label("Until").press("Enter")
    time_range = stated_range(page)
    assert format_time(evening, zone=True) in time_range
    page.get_by_role("link", name=link).click()
    page.get_by_role("button", name=button).click()
    page.get_by_text(re.compile("2 jobs requeued|2 dead letters requeued")).wait_for()
    assert ready_ids(stage) == ["last-night-1", "last-night-2"]
    page.get_by_role("link", name="Audit log").click()
    page.get_by_text(f"of plain {time_range}").wait_for()


def test_a_wrong_time_is_corrected_and_an_age_is_fixed_by_the_preview(stage, dashboard, page):
    assert page.goto(f"{dashboard.url}search/retry/?q=last-night&since=<b>dusk").status == 400
    assert "'<b>dusk' of 'since' is not a valid time" in page.get_by_role("alert").inner_text()
    page.get_by_label("Since").fill("8h")
    page.get_by_role("button", name="Continue").click()
    time_range = stated_range(page)
    stage.until(lambda: format_time(hours_ago(8)) not in time_range)
    page.get_by_role("button", name="Requeue 1 job").click()
    page.get_by_text("1 job requeued").wait_for()
    assert stated_range(page) == time_range
    assert ready_ids(stage) == ["last-night-2"]


def test_finished_attempts_are_listed_by_time(dashboard, page):
    since, until = (datetime.fromtimestamp(hours_ago(hours), UTC).isoformat() for hours in (12, 4))
    page.goto(f"{dashboard.url}finished/?{urlencode({'queue': 'plain', 'since': since, 'until': until})}")
    assert page.locator("tbody th small").all_inner_texts() == ["last-night-2", "last-night-1"]
