"""Tests which process forwards an outbox's events, in which order, and which events stay."""

import os
import sqlite3
import threading
import time
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from postroom import Queue, cancel_event, configure, job, queue_json_publish, queue_json_publish_many
from postroom.base.databases.dialect import dialect_of
from postroom.base.wire.message import Message
from postroom.brokers.memory import MemoryBroker
from postroom.core.outbox.connection import write
from postroom.core.outbox.database import OutboxDatabase
from postroom.core.relay.drain import DrainOutcome, drain
from postroom.errors import NotPublished, OutboxError, PublishUnknown
from testbed.database import Database
from testbed.waiting import eventually

from .conftest import URL, opened


def numbers(broker: MemoryBroker) -> list[int]:
    return [int(message.body) for message in broker.peek("jobs", 100_000)]


def test_committed_events_are_forwarded_in_order(
    jobs: Queue[int], broker: MemoryBroker, outbox: OutboxDatabase, session: Any
) -> None:
    first = queue_json_publish(jobs, 1, headers={"tenant": "ada", "n": 2, "x": 0.5, "on": True}, connection=session)
    queue_json_publish_many(jobs, range(2, 1500), connection=session)
    assert outbox.queues() == [], "nobody sees what is not committed"
    session.commit()
    queue_json_publish(jobs, 0, connection=session)
    session.rollback()
    assert outbox.queues() == ["jobs"]
    ((waiting),) = outbox.waiting()
    assert (waiting.queue, waiting.depth) == ("jobs", 1499)
    assert time.time() - 60 < waiting.since <= time.time()
    assert [drain(outbox, "jobs", wait=False) for _ in range(3)] == [
        DrainOutcome.MORE,
        DrainOutcome.EMPTY,
        DrainOutcome.EMPTY,
    ]
    assert numbers(broker) == list(range(1, 1500))
    message = broker.peek("jobs", 1)[0]
    assert (message.id, message.headers) == (first, {"tenant": "ada", "n": 2, "x": 0.5, "on": True})
    assert outbox.queues() == []


@pytest.mark.parametrize("database", ["sqlite"], indirect=True)
def test_a_connection_waits_as_long_as_before(jobs: Queue[int], outbox: OutboxDatabase, session: Any) -> None:
    """It may be a pool's, and go back to the application."""
    before = outbox.one("PRAGMA busy_timeout")
    queue_json_publish(jobs, 1, connection=session)
    session.commit()
    drain(outbox, "jobs", wait=False)
    assert outbox.queues() == []
    assert outbox.one("PRAGMA busy_timeout") == before


@pytest.mark.parametrize("database", ["sqlite"], indirect=True)
def test_a_job_that_was_replaced_in_the_outbox_never_reaches_the_broker(
    broker: MemoryBroker, outbox: OutboxDatabase, session: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    remind = job("remind")(lambda text: None)
    remind.with_options(job_id="7", connection=session).enqueue("overdue")
    remind.with_options(job_id="8", connection=session).enqueue("other")
    remind.with_options(job_id="7", delay=3600, replace=True, connection=session).enqueue("moved")
    session.commit()
    published: list[bytes] = []
    publish = broker.publish

    def record(queue: str, messages: list[Message], *options: float) -> None:
        published.extend(message.body for message in messages)
        publish(queue, messages, *options)

    monkeypatch.setattr(broker, "publish", record)
    assert drain(outbox, "remind", wait=False) is DrainOutcome.EMPTY
    assert published == [b'{"text":"other"}', b'{"text":"moved"}']
    assert outbox.queues() == []


@pytest.mark.parametrize("database", ["sqlite"], indirect=True)
def test_a_delay_begins_when_it_is_published(
    jobs: Queue[int], broker: MemoryBroker, outbox: OutboxDatabase, session: Any
) -> None:
    queue_json_publish(jobs, 1, delay=3600, connection=session)
    queue_json_publish(jobs, 2, delay=0.001, connection=session)
    queue_json_publish(jobs, 3, connection=session)
    session.commit()
    time.sleep(0.002)  # what is due by now is no longer delayed
    drain(outbox, "jobs", wait=False)
    assert numbers(broker) == [2, 3]
    broker.advance(3590)
    assert len(numbers(broker)) == 2
    broker.advance(11)
    assert len(numbers(broker)) == 3


def test_a_cancelled_event_does_not_leave(
    jobs: Queue[int], broker: MemoryBroker, outbox: OutboxDatabase, session: Any
) -> None:
    """Whether it still waits in the outbox or is in the broker. One that is published again afterwards stays."""
    first = queue_json_publish(jobs, 1, delay=3600)
    again = queue_json_publish(jobs, 2, delay=3600, event_id="again", connection=session)
    assert cancel_event(jobs, first, connection=session) is None
    assert cancel_event(jobs, again, connection=session) is None
    queue_json_publish(jobs, 3, delay=3600, event_id="again", connection=session)
    drain(outbox, "jobs", wait=False)
    assert [message.body for _, message in broker.peek_delayed("jobs", 9)] == [b"1"], "it is not committed"
    session.commit()
    drain(outbox, "jobs", wait=False)
    assert [message.body for _, message in broker.peek_delayed("jobs", 9)] == [b"3"]
    assert outbox.queues() == []


@pytest.mark.parametrize("database", ["sqlite"], indirect=True)
def test_a_clock_that_is_set_back_makes_no_delay_longer(
    jobs: Queue[int], broker: MemoryBroker, outbox: OutboxDatabase, session: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    queue_json_publish(jobs, 1, delay=60, connection=session)
    session.commit()
    now = time.time()
    monkeypatch.setattr("postroom.core.relay.drain.time", lambda: now - 86_400)
    drain(outbox, "jobs", wait=False)
    broker.advance(61)
    assert numbers(broker) == [1]


@pytest.mark.medium
def test_concurrent_drains_publish_each_event_once_and_in_order(
    jobs: Queue[int], broker: MemoryBroker, database: Database, outbox: OutboxDatabase, session: Any
) -> None:
    queue_json_publish_many(jobs, range(4000), connection=session)
    session.commit()

    def work(wait: bool) -> None:
        mine = opened(database)
        while mine.queues():
            drain(mine, "jobs", wait=wait)
        mine.close()

    threads = [threading.Thread(target=work, args=(wait,)) for wait in (True, True, False, False)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert numbers(broker) == list(range(4000)), "each once, and in order"


OF_REQUESTS = {
    "postgres": "SET statement_timeout = 100; SET lock_timeout = 100; SET idle_in_transaction_session_timeout = 100",
    "mariadb": "SET SESSION max_statement_time = 0.1, idle_transaction_timeout = 1",
}


@pytest.mark.parametrize(
    "database", [pytest.param(kind, marks=getattr(pytest.mark, kind)) for kind in OF_REQUESTS], indirect=True
)
def test_limits_for_requests_end_neither_the_lock_nor_the_wait_for_it(
    jobs: Queue[int], database: Database, outbox: OutboxDatabase, session: Any
) -> None:
    queue_json_publish(jobs, 1, connection=session)
    session.commit()
    second = opened(database)
    for each in (outbox, second):
        each.do(OF_REQUESTS[database.kind])
    more: list[DrainOutcome] = []
    waiting = threading.Thread(target=lambda: more.append(drain(second, "jobs", wait=True)))
    with outbox.locked("jobs", wait=False, silence=60) as mine:
        assert mine
        rows = outbox.oldest("jobs", 10)
        waiting.start()
        time.sleep(1.2)  # longer than each of the limits
        outbox.delete([row.number for row in rows])
    waiting.join()
    assert more == [DrainOutcome.EMPTY]
    second.close()


@pytest.mark.parametrize("database", [pytest.param("mariadb", marks=pytest.mark.mariadb)], indirect=True)
def test_a_wait_for_the_lock_that_somebody_ends_is_an_error(database: Database, outbox: OutboxDatabase) -> None:
    """Not a sign that another process publishes the queue: nobody may."""
    second = opened(database)
    number = second.one("SELECT CONNECTION_ID()")
    errors: list[OutboxError] = []

    def wait() -> None:
        try:
            drain(second, "jobs", wait=True)
        except OutboxError as error:
            errors.append(error)

    waiting = threading.Thread(target=wait)
    with outbox.locked("jobs", wait=False, silence=60):
        waiting.start()
        state = f"SELECT state FROM information_schema.processlist WHERE id = {number}"
        eventually(lambda: outbox.one(state) == "User lock")
        outbox.do(f"KILL QUERY {number}")
        waiting.join()
    assert "lock of queue 'jobs'" in str(*errors) or "interrupted" in str(*errors)


@pytest.mark.parametrize("database", [pytest.param("mariadb", marks=pytest.mark.mariadb)], indirect=True)
def test_the_session_is_as_before_when_a_pool_gets_it_back(database: Database, outbox: OutboxDatabase) -> None:
    connection = database.connect()
    outbox_database = OutboxDatabase("shop", connection, dialect_of(connection), lambda: None)
    outbox_database.do("SET SESSION wait_timeout = 1234, max_statement_time = 5")
    with outbox_database.locked("jobs", wait=False, silence=60):
        assert outbox_database.one("SELECT @@max_statement_time") == 0
    outbox_database.close()
    assert outbox_database.do("SELECT @@wait_timeout, @@max_statement_time") == [(1234, 5)]
    connection.close()


@pytest.mark.parametrize("error", [NotPublished, PublishUnknown])
def test_unconfirmed_events_stay_in_the_outbox(
    jobs: Queue[int],
    broker: MemoryBroker,
    outbox: OutboxDatabase,
    session: Any,
    error: type[NotPublished],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    queue_json_publish_many(jobs, range(4), connection=session)
    session.commit()

    def refuse(its: MemoryBroker, queue: str, messages: list[Message], delay: float, timeout: float) -> None:
        its.put(queue, messages[:3], delay)
        raise error("the third and fourth are not confirmed", [messages[2].id, messages[3].id])

    with monkeypatch.context() as patch:
        patch.setattr(MemoryBroker, "publish", refuse)
        with pytest.raises(error):
            drain(outbox, "jobs", wait=False)
    assert [row.message.body for row in outbox.oldest("jobs", 10)] == [b"2", b"3"]
    assert drain(outbox, "jobs", wait=False) is DrainOutcome.EMPTY
    ids = [message.id for message in broker.peek("jobs", 10)]
    assert numbers(broker) == [0, 1, 2, 2, 3]
    assert ids[2] == ids[3], "sent again, and known by its id"


REFUSE = {
    "sqlite": "CREATE TRIGGER full_ BEFORE DELETE ON postroom_outbox BEGIN SELECT RAISE(ABORT, 'disk full'); END",
    "postgres": """CREATE FUNCTION refuse() RETURNS trigger LANGUAGE plpgsql AS $$BEGIN RAISE 'disk full'; END$$;
    CREATE TRIGGER full_ BEFORE DELETE ON postroom_outbox EXECUTE FUNCTION refuse()""",
    "mariadb": """CREATE TRIGGER full_ BEFORE DELETE ON postroom_outbox
    FOR EACH ROW SIGNAL SQLSTATE '45000' SET MESSAGE_TEXT = 'disk full'""",
}


def test_what_the_database_does_not_delete_is_not_sent_again_and_again(
    jobs: Queue[int], broker: MemoryBroker, database: Database, outbox: OutboxDatabase, session: Any
) -> None:
    queue_json_publish_many(jobs, range(3), connection=session)
    session.commit()
    cursor = session.cursor()
    cursor.execute(REFUSE[database.kind])
    session.commit()
    for _ in range(3):
        with pytest.raises(OutboxError, match="disk full"):
            drain(outbox, "jobs", wait=False)
    assert numbers(broker) == [0, 1, 2]
    cursor.execute("DROP TRIGGER full_" + (" ON postroom_outbox" if database.kind == "postgres" else ""))
    queue_json_publish(jobs, 3, connection=session)
    session.commit()
    drain(outbox, "jobs", wait=False)
    assert numbers(broker) == [0, 1, 2, 3]
    assert outbox.queues() == []


@pytest.mark.parametrize(
    "database",
    [pytest.param(kind, marks=getattr(pytest.mark, kind)) for kind in ("postgres", "mariadb")],
    indirect=True,
)
def test_a_silent_lock_holder_loses_the_lock(
    jobs: Queue[int], broker: MemoryBroker, database: Database, outbox: OutboxDatabase, session: Any
) -> None:
    """As when its machine has lost the network, or stands still."""
    queue_json_publish(jobs, 1, connection=session)
    session.commit()
    silent = opened(database)

    def hang() -> None:
        with silent.locked("jobs", wait=False, silence=1.0) as mine:
            assert mine
            assert drain(outbox, "jobs", wait=True) is DrainOutcome.EMPTY
            assert numbers(broker) == [1]
            silent.delete([1])

    with pytest.raises(OutboxError):
        hang()
    assert outbox.queues() == []


@pytest.mark.parametrize("database", [pytest.param("mariadb", marks=pytest.mark.mariadb)], indirect=True)
def test_no_transaction_that_goes_on_is_waited_for(
    jobs: Queue[int], broker: MemoryBroker, database: Database, outbox: OutboxDatabase, session: Any
) -> None:
    """MariaDB would: for a list of numbers it reads the whole of a small table, and locks what it reads."""
    outbox.do("SET SESSION innodb_lock_wait_timeout = 1")
    other = database.connect()
    for part in (10, 20, 1000):
        queue_json_publish_many(jobs, range(part), connection=session)
        session.commit()
        queue_json_publish(jobs, -1, connection=other)
        queue_json_publish_many(jobs, range(part), connection=session)
        session.commit()
        while drain(outbox, "jobs", wait=False) is DrainOutcome.MORE:
            pass
        other.rollback()
    other.close()
    assert len(numbers(broker)) == 2 * (10 + 20 + 1000)


@pytest.mark.parametrize("level", ["READ UNCOMMITTED", "REPEATABLE READ", "SERIALIZABLE"])
@pytest.mark.parametrize("database", [pytest.param("mariadb", marks=pytest.mark.mariadb)], indirect=True)
def test_uncommitted_events_are_not_forwarded_at_any_isolation_level(
    jobs: Queue[int], broker: MemoryBroker, database: Database, outbox: OutboxDatabase, session: Any, level: str
) -> None:
    outbox.do(f"SET SESSION TRANSACTION ISOLATION LEVEL {level}")
    outbox.do("SET SESSION innodb_lock_wait_timeout = 1")
    for number in range(3):
        queue_json_publish(jobs, number, connection=session)
        drain(outbox, "jobs", wait=False)
        assert numbers(broker) == list(range(number))
        session.commit()
        drain(outbox, "jobs", wait=False)
        assert numbers(broker) == list(range(number + 1))
    assert outbox.queues() == []


def test_events_with_many_due_times_hold_no_lock_for_long(
    jobs: Queue[int], broker: MemoryBroker, outbox: OutboxDatabase, session: Any
) -> None:
    for number in range(3):
        queue_json_publish(jobs, number, delay=number + 1, connection=session)
    session.commit()
    configure(broker=URL, publish_timeout=1e-9)
    assert [drain(outbox, "jobs", wait=False) for _ in range(4)] == [
        DrainOutcome.MORE,
        DrainOutcome.MORE,
        DrainOutcome.EMPTY,
        DrainOutcome.EMPTY,
    ]
    broker.advance(10)
    assert numbers(broker) == [0, 1, 2]


def test_queues_whose_names_differ_only_in_case_stay_apart(
    broker: MemoryBroker, database: Database, outbox: OutboxDatabase, session: Any
) -> None:
    for number in range(3):
        write(session, "Mail" if number == 1 else "mail", [Message(f"n{number}", b"%d" % number, {}, 1.0)], 0)
    session.commit()
    other = opened(database)
    with outbox.locked("Mail", wait=False, silence=60):
        one = drain(other, "mail", wait=False) is DrainOutcome.LOCKED
    assert one == (database.kind == "mariadb"), "who reads the one there reads the other too"
    for name in outbox.queues():
        drain(other, name, wait=False)
    other.close()
    assert [message.id for message in broker.peek("mail", 9)] == ["n0", "n2"]
    assert [message.id for message in broker.peek("Mail", 9)] == ["n1"]


def test_queues_go_side_by_side(
    broker: MemoryBroker, database: Database, outbox: OutboxDatabase, session: Any
) -> None:
    for name in ("a", "b"):
        queue_json_publish(Queue(name, int), 1, connection=session)
    session.commit()
    other = opened(database)
    with outbox.locked("a", wait=False, silence=60) as mine:
        assert mine
        assert drain(other, "a", wait=False) is DrainOutcome.LOCKED
        assert drain(other, "b", wait=False) is DrainOutcome.EMPTY
    assert drain(other, "a", wait=False) is DrainOutcome.EMPTY
    other.close()


def heartbeat_files(outbox: OutboxDatabase) -> list[Path]:
    return list(Path(f"{outbox.file()}-postroom-relays").iterdir()) if outbox.file() else []


@pytest.mark.parametrize("off", [-40, 40])
def test_running_relays_are_counted(outbox: OutboxDatabase, session: Any, off: float) -> None:
    outbox.beat("one:1")
    assert outbox.relays() == 1
    session.cursor().execute(f"UPDATE postroom_relay SET seen = seen + {off}")  # or a clock was set back since
    session.commit()
    for file in heartbeat_files(outbox):
        os.utime(file, (time.time() + off,) * 2)
    assert outbox.relays() == 0
    outbox.beat("two:2")
    outbox.beat("two:2")
    assert outbox.relays() == 1
    outbox.leave("two:2")
    cursor = session.cursor()
    cursor.execute("SELECT COUNT(*) FROM postroom_relay")
    assert cursor.fetchone()[0] == 0, "who has ended is forgotten"
    assert heartbeat_files(outbox) == []


def test_heartbeats_beside_a_file_are_for_whoever_may_write_to_it(tmp_path: Path) -> None:
    file = tmp_path / "shop.db"
    folder = tmp_path / "shop.db-postroom-relays"
    with closing(OutboxDatabase.open("shop", lambda: sqlite3.connect(file))) as database:
        file.chmod(0o660)
        folder.touch()
        with pytest.raises(OutboxError, match="db-postroom-relays"):
            database.beat("one:1")
        folder.unlink()
        database.beat("one:1")
    assert folder.stat().st_mode & 0o777 == 0o770


def test_a_database_in_memory_gets_no_heartbeat(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    with closing(OutboxDatabase.open("shop", lambda: sqlite3.connect(":memory:"))) as database:
        database.create_tables()
        database.beat("one:1")
        assert database.relays() == 0
        database.leave("one:1")
    assert list(tmp_path.iterdir()) == []


@pytest.mark.medium
def test_large_events_are_not_all_held_at_once(
    jobs: Queue[int], broker: MemoryBroker, outbox: OutboxDatabase, session: Any
) -> None:
    count = 20
    for number in range(count):
        body = b'"' + b"x" * (1 << 20) + b'"'
        write(session, "jobs", [Message(f"n{number}", body, {}, time.time())], 0)
    session.commit()
    held = [len(row.message.body) for row in outbox.oldest("jobs", 1000)]
    assert len(held) == 16
    assert [drain(outbox, "jobs", wait=False) for _ in range(2)] == [DrainOutcome.MORE, DrainOutcome.EMPTY]
    assert [message.id for message in broker.peek("jobs", 100)] == [f"n{number}" for number in range(count)]


def test_a_missing_outbox_table_says_how_to_create_it(jobs: Queue[int], database: Database) -> None:
    mine = opened(database)
    with pytest.raises(OutboxError, match=r"'shop': no tables; create them: `manage\.py migrate"):
        mine.queues()
    mine.close()
    session = database.connect()
    with pytest.raises(OutboxError, match="nothing was enqueued: create its tables with `postroom relay --create-t"):
        queue_json_publish(jobs, 1, connection=session)
    session.close()


def test_a_lost_connection_is_reported(database: Database, outbox: OutboxDatabase) -> None:
    broken = opened(database)
    broken.close()
    with pytest.raises(OutboxError, match="the outbox in database 'shop': "):
        broken.queues()
