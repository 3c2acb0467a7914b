"""Files of older and newer versions."""

import os
import sqlite3
import time
from contextlib import closing
from pathlib import Path

from postroom.base.wire.headers import KEY, URGENT
from postroom.brokers.sqlite import schema
from postroom.brokers.sqlite.broker import SQLiteBroker
from postroom.brokers.sqlite.connection import connect
from tests.brokers.conformance.consumer import Consumer
from tests.brokers.conformance.site import ids, message, messages
from tests.brokers.sqlite.conftest import Opened


def test_a_file_of_the_oldest_version_keeps_order(path: Path, broker: SQLiteBroker, opened: Opened) -> None:
    broker.publish("q", messages(1), 0, 30)
    broker.close()
    old = connect(os.fspath(path), time.monotonic() + 5)
    for made_later in ("TABLE results", "INDEX delayed_by_id", "INDEX events_by_id", "INDEX dead_by_id"):
        old.execute(f"DROP {made_later}")
    old.execute("DELETE FROM events WHERE seq = 0")
    old.execute("PRAGMA user_version = 5")
    old.close()
    sent = [message(number, **{KEY: "a"}) for number in range(2)]
    broker.publish("q", sent, 0, 30)
    consumer = opened(Consumer(broker))
    consumer.subscribe("q", 10)
    _, first = consumer.next("q", 2)
    assert first.message.id == sent[0].id
    assert broker.find("q", sent[1].id) is not None
    consumer.ack([first])
    assert ids(consumer.next("q", 1)) == ids(sent[1:])


def test_an_old_process_goes_on_with_a_file_that_a_newer_postroom_has_upgraded(
    broker: SQLiteBroker, path: Path
) -> None:
    broker.publish("q", sent := messages(1), 0, 30)
    newer = sqlite3.connect(path)
    newer.execute("ALTER TABLE events ADD COLUMN of_the_future TEXT")
    newer.execute(f"PRAGMA user_version = {schema.VERSION + 1}")
    newer.close()
    broker.close()  # as before a fork
    broker.publish("q", more := messages(1), 0, 30)
    with closing(Consumer(broker)) as consumer:
        assert ids(consumer.take("q", 2)) == ids(sent + more)
    assert sqlite3.connect(path).execute("PRAGMA user_version").fetchall() == [(schema.VERSION + 1,)]


def test_a_file_without_urgent_events_learns_about_them(path: Path, broker: SQLiteBroker, opened: Opened) -> None:
    broker.declare("q")
    broker.close()
    with closing(sqlite3.connect(path)) as old:
        old.execute("DELETE FROM events")
        old.execute("PRAGMA user_version = 6")
        old.commit()
    hurried = [message(number, **{URGENT: True}) for number in range(3)]
    broker.publish("q", hurried[:2], 0, 30)
    broker.publish("q", others := messages(2), 0, 30)
    broker.publish("q", hurried[2:], 0, 30)
    assert ids(broker.peek("q", 9)) == ids(hurried + others)
    assert ids(opened(Consumer(broker)).take("q", 5)) == ids(hurried + others)
