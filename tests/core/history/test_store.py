"""Tests each history store: searches, reported gaps and size limits."""

import os
import sqlite3
import time
import uuid
from contextlib import closing, suppress
from pathlib import Path

import psycopg
import pytest

from postroom.base.settings import HistoryOptions
from postroom.base.wire.message import Message, new_id
from postroom.brokers.connect import connect
from postroom.brokers.postgresql import schema
from postroom.brokers.segments import GapRow
from postroom.core.history import store as store_module
from postroom.core.history.attempt import LogLine, RecordedAttempt
from postroom.core.history.store import UNRECORDED, HistoryStore
from postroom.core.history.stream import STREAM
from postroom.errors import BrokerError
from testbed.waiting import TIMEOUT, eventually

TABLES = ["sqlite", pytest.param("postgres", marks=pytest.mark.postgres)]
STREAMS = ["memory", pytest.param("rabbitmq", marks=pytest.mark.rabbitmq)]
anywhere = pytest.mark.parametrize("broker", TABLES + STREAMS, indirect=True)
in_tables = pytest.mark.parametrize("broker", TABLES, indirect=True)


@pytest.fixture
def broker(request, tmp_path):
    name = f"history_{uuid.uuid4().hex[:8]}"
    if request.param == "postgres":
        server = request.getfixturevalue("postgres_server")
        server.create(name)
        url = server.address(name)
    elif request.param == "rabbitmq":
        url = request.getfixturevalue("rabbit_node").add_vhost(name)
    else:
        url = f"sqlite:///{tmp_path}/postroom.db" if request.param == "sqlite" else f"memory://{name}"
    with closing(connect(url)) as its:
        its.declare("mails")
        yield its


@pytest.fixture
def store(broker):
    return HistoryStore(broker, HistoryOptions())


def attempt(id, outcome="consumed", queue="mails", ago=0.0, **others):
    return RecordedAttempt(queue, id, time.time() - ago, 0.5, outcome, **others)


def write(store, *attempts):
    """Writes as a consumer does that then stops."""
    now = time.time()
    store.append(store.pack(attempts), [GapRow(new_id(), now, now, "", "")])


def ids(attempts):
    return [each.id for each in attempts]


@anywhere
def test_attempts_are_found_by_whole_values_newest_first(store):
    assert store.find() == []
    write(
        store, attempt("a", "failed", ago=4, fields={"to": ["ada@x"]}), attempt("b", ago=3, fields={"to": ["nada@x"]})
    )
    write(store, attempt("a", ago=2, attempt=2, name="hello"), attempt("c", queue="bills", ago=1, parent_id="a"))
    assert ids(store.find()) == ["c", "a", "b", "a"]
    assert [each.attempt for each in store.find(id="a")] == [2, 1]
    assert [(each.id, each.fields) for each in store.find(value="ada@x")] == [("a", {"to": ["ada@x"]})]
    assert ids(store.find(value="Ada@X", field="to")) == ["a"]
    assert store.find(value="ada@x", field="sender") == store.find(value="ada") == store.find(id="\ud800") == []
    assert ids(store.find(parent="a")) == ids(store.find(queues=["bills"])) == ["c"]
    assert ids(store.find(outcome="failed")) == ids(store.find(name="hello", outcome="consumed")) == ["a"]
    assert store.find(name="hello", outcome="failed") == []
    assert ids(store.find(since=store.find(id="b")[0].ended)) == ["c", "a", "b"]


@pytest.mark.medium
@anywhere
def test_pages_have_each_attempt_once_although_many_ended_at_the_same_time(store):
    now = time.time()
    attempts = [RecordedAttempt("mails", f"{n:04}", now - n % 3, 0.0, "consumed") for n in range(2100)]
    write(store, *attempts[::2])
    write(store, *attempts[1::2])
    paged = store.find(limit=400)
    while page := store.find(before=paged[-1].cursor, limit=400):
        paged += page
    assert paged == sorted(attempts, key=lambda each: (each.ended, each.id), reverse=True)


@anywhere
def test_a_write_that_is_repeated_adds_nothing(store):
    repeated = store.pack([attempt("a")]), [GapRow("consumer", time.time(), time.time(), "", "")]
    store.append(*repeated)
    store.append(*repeated)
    assert ids(store.find()) == ["a"]


@anywhere
def test_gaps_say_what_is_not_known(broker, store, monkeypatch):
    began = time.time()
    assert [(gap.kind, gap.until >= began) for gap in store.gaps()] == [("before", True)]
    write(store, attempt("a"))
    now = time.time()
    assert store.gaps(since=now) == []
    store.append([], [GapRow("alive", now, now + 45, "pending", "mails bills")])
    assert [gap.kind for gap in store.gaps(["mails"], now)] == ["pending"]
    assert store.gaps(["other"], now) == []
    with monkeypatch.context() as later:
        later.setattr(store_module.time, "time", lambda: now + 60)
        assert [gap.kind for gap in store.gaps(["mails"], now)] == ["killed"]
        assert store.gaps(["mails"], now + 50) == []
    broker.publish(UNRECORDED, [Message(new_id(), b"{}", {}, time.time())], 0, TIMEOUT)  # as older versions do
    assert [gap.kind for gap in HistoryStore(broker, HistoryOptions()).gaps(["other"], now)] == ["unrecorded"]
    assert [gap.kind for gap in HistoryStore(broker, HistoryOptions("off")).gaps(since=now)] == ["off"]


@pytest.mark.medium
@in_tables
def test_merging_keeps_every_attempt_and_old_ones_are_deleted(broker, store):
    write(store, attempt("old", ago=8 * 86400))
    hour = time.time() // 3600 * 3600 - 7200
    for n in range(40):
        write(store, RecordedAttempt("mails", f"{n:02}", hour + n, 0.0, "consumed"))
    before = store.find()
    store.maintain()
    assert len(before) == 40
    assert HistoryStore(broker, HistoryOptions(days=30)).find() == before
    assert ids(store.find(id="07")) == ["07"]
    assert len(broker.history_tables().candidates(None, 0, time.time())) == 1


@pytest.mark.slow
@in_tables
def test_the_history_stays_within_its_size_and_admits_what_it_has_deleted(broker):
    store = HistoryStore(broker, HistoryOptions(size=3_000_000))
    for n in range(100):
        write(store, attempt(f"{n}", payload=os.urandom(60_000)))
        store.maintain()
        assert store.size() <= 3_000_000
    kept = store.find()
    assert kept[0].id == "99"
    assert 15 < len(kept) < 50
    (gap,) = store.gaps()
    assert kept[-1].ended - TIMEOUT < gap.until < kept[-1].ended


@in_tables
def test_erasing_removes_the_details_and_keeps_the_attempt(store):
    details = {"error": "ValueError: ada@x", "payload": b'"ada@x"', "log": [LogLine(1.0, "INFO", "ada@x")]}
    write(store, attempt("a", "failed", fields={"to": ["ada@x"]}, **details), attempt("b", fields={"to": ["bob@x"]}))

    def is_adas(each):
        return each.fields == {"to": ["ada@x"]}

    assert ids(store.erase(is_adas, dry_run=True)) == ids(store.find(value="ada@x")) == ["a"]
    assert ids(store.erase(is_adas)) == ["a"]
    assert store.erase(is_adas) == store.find(value="ada@x") == []
    assert ids(store.find(value="bob@x")) == ["b"]
    (bare,) = store.find(id="a")
    assert bare.outcome == "failed"
    assert "ada" not in repr(bare)


@pytest.mark.parametrize("broker", STREAMS, indirect=True)
def test_a_stream_gets_no_personal_values_unless_a_database_is_named(broker, store, tmp_path):
    details = {"fields": {"to": ["ada@x"]}, "payload": b'"ada@x"', "log": [LogLine(1.0, "INFO", "ada@x")]}
    attempts = [
        attempt("a", "failed", ago=1, error="KeyError: ada@x", traceback="ada@x", **details),
        attempt("b", "buried", error="Ada: is unknown"),
    ]
    write(store, *attempts)
    assert [each.error for each in store.find()] == ["", "KeyError"]
    assert "ada@x" not in repr(store.find())
    full = HistoryStore(broker, HistoryOptions(f"sqlite:///{tmp_path}/history.db"))
    write(full, *attempts)
    assert full.find() == attempts[::-1]
    assert Path(full.where).stat().st_mode & 0o077 == 0


@pytest.mark.parametrize("broker", STREAMS, indirect=True)
def test_a_reader_of_a_stream_pages_backwards_and_admits_what_it_has_not_loaded(broker, store, monkeypatch):
    monkeypatch.setattr("postroom.core.history.stream.PAGE", 4)
    for n in range(15):
        write(store, attempt(f"{n}"))
    with monkeypatch.context() as hurried:
        hurried.setattr("postroom.core.history.stream.LOAD_SECONDS", 0)
        reader = HistoryStore(broker, HistoryOptions())
        loaded, (gap,) = reader.find(), reader.gaps()
    monkeypatch.setattr("postroom.core.history.stream.LOAD_SECONDS", TIMEOUT)
    everything = store.find()
    assert len(everything) == 15 > len(loaded)
    assert all(each.ended <= gap.until for each in everything if each not in loaded)


@pytest.mark.parametrize("broker", STREAMS[:1], indirect=True)
def test_a_reader_of_a_stream_keeps_what_it_has_loaded_if_a_read_ends_early(broker, store, monkeypatch):
    """RabbitMQ names the start of its last chunk as the newest entry, and the rest of the chunk may arrive late."""
    monkeypatch.setattr("postroom.core.history.stream.FRESH_SECONDS", 0)
    for n in range(5):
        write(store, attempt(f"{n}"))
    chunk_start = broker.newest(STREAM)
    write(store, attempt("rest of the chunk"))
    monkeypatch.setattr(broker, "newest", lambda name: chunk_start)
    assert len(store.find()) == 6
    read_range = broker.read_range
    offsets = []

    def read_no_further(name, start, age, last, take):
        entries = []
        read_range(name, start, age, last, entries.extend)
        entries = [entry for entry in entries if entry.offset <= last]
        offsets.extend(entry.offset for entry in entries)
        take(entries)

    monkeypatch.setattr(broker, "read_range", read_no_further)
    assert len(store.find()) == 6
    assert offsets == [chunk_start.offset]


@pytest.mark.slow
@pytest.mark.parametrize("broker", TABLES[1:], indirect=True)
def test_an_open_transaction_pauses_the_history_before_it_outgrows_its_size(broker):
    store = HistoryStore(broker, HistoryOptions(size=3_000_000))

    def fill(times):
        for _ in range(times):
            write(store, attempt("a", payload=os.urandom(60_000)))
            store.maintain()

    with psycopg.connect(broker.url) as other:
        other.execute("SELECT pg_current_xact_id()")
        with pytest.raises(BrokerError, match="would outgrow history_size"):
            fill(100)
        assert store.size() <= 3_000_000

    def has_resumed():
        store.maintain()
        with suppress(BrokerError):
            fill(1)
            return True

    eventually(has_resumed, "the history is written again")


@anywhere
def test_an_id_is_found_whatever_ids_share_its_segment(store):
    groups = [["a", "ab", "abc"], ["é", "z", "éa"], ["x" * 40 + "1", "x" * 40 + "2"], ["\x7f", "?", "😀"], ["alone"]]
    for group in groups:
        write(store, *map(attempt, group))
    for id in (id for group in groups for id in group):
        assert ids(store.find(id=id)) == ids(store.find(id=id, queues=["mails"])) == [id]


@in_tables
def test_segments_from_before_the_ranges_are_found(broker, store, request):
    write(store, attempt("old"))
    if broker.file is not None:
        with closing(sqlite3.connect(store.where)) as file:
            file.executescript(
                "DROP TRIGGER add_range; DROP TRIGGER delete_range; DROP TABLE history_ranges; PRAGMA user_version=1"
            )
    else:
        older = "DROP FUNCTION postroom.keep_ranges CASCADE; DROP TABLE postroom.history_ranges"
        request.getfixturevalue("postgres_server").execute(older, broker.url.rpartition("/")[2])
    assert ids(store.find(id="old")) == ["old"]
    write(store, attempt("new"))
    assert ids(store.find(id="old") + store.find(id="new")) == ["old", "new"]


@pytest.mark.postgres
def test_queues_work_without_the_tables_until_a_role_may_create_them(postgres_server, bouncer):
    name = f"history_{uuid.uuid4().hex[:8]}"
    postgres_server.create(name)
    postgres_server.create_role(name)
    older = "DROP TABLE postroom.history, postroom.history_bodies, postroom.history_keys, postroom.history_gaps"
    for statement in (schema.upgrade("postroom"), older, *schema.grants("postroom", name)):
        postgres_server.execute(statement, name)
    with closing(connect(postgres_server.address(name, name))) as limited:
        limited.publish("mails", [Message(new_id(), b"1", {}, time.time())], 0, TIMEOUT)
        store = HistoryStore(limited, HistoryOptions())
        with pytest.raises(BrokerError, match="postroom sql"):
            write(store, attempt("a"))
        with closing(connect(bouncer.address(name))) as owner:
            pooled = HistoryStore(owner, HistoryOptions(size=1))
            pooled.maintain()
            write(store, attempt("a"))
            assert ids(pooled.find(id="a")) == ["a"]
            pooled.maintain()
        assert store.find() == []
