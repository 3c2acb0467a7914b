"""How a file can fail: full disks, locks, damage and permissions."""

import os
import sys
import tempfile
import threading
import time
import traceback
from collections.abc import Callable
from pathlib import Path

import pytest

from postroom.base.wire.message import Message
from postroom.brokers.sqlite import schema
from postroom.brokers.sqlite.broker import SQLiteBroker
from postroom.brokers.sqlite.connection import connect
from postroom.errors import BrokerError, NotPublished
from testbed.waiting import eventually
from tests.brokers.conformance.consumer import Consumer
from tests.brokers.conformance.fork import in_fork
from tests.brokers.conformance.site import ids, message, messages
from tests.brokers.sqlite.conftest import Opened, other_program

NOBODY = 65534


def test_a_full_disk_is_reported_and_loses_nothing(
    broker: SQLiteBroker, opened: Opened, caplog: pytest.LogCaptureFixture
) -> None:
    broker.publish("q", messages(5), 0, 30)
    consumer = opened(Consumer(broker))
    held = consumer.take("q", 5)
    _limit(broker, consumer, pages=1)
    with pytest.raises(NotPublished, match=r"queue 'q': job \S+ not enqueued: the disk .* is full: make room"):
        broker.publish("q", [_large()], 0, 30)
    large = {"postroom-traceback": "x" * 300_000}
    burying = threading.Thread(target=lambda: consumer.bury(held[0], large))
    burying.start()
    eventually(lambda: "is full" in caplog.text, "the consumer has met the full disk")
    assert broker.figures("q").in_hand == 5
    _limit(broker, consumer, pages=1_000_000)
    consumer.ack(held[1:])
    eventually(lambda: broker.figures("q").in_hand == 0, "what was in hand is settled when there is room")
    burying.join()
    assert broker.figures("q").dead == 1
    eventually(lambda: "is available again" in caplog.text, "the consumer has noticed that there is room")
    assert caplog.text.count("is full") == 1


def _limit(broker: SQLiteBroker, consumer: Consumer, pages: int) -> None:
    """Makes the connections of both find the disk full, or not."""
    for handle in (broker._publisher._handle, consumer._session._thread._handle):  # type: ignore[attr-defined]
        with handle.lock:
            handle.connection(time.monotonic() + 5).execute(f"PRAGMA max_page_count = {pages}")


def _large() -> Message:
    event = message()
    event.body = b"x" * 300_000
    return event


def test_a_locked_file_fails_a_publish_in_time_and_holds_a_consumer_up(
    broker: SQLiteBroker, path: Path, opened: Opened
) -> None:
    broker.publish("q", sent := messages(2), 0, 30)
    consumer = opened(Consumer(broker))
    held = consumer.take("q", 1)
    other = other_program(path)
    other.execute("BEGIN IMMEDIATE")
    start = time.monotonic()
    with pytest.raises(NotPublished, match="is locked by another program") as caught:
        broker.publish("q", [refused := message()], 0, 0.3)
    assert 0.2 < time.monotonic() - start < 4
    assert caught.value.unpublished == (refused.id,)
    consumer.ack(held)
    other.execute("ROLLBACK")
    assert ids(consumer.next("q", 1)) == [sent[1].id]


@pytest.mark.medium
def test_many_threads_are_refused_in_time_too(broker: SQLiteBroker, path: Path) -> None:
    broker.declare("q")
    other = other_program(path)
    other.execute("BEGIN IMMEDIATE")
    waits: list[float] = []

    def publish(timeout: float) -> None:
        start = time.monotonic()
        with pytest.raises(NotPublished):
            broker.publish("q", messages(1), 0, timeout)
        waits.append(time.monotonic() - start - timeout)

    threads = [threading.Thread(target=publish, args=(0.1 + 0.05 * number,)) for number in range(8)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    other.execute("ROLLBACK")
    assert len(waits) == 8
    assert max(waits) < 1.5, "one after the other they would wait longer"
    assert broker.figures("q").ready == 0
    broker.publish("q", messages(1), 0, 30)


def test_one_event_that_cannot_be_kept_spares_its_companions(broker: SQLiteBroker) -> None:
    broker.publish("q", [message()], 0, 30)
    with broker._publisher._handle.lock:  # so that all wait, and share a transaction
        threads = []
        failures: list[NotPublished] = []

        def publish(event: Message) -> None:
            try:
                broker.publish("q", [event], 0, 30)
            except NotPublished as error:
                failures.append(error)

        def is_working() -> bool:
            frames = (frame for top in sys._current_frames().values() for frame, _ in traceback.walk_stack(top))
            return any(frame.f_code is broker._publisher._work.__code__ for frame in frames)

        bad = message()
        bad.id = "\ud800"
        waiting = broker._publisher._thread._states[os.getpid()].queue
        for length, event in enumerate([message(), message(), bad, message()]):  # the first is taken, alone
            threads.append(threading.Thread(target=publish, args=(event,)))
            threads[-1].start()
            eventually(is_working, "the first is taken")
            eventually(lambda length=length: waiting.qsize() == length, "it waits")  # type: ignore[misc]
    for thread in threads:
        thread.join()
    assert [failure.unpublished for failure in failures] == [("\ud800",)]
    assert broker.figures("q").ready == 4


@pytest.mark.parametrize(
    ("spoil", "sentence"),
    [
        (lambda path: path.mkdir(), "is a folder: the broker's URL must name a file"),
        (lambda path: path.write_bytes(b"no database at all " * 100), "is not a database: move the file away"),
        (lambda path: _foreign(path), "is the database of another program"),
        (lambda path: _newer(path), "was made by a newer Postroom .* upgrade Postroom"),
        (lambda path: _damaged(path), "is damaged .* restore a backup"),
    ],
)
def test_a_file_that_cannot_be_used_is_a_clear_error(
    broker: SQLiteBroker, path: Path, spoil: Callable[[Path], None], sentence: str
) -> None:
    spoil(path)
    with pytest.raises(NotPublished, match=sentence):
        broker.publish("q", messages(1), 0, 30)
    with pytest.raises(BrokerError, match=sentence):
        broker.figures("q")
    with pytest.raises(BrokerError, match=sentence):
        Consumer(broker)


def _foreign(path: Path) -> None:
    other_program(path).execute("CREATE TABLE auth_user (id)")


def _newer(path: Path) -> None:
    connect(os.fspath(path), time.monotonic() + 5).execute(
        f"PRAGMA user_version = {schema.VERSION + schema.GENERATION}"
    )


def _damaged(path: Path) -> None:
    connect(os.fspath(path), time.monotonic() + 5).close()
    content = bytearray(path.read_bytes())
    content[200:4096] = b"\xff" * 3896
    path.write_bytes(content)


def test_a_missing_folder_is_named(tmp_path: Path) -> None:
    broker = SQLiteBroker(f"sqlite:///{tmp_path}/missing/postroom.db")
    with pytest.raises(NotPublished, match=f"the folder {tmp_path}/missing does not exist: create it"):
        broker.publish("q", messages(1), 0, 30)


@pytest.mark.parametrize("of", ["folder", "file"])
def test_an_unwritable_path_is_named(of: str) -> None:
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        owner = SQLiteBroker(f"sqlite:///{folder}/postroom.db")
        if of == "file":
            owner.declare("q")
            owner.close()
            Path(folder, "postroom.db").chmod(0o444)
        folder.chmod(0o555)

        def publish() -> None:
            if os.getuid() == 0:
                os.seteuid(NOBODY)
            with pytest.raises(NotPublished, match=r"cannot be (opened|written).*access to"):
                SQLiteBroker(f"sqlite:///{folder}/postroom.db").publish("q", messages(1), 0, 30)

        with in_fork(publish):
            pass
        folder.chmod(0o755)
