"""What a test sees of transactional publishes, in a database that has none of Postroom's tables."""

import asyncio
import sqlite3
from collections.abc import Iterator
from contextlib import closing, suppress
from typing import Any

import asyncpg
import psycopg
import pytest
from sqlalchemy import Engine, NullPool, create_engine, event, inspect, make_url, text
from sqlalchemy.exc import DBAPIError
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

from postroom import (
    Queue,
    Run,
    aqueue_json_publish,
    assign_queue,
    cancel_event,
    configure,
    event_status,
    flow,
    notify_flow,
    queue_json_publish,
    send_event,
)
from postroom.base.databases.dialect import Dialect
from postroom.core.runtime import runtime
from postroom.testing.room import Room
from testbed.database import Database

POSTGRES = pytest.param("postgres", marks=pytest.mark.postgres)
on_postgres = pytest.mark.parametrize("database", [POSTGRES], indirect=True)
on_sqlite = pytest.mark.parametrize("database", ["sqlite"], indirect=True)
on_both = pytest.mark.parametrize("database", ["sqlite", POSTGRES], indirect=True)


@pytest.fixture(autouse=True)
def jobs() -> Iterator[Queue[int]]:
    known = runtime.swap(runtime.current().copy())
    configure(live_secret="s" * 32)
    yield Queue("jobs", int)
    runtime.swap(known)


@pytest.fixture
def engine(database: Database) -> Engine:
    engine = create_engine(database.url, poolclass=NullPool)
    if database.kind == "sqlite":  # SQLAlchemy's recipe for savepoints
        event.listen(engine, "connect", lambda connection, _: setattr(connection, "isolation_level", None))
        event.listen(engine, "begin", lambda connection: connection.exec_driver_sql("BEGIN"))
    return engine


def publish(number: int, connection: Any) -> str:
    return queue_json_publish("jobs", number, connection=connection)


# Drivers


@on_both
def test_events_follow_the_transactions_of_a_drivers_connection(database: Database, postroom: Room) -> None:
    with closing(database.connect()) as connection:
        publish(1, connection)
        connection.rollback()
        publish(2, connection)
        connection.execute("SAVEPOINT inner_one")
        publish(3, connection)
        connection.execute("ROLLBACK TO inner_one")
        assert postroom.published("jobs") == []
        connection.commit()
        publish(4, connection)
        assert postroom.published("jobs") == [2]
        connection.commit()
        publish(5, connection)
    assert postroom.published("jobs") == [2, 4]
    assert inspect(create_engine(database.url, poolclass=NullPool)).get_table_names() == []


def test_a_worker_publishes_in_a_database_in_memory(jobs: Queue[int], postroom: Room) -> None:
    @assign_queue(jobs)
    def halve(number: int) -> None:
        if number > 1:
            with connection:
                publish(number // 2, connection)

    with closing(sqlite3.connect(":memory:")) as connection:
        with connection:
            publish(20, connection)
        assert postroom.drain().done == 5


@on_postgres
@pytest.mark.parametrize("driver", ["asyncpg", "psycopg"])
def test_events_follow_the_transactions_of_an_async_drivers_connection(
    database: Database, postroom: Room, driver: str
) -> None:
    url = str(make_url(database.url).set(drivername="postgresql"))

    async def use(connection: Any) -> None:
        with suppress(KeyError):
            async with connection.transaction():
                await aqueue_json_publish("jobs", 1, connection=connection)
                raise KeyError
        async with connection.transaction():
            await aqueue_json_publish("jobs", 2, connection=connection)
            assert postroom.published("jobs") == []
        assert postroom.published("jobs") == [2]

    async def main() -> None:
        if driver == "asyncpg":
            async with asyncpg.create_pool(url, min_size=1) as pool, pool.acquire() as connection:
                await use(connection)
        else:
            async with await psycopg.AsyncConnection.connect(url) as connection:
                await use(connection)

    asyncio.run(main())


def connect() -> Any:
    """What the setting ``outbox`` names."""


@pytest.mark.parametrize("database", [pytest.param("mariadb", marks=pytest.mark.mariadb)], indirect=True)
def test_a_connection_to_mariadb_uses_the_outbox(
    database: Database, postroom: Room, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(f"{__name__}.connect", database.connect)
    configure(outbox=f"{__name__}:connect")
    with closing(database.connect()) as connection:
        cursor = connection.cursor()
        for statement in Dialect("mysql").create_statements():
            cursor.execute(statement)
        publish(1, connection)
        connection.rollback()
        publish(2, connection)
        cursor.execute("""UPDATE postroom_outbox SET meta = '{"id": "of another program"}'""")
        publish(3, connection)
        connection.commit()
        assert postroom.published("jobs") == postroom.published("jobs") == [3]
        assert cursor.execute("SELECT * FROM postroom_outbox") == 1


# SQLAlchemy


@pytest.mark.parametrize("kind", ["connection", "session", "create_savepoint", "conditional_savepoint"])
def test_events_follow_commits_rollbacks_and_savepoints(engine: Engine, postroom: Room, kind: Any) -> None:
    with engine.connect() as connection:
        session: Any = connection if kind == "connection" else Session(engine)
        if kind.endswith("savepoint"):
            connection.begin()
            session = Session(bind=connection, join_transaction_mode=kind)
        with suppress(KeyError), session.begin_nested():
            with session.begin_nested():
                publish(1, session)
            raise KeyError
        with session.begin_nested():
            publish(2, session)
            with suppress(KeyError), session.begin_nested():
                publish(3, session)
                raise KeyError
        assert postroom.published("jobs") == []
        session.commit()
        session.execute(text("SELECT 1"))
        session.rollback()
        assert postroom.published("jobs") == [2]
        publish(4, session)
        session.rollback()
        publish(5, session)
        session.commit()
        publish(6, session)
        session.close()
        assert postroom.published("jobs") == [2, 5]


@on_both
@pytest.mark.parametrize("outer", [False, True])
def test_events_follow_the_transactions_of_async_sessions(database: Database, postroom: Room, outer: bool) -> None:
    driver = {"sqlite": "sqlite+aiosqlite", "postgres": "postgresql+asyncpg"}[database.kind]
    engine = create_async_engine(make_url(database.url).set(drivername=driver), poolclass=NullPool)

    async def main() -> None:
        async with engine.connect() as connection:
            await connection.begin()
            async with AsyncSession(connection if outer else engine, join_transaction_mode="create_savepoint") as its:
                await aqueue_json_publish("jobs", 1, connection=its)
                await its.rollback()
                await aqueue_json_publish("jobs", 2, connection=its)
                await its.commit()
            await aqueue_json_publish("jobs", 3, connection=connection)
            assert postroom.published("jobs") == [2]
            await connection.commit()
        assert postroom.published("jobs") == [2, 3]

    asyncio.run(main())


@on_sqlite
def test_events_follow_a_session_within_the_applications_transaction(engine: Engine, postroom: Room) -> None:
    with engine.begin() as connection, Session(connection) as session:
        publish(1, session)
    with suppress(KeyError), engine.begin() as connection:
        with Session(connection) as session, session.begin():
            publish(2, session)
        raise KeyError
    with engine.connect().execution_options(isolation_level="AUTOCOMMIT") as connection:
        publish(3, connection)
    assert postroom.published("jobs") == [1, 3]


@on_postgres
def test_a_commit_that_fails_publishes_nothing(engine: Engine, postroom: Room) -> None:
    with Session(engine) as session:
        session.execute(
            text("CREATE TABLE once (id int UNIQUE INITIALLY DEFERRED); INSERT INTO once VALUES (1), (1)")
        )
        publish(1, session)
        with pytest.raises(DBAPIError, match="duplicate"):
            session.commit()
    with Session(engine) as session, session.begin():
        publish(2, session)
        with suppress(DBAPIError):
            session.execute(text("SELECT 1 / 0"))
    with Session(engine) as session, session.begin():
        publish(3, session)
        with suppress(DBAPIError), session.begin_nested():
            session.execute(text("SELECT 1 / 0"))
    assert postroom.published("jobs") == [3]


@on_sqlite
def test_the_broker_has_an_event_as_soon_as_it_is_committed(engine: Engine, postroom: Room) -> None:
    with Session(engine) as session, session.begin():
        event_id = publish(1, session)
    assert event_status("jobs", event_id).state == "ready"
    with Session(engine) as session, session.begin():
        publish(2, session)
    queue_json_publish("jobs", 3)
    assert postroom.published("jobs") == [1, 2, 3]


@on_sqlite
@pytest.mark.parametrize("commits", [True, False])
def test_cancellations_notifications_and_live_events_follow_the_commit(
    jobs: Queue[int], engine: Engine, postroom: Room, commits: bool
) -> None:
    seen: list[Any] = []
    assign_queue(jobs)(lambda number: seen.append(number))

    @flow("orders")
    def order(run: Run, number: int) -> None:
        seen.append(run.wait_for("paid", timeout=60))

    flow_id = queue_json_publish("orders", 1)
    postroom.drain(timeouts=False)
    event_id = queue_json_publish(jobs, 1)
    with Session(engine) as session:
        cancel_event(jobs, event_id, connection=session)
        notify_flow("orders", flow_id, "paid", "by card", connection=session)
        send_event({"a": 1}, to="all", connection=session)
        session.commit() if commits else session.rollback()
    postroom.drain(timeouts=False)
    assert (seen, len(postroom.live_events())) == ((["by card"], 1) if commits else ([1], 0))
