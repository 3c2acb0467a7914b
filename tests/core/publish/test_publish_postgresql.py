"""Tests publishing while the PostgreSQL server stops, hangs or is read-only."""

import os
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from typing import Any

import psycopg
import pytest

from postroom.brokers.base import Broker
from postroom.brokers.connect import connect
from postroom.errors import NotPublished, PublishError, PublishUnknown
from testbed.database import Database
from testbed.postgres import Postgres
from testbed.proxy import Proxy
from testbed.waiting import TIMEOUT, eventually
from tests import forked
from tests.brokers.conformance.fork import in_fork
from tests.brokers.conformance.site import ids, message, messages

pytestmark = pytest.mark.postgres


@pytest.fixture
def database(postgres_server: Postgres) -> Iterator[Database]:
    yield postgres_server.create("publishing")
    postgres_server.drop("publishing")


@pytest.fixture
def broker(postgres_server: Postgres, database: Database) -> Iterator[Broker]:
    broker = connect(postgres_server.address("publishing"))
    yield broker
    broker.close()


def rows(database: Database, select: str) -> list[Any]:
    with psycopg.connect(database.url.replace("+psycopg", "")) as connection:
        return [value for (value,) in connection.execute(select).fetchall()]


IN_ORDER = "SELECT id FROM postroom.events WHERE lane = 'mails' ORDER BY seq"
WAITING_TO_WRITE = "SELECT pid FROM pg_locks WHERE NOT granted AND mode = 'RowExclusiveLock'"


@pytest.mark.medium
def test_a_restart_of_the_server_is_not_noticed(
    postgres_server: Postgres, database: Database, broker: Broker
) -> None:
    broker.publish("mails", sent := messages(3), 0, TIMEOUT)
    postgres_server.restart()
    broker.publish("mails", [first := message()], 0, TIMEOUT)
    assert rows(database, IN_ORDER) == ids([*sent, first])


@pytest.mark.medium
def test_nothing_that_is_confirmed_is_lost_with_the_server(
    postgres_server: Postgres, database: Database, broker: Broker
) -> None:
    confirmed, unknown, refused = [], [], []
    over = threading.Event()

    def publish() -> None:
        while not over.is_set():
            event = message()
            try:
                broker.publish("mails", [event], 0, TIMEOUT)
                confirmed.append(event.id)
            except PublishError as error:
                (refused if isinstance(error, NotPublished) else unknown).extend(error.unpublished)

    threads = [threading.Thread(target=publish) for _ in range(8)]
    for thread in threads:
        thread.start()
    for _ in range(3):
        before = len(confirmed)
        while len(confirmed) < before + 50:
            time.sleep(0.01)
        postgres_server.kill()
        postgres_server.start()
    over.set()
    for thread in threads:
        thread.join()
    there = rows(database, IN_ORDER)
    assert len(there) == len(set(there))
    assert set(confirmed) <= set(there) <= {*confirmed, *unknown}
    assert not refused


def test_the_outcome_is_unknown_if_the_answer_to_the_commit_is_lost(
    postgres_server: Postgres, database: Database
) -> None:
    with (
        closing(Proxy(postgres_server.port)) as proxy,
        closing(connect(proxy.through(postgres_server.address("publishing")))) as broker,
        ThreadPoolExecutor() as pool,
    ):
        broker.publish("mails", [message()], 0, TIMEOUT)
        with psycopg.connect(database.url.replace("+psycopg", "")) as locks:
            locks.execute("LOCK postroom.events IN ACCESS EXCLUSIVE MODE")
            publishing = pool.submit(broker.publish, "mails", [sent := message()], 0, TIMEOUT)
            eventually(lambda: rows(database, WAITING_TO_WRITE), "the server has the insert")
            proxy.down.held = True
        eventually(lambda: sent.id in rows(database, IN_ORDER), "it is committed")
        proxy.heal()
        assert isinstance(publishing.exception(), PublishUnknown), "the event is in the queue"


@pytest.mark.medium
def test_a_silent_server_raises_publish_unknown_in_time(database: Database, broker: Broker) -> None:
    broker.publish("mails", [message()], 0, TIMEOUT)
    with psycopg.connect(database.url.replace("+psycopg", "")) as locks:
        locks.execute("LOCK postroom.events IN ACCESS EXCLUSIVE MODE")
        began = time.monotonic()
        with pytest.raises(PublishUnknown, match="may or may not be enqueued"):
            broker.publish("mails", [message()], 0, 0.5)
        assert time.monotonic() - began < TIMEOUT, "it would wait for ever"
    broker.publish("mails", [message()], 0, TIMEOUT)


@pytest.mark.slow
def test_a_timeout_names_why_the_earlier_attempts_have_failed(
    postgres_server: Postgres, broker: Broker, monkeypatch: pytest.MonkeyPatch
) -> None:
    broker.publish("mails", [message()], 0, TIMEOUT)
    postgres_server.execute("ALTER DATABASE publishing SET default_transaction_read_only = on")
    timed_out = threading.Event()
    monkeypatch.setattr("postroom.brokers.postgresql.publish.sleep", lambda _: timed_out.wait(TIMEOUT))
    with closing(connect(postgres_server.address("publishing"))) as other:
        with pytest.raises(NotPublished, match="is read-only"):
            other.publish("mails", [message()], 0, 3)
        timed_out.set()


@pytest.mark.slow
def test_a_missing_server_raises_not_published(postgres_server: Postgres, database: Database, broker: Broker) -> None:
    postgres_server.stop()
    try:
        with pytest.raises(NotPublished, match=r"cannot connect to .*: .*refused"):
            broker.publish("mails", [message()], 0, 2)
        later = threading.Timer(0.5, postgres_server.start)
        later.start()
        broker.publish("mails", [event := message()], 0, TIMEOUT)
        later.join()
    finally:
        if postgres_server._server is None:
            postgres_server.start()
    assert rows(database, IN_ORDER) == [event.id]


@pytest.mark.medium
def test_an_event_that_cannot_be_kept_fails_alone(database: Database, broker: Broker) -> None:
    broker.publish("mails", [message()], 0, TIMEOUT)
    bad = message()
    bad.id = "\ud800"
    outcomes: dict[str, Exception | None] = {}

    def publish(event: Any) -> None:
        try:
            broker.publish("mails", [event], 0, TIMEOUT)
            outcomes[event.id] = None
        except NotPublished as error:
            outcomes[event.id] = error

    with psycopg.connect(database.url.replace("+psycopg", "")) as locks:  # so that they share a transaction
        locks.execute("LOCK postroom.events IN ACCESS EXCLUSIVE MODE")
        threads = [threading.Thread(target=publish, args=[event]) for event in (message(), bad, message(), message())]
        for thread in threads:
            thread.start()
        time.sleep(0.2)
    for thread in threads:
        thread.join()
    assert [event for event, error in outcomes.items() if error] == [bad.id]
    assert len(rows(database, IN_ORDER)) == 4


@pytest.mark.medium
def test_tables_that_are_gone_are_made_again(database: Database, broker: Broker) -> None:
    broker.publish("mails", [message()], 0, TIMEOUT)
    with psycopg.connect(database.url.replace("+psycopg", "")) as connection:
        connection.execute("DROP SCHEMA postroom CASCADE")
    broker.publish("mails", [event := message()], 0, TIMEOUT)
    assert rows(database, IN_ORDER) == [event.id]
    assert rows(database, "SELECT name FROM postroom.queues") == ["mails"]


@pytest.mark.medium
def test_parent_and_child_can_both_publish_after_a_fork(database: Database, broker: Broker) -> None:
    broker.publish("mails", [first := message()], 0, TIMEOUT)

    def publish() -> None:
        broker.publish("mails", [message()], 0, TIMEOUT)
        broker.close()

    with in_fork(publish):
        broker.publish("mails", [message()], 0, TIMEOUT)
    broker.publish("mails", [last := message()], 0, TIMEOUT)
    there = rows(database, IN_ORDER)
    assert (len(there), there[0], there[-1]) == (4, first.id, last.id)


@pytest.mark.medium
def test_a_process_that_ends_at_once_has_still_woken_the_consumers(
    postgres_server: Postgres, database: Database, broker: Broker
) -> None:
    broker.declare("mails")
    script = "from postroom import Queue, queue_json_publish; queue_json_publish(Queue('mails', int), 1)"
    with psycopg.connect(postgres_server.address("publishing"), autocommit=True) as listener:
        listener.execute("LISTEN postroom")
        for _ in range(3):
            environment = {**os.environ, "POSTROOM_BROKER": postgres_server.address("publishing")}
            assert forked.run(["-c", script], Path.cwd(), environment).returncode == 0
            (heard,) = listener.notifies(timeout=TIMEOUT, stop_after=1)
            assert heard.payload.split()[0] == "mails"
