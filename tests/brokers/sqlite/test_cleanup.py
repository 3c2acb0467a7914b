"""A cleanup works in small batches, and the file gives back the space of a backlog that is gone."""

import sqlite3
import time
from contextlib import closing

import pytest

from postroom.base.wire.message import Message
from postroom.brokers.connect import connect
from postroom.brokers.sqlite import cleanup
from postroom.extensions.results.cleanup import BATCH_SIZE, delete_expired
from testbed.waiting import TIMEOUT

MEGABYTE = 1 << 20


@pytest.fixture
def broker(tmp_path, monkeypatch):
    monkeypatch.setattr(cleanup, "SPARE_BYTES", MEGABYTE // 2)
    with closing(connect(f"sqlite:///{tmp_path}/postroom.db")) as opened:
        opened.publish("kept", [Message("first", b"1", {}, time.time())], 0, TIMEOUT)
        yield opened


@pytest.fixture
def file(broker):
    with closing(sqlite3.connect(broker.path, isolation_level=None, timeout=0)) as connection:
        yield connection


def value(file, statement):
    return file.execute(statement).fetchall()[0][0]


def add_results(file, number, expires, size=10):
    file.execute(
        "WITH RECURSIVE copy (n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM copy WHERE n < ?1) "
        "INSERT INTO results SELECT 'q', ?2 || '-' || n, '', 0, 1, '', zeroblob(?3), 1, ?2 FROM copy",
        (number, expires, size),
    )


def disk_use(broker):
    return sum(path.stat().st_size for path in broker.file.parent.glob("postroom.db*") if path.is_file())


def as_release_0_5_made_it(file):
    file.executescript("PRAGMA auto_vacuum = NONE; VACUUM")
    assert value(file, "PRAGMA auto_vacuum") == 0


def test_twenty_workers_leave_a_backlog_to_one_that_deletes_it_in_batches(broker, file):
    add_results(file, 25 * BATCH_SIZE, expires=1)
    add_results(file, 3, expires=time.time() + 3600)
    workers = [delete_expired(broker.results) for _ in range(20)]
    for started, worker in enumerate(workers, 1):
        next(worker)
        assert value(file, "SELECT count(expires) FROM results") == (25 - started) * BATCH_SIZE + 3
    assert [len(list(worker)) for worker in workers] == [0] * 19 + [4]
    assert value(file, "SELECT count(expires) FROM results") == 3


def test_an_idle_cleanup_needs_no_write_lock(broker, file):
    add_results(file, 3, expires=time.time() + 3600)
    file.execute("BEGIN IMMEDIATE")
    assert [*delete_expired(broker.results), *broker.clean_up()] == []


def test_the_file_and_its_log_shrink_in_small_steps(broker, file):
    add_results(file, 400, expires=1, size=10_000)
    list(delete_expired(broker.results))
    assert disk_use(broker) > 4 * MEGABYTE
    pages = value(file, "PRAGMA page_count")
    for _ in broker.clean_up():
        before, pages = pages, value(file, "PRAGMA page_count")
        assert 0 < before - pages < 2 * cleanup.VACUUM_BATCH_SIZE
        file.executescript("BEGIN IMMEDIATE; COMMIT")  # others can write between two steps
    assert value(file, "PRAGMA page_count") == pages
    assert disk_use(broker) < MEGABYTE
    assert broker.figures("kept").ready == 1


def test_a_file_of_an_earlier_release_is_rewritten_once_it_holds_little(broker, file, monkeypatch):
    monkeypatch.setattr(cleanup, "MAX_REWRITTEN_BYTES", MEGABYTE)
    as_release_0_5_made_it(file)
    add_results(file, 200, expires=1, size=10_000)
    add_results(file, 200, expires=time.time() + 3600, size=10_000)
    list(delete_expired(broker.results))
    list(broker.clean_up())
    assert disk_use(broker) > 4 * MEGABYTE
    file.execute("DELETE FROM results")
    list(broker.clean_up())
    assert disk_use(broker) < MEGABYTE
    assert value(file, "PRAGMA integrity_check") == "ok"
    assert value(file, "PRAGMA auto_vacuum") == 2
    broker.publish("kept", [Message("second", b"2", {}, time.time())], 0, TIMEOUT)
    assert broker.figures("kept").ready == 2


def test_a_stream_that_nobody_appends_to_keeps_only_its_newest_entry(broker, file):
    for stream, published in (("old", 1), ("recent", time.time())):
        file.executemany(
            "INSERT INTO streams (stream, total, published, id, body) VALUES (?, 0, ?, ?, '')",
            [(stream, published, number) for number in "abc"],
        )
    list(broker.clean_up())
    left = file.execute("SELECT stream, group_concat(id, '') FROM streams GROUP BY stream").fetchall()
    assert left == [("old", "c"), ("recent", "abc")]
