"""Tests how the long-running relay survives failures, and how relays exclude each other."""

import sqlite3
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from postroom import Queue, queue_json_publish, queue_json_publish_many
from postroom.brokers.memory import MemoryBroker
from postroom.core.outbox.database import OutboxDatabase
from postroom.core.relay import relay
from postroom.core.relay.sources import OutboxSource
from postroom.errors import NotPublished, OutboxError
from testbed.database import Database, DatabaseServer
from testbed.waiting import TIMEOUT, eventually

from .conftest import opened


@contextmanager
def relaying(*sources: OutboxSource) -> Iterator[None]:
    """A relay on a thread, which ends at the end."""
    end = threading.Event()
    raised: list[BaseException] = []

    def run() -> None:
        try:
            relay.relay(list(sources), lambda seconds: end.wait(min(seconds, 0.02)))
        except BaseException as error:  # noqa: BLE001 - told where it is waited for
            raised.append(error)

    thread = threading.Thread(target=run, daemon=True)
    thread.start()
    try:
        yield
    finally:
        end.set()
        thread.join(TIMEOUT)
    assert not thread.is_alive()
    assert not raised, raised


def source(database: Database) -> OutboxSource:
    """As the relay has it: what the driver raises is an OutboxError."""

    def open_it() -> OutboxDatabase:
        try:
            return opened(database)
        except Exception as error:
            raise OutboxError(str(error)) from error

    return OutboxSource("shop", open_it)


@pytest.fixture
def quick(monkeypatch: pytest.MonkeyPatch) -> None:
    """What takes its time takes little of it."""
    monkeypatch.setattr(relay, "REPLICA_INTERVAL", 0.1)
    monkeypatch.setattr(relay, "SHUTDOWN_TIMEOUT", 0.2)


def bodies(broker: MemoryBroker, queue: str) -> list[bytes]:
    return [message.body for message in broker.peek(queue, 1000)]


@pytest.mark.medium
@pytest.mark.parametrize("meta", ["none of ours", '{"id":""}'])
def test_a_failing_queue_blocks_no_other(
    broker: MemoryBroker,
    database: Database,
    outbox: OutboxDatabase,
    session: Any,
    caplog: pytest.LogCaptureFixture,
    meta: str,
) -> None:
    outbox.do(f"INSERT INTO postroom_outbox (queue, published, meta, body) VALUES ('a', 1, '{meta}', '1')")
    for name in ("b", "c"):
        queue_json_publish(Queue(name, int), 1, connection=session)
    session.commit()
    with relaying(source(database)):
        eventually(lambda: bodies(broker, "b") and bodies(broker, "c"))
        outbox.do("DELETE FROM postroom_outbox WHERE queue = 'a'")
        queue_json_publish(Queue("a", int), 2, connection=session)
        session.commit()
        eventually(lambda: bodies(broker, "a") == [b"2"])
    assert "outbox shop: the jobs for a are waiting" in caplog.text
    assert "Reason: row 1 of postroom_outbox is not a valid job" in caplog.text


@pytest.mark.parametrize("database", ["sqlite"], indirect=True)
def test_a_row_that_another_program_has_written_as_text_is_relayed(
    broker: MemoryBroker, database: Database, outbox: OutboxDatabase
) -> None:
    outbox.do(
        """INSERT INTO postroom_outbox (queue, published, meta, body) VALUES ('a', 1, '{"id":"one"}', '"Zoë"')"""
    )
    with relaying(source(database)):
        eventually(lambda: bodies(broker, "a") == ['"Zoë"'.encode()])


@pytest.mark.medium
@pytest.mark.parametrize("database", ["sqlite"], indirect=True)
def test_a_broker_that_takes_one_queue_only(
    broker: MemoryBroker, database: Database, outbox: OutboxDatabase, session: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    queue_json_publish(Queue("a", int), 1, connection=session)
    queue_json_publish_many(Queue("b", int), range(5000), connection=session)
    session.commit()
    publish = MemoryBroker.publish

    def refuse(its: MemoryBroker, queue: str, messages: Any, delay: float, timeout: float) -> None:
        if queue == "a":
            raise NotPublished("no", [message.id for message in messages])
        publish(its, queue, messages, delay, timeout)

    with monkeypatch.context() as patch, relaying(source(database)):
        patch.setattr(MemoryBroker, "publish", refuse)
        eventually(lambda: broker.figures("b").ready == 5000)
        eventually(lambda: outbox.queues() == ["a"])
        patch.undo()
        eventually(lambda: bodies(broker, "a"))


@pytest.mark.medium
@pytest.mark.parametrize("database", ["sqlite"], indirect=True)
def test_one_that_takes_its_time_to_fail_keeps_no_other(
    broker: MemoryBroker, database: Database, outbox: OutboxDatabase, session: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    sick, well = Queue("a", int), Queue("b", int)
    publish, tried, over = MemoryBroker.publish, threading.Semaphore(0), threading.Event()
    first = threading.Lock()

    def refuse(its: MemoryBroker, queue: str, messages: Any, delay: float, timeout: float) -> None:
        if queue == "a":
            tried.release()
            over.wait(0 if first.acquire(blocking=False) else 30)  # as one that does not confirm
            raise NotPublished("no", [message.id for message in messages])
        publish(its, queue, messages, delay, timeout)

    monkeypatch.setattr(MemoryBroker, "publish", refuse)
    queue_json_publish(sick, 1, connection=session)
    session.commit()
    with relaying(source(database)):
        assert tried.acquire(timeout=TIMEOUT)
        assert tried.acquire(timeout=TIMEOUT), "again, and there it stays"
        queue_json_publish(well, 1, connection=session)
        session.commit()
        eventually(lambda: bodies(broker, "b"))
        monkeypatch.undo()
        over.set()
        eventually(lambda: bodies(broker, "a"))


def test_relays_with_the_same_host_and_process_id_count_apart(broker: MemoryBroker, database: Database) -> None:
    """As in two containers."""
    outbox = opened(database)
    outbox.create_tables()
    with relaying(source(database)):
        with relaying(source(database)):
            eventually(lambda: outbox.relays() == 2)
        assert outbox.relays() == 1
    outbox.close()


def test_tables_may_be_made_while_it_runs(
    broker: MemoryBroker, jobs: Queue[int], database: Database, caplog: pytest.LogCaptureFixture
) -> None:
    with relaying(source(database)):
        eventually(lambda: "no tables; create them" in caplog.text)
        outbox = opened(database)
        outbox.create_tables()
        session = database.connect()
        queue_json_publish(jobs, 1, connection=session)
        session.commit()
        eventually(lambda: bodies(broker, "jobs"))
        eventually(lambda: outbox.relays() == 1)
    assert outbox.relays() == 0
    assert caplog.text.count("no tables") == 1, "told once"
    outbox.close()
    session.close()


@pytest.mark.parametrize("database", ["sqlite"], indirect=True)
@pytest.mark.usefixtures("quick")
def test_a_database_that_hangs_keeps_neither_the_others_nor_the_end(
    broker: MemoryBroker,
    jobs: Queue[int],
    database: Database,
    outbox: OutboxDatabase,
    session: Any,
    caplog: pytest.LogCaptureFixture,
) -> None:
    answer = threading.Event()

    def hangs() -> OutboxDatabase:
        answer.wait()
        return opened(database)

    queue_json_publish(jobs, 1, connection=session)
    session.commit()
    with relaying(OutboxSource("away", hangs), source(database)):
        eventually(lambda: bodies(broker, "jobs"))
    answer.set()
    assert "postroom-relay-away has not ended in 0.2 s, so the relay exits without it" in caplog.text


@pytest.mark.medium
@pytest.mark.parametrize("database", ["sqlite"], indirect=True)
def test_a_mistake_ends_it(database: Database) -> None:
    def fails() -> OutboxDatabase:
        raise ZeroDivisionError("a driver's mistake")

    end = threading.Event()
    with pytest.raises(ZeroDivisionError):
        relay.relay([OutboxSource("shop", fails)], end.wait)
    end.set()  # its other thread would go on for as long as the tests


@pytest.mark.usefixtures("quick")
@pytest.mark.parametrize("database", [pytest.param("postgres", marks=pytest.mark.postgres)], indirect=True)
def test_a_replica_is_left_alone_until_it_is_the_primary(
    broker: MemoryBroker, jobs: Queue[int], database: Database, outbox: OutboxDatabase, session: Any
) -> None:
    queue_json_publish(jobs, 1, connection=session)
    session.commit()
    name = database.django["NAME"]
    outbox.do(f'ALTER DATABASE "{name}" SET default_transaction_read_only = on')
    looks: list[OutboxDatabase] = []

    def open_it() -> OutboxDatabase:
        looks.append(opened(database))
        return looks[-1]

    with relaying(OutboxSource("shop", open_it)):
        eventually(lambda: len(looks) > 2)
        assert outbox.queues() == ["jobs"]
        assert outbox.relays() == 0
        outbox.do(f'ALTER DATABASE "{name}" SET default_transaction_read_only = off')
        eventually(lambda: bodies(broker, "jobs"))


@pytest.mark.parametrize(
    "kind",
    [pytest.param("postgres", marks=pytest.mark.postgres), pytest.param("mariadb", marks=pytest.mark.mariadb)],
)
def test_the_database_may_be_killed_under_it(
    broker: MemoryBroker,
    jobs: Queue[int],
    kind: str,
    request: pytest.FixtureRequest,
    caplog: pytest.LogCaptureFixture,
) -> None:
    server: DatabaseServer = request.getfixturevalue(f"{kind}_server")
    database = server.create("relayed")
    opened(database).create_tables()
    with relaying(source(database)):
        watched = opened(database)
        eventually(lambda: watched.relays() == 1)
        server.kill()
        eventually(lambda: "outbox shop: the jobs for any queue are waiting" in caplog.text)
        server.start()
        session = database.connect()
        queue_json_publish(jobs, 1, connection=session)
        session.commit()
        session.close()
        eventually(lambda: bodies(broker, "jobs"))
    server.drop("relayed")


def test_the_lock_of_a_file_is_for_whoever_may_write_to_it(broker: MemoryBroker, tmp_path: Path) -> None:
    file = tmp_path / "shop.db"
    connection = sqlite3.connect(file)
    connection.execute("CREATE TABLE t (x)")
    file.chmod(0o660)
    database = Database("sqlite", {}, lambda: sqlite3.connect(file), "")
    with opened(database).locked("jobs", wait=False, silence=60) as mine:
        assert mine
    lock = tmp_path / "shop.db-postroom-lock"
    assert lock.stat().st_mode & 0o777 == 0o660
    connection.close()
