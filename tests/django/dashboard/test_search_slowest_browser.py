"""The slowest runs of a job today, in a browser and with the command, on each broker."""

import json
import time
from datetime import date, datetime

import pytest

from postroom.base.settings import HistoryOptions
from postroom.core.history.attempt import RecordedAttempt
from postroom.core.history.store import HistoryStore, store_of
from postroom.operate.events.query import SearchQuery
from postroom.operate.events.search import search_events
from tests.core.consumer.conftest import anywhere, stage
from tests.django.dashboard.server import APP, Dashboard, page

__all__ = ["anywhere", "page", "stage"]

TASK = "shop.tasks.export"


@pytest.fixture
def dashboard(anywhere):
    """The slowest attempts of today are its earliest, behind thousands of quick ones."""
    now = time.time()
    midnight = datetime.fromisoformat(str(date.today())).timestamp()
    morning = (midnight + now) / 2
    anywhere.publish("plain", {})
    store_of(anywhere.broker).add(
        [
            RecordedAttempt("plain", "yesterday", midnight - 1, 500.0, "consumed", name=TASK),
            RecordedAttempt("plain", "second", morning, 20.0, "failed", name=TASK),
            RecordedAttempt("plain", "first", morning, 30.0, "consumed", name=TASK),
            RecordedAttempt("plain", "neighbour", morning, 40.0, "consumed", name="shop.tasks.ping"),
            RecordedAttempt("plain", "untimed", morning, None, "interrupted", name=TASK),
            RecordedAttempt("other", "elsewhere", morning, 50.0, "consumed", name=TASK),
            *(RecordedAttempt("plain", f"quick-{n}", now, n / 10_000, "consumed", name=TASK) for n in range(3000)),
        ]
    )
    return Dashboard(anywhere, *APP)


def listed_ids(page):
    page.get_by_role("heading", name="The slowest attempts").wait_for()
    return page.locator("tbody th small").all_inner_texts()[:3]


@pytest.mark.slow
def test_the_slowest_runs_are_listed_for_a_queue_and_for_one_of_its_jobs(anywhere, dashboard, page):
    page.goto(f"{dashboard.url}queue/plain/")
    page.get_by_role("link", name="Slowest today").click()
    assert listed_ids(page) == ["neighbour", "first", "second"]
    assert "40 s" in page.locator("tbody tr").first.inner_text()
    page.locator("tbody th a").nth(1).click()
    page.get_by_role("link", name="Slowest today").click()
    assert listed_ids(page) == ["first", "second", "quick-2999"]

    def search(*flags):
        arguments = "search", *APP, "--slowest", "--since=today", "--queue=plain", "-n2", "--json", *flags
        process = anywhere.fork("-m", "postroom", *arguments)
        assert process.wait() == 0, anywhere.log(process)
        return [json.loads(line)["id"] for line in anywhere.log(process).splitlines() if line.startswith("{")]

    assert search() == ["neighbour", "first"]
    assert search("--name", TASK) == ["first", "second"]
    assert search("--name", "*.export", "--outcome", "succeeded") == ["first", "quick-2999"]


@pytest.mark.slow
def test_a_job_in_a_shared_queue_has_its_own_link(stage, browser):
    stage.publish("plain", {}, headers={"postroom-name": TASK})
    consumer = stage.consumer("--queue=plain")
    stage.until(HistoryStore(stage.broker, HistoryOptions()).find)
    assert stage.stop(consumer) == 0  # The link is in a table of the metrics, which may otherwise take a minute.
    (attempt,) = HistoryStore(stage.broker, HistoryOptions()).find()
    dashboard = Dashboard(stage, *APP)
    with browser.new_context() as context:
        page = context.new_page()
        page.goto(dashboard.login_url)
        page.get_by_role("link", name="plain", exact=True).first.click()
        page.get_by_role("link", name=f"Slowest today of {TASK}").click()
        assert listed_ids(page) == [attempt.id]


def test_a_search_without_enough_time_says_what_it_has_not_seen(stage):
    now = time.time()
    stage.publish("plain", {})
    for age in range(30):
        store_of(stage.broker).add([RecordedAttempt("plain", f"run-{age}", now - age, float(age), "consumed")])
    query = SearchQuery(states=("finished",), slowest=True)
    hurried = search_events(stage.broker, query, 1, 0)
    assert hurried.timed_out
    assert any("were not searched, and may have been slower" in gap for gap in hurried.unusual_gaps)
    complete = search_events(stage.broker, query, 1, 60)
    assert [hit.id for hit in complete.hits] == ["run-29"]
    assert not complete.unusual_gaps
