"""Publishing on a connection that is handed over: DB-API drivers and SQLAlchemy, each with a real relay."""

import asyncio
import contextlib
import json
import sqlite3
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import psycopg
import pymysql
import pytest
import sqlalchemy
from sqlalchemy import create_engine
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session, scoped_session, sessionmaker

from postroom import Queue, configure, queue_json_publish, queue_json_publish_many
from postroom.base.databases.dialect import Dialect
from postroom.core.runtime import runtime
from postroom.errors import OutboxError, PostroomError
from postroom.testing.room import Room
from testbed.database import Database
from tests.core.outbox.connection_kinds import connection_kinds

from .shop import Shop

on_sqlite = pytest.mark.parametrize("database", ["sqlite"], indirect=True)
on_postgres = pytest.mark.parametrize(
    "database", [pytest.param("postgres", marks=pytest.mark.postgres)], indirect=True
)


@pytest.fixture
def jobs() -> Iterator[Queue[Any]]:
    known = runtime.swap(runtime.current().copy())
    yield Queue("jobs")
    runtime.swap(known)


@pytest.fixture
def shop(tmp_path: Path, database: Database) -> Iterator[Shop]:
    """With its tables made."""
    new_shop = Shop(tmp_path, database)
    result = new_shop.postroom("relay", "--create-tables")
    assert result.returncode == 0, result.stderr
    yield new_shop
    new_shop.broker.close()


connect: Callable[[], Any]
"""What the setting ``outbox`` names."""


@pytest.mark.slow
def test_a_commit_publishes_and_a_rollback_does_not(database: Database, shop: Shop, jobs: Queue[Any]) -> None:
    with connection_kinds(database) as handed_over, shop.relaying():
        expected: list[Any] = []
        for number, connection in enumerate(handed_over):
            queue_json_publish(jobs, "no", connection=connection)
            connection.rollback()
            queue_json_publish(jobs, [number, "é%s?:x"], headers={"n": number, "who": "ada"}, connection=connection)
            queue_json_publish_many(jobs, [[number, part] for part in range(250)], connection=connection)
            queue_json_publish(jobs, "later", delay=3600, connection=connection)
            connection.commit()
            expected += [[number, "é%s?:x"], *([number, part] for part in range(250))]
        came = shop.arrived("jobs", len(expected), delayed=len(handed_over))
        assert [json.loads(message.body) for message in came] == expected
        assert came[251].headers == {"n": 1, "who": "ada"}
        assert len({message.id for message in came}) == len(expected)
        assert shop.broker.figures("jobs").delayed == len(handed_over)


@pytest.mark.medium
def test_many_and_large_events_pass_through_one_transaction(database: Database, shop: Shop, jobs: Queue[Any]) -> None:
    large = Queue[Any]("large", max_bytes=1 << 21)
    connection = database.connect()
    queue_json_publish_many(jobs, range(5000), connection=connection)
    queue_json_publish_many(large, [letter * (1 << 20) for letter in "abc"], connection=connection)
    connection.commit()
    connection.close()
    with shop.relaying():
        assert [json.loads(message.body) for message in shop.arrived("jobs", 5000)] == list(range(5000))
        assert [json.loads(message.body)[0] for message in shop.arrived("large", 3)] == ["a", "b", "c"]


@pytest.mark.medium
def test_connections_of_a_pool_do_for_the_relay(database: Database, shop: Shop, jobs: Queue[Any]) -> None:
    shop.write_database_module(shop.pooled)
    engine = create_engine(database.url)
    with Session(engine) as session, session.begin():
        queue_json_publish(jobs, 1, connection=session)
    with shop.relaying():
        shop.arrived("jobs", 1)
    engine.dispose()


def test_a_pool_gets_its_connection_back_as_it_was(
    database: Database, shop: Shop, jobs: Queue[Any], monkeypatch: pytest.MonkeyPatch, postroom: Room
) -> None:
    engine = create_engine(database.url, pool_size=1)
    monkeypatch.setattr(f"{__name__}.connect", engine.raw_connection, raising=False)
    configure(outbox=f"{__name__}:connect")
    with Session(engine) as session:
        for number, published in enumerate([[0], [0], [0, 2]]):
            queue_json_publish(jobs, number, connection=session)
            session.rollback() if number == 1 else session.commit()
            assert postroom.published(jobs) == published, "by that connection too"
    configure()
    engine.dispose()


@on_postgres
def test_in_autocommit_it_is_committed_at_once(database: Database, shop: Shop, jobs: Queue[Any]) -> None:
    url = sqlalchemy.make_url(database.url).set(drivername="postgresql")
    connection: Any = psycopg.connect(url.render_as_string(), autocommit=True, row_factory=psycopg.rows.dict_row)
    queue_json_publish(jobs, 1, connection=connection)
    with connection.transaction(force_rollback=True):
        queue_json_publish(jobs, 2, connection=connection)
    connection.close()
    with shop.relaying():
        assert [message.body for message in shop.arrived("jobs", 1)] == [b"1"]


@pytest.mark.medium
@on_sqlite
def test_transactions_of_sqlite_however_they_are_begun(database: Database, shop: Shop, jobs: Queue[Any]) -> None:
    path = database.django["NAME"]
    by_hand = sqlite3.connect(path, isolation_level=None)
    by_hand.execute("BEGIN IMMEDIATE")
    queue_json_publish(jobs, 1, connection=by_hand)
    by_hand.execute("COMMIT")
    queue_json_publish(jobs, 2, connection=by_hand)  # none is open: at once
    by_hand.close()
    with contextlib.closing(sqlite3.connect(path, factory=Shops)) as of_a_subclass, of_a_subclass:
        of_a_subclass.row_factory = sqlite3.Row
        queue_json_publish(jobs, 3, connection=of_a_subclass)
    with contextlib.closing(sqlite3.connect(path, autocommit=False)) as always_in_one:
        queue_json_publish(jobs, 4, connection=always_in_one)
        always_in_one.commit()
        shop.write_database_module(
            f"import sqlite3\ndef connect(): return sqlite3.connect({path!r}, autocommit=False)"
        )
    with shop.relaying():
        assert [message.body for message in shop.arrived("jobs", 4)] == [b"1", b"2", b"3", b"4"]


class Shops(sqlite3.Connection):
    """An application's own."""


@on_postgres
def test_an_asynchronous_session_hands_over_what_it_runs_on(database: Database, shop: Shop, jobs: Queue[Any]) -> None:
    def publish(its: Session, numbers: list[int]) -> None:
        queue_json_publish(jobs, numbers[0], connection=its)
        queue_json_publish_many(jobs, numbers[1:], connection=its)

    async def work() -> None:
        engine = create_async_engine(sqlalchemy.make_url(database.url).set(drivername="postgresql+psycopg_async"))
        async with AsyncSession(engine) as session:
            await session.run_sync(publish, [1, 2])
            await session.rollback()
            await session.run_sync(publish, [3, 4, 5])
            await session.commit()
            with pytest.raises(PostroomError, match="AsyncSession, which is async: await aqueue_json_publish in"):
                queue_json_publish(jobs, 0, connection=session)
        await engine.dispose()

    asyncio.run(work())
    with shop.relaying():
        assert [message.body for message in shop.arrived("jobs", 3)] == [b"3", b"4", b"5"]


class Instrumented:
    """As those that trace statements wrap a connection."""

    def __init__(self, wrapped: Any) -> None:
        self._wrapped = wrapped

    @property  # type: ignore[misc]
    def __class__(self) -> Any:
        return self._wrapped.__class__

    def __getattr__(self, name: str) -> Any:
        return getattr(self._wrapped, name)


@pytest.mark.medium
@on_sqlite
def test_an_instrumented_connection_is_accepted(database: Database, shop: Shop, jobs: Queue[Any]) -> None:
    with contextlib.closing(database.connect()) as connection:
        queue_json_publish(jobs, 1, connection=Instrumented(connection))
        connection.commit()
    with shop.relaying():
        shop.arrived("jobs", 1)


def test_without_the_tables_nothing_is_published(database: Database, jobs: Queue[Any]) -> None:
    with connection_kinds(database) as handed_over:
        for connection in handed_over:
            with pytest.raises(OutboxError) as caught:
                queue_json_publish(jobs, "does not exist", connection=connection)
            connection.rollback()
            assert str(caught.value) == (
                "the database of connection= has no outbox, so nothing was enqueued: "
                "create its tables with `postroom relay --create-tables`"
            )


@on_sqlite
def test_other_errors_of_the_driver_pass_through(database: Database, shop: Shop, jobs: Queue[Any]) -> None:
    with connection_kinds(database) as handed_over:
        errors = []
        for connection in handed_over:
            close(connection)
            with pytest.raises((sqlite3.Error, sqlalchemy.exc.SQLAlchemyError)) as caught:
                queue_json_publish(jobs, "no such table: postroom_outbox", connection=connection)
            errors.append(caught.type.__name__)
    assert errors == ["OperationalError"] * 5


def close(connection: Any) -> None:
    """Makes the database read-only for it."""
    statement = "PRAGMA query_only = 1"
    if isinstance(connection, sqlalchemy.Connection | Session | scoped_session):
        connection.execute(sqlalchemy.text(statement))
    else:
        connection.cursor().execute(statement)


SUPPORTED = "PostgreSQL (psycopg, psycopg2), MariaDB or MySQL (mysqlclient, PyMySQL, mariadb) and SQLite (sqlite3)"


@pytest.mark.parametrize(
    ("wrong", "named"),
    [
        (lambda: "default", "builtins.str"),
        (lambda: create_engine("sqlite://"), "sqlalchemy.engine.base.Engine"),
        (lambda: sessionmaker(create_engine("sqlite://")), "sqlalchemy.orm.session.sessionmaker"),
        (lambda: sqlite3.connect(":memory:").cursor(), "sqlite3.Cursor"),
    ],
)
def test_an_object_that_is_not_a_connection_is_refused(
    jobs: Queue[Any], wrong: Callable[[], Any], named: str
) -> None:
    with pytest.raises(PostroomError) as caught:
        queue_json_publish(jobs, 1, connection=wrong())
    assert str(caught.value) == (
        f"connection= does not accept {named}: pass a connection of {SUPPORTED}, or SQLAlchemy's Connection or"
        " Session. The async functions also take their async forms, and asyncpg's"
    )


@on_sqlite
def test_a_connection_goes_with_neither_using_nor_outbox(database: Database, shop: Shop, jobs: Queue[Any]) -> None:
    with contextlib.closing(database.connect()) as connection:
        for wrong in ({"using": "default"}, {"outbox": False}):
            with pytest.raises(PostroomError, match="leave out using= and outbox="):
                queue_json_publish(jobs, 1, connection=connection, **wrong)


@pytest.mark.parametrize(
    ("vendor", "error"),
    [
        ("postgresql", psycopg.errors.UndefinedTable("FEHLER:  Relation »postroom_outbox« existiert nicht")),
        ("mysql", pymysql.err.ProgrammingError(1146, "Tabelle 'shop.postroom_outbox' existiert nicht")),
    ],
)
def test_a_missing_table_is_recognised_in_every_language(vendor, error) -> None:
    assert Dialect(vendor).is_missing_table(error)
    assert not Dialect(vendor).is_missing_table(type(error)("a table of the application"))
