"""A bound application in tests that run in one transaction, on an engine that need not be the bound one."""

import asyncio
from collections.abc import Iterator
from typing import Annotated, Any

import pytest
from fastapi import Depends, FastAPI
from fastapi.testclient import TestClient
from flask import Flask
from flask_sqlalchemy import SQLAlchemy
from httpx import ASGITransport, AsyncClient
from sqlalchemy import Engine, NullPool, create_engine, inspect, make_url, text
from sqlalchemy.ext.asyncio import AsyncSession, async_sessionmaker, create_async_engine
from sqlalchemy.orm import Session, sessionmaker

from postroom import (
    AsyncRun,
    Queue,
    acancel_event,
    aqueue_json_publish,
    assign_queue,
    cancel_event,
    flow,
    queue_json_publish,
)
from postroom.core.runtime import runtime
from postroom.flask import init_app
from postroom.sqlalchemy import bind, current_async_session, current_session
from postroom.testing import faults
from postroom.testing.room import Room
from testbed.database import Database

POSTGRES = pytest.param("postgres", marks=pytest.mark.postgres)
ORDER = text("INSERT INTO orders VALUES (:number, 0)")
PAY = text("UPDATE orders SET paid = paid + 1 WHERE number = :number")
ORDERS = text("SELECT number, paid FROM orders ORDER BY number")


@pytest.fixture(autouse=True)
def queues() -> Iterator[None]:
    known = runtime.swap(runtime.current().copy())
    Queue("orders", int, max_attempts=1)
    Queue("receipts", int)
    yield
    runtime.swap(known)


@pytest.fixture
def engine(database: Database) -> Iterator[Engine]:
    """Has the table ``orders``, and checks that the test leaves nothing behind."""
    engine = create_engine(database.url, poolclass=NullPool)
    with engine.begin() as connection:
        connection.execute(text("CREATE TABLE orders (number int, paid int)"))
    yield engine
    with engine.connect() as connection:
        assert connection.execute(ORDERS).all() == []
    assert inspect(engine).get_table_names() == ["orders"]


def unreachable(url: str) -> Any:
    """Returns an engine like production's, which a test must not use."""

    def refuse() -> None:
        raise AssertionError("the test has used the bound engine")

    if make_url(url).get_dialect().is_async:
        return create_async_engine(url, async_creator=refuse)
    return create_engine(url, creator=refuse)


def pay(number: int) -> None:
    current_session().execute(PAY, {"number": number})
    queue_json_publish("receipts", number)
    current_session().commit()
    if number == 13:
        raise KeyError(number)


@pytest.mark.parametrize("mode", ["create_savepoint", "conditional_savepoint"])
@pytest.mark.parametrize("set_up", ["another engine", "configured factory"])
def test_a_worker_that_runs_once_shares_the_transaction(
    database: Database, engine: Engine, postroom: Room, mode: Any, set_up: str
) -> None:
    factory = sessionmaker(unreachable(database.url))
    bind(factory)
    assign_queue("orders", once=True)(pay)
    with engine.connect() as connection:
        connection.begin()
        if database.kind == "sqlite":
            connection.exec_driver_sql("BEGIN")
        if set_up == "configured factory":
            factory.configure(bind=connection, join_transaction_mode=mode)
        with factory(bind=connection, join_transaction_mode=mode) as session:
            for number in (1, 2, 13):
                session.execute(ORDER, {"number": number})
                queue_json_publish("orders", number, event_id=str(number))
            assert postroom.published("orders") == []
            session.commit()
            cancel_event("orders", "2")
            session.commit()
            with faults(twice=1):
                postroom.drain(raises=False)
            assert session.execute(ORDERS).all() == [(1, 1), (2, 0), (13, 0)]
            assert postroom.published("receipts") == [1]


@pytest.mark.parametrize("database", ["sqlite", POSTGRES], indirect=True)
@pytest.mark.parametrize("worker", ["async", "plain", "flow"])
def test_jobs_see_the_data_of_fastapis_overridden_session(
    database: Database, engine: Engine, postroom: Room, worker: str
) -> None:
    driver = {"sqlite": "sqlite+aiosqlite", "postgres": "postgresql+asyncpg"}[database.kind]
    url = str(engine.url.set(drivername=driver))
    app, factory = FastAPI(), async_sessionmaker(unreachable(url))
    bind(factory, app=app)

    async def apay(number: int) -> None:
        await current_async_session().execute(PAY, {"number": number})
        await aqueue_json_publish("receipts", number)

    async def as_flow(run: AsyncRun, number: int) -> None:
        await run.once(apay, number)

    if worker == "flow":
        flow("orders")(as_flow)
    else:
        assign_queue("orders", once=True)(apay if worker == "async" else pay)

    def get_session() -> AsyncSession:
        return factory()

    @app.post("/{number}")
    async def order(number: int, session: Annotated[AsyncSession, Depends(get_session)]) -> None:
        await session.execute(ORDER, {"number": number})
        await aqueue_json_publish("orders", number, event_id=str(number))
        await (session.rollback() if number == 13 else session.commit())

    async def main() -> None:
        async with create_async_engine(url, poolclass=NullPool).connect() as connection:
            await connection.begin()
            if database.kind == "sqlite":
                await connection.exec_driver_sql("BEGIN")
            async with AsyncSession(connection, join_transaction_mode="create_savepoint") as session:
                app.dependency_overrides[get_session] = lambda: session
                async with AsyncClient(transport=ASGITransport(app), base_url="http://test") as client:
                    for number in (1, 13, 2):
                        assert (await client.post(f"/{number}")).status_code == 200
                await acancel_event("orders", "2")
                await session.commit()
                assert postroom.published("orders") == [1, 2]
                await postroom.adrain()
                assert (await session.execute(ORDERS)).all() == [(1, 1), (2, 0)]
                assert postroom.published("receipts") == [1]

    asyncio.run(main())


@pytest.mark.parametrize("database", [POSTGRES], indirect=True)
@pytest.mark.parametrize("shared", [True, False])
def test_jobs_see_the_data_of_fastapis_blocking_sessions(
    database: Database, engine: Engine, postroom: Room, shared: bool
) -> None:
    app, factory = FastAPI(), sessionmaker(unreachable(database.url))
    bind(factory, app=app)
    assign_queue("orders", once=True)(pay)

    def get_session() -> Iterator[Session]:
        with Session(connection, join_transaction_mode="create_savepoint") as session:
            yield session

    @app.post("/{number}")
    def order(number: int, session: Annotated[Session, Depends(get_session)]) -> None:
        session.execute(ORDER, {"number": number})
        queue_json_publish("orders", number)
        session.rollback() if number == 2 else session.commit()

    with engine.connect() as connection:
        connection.begin()
        if shared:
            session = Session(connection, join_transaction_mode="create_savepoint")
            app.dependency_overrides[get_session] = lambda: session
        for number in (1, 2, 3):
            assert TestClient(app).post(f"/{number}").status_code == 200
        assert postroom.drain().done == 2
        assert connection.execute(ORDERS).all() == [(1, 1), (3, 1)]


def test_a_drain_says_what_waits_for_a_commit(postroom: Room, caplog: pytest.LogCaptureFixture) -> None:
    bind(engine := create_engine("sqlite://"))
    with Session(engine) as session:
        event_id = queue_json_publish("orders", 1)
        assert postroom.drain().left == 0
        assert f"leaves out the job {event_id}" in caplog.text
        session.commit()
        assert postroom.drain().left == 1


@pytest.mark.parametrize("database", [POSTGRES], indirect=True)
def test_flask_with_a_connection_as_its_engine(database: Database, engine: Engine, postroom: Room) -> None:
    app = Flask(__name__)
    app.config["SQLALCHEMY_DATABASE_URI"] = database.url
    db = SQLAlchemy(app, session_options={"join_transaction_mode": "create_savepoint"})
    init_app(app)
    assign_queue("orders", once=True)(pay)

    @app.post("/<int:number>")
    def order(number: int) -> str:
        db.session.execute(ORDER, {"number": number})
        queue_json_publish("orders", number)
        db.session.rollback() if number == 2 else db.session.commit()
        return ""

    with engine.connect() as connection:
        connection.begin()
        with app.app_context():
            db.engines[None] = connection
        for number in (1, 2, 13):
            assert app.test_client().post(f"/{number}").status_code == 200
        assert postroom.published("orders") == [1, 13]
        assert postroom.drain(raises=False).done == 1
        assert connection.execute(ORDERS).all() == [(1, 1), (13, 0)]
        assert postroom.published("receipts") == [1]


@pytest.mark.parametrize("database", ["sqlite"], indirect=True)
def test_a_test_that_commits_in_an_engine_of_its_own(database: Database, postroom: Room) -> None:
    bind(unreachable(database.url))
    assign_queue("orders", once=True)(pay)
    with Session(create_engine(database.url, poolclass=NullPool)) as session:
        session.execute(text("CREATE TABLE orders (number int, paid int)"))
        for number in (1, 13):
            session.execute(ORDER, {"number": number})
            queue_json_publish("orders", number)
        session.commit()
        postroom.drain(raises=False)
        assert session.execute(ORDERS).all() == [(1, 1), (13, 0)]
    assert postroom.published("receipts") == [1]
