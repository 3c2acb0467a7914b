"""Tests the history that real consumers record, and the gaps that are reported when its store fails."""

import shutil
import threading
import time
from pathlib import Path

import pytest

from postroom import Queue
from postroom.base.settings import HistoryOptions
from postroom.base.wire.message import Message
from postroom.brokers.session import Delivery
from postroom.core.history import recorder, writer
from postroom.core.history.attempt import CUT_OFF
from postroom.core.history.store import HistoryStore
from postroom.core.runtime.runtime import settings
from postroom.errors import BrokerError, DeclarationError, SettingsError
from testbed.waiting import TIMEOUT, eventually
from tests.core.consumer.conftest import anywhere, stage  # noqa: F401
from tests.project import MAIN, PATIENT_FLUSH

APP = "tests.apps.recorded"


def store_at(stage):  # noqa: F811
    return HistoryStore(stage.broker, HistoryOptions())


@pytest.mark.medium
def test_every_attempt_of_a_burst_is_recorded(anywhere):  # noqa: F811
    began, store = time.time(), store_at(anywhere)
    ids = anywhere.publish("batches", *range(1500)) + anywhere.publish("mails", *range(4700, 5000))
    consumer = anywhere.consumer("--queue", "batches", "--queue", "mails", app=APP, POSTROOM_RELEASE="v7")
    anywhere.until(lambda: store.find(id=ids[-1]) and store.find(id=ids[1499]))
    assert anywhere.stop(consumer) == 0
    assert sorted(each.id for each in store_at(anywhere).find(since=began, limit=2000)) == sorted(ids)
    (record,) = store.find(value="4711", since=began)
    assert (record.id, record.outcome, record.release, record.pid) == (ids[1511], "consumed", "v7", consumer.pid)
    assert began <= record.published <= record.started <= record.ended
    assert (record.payload, record.log) == (None, [])
    assert store_at(anywhere).gaps(["batches"], time.time()) == []


@pytest.mark.medium
@pytest.mark.parametrize("flags", [[], ["--in-process"]])
def test_a_queue_keeps_details_and_its_events_name_what_they_publish(stage, flags):  # noqa: F811
    store = store_at(stage)
    failing = {"order": 1, "do": "fail", "lines": [{"sku": "a"}, {"sku": "b"}]}
    bad, good = stage.publish("orders", failing, {"order": 2, "log": 500})
    consumer = stage.consumer("--all", *flags, app=APP)
    stage.until(lambda: stage.dead("orders") and store.find(outcome="buried") and store.find(parent=good))
    assert stage.stop(consumer) == 0
    last, first = store.find(value="b", field="lines.sku")
    assert [(each.id, each.attempt, each.outcome) for each in (first, last)] == [
        (bad, 1, "failed"),
        (bad, 2, "buried"),
    ]
    assert first.error == last.error == "ValueError: no such card"
    assert [(line.level, line.text) for line in last.log] == [("INFO", "line 0 of attempt 2")]
    assert "recorded.py" in last.traceback
    assert last.payload == stage.dead("orders")[0].body
    (parent,) = store.find(id=good)
    latest = [f"line {number} of attempt 1" for number in range(400, 500)]
    assert [line.text for line in parent.log] == ["[earlier lines are not kept]", *latest]
    (child,) = store.find(parent=good)
    assert (child.queue, child.parent_queue, child.fields) == ("mails", "orders", {".": ["2"]})


@pytest.mark.medium
def test_a_stream_gets_no_reason_that_only_looks_like_a_type(anywhere):  # noqa: F811
    store = store_at(anywhere)
    ids = anywhere.publish("orders", *({"do": do} for do in ("bury", "retry", "bury with a type", "fail")))
    consumer = anywhere.consumer("--queue", "orders", app=APP)
    anywhere.until(lambda: all(store.find(id=id, outcome="buried") for id in ids))
    assert anywhere.stop(consumer) == 0
    kinds = [[each.error.partition(":")[0] for each in store.find(id=id)] for id in ids]
    assert kinds[2:] == [["KeyError"], ["ValueError", "ValueError"]]
    if anywhere.url.startswith("amqp"):
        assert kinds[:2] == [[""], ["", ""]]
    else:
        assert kinds[:2] == [["the handler buried it"], ["all 2 attempts failed, the last with McDonald", "McDonald"]]


@pytest.mark.medium
def test_log_lines_are_kept_as_filters_have_left_them(stage):  # noqa: F811
    (event,) = stage.publish("orders", {"order": 1, "log": 0, "do": "log secrets"})
    consumer = stage.consumer("--queue", "orders", app=APP)
    stage.until(lambda: store_at(stage).find(id=event))
    assert stage.stop(consumer) == 0
    assert [line.text for line in store_at(stage).find(id=event)[0].log] == ["card ****", "password ****"]


@pytest.mark.medium
def test_crashes_and_what_a_shutdown_cuts_off_are_recorded(stage):  # noqa: F811
    (crashing,) = stage.publish("orders", {"do": "crash"})
    consumer = stage.fork("-c", PATIENT_FLUSH + MAIN, "process_queue", "--app", APP, "--queue=orders", "--grace=0.1")
    stage.until(lambda: stage.dead("orders"))
    (hanging,) = stage.publish("orders", {"do": "hang"})
    stage.until((stage.folder / "hanging").exists)
    assert stage.stop(consumer) == 0
    crashes = store_at(stage).find(id=crashing)
    assert [each.outcome for each in crashes] == ["buried", "failed"]
    assert all(each.error.startswith("its executor ") and each.seconds is not None for each in crashes)
    (cut,) = store_at(stage).find(id=hanging)
    assert (cut.outcome, cut.error, [line.text for line in cut.log]) == (
        "interrupted",
        CUT_OFF,
        ["line 0 of attempt 1"],
    )
    assert cut.seconds >= 0.1


@pytest.mark.medium
def test_consumers_that_are_killed_or_record_nothing_leave_a_gap(stage):  # noqa: F811
    store = store_at(stage)
    stage.publish("mails", 1)
    consumer = stage.consumer("--queue", "mails", app=APP)
    stage.until(store.find)
    consumer.kill()
    consumer.wait(TIMEOUT)
    assert [gap.kind for gap in store.gaps(["mails"], time.time() - 0.001)] == ["pending"]
    stage.publish("batches", 1)
    consumer = stage.consumer("--queue", "batches", app=APP, POSTROOM_HISTORY="off")
    stage.until(lambda: stage.empty("batches"))
    assert stage.stop(consumer) == 0
    assert store.find(queues=["batches"]) == []
    assert [gap.kind for gap in store_at(stage).gaps(["batches"], time.time() - 0.001)] == ["unrecorded"]


def delivery(id):
    return [Delivery("mails", Message(id, b"1", {}, time.time()), 0, None)]


@pytest.mark.medium
@pytest.mark.parametrize("limit", ["MAX_BUFFERED", "MAX_UNWRITTEN"])
def test_a_store_that_is_away_blocks_nothing_and_the_overflow_is_a_gap(stage, monkeypatch, limit):  # noqa: F811
    monkeypatch.setattr(writer, limit, 4000)
    monkeypatch.setattr(recorder, "WRITE_INTERVAL", 0.001)
    store, back, tried = store_at(stage), threading.Event(), threading.Semaphore(0)
    append = store.append
    stage.broker.declare("mails")

    def append_unless_away(*write):
        tried.release()
        if not back.wait(TIMEOUT if limit == "MAX_BUFFERED" else 0):
            raise BrokerError("it is away")
        return append(*write)

    monkeypatch.setattr(store, "append", append_unless_away)
    history_recorder = recorder.HistoryRecorder(store, {"mails": recorder.RecordOptions()}, "")
    assert tried.acquire(timeout=TIMEOUT)
    times = {}
    for n in range(50):
        before = time.time()
        history_recorder.record(delivery(str(n)), 0.1, "consumed")
        times[str(n)] = before, time.time()
        if limit == "MAX_UNWRITTEN":
            while tried.acquire(blocking=False):
                pass
            assert tried.acquire(timeout=TIMEOUT)
    back.set()
    history_recorder.close(TIMEOUT)
    missing = times.keys() - {each.id for each in store.find()}
    gaps = store.gaps()
    assert 0 < len(missing) < 50
    assert all(any(gap.since <= times[id][1] and times[id][0] <= gap.until for gap in gaps) for id in missing)
    assert "overflow" in {gap.kind for gap in gaps} or limit == "MAX_UNWRITTEN"  # there it had not begun yet


def test_writes_that_the_database_has_lost_are_a_gap(stage, monkeypatch):  # noqa: F811
    monkeypatch.setattr(recorder, "WRITE_INTERVAL", 0.001)
    store = store_at(stage)
    stage.broker.declare("mails")
    history_recorder = recorder.HistoryRecorder(store, {"mails": recorder.RecordOptions()}, "")
    eventually(lambda: len(store.gaps()) == 2, "the recorder has registered")
    backup = shutil.copy(store.where, stage.folder / "backup")
    history_recorder.record(delivery("lost"), 0.1, "consumed")
    eventually(store.find, "it is written")
    (lost,) = store.find()
    Path(backup).replace(store.where)
    history_recorder.close(TIMEOUT)
    assert store.find() == []
    assert [gap.kind for gap in store.gaps() if gap.since <= lost.ended <= gap.until] == ["overflow"]


def test_history_settings_are_read_and_invalid_ones_refused(monkeypatch):
    monkeypatch.setenv("SENTRY_RELEASE", "0123456789abcdef0123456789abcdef01234567")
    monkeypatch.setenv("POSTROOM_HISTORY_SIZE", "1.5 GB")
    assert (settings().release, settings().history_options) == ("0123456789ab", HistoryOptions(size=1_500_000_000))
    monkeypatch.setenv("POSTROOM_RELEASE", "v2")
    assert settings().release == "v2"
    for name, wrong in (("history", "redis://ada:secret@host"), ("history_days", "nan"), ("history_size", "1MB")):
        with monkeypatch.context() as patched:
            patched.setenv(f"POSTROOM_{name.upper()}", wrong)
            with pytest.raises(SettingsError, match=f"{name} from environment") as raised:
                settings()
            assert "secret" not in str(raised.value)


@pytest.mark.usefixtures("own_registry")
@pytest.mark.parametrize("options", [{"search_by": "a..b"}, {"search_by": [1]}, {"keep_details": "yes"}])
def test_wrong_declarations_are_refused(options):
    with pytest.raises(DeclarationError, match=next(iter(options))):
        Queue("wrong", **options)


@pytest.mark.medium
def test_a_run_that_counts_as_no_attempt_is_recorded_as_interrupted(stage):  # noqa: F811
    (event_id,) = stage.publish("signals", 1)
    # A queue that is served alone would get the main thread at once.
    stage.consumer("--queue", "signals", "--queue", "quotes", "--threads", "2", app="tests.apps.neighbours")
    store = store_at(stage)
    stage.until(lambda: store.find(id=event_id, outcome="consumed"))
    recorded = {attempt.outcome: attempt.error for attempt in store.find(id=event_id)}
    assert recorded == {"interrupted": "it did not have the main thread", "consumed": ""}
