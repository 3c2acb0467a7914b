"""A lookup by id, and a look at a queue, cost the same beside ten times as many other events.

The cost is the steps of SQLite's virtual machine, or the rows and index entries that PostgreSQL reads."""

import sqlite3
import time
from contextlib import closing

import pytest

from postroom.base.settings import HistoryOptions
from postroom.base.wire.headers import KEY, URGENT
from postroom.base.wire.message import Message, new_id, new_ids
from postroom.base.wire.states import CancelOutcome, EventState
from postroom.brokers.connect import connect
from postroom.brokers.segments import GapRow
from postroom.core.history.attempt import RecordedAttempt
from postroom.core.history.store import HistoryStore
from postroom.operate.events import dead
from postroom.operate.events.interventions import retry_delayed_event
from postroom.operate.events.query import SearchQuery
from testbed.waiting import eventually
from tests import long_runs
from tests.brokers.conformance.consumer import Consumer
from tests.brokers.conformance.site import new_queue

FEW = 300
DAY = 86400


class SQLiteMeter:
    def __init__(self, folder, monkeypatch):
        self.url = f"sqlite:///{folder}/postroom.db"
        with closing(connect(self.url)) as broker:
            broker.declare("busy")
        self._steps = 0
        original = sqlite3.connect

        def counting(*arguments, **options):
            connection = original(*arguments, **options)
            connection.set_progress_handler(self._step, 1)
            return connection

        self._counting = counting
        self._monkeypatch = monkeypatch

    def _step(self):
        self._steps += 1

    def cost(self, act):
        self._steps = 0
        with self._monkeypatch.context() as patch, closing(connect(self.url)) as broker:
            patch.setattr(sqlite3, "connect", self._counting)
            act(broker)
        return self._steps


class PostgreSQLMeter:
    def __init__(self, server, is_analysed):
        self._server = server
        self._database = new_queue()
        self._is_analysed = is_analysed
        server.create(self._database)
        self.url = server.address(self._database)
        with closing(connect(self.url)) as broker:
            broker.queues()
        server.execute("ANALYZE", self._database)

    def cost(self, act):
        if self._is_analysed:
            self._server.execute("ANALYZE", self._database)
        before = self._rows_read()
        with closing(connect(self.url)) as broker:
            act(broker)
        return self._rows_read() - before

    def _rows_read(self):
        connections = f"SELECT count(*) FROM pg_stat_activity WHERE datname = '{self._database}'"
        eventually(
            lambda: not self._server.value(connections), "the connections have ended and reported their counts"
        )
        rows = """SELECT (SELECT sum(idx_tup_read) FROM pg_stat_user_indexes) + sum(seq_tup_read)
            FROM pg_stat_user_tables"""
        return int(self._server.value(rows, self._database))


@pytest.fixture(
    params=[
        "sqlite",
        pytest.param("analysed when full", marks=pytest.mark.postgres),
        pytest.param("analysed when empty", marks=[pytest.mark.postgres, pytest.mark.slow]),
    ]
)
def meter(request, tmp_path, monkeypatch):
    if request.param == "sqlite":
        return SQLiteMeter(tmp_path, monkeypatch)
    return PostgreSQLMeter(request.getfixturevalue("postgres_server"), request.param == "analysed when full")


def events(count, **headers):
    return [Message(id, b"1", headers, time.time()) for id in new_ids(count)]


def add_backlog(meter, count):
    with closing(connect(meter.url)) as broker:
        for headers in ({}, {KEY: "a"}, {URGENT: True}):
            broker.publish("busy", events(count, **headers), 0, 30)
            broker.publish("busy", events(count, **headers), DAY, 30)
        broker.add_dead("busy", events(count))


def assert_constant(meter, act, grow=add_backlog, few=FEW, factor=10):
    grow(meter, few)
    small = meter.cost(act)
    grow(meter, (factor - 1) * few)
    assert 0 < meter.cost(act) <= 1.5 * small


def test_a_lookup_by_id_reads_no_other_event(meter):
    def look_up(broker):
        for headers in ({}, {KEY: "a"}, {URGENT: True}):
            for delay, state in ((0, EventState.READY), (DAY, EventState.DELAYED)):
                (event,) = events(1, **headers)
                broker.publish("busy", [event], delay, 30)
                assert broker.find("busy", event.id).state is state
                assert broker.find("idle", event.id) is None
                assert broker.queues_with(event.id) == ["busy"]
                assert retry_delayed_event(broker, "busy", event.id) == bool(delay)
                assert broker.cancel("busy", event.id, False) is CancelOutcome.CANCELLED
        for action in (dead.SweepAction.REQUEUE, dead.SweepAction.DROP):
            (letter,) = events(1)
            broker.add_dead("busy", [letter])
            assert broker.find("busy", letter.id).state is EventState.DEAD
            assert broker.dead_letter("busy", letter.id).id == letter.id
            assert list(dead.find_dead_letters(broker, "busy", [letter.id], print)) == [letter.id]
            assert dead.change_dead_letters(broker, SearchQuery(queues=("busy",)), action, ids=[letter.id]).count == 1
        assert broker.cancel("busy", new_id(), False) is CancelOutcome.TOO_LATE

    assert_constant(meter, look_up)


def test_a_lookup_in_the_history_reads_no_other_segment(meter):
    recorded = []

    def record(meter, batches):
        """Up to 32 segments share a prefix, so each batch is large enough to fill the one in its middle."""
        with closing(connect(meter.url)) as broker:
            store = HistoryStore(broker, HistoryOptions())
            for _ in range(batches):
                ids = new_ids(70_000)[::100]
                recorded.append(ids[350])
                attempts = [RecordedAttempt("busy", id, time.time(), 0.5, "consumed") for id in ids]
                packed = [store.pack(attempts[start : start + 10])[0] for start in range(0, len(ids), 10)]
                store.append(packed, [GapRow(new_id(), time.time(), time.time(), "", "")])

    def look_up(broker):
        store = HistoryStore(broker, HistoryOptions())
        for id in (recorded[0], recorded[-1]):
            assert store.last_attempt("busy", id).id == id
        assert store.last_attempt("busy", new_id()) is None

    assert_constant(meter, look_up, record, few=1)


@pytest.mark.medium
def test_a_look_at_a_queue_reads_no_other_queue(meter):
    def look(broker):
        queue = new_queue()
        broker.publish(queue, events(1), 0, 30)
        broker.publish(queue, events(1), 2 * DAY, 30)
        broker.add_dead(queue, events(1))
        figures = broker.figures(queue)
        assert (figures.ready, figures.delayed, figures.dead) == (1, 1, 1)
        assert len(broker.peek(queue, 10)) == len(broker.peek_delayed(queue, 10)) == 1
        assert broker.waits(queue, [queue])
        seen = []
        for state in (EventState.READY, EventState.DELAYED, EventState.DEAD):
            broker.browse(queue, state, seen.append)
        assert len(seen) == 3

    assert_constant(meter, look)


@pytest.mark.slow
def test_a_long_backlog_is_estimated_at_a_constant_cost(meter):
    total = 0

    def add(meter, count):
        nonlocal total
        total += count
        with closing(connect(meter.url)) as broker:
            for _ in range(count // 5000):
                broker.publish("busy", events(5000), 0, 30)
                broker.publish("busy", events(5000, **{URGENT: True}), 0, 30)
                broker.add_dead("busy", events(5000))

    def look(broker):
        figures = broker.figures("busy")
        assert figures.ready == pytest.approx(2 * total, rel=0.2)
        assert figures.dead == pytest.approx(total, rel=0.2)

    assert_constant(meter, look, add, few=20_000, factor=long_runs.size(3, 10))


def test_consuming_reads_no_backlog(meter):
    def consume(broker):
        with closing(Consumer(broker)) as consumer:
            (delivery,) = consumer.take("busy", 1)
            assert broker.find("busy", delivery.message.id).state is EventState.IN_HAND

    def add_ready(meter, count):
        with closing(connect(meter.url)) as broker:
            broker.publish("busy", events(count), 0, 30)

    add_ready(meter, 10 * FEW)
    assert meter.cost(consume) < 10 * FEW
