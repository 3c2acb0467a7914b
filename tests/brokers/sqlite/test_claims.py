"""Tests the order in which a session claims events from SQLite, and rows that other programs wrote."""

import logging
import time
from pathlib import Path

import pytest

from postroom.base.wire.message import Headers, Message
from postroom.brokers.sqlite import claims
from postroom.brokers.sqlite.broker import SQLiteBroker
from postroom.brokers.sqlite.lines import SQLiteLines
from postroom.errors import NotPublished
from testbed.waiting import eventually
from tests.brokers.conformance.consumer import Consumer
from tests.brokers.conformance.site import ids, messages
from tests.brokers.sqlite.conftest import Opened, other_program


def test_delayed_events_come_in_the_order_in_which_they_are_due(
    broker: SQLiteBroker, path: Path, opened: Opened
) -> None:
    sent = messages(3)
    broker.publish("q", sent, 3600, 30)
    for event, due in zip(sent, (3, 1, 2), strict=True):
        other_program(path).execute("UPDATE events SET due = ? WHERE id = ?", (due, event.id))
    first, second, third = sent
    assert ids(broker.peek("q", 9)) == [second.id, third.id, first.id]
    assert ids(opened(Consumer(broker)).take("q", 3)) == [second.id, third.id, first.id]


def test_bodies_are_whole_on_an_old_sqlite(
    broker: SQLiteBroker, opened: Opened, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Before 3.37 its group_concat ended at a zero byte."""
    statement = claims._OLDEST
    old = statement.replace(claims._BODIES, claims._HEX_BODIES)
    monkeypatch.setattr(claims, "_OLDEST", old)
    sent = [Message(str(number), bytes(range(number, 256)), {}, 1.0) for number in range(3)]
    broker.publish("q", sent, 0, 30)
    assert [each.message.body for each in opened(Consumer(broker)).take("q", 3)] == [each.body for each in sent]


def test_a_sqlite_that_is_too_old_is_refused(broker: SQLiteBroker, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("sqlite3.sqlite_version_info", (3, 7, 17))
    with pytest.raises(NotPublished, match=r"needs SQLite 3\.26 or newer"):
        broker.publish("q", messages(1), 0, 30)


def test_many_events_are_made_due(broker: SQLiteBroker) -> None:
    """In several transactions."""
    broker.publish("q", messages(1200), 0.5, 30)
    broker.publish("q", messages(1200), 3600, 30)
    assert broker.make_due("q", lambda _: True) >= 1200
    figures = broker.figures("q")
    assert (figures.ready, figures.delayed) == (2400, 0)


def test_a_purge_meets_events_that_become_due_meanwhile(
    broker: SQLiteBroker, opened: Opened, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The consumer of another queue promotes them in the middle of the purge."""
    opened(Consumer(broker)).subscribe("other", 1)
    broker.publish("q", messages(2), 0.1, 30)
    delete = broker._delete

    def delete_late(queue: str, table: str, which: str, on_deleted) -> int:
        deleted = delete(queue, table, which, on_deleted)
        broker.publish("other", messages(1), 0, 30)
        return deleted

    monkeypatch.setattr(broker, "_delete", delete_late)
    eventually(lambda: broker.figures("q").ready == 2, "they are due")
    assert broker.purge("q") == 2
    assert broker.figures("q").ready == 0


def test_a_row_that_another_program_wrote_is_an_event_like_any_other(
    broker: SQLiteBroker, path: Path, opened: Opened
) -> None:
    broker.declare("q")
    other_program(path).execute(
        "INSERT INTO events (queue, state, published, id, headers, body)"
        " SELECT id, 0, 1.5, 'foreign', '{no json', '{\"a\": 1}' FROM queues"
    )
    assert broker.peek("q", 1)[0].headers == {}
    (delivery,) = opened(Consumer(broker)).take("q", 1)
    assert delivery.message == Message("foreign", b'{"a": 1}', {}, 1.5)


def test_a_row_with_columns_of_other_types_is_still_delivered(
    broker: SQLiteBroker, path: Path, opened: Opened
) -> None:
    """An error would end every consumer and live server that reads it, again and again."""
    broker.publish("q", sent := messages(1), 0, 30)
    other_program(path).execute("UPDATE events SET body = 12, published = 'long ago'")
    (delivery,) = opened(Consumer(broker)).take("q", 1)
    assert delivery.message == Message(sent[0].id, b"12", {}, 0.0)


@pytest.mark.parametrize(
    ("written", "kept"),
    [(f'{{"a": null, "b": {2**70}, "c": [1], "d": 1e999, "e": "kept"}}', {"e": "kept"}), ("[1]", {}), ("1e999", {})],
)
def test_headers_that_cannot_be_any_are_left_out(
    broker: SQLiteBroker, path: Path, opened: Opened, written: str, kept: Headers
) -> None:
    """An executor would die of them, and of the next attempt."""
    broker.publish("q", messages(1), 0, 30)
    other_program(path).execute("UPDATE events SET headers = ?", (written,))
    (delivery,) = opened(Consumer(broker)).take("q", 1)
    assert delivery.message.headers == kept


@pytest.mark.slow
def test_large_events_do_not_come_all_at_once(broker: SQLiteBroker, opened: Opened) -> None:
    for _ in range(8):
        large = messages(5)
        for event in large:
            event.body = b"x" * 1_000_000
        broker.publish("q", large, 0, 30)
    consumer = opened(Consumer(broker))
    assert len(consumer.take("q", 40)) == 40


@pytest.mark.medium
def test_a_consumer_on_standby_rarely_polls(
    broker: SQLiteBroker, opened: Opened, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each of its transactions keeps all others from writing."""
    looks = []
    begin = SQLiteLines.begin
    monkeypatch.setattr(SQLiteLines, "begin", lambda *args, **kwargs: looks.append(True) or begin(*args, **kwargs))
    broker.publish("q", messages(20), 0, 30)
    first, second = opened(Consumer(broker)), opened(Consumer(broker))
    first.subscribe_limited("q", 5)
    first.next("q", 1)
    second.subscribe_limited("q", 5)
    eventually(lambda: broker.figures("q").consumers == 2, "both consume")
    looks.clear()
    time.sleep(0.5)
    assert len(looks) < 10


def test_quiet_is_logged_by_nobody(broker: SQLiteBroker, opened: Opened, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.DEBUG, "postroom")
    broker.publish("q", messages(3), 0, 30)
    consumer = opened(Consumer(broker))
    consumer.ack(consumer.take("q", 3))
    consumer.close()
    assert not caplog.records
