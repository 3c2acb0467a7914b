"""What a test sees of events that were written on a connection that was handed over."""

import contextlib
import sqlite3
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from postroom import Queue, configure, queue_json_publish
from postroom.errors import OutboxError
from postroom.outbox.database import DELETE_TIMEOUT
from postroom.outbox.tables import statements
from postroom.runtime import runtime
from postroom.testing.room import Room, open_room

PATH = ""


def connect() -> sqlite3.Connection:
    """What the setting ``outbox`` names."""
    return sqlite3.connect(PATH)


@pytest.fixture
def jobs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Queue[int]]:
    monkeypatch.setattr(f"{__name__}.PATH", str(tmp_path / "shop.db"))
    known = runtime.swap(runtime.current().copy())
    configure(outbox=f"{__name__}:connect")
    yield Queue("jobs", int)
    configure()
    runtime.swap(known)


@pytest.fixture
def session(jobs: Queue[int]) -> Iterator[sqlite3.Connection]:
    with contextlib.closing(connect()) as connection:
        for statement in statements("sqlite"):
            connection.execute(statement)
        yield connection


def test_what_is_committed_is_published(jobs: Queue[int], session: sqlite3.Connection, postroom: Room) -> None:
    queue_json_publish(jobs, 1, connection=session)
    assert postroom.published(jobs) == []
    session.commit()
    assert postroom.published(jobs) == [1]
    queue_json_publish(jobs, 2, connection=session)
    session.rollback()
    queue_json_publish(jobs, 3, connection=session)
    session.commit()
    assert postroom.published(jobs) == [1, 3]
    assert postroom.published(jobs) == [1, 3], "each once"
    assert session.execute("SELECT COUNT(*) FROM postroom_outbox").fetchone() == (0,)


def test_what_others_have_written_stays(jobs: Queue[int], session: sqlite3.Connection, postroom: Room) -> None:
    queue_json_publish(jobs, 1, connection=session)
    session.execute('UPDATE postroom_outbox SET meta = \'{"id": "of another program"}\'')
    queue_json_publish(jobs, 2, connection=session)
    session.commit()
    assert postroom.published(jobs) == [2]
    assert session.execute("SELECT COUNT(*) FROM postroom_outbox").fetchone() == (1,)


def test_a_worker_that_writes_too(jobs: Queue[int], session: sqlite3.Connection, postroom: Room) -> None:
    from postroom import assign_queue

    @assign_queue(jobs)
    def halve(number: int) -> None:
        if number > 1:
            queue_json_publish(jobs, number // 2, connection=session)
            session.commit()

    queue_json_publish(jobs, 20, connection=session)
    session.commit()
    assert postroom.drain().done == 5
    assert postroom.published(jobs) == [20, 10, 5, 2, 1]


def test_a_connection_that_is_in_a_transaction_is_left_as_it_is(
    jobs: Queue[int], session: sqlite3.Connection, postroom: Room, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(f"{__name__}.connect", lambda: session)  # as a pool of one
    queue_json_publish(jobs, 1, connection=session)
    with pytest.raises(OutboxError, match="in a transaction of the application's"):
        postroom.published(jobs)
    session.rollback()
    assert session.execute("SELECT COUNT(*) FROM postroom_outbox").fetchone() == (0,)


def test_without_the_setting_nobody_relays_it(jobs: Queue[int], session: sqlite3.Connection, postroom: Room) -> None:
    configure()
    queue_json_publish(jobs, 1, connection=session)
    session.commit()
    assert postroom.published(jobs) == []


def test_a_database_that_cannot_be_opened_is_told(
    jobs: Queue[int], session: sqlite3.Connection, postroom: Room, monkeypatch: pytest.MonkeyPatch
) -> None:
    queue_json_publish(jobs, 1, connection=session)
    monkeypatch.setattr(f"{__name__}.PATH", "/nowhere/shop.db")
    with pytest.raises(OutboxError, match="opened no connection to the outbox: unable to open database file"):
        postroom.published(jobs)


def test_nothing_is_left_for_a_relay(jobs: Queue[int], session: sqlite3.Connection) -> None:
    with open_room() as room:
        queue_json_publish(jobs, 1, connection=session)
        session.commit()
        session.execute("DELETE FROM postroom_outbox WHERE id = 0")  # it has begun to write
        assert room.published(jobs) == [1]
        session.rollback()
    assert session.execute("SELECT COUNT(*) FROM postroom_outbox").fetchone() == (0,)


def test_a_session_that_has_begun_to_write_again_is_not_waited_for(
    jobs: Queue[int], session: sqlite3.Connection, postroom: Room
) -> None:
    queue_json_publish(jobs, 1, connection=session)
    session.commit()
    queue_json_publish(jobs, 2, connection=session)  # from here on SQLite lets nobody else write
    began = time.monotonic()
    assert postroom.published(jobs) == [1]
    assert time.monotonic() - began < DELETE_TIMEOUT / 2
    session.commit()
    assert postroom.published(jobs) == [1, 2], "each once"
    assert session.execute("SELECT COUNT(*) FROM postroom_outbox").fetchone() == (0,)
