"""Tests what real workers keep at each level of the setting ``keep_details``."""

import json
import time

import pytest

from postroom import configure
from postroom.base.settings import HistoryOptions
from postroom.base.wire import headers as h
from postroom.core.history.attempt import LogLine, RecordedAttempt
from postroom.core.history.log_tail import OMITTED, latest_lines
from postroom.core.history.store import HistoryStore
from postroom.core.runtime.runtime import settings
from postroom.errors import SettingsError
from postroom.operate.events.query import SearchQuery
from postroom.operate.events.search import search_events
from postroom.operate.events.search_history import RECENT
from testbed.waiting import TIMEOUT
from tests.core.consumer.conftest import anywhere, stage

__all__ = ["anywhere", "stage"]

APP = "tests.apps.kept_details"
ADA = "ada@example.com"
KEY = {"POSTROOM_ENCRYPTION_KEYS": "A" * 43 + "="}
UUID = "0b1f3c52-7d0e-4c1a-9f6b-2a8d4e5c7b90"


def store_at(stage):
    return HistoryStore(stage.broker, HistoryOptions())


def record(stage, level, ids, *queues):
    """Runs a worker until these jobs have ended, and returns their last attempts."""

    def has_ended(id):
        return any(
            each.ending or each.has_failed or "board" not in each.queue for each in store_at(stage).find(id=id)
        )

    selection = [f"--queue={queue}" for queue in queues]
    worker = stage.fork("-m", "postroom", "worker", "--app", APP, *selection, POSTROOM_KEEP_DETAILS=level, **KEY)
    stage.until(lambda: all(map(has_ended, ids)))
    assert stage.stop(worker) == 0
    return [store_at(stage).find(id=id)[0] for id in ids]


def command(stage, *words):
    """Runs a command that does not have the setting, and returns its output."""
    process = stage.fork("-m", "postroom", *words, **KEY)
    assert process.wait(TIMEOUT) == 0, stage.log(process)
    return stage.log(process)


@pytest.mark.slow
@pytest.mark.parametrize("level", ["", "ids", "failures", "all"])
def test_the_level_applies_to_every_api_unless_a_job_has_its_own_option(stage, level):
    calls = [{"customer_id": customer, "note": ADA} for customer in (4711, 13)]
    ids = []
    for queue in ("export", "export_async", "audited", "batches", "signups"):
        ids += stage.publish(queue, *calls)
    for name in ("public", "private"):
        ids += stage.publish("shared", *calls, headers={h.NAME: name})
    for queue in ("onboard", "offboard"):
        ids += stage.publish(queue, 4711, 13)
    attempts = record(stage, level, ids)
    steps = store_at(stage).find(queues=["onboard.steps", "offboard.steps"])
    assert len(steps) == 4
    for attempt in attempts + steps:
        has_failed = attempt.outcome != "consumed"
        customer = "13" if has_failed else "4711"
        own_level = "" if attempt.name == "private" or "offboard" in attempt.queue else level
        path = "args" if attempt in steps else "customer_id"
        assert attempt.fields == ({path: [customer]} if own_level else {}), attempt
        if attempt.queue == "audited" or own_level == "all" or (own_level == "failures" and has_failed):
            assert customer.encode() in attempt.payload, attempt
            if attempt.queue == "export":  # The others raise Bury, which leaves no traceback.
                assert ("KeyError" in attempt.traceback) == has_failed
            assert attempt.queue == "onboard" or f"working for {customer}" in [line.text for line in attempt.log]
        elif attempt.queue == "onboard" and own_level:  # Its only argument is an id.
            assert (attempt.payload, attempt.log, attempt.traceback) == (customer.encode(), [], ""), attempt
        else:
            assert (attempt.payload, attempt.headers, attempt.log, attempt.traceback) == (None, None, [], ""), attempt


@pytest.mark.slow
def test_keys_and_ids_are_kept_and_secrets_are_not(stage):
    call = {"shop": "acme", "batch": UUID, "items": [1, 2], "is_full": True, "note": ADA}
    login = {"customer_id": 13, "token": UUID}
    command(stage, "publish", "--app", APP, "sync", json.dumps(call), "--job-id=keyed")
    command(stage, "publish", "--app", APP, "log_in", json.dumps(login), "--job-id=encrypted")
    ids = ["keyed", "encrypted", *stage.publish("log_in", login)]
    keyed, *logins = record(stage, "failures", ids, "sync", "log_in")
    assert keyed.fields == {"shop": ["acme"], "key": ["ACME"], "batch": [UUID], "items": ["1", "2"]}
    for attempt in logins:
        assert json.loads(attempt.payload) == {"customer_id": 13, "token": "**********"}
        assert (attempt.fields, attempt.headers) == ({"customer_id": ["13"]}, None)


@pytest.mark.slow
def test_details_are_found_without_the_application_and_can_be_erased(stage):
    ids = stage.publish("export", {"customer_id": 4711, "note": "soon"}, {"customer_id": 13, "note": ADA})
    ids += stage.publish("export", {"customer_id": 13}, headers={"tenant": "acme", "traceparent": "00-1"})
    ids += stage.publish("export", {"customer_id": 13, "note": "long " * 20_000})
    attempts = record(stage, "failures", ids, "export")
    assert [attempt.headers for attempt in attempts] == [None, {}, {"tenant": "acme"}, None]
    for text in ("4711", "customer_id=4711"):
        assert "customer_id=4711" in command(stage, "search", text)
    assert "keep_details" in command(stage, "search", "4712")
    for id, text in zip(ids, ("customer_id=4711", ADA, "acme"), strict=False):
        assert store_at(stage).find(id=id)[0].has_details
        command(stage, "erase", text, "--app", APP, "--yes")
        for attempt in store_at(stage).find(id=id):
            assert (attempt.fields, attempt.payload, attempt.headers, attempt.log) == ({}, None, None, [])


@pytest.mark.slow
def test_erasing_a_field_reaches_the_positional_arguments_of_a_flows_steps(stage):
    record(stage, "ids", stage.publish("onboard", 4711, 4712), "onboard")
    command(stage, "erase", "customer_id=4711", "--app", APP, "--yes")
    steps = store_at(stage).find(queues=["onboard.steps"])
    assert [step.fields for step in steps if step.has_details] == [{"args": ["4712"]}]


@pytest.mark.slow
def test_a_call_of_ids_alone_can_be_run_again_unless_it_has_headers(stage):
    ids = stage.publish("export", {"customer_id": 4711})
    ids += stage.publish("export", {"customer_id": 4711}, headers={"user": ADA})
    _, with_headers = record(stage, "ids", ids, "export")
    assert (with_headers.payload, with_headers.headers) == (None, None)
    new_id = command(stage, "publish", "export", "--again", ids[0], "--app", APP).strip()
    assert json.loads(stage.broker.find("export", new_id).message.body)["customer_id"] == 4711


@pytest.mark.slow
def test_ids_are_found_on_every_broker_and_a_stream_gets_only_their_hashes(anywhere):
    began = time.time()
    ids = anywhere.publish("export", {"customer_id": 13, "note": ADA}, headers={"tenant": "acme"})
    (attempt,) = record(anywhere, "all", ids, "export")
    assert [each.id for each in store_at(anywhere).find(value="13", field="customer_id", since=began)] == ids
    details = [attempt.payload, attempt.headers, attempt.log, attempt.traceback]
    assert list(map(bool, details)) == [not anywhere.url.startswith("amqp")] * 4


def test_an_old_job_is_found_by_a_field_that_this_process_does_not_know(stage, own_registry):
    began = time.time() - 60
    attempts = [RecordedAttempt("tasks", f"job{n}", began + n / 1000, 0.0, "consumed") for n in range(RECENT + 2)]
    attempts[0].fields = {"kwargs.customer_id": ["4711"]}
    attempts[1].fields = {"kwargs.former_customer_id": ["4711"]}
    stage.broker.declare("tasks")
    store_at(stage).add(attempts)
    for text, ids in (("4711", ["job1", "job0"]), ("customer_id=4711", ["job0"])):
        assert [hit.id for hit in search_events(stage.broker, SearchQuery(text=text), 10, TIMEOUT).hits] == ids


def test_a_log_of_long_lines_keeps_its_latest():
    lines = []
    for digit in "123456789":
        lines = latest_lines([*lines, LogLine(0.0, "INFO", digit * 4000)])
    assert [line.text for line in lines] == [OMITTED, *(digit * 4000 for digit in "6789")]


@pytest.mark.parametrize("level", ["errors", True, False])
def test_a_wrong_level_is_refused(own_registry, level):
    with pytest.raises(SettingsError, match='give "nothing", "ids", "failures" or "all"'):  # noqa: PT012
        configure(keep_details=level)
        settings()
