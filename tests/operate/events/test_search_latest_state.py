"""A search and a job's story show how the job stands now, on every broker."""

import importlib
import sys
import time

import pytest

from postroom.base.text.matching import Value
from postroom.core.history.attempt import RecordedAttempt, deciding
from postroom.core.history.store import store_of
from postroom.operate.events.cancel import cancel_waiting_event, purge_dead_letters, purge_queue
from postroom.operate.events.dead import drop_dead_letters, requeue_dead_letters
from postroom.operate.events.erase import erase_value
from postroom.operate.events.flows import count_flows, flows_by_state
from postroom.operate.events.query import SearchQuery
from postroom.operate.events.search import search_events
from postroom.operate.events.story import event_story
from postroom.operate.events.time_range import TimeRange
from postroom.operate.events.words import hit_phase
from postroom.operate.health.listing import list_queues
from postroom.operate.health.queue_summary import summarize_queue
from testbed.waiting import TIMEOUT

pytestmark = pytest.mark.medium

APP = "tests.apps.payments"


@pytest.fixture
def app(own_registry, stage):
    sys.modules.pop(APP, None)  # Its jobs must be declared in this test's registry.
    return importlib.import_module(APP)


def phases(stage, text, **filters):
    return [hit_phase(hit) for hit in search_events(stage.broker, SearchQuery(text, **filters), 9, TIMEOUT).hits]


def story_phase(stage, queue, job_id):
    return hit_phase(event_story(stage.broker, queue, job_id, TIMEOUT).now)


def work_until_empty(stage):
    assert stage.consumer("--until-empty", app=APP).wait(TIMEOUT) == 0, stage.log()


def test_a_retried_job_is_no_longer_shown_as_dead(stage, app):
    job_id = app.pay.enqueue(4712)
    work_until_empty(stage)
    outage = TimeRange(until=time.time())
    assert phases(stage, "ConnectionError") == ["dead"]

    assert requeue_dead_letters(stage.broker, ["pay"], lambda _: True) == 1
    assert phases(stage, "ConnectionError") == ["ready" if stage.broker.shows_events else "retried"]
    assert phases(stage, "4712") == ["ready"]
    assert story_phase(stage, "pay", job_id) == "ready"
    assert app.pay.status(job_id).outcome is None

    (stage.folder / "repaired").touch()
    work_until_empty(stage)
    assert phases(stage, "ConnectionError") == phases(stage, "ConnectionError", time_range=outage) == ["succeeded"]
    story = event_story(stage.broker, "pay", job_id, TIMEOUT)
    assert [attempt.outcome for attempt in story.attempts] == ["buried", "consumed"]


def test_a_job_whose_dead_letter_was_dropped_or_purged_is_dropped(stage, app):
    job_ids = {order: app.pay.enqueue(order) for order in (4712, 4713)}
    work_until_empty(stage)
    assert drop_dead_letters(stage.broker, ["pay"], lambda letter: letter.id == job_ids[4712]) == 1
    assert (phases(stage, "4712"), phases(stage, "4713")) == (["dropped"], ["dead"])
    assert purge_dead_letters(stage.broker, "pay") == 1
    for order, job_id in job_ids.items():
        assert phases(stage, str(order)) == ["dropped"]
        assert story_phase(stage, "pay", job_id) == app.pay.status(job_id).phase == "dropped"
        story = event_story(stage.broker, "pay", job_id, TIMEOUT)
        assert [attempt.outcome for attempt in story.listed_attempts] == ["buried"]


@pytest.mark.parametrize("stage", ["sqlite"], indirect=True)
def test_the_drop_of_an_old_dead_letter_does_not_hide_a_later_success(stage, app):
    app.pay.with_options(job_id="invoice").enqueue(4712)
    work_until_empty(stage)
    (stage.folder / "repaired").touch()
    app.pay.with_options(job_id="invoice").enqueue(4712)
    work_until_empty(stage)
    assert drop_dead_letters(stage.broker, ["pay"], lambda letter: letter.id == "invoice") == 1
    assert story_phase(stage, "pay", "invoice") == "succeeded"


def test_a_retried_job_is_not_dead_while_the_history_lacks_its_end(stage, app):
    job_id = app.pay.enqueue(4712)
    work_until_empty(stage)
    requeue_dead_letters(stage.broker, ["pay"], lambda _: True)
    assert stage.broker.purge("pay") == 1  # It leaves the broker, and nobody has recorded that.
    assert phases(stage, "ConnectionError") == phases(stage, "4712") == ["retried"]
    assert story_phase(stage, "pay", job_id) == "retried"


@pytest.mark.parametrize("stage", ["sqlite", "postgresql"], indirect=True)
def test_a_retried_flow_is_listed_and_counted_as_running_before_a_worker_takes_it(stage, app):
    retried_id, dead_id = app.payout.enqueue(1), app.payout.enqueue(2)
    work_until_empty(stage)
    requeue_dead_letters(stage.broker, ["payout"], lambda letter: letter.id == retried_id)
    states = {flow.id: flow.state for flow in flows_by_state(stage.broker, "payout", 1)}
    assert states == {retried_id: "running", dead_id: "dead"}
    assert count_flows(stage.broker, ["payout"]) == {"payout": {"dead": 1, "running": 1}}
    work_until_empty(stage)
    assert count_flows(stage.broker, ["payout"]) == {"payout": {"dead": 2}}


def test_a_requeue_by_a_clock_that_is_ahead_does_not_hide_the_success():
    requeue = RecordedAttempt("pay", "a", 3.0, None, "retried")
    success, burial = (
        RecordedAttempt("pay", "a", 2.0, 0.1, "consumed"),
        RecordedAttempt("pay", "a", 1.0, 0.1, "buried"),
    )
    assert deciding([requeue, success, burial]) is success
    assert deciding([requeue, burial]) is requeue


def test_a_job_that_has_never_run_is_found_by_its_argument(stage, app):
    cancelled_id = app.remind.with_options(delay=3600).enqueue(9001)
    cancel_waiting_event(stage.broker, "remind", cancelled_id)
    app.remind.enqueue(9002)
    purge_queue(stage.broker, "remind")
    app.remind.with_options(expires=0.001).enqueue(9003)
    app.reconcile.enqueue(9004, customer=1)
    app.reconcile.enqueue(9005, customer=1)
    work_until_empty(stage)
    found = [phases(stage, str(order)) for order in (9001, 9002, 9003, 9004)]
    assert found == [["cancelled"], ["cancelled"], ["dropped"], ["dropped"]]


def test_an_erasure_reaches_cancelled_jobs_and_stores_nothing_of_those_that_it_cancels(stage, app):
    store = store_of(stage.broker)
    cancel_waiting_event(stage.broker, "remind", app.remind.with_options(delay=3600).enqueue(9001))
    app.remind.with_options(delay=3600).enqueue(9002)
    assert store.find(value="9001")
    for order in ("9001", "9002"):
        erase_value(stage.broker, Value(order), delete=True, is_in_application=True)
    assert not store.find(value="9002")
    assert not store.find(value="9001") or not store.keeps_details  # A stream keeps a hash until it expires.


def test_a_job_that_waits_under_the_id_of_a_cancelled_one_is_ready(stage, app):
    app.remind.with_options(job_id="reminder", delay=3600).enqueue(9001)
    cancel_waiting_event(stage.broker, "remind", "reminder")
    assert story_phase(stage, "remind", "reminder") == "cancelled"
    app.remind.with_options(job_id="reminder").enqueue(9001)
    assert story_phase(stage, "remind", "reminder") == "ready"
    assert phases(stage, "9001") == ["ready"]


def test_jobs_that_wait_for_a_limit_are_counted_as_ready_and_listed_or_explained(stage, app):
    for _ in range(6):
        app.settle.enqueue()
    stage.consumer("--queue", "settle", app=APP)

    def counts():
        summary = summarize_queue(list_queues(stage.broker, ["settle"], []).queues[0])
        return summary.running, summary.ready + summary.prefetched * stage.broker.shows_events

    stage.until(lambda: counts() == (1, 5))
    result = search_events(stage.broker, SearchQuery(queue="settle", states=("ready",)), 9, TIMEOUT)
    (stage.folder / "repaired").touch()
    assert len(result.hits) == 5 or any("Workers hold 5 ready jobs of settle" in gap for gap in result.gaps)
