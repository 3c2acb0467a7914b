"""Counts the connections that the application's database can spare."""

import sqlite3
import threading
import uuid
from collections.abc import Callable, Iterator
from contextlib import closing
from types import SimpleNamespace

import psycopg
import pytest
from sqlalchemy import NullPool, create_engine

from postroom.core.executor import database_server
from postroom.core.executor.database_server import count_connections
from postroom.core.executor.protocol import ConnectionCount
from postroom.core.outbox.database import OutboxDatabase
from testbed.postgres import Postgres

Use = Callable[[Callable[[], object]], None]


@pytest.fixture
def use(monkeypatch: pytest.MonkeyPatch) -> Use:
    """Makes the application connect with the given function."""

    def use(connect: Callable[[], object]) -> None:
        source = SimpleNamespace(open=lambda: OutboxDatabase.open("default", connect))
        runtime = SimpleNamespace(database=SimpleNamespace(outboxes=lambda: [source], defers_locks=lambda: False))
        monkeypatch.setattr(database_server, "current", lambda: runtime)

    monkeypatch.setattr(database_server, "_counter", database_server._Counter())
    return use


@pytest.fixture
def name(postgres_server: Postgres) -> Iterator[str]:
    """The name of a new database."""
    name = f"t{uuid.uuid4().hex}"
    postgres_server.create(name)
    yield name
    postgres_server.drop(name)


@pytest.mark.postgres
@pytest.mark.medium
def test_the_limit_of_the_database_counts_without_the_connection_that_asks(use: Use, postgres_server, name):
    postgres_server.execute(f"ALTER DATABASE {name} CONNECTION LIMIT 7")
    use(lambda: psycopg.connect(postgres_server.address(name)))
    with closing(psycopg.connect(postgres_server.address(name))):
        assert count_connections() == ConnectionCount(7, 6, is_pooled=False)


@pytest.mark.postgres
@pytest.mark.slow
def test_reserved_connections_are_not_available(use: Use, postgres_server, name):
    use(lambda: psycopg.connect(postgres_server.address(name)))
    reserved = "SELECT sum(setting::int) FROM pg_settings WHERE name LIKE '%reserved_connections'"
    expected = int(postgres_server.value("SHOW max_connections")) - postgres_server.value(reserved)
    assert count_connections().limit == expected


@pytest.mark.postgres
@pytest.mark.parametrize("through_sqlalchemy", [False, True])
def test_a_pooler_is_detected(use: Use, postgres_server, bouncer, name, through_sqlalchemy):
    for server in (postgres_server, bouncer):
        url = server.address(name)
        engine = create_engine(url.replace("postgresql:", "postgresql+psycopg:"), poolclass=NullPool)
        use(engine.raw_connection if through_sqlalchemy else lambda url=url: psycopg.connect(url))
        count = count_connections()
        assert count.free > 0
        assert count.is_pooled is (server is bouncer)


@pytest.mark.postgres
@pytest.mark.medium
def test_behind_a_pooler_only_a_client_in_a_transaction_is_busy(use: Use, bouncer, name):
    use(lambda: psycopg.connect(bouncer.address(name)))
    with closing(psycopg.connect(bouncer.address(name))) as client:
        client.execute("SELECT 1")
        assert count_connections().busy == 1
        client.commit()
        assert count_connections().busy == 0


@pytest.mark.parametrize(
    ("journal", "statement", "free"), [("wal", "BEGIN", 1), ("wal", "BEGIN IMMEDIATE", 0), ("delete", "BEGIN", 0)]
)
def test_sqlite_admits_another_writer_in_wal_mode_while_it_is_unlocked(use: Use, tmp_path, journal, statement, free):
    use(lambda: sqlite3.connect(tmp_path / "db", timeout=0))
    with closing(sqlite3.connect(tmp_path / "db")) as job:
        job.execute(f"PRAGMA journal_mode = {journal}")
        job.execute(statement)
        assert count_connections().free == free


def test_a_server_that_does_not_answer_has_no_connections_and_is_asked_only_once(use: Use, monkeypatch):
    monkeypatch.setattr(database_server, "COUNT_TIMEOUT", 0.05)
    attempts, released = [], threading.Event()
    use(lambda: attempts.append(None) or released.wait(30))
    try:
        assert [count_connections(), count_connections()] == [ConnectionCount(0, 0)] * 2
        assert len(attempts) <= 1
    finally:
        released.set()


def test_an_error_of_the_application_counts_as_no_connections(use: Use, monkeypatch):
    monkeypatch.setattr(database_server, "current", lambda: 1 / 0)
    assert count_connections() == ConnectionCount(0, 0)
