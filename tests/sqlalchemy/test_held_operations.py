"""A job does not outlive the rollback of writes that surrounded its enqueue, and a reader discards nothing."""

import asyncio
import subprocess
import sys
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
from flask import Flask
from flask_sqlalchemy import SQLAlchemy
from sqlalchemy import Engine, create_engine, insert, select, text
from sqlalchemy.ext.asyncio import async_sessionmaker
from sqlalchemy.orm import Session, scoped_session, sessionmaker

from postroom import Queue, aqueue_json_publish, assign_queue, queue_json_publish
from postroom.errors import PostroomError
from postroom.flask import init_app
from postroom.sqlalchemy import bind
from testbed.database import Database
from tests.sqlalchemy.shop import Base, Order, Shop, on_both, on_postgres, on_sqlite, open_shop

STATEMENTS = {"writes": insert(Order), "selects": select(Order), "reads": text("SELECT 1")}
each_statement = pytest.mark.parametrize("action", STATEMENTS)
each_ending = pytest.mark.parametrize("ending", ["commit", "rollback", "close"])


@pytest.fixture
def shop(database: Database, tmp_path: Path) -> Iterator[Shop]:
    with open_shop(database, tmp_path) as its:
        yield its


@pytest.fixture
def second(tmp_path: Path) -> Iterator[Engine]:
    engine = create_engine(f"sqlite:///{tmp_path}/second.db")
    Base.metadata.create_all(engine)
    yield engine
    engine.dispose()


def expected(action: str, ending: str) -> list[str]:
    return ["job"] if action != "writes" or ending == "commit" else []


def outbox_rows(shop: Shop) -> int:
    with shop.engine.connect() as connection:
        return connection.scalar(text("SELECT count(*) FROM postroom_outbox"))


@on_both
@each_statement
@each_ending
@pytest.mark.parametrize("kind", ["session", "connection"])
def test_a_task_follows_the_writes_of_its_parent(shop: Shop, action: str, ending: str, kind: str) -> None:
    bind(engine := shop.async_engine())

    async def confirm() -> None:
        await aqueue_json_publish(shop.jobs, "job")

    async def main() -> None:
        async with async_sessionmaker(engine)() if kind == "session" else engine.connect() as parent:
            await parent.execute(STATEMENTS[action])
            await asyncio.gather(confirm())
            assert action != "writes" or shop.arrived() == []
            await getattr(parent, ending)()

    asyncio.run(main())
    assert shop.arrived() == expected(action, ending)


@on_sqlite
def test_a_task_ignores_the_later_transactions_of_its_parent(shop: Shop) -> None:
    bind(sessions := async_sessionmaker(shop.async_engine()))
    has_written = asyncio.Event()

    async def in_background() -> None:
        await has_written.wait()
        await aqueue_json_publish(shop.jobs, "job")

    async def main() -> None:
        async with sessions() as session:
            task = asyncio.create_task(in_background())
            await session.commit()
            await session.execute(insert(Order))
            has_written.set()
            await task

    asyncio.run(main())
    assert shop.arrived() == ["job"]


@on_both
@each_statement
@each_ending
@pytest.mark.parametrize("kind", ["connection", "second session", "second connection"])
def test_a_job_follows_the_writes_around_it(shop: Shop, second: Engine, action: str, ending: str, kind: str) -> None:
    bind(shop.engine)
    engine = shop.engine if kind == "connection" else second
    with Session(engine) if kind == "second session" else engine.connect() as around:
        around.execute(STATEMENTS[action])
        shop.publish("job")
        assert shop.arrived() == ([] if action == "writes" else ["job"])
        getattr(around, ending)()
    assert shop.arrived() == expected(action, ending)


@on_both
def test_a_block_of_a_connection_has_savepoints_and_keeps_the_order(shop: Shop) -> None:
    bind(shop.engine)
    with suppress(KeyError), shop.engine.begin() as connection:
        shop.publish("before the write")
        connection.execute(insert(Order))
        raise KeyError
    with shop.engine.begin() as connection:
        connection.execute(insert(Order))
        shop.publish(1)
        with suppress(KeyError), connection.begin_nested():
            with connection.begin_nested():
                shop.publish("rolled back")
            raise KeyError
        shop.publish(2, connection=connection)
        shop.publish(3)
    assert shop.arrived() == [1, 2, 3]


@on_both
def test_a_connection_in_autocommit_holds_nothing(shop: Shop) -> None:
    bind(shop.engine)
    with shop.engine.connect().execution_options(isolation_level="AUTOCOMMIT") as connection:
        connection.execute(insert(Order))
        shop.publish("job")
        assert shop.arrived() == ["job"]


@on_both
@each_statement
@each_ending
@pytest.mark.parametrize("bound_is_inner", [True, False])
def test_a_job_needs_the_commits_of_both_databases(
    shop: Shop, second: Engine, action: str, ending: str, bound_is_inner: bool
) -> None:
    bind(shop.engine)
    bound, other = Session(shop.engine), Session(second)
    bound.execute(insert(Order))
    other.execute(STATEMENTS[action])
    shop.publish("job")
    ends = [bound.commit, getattr(other, ending)]
    for end in ends if bound_is_inner else reversed(ends):
        assert action != "writes" or shop.arrived() == []
        end()
    bound.close()
    other.close()
    assert shop.arrived() == expected(action, ending)
    if action == "writes" and bound_is_inner:
        assert outbox_rows(shop) == 0


@on_postgres
@each_statement
@each_ending
def test_a_job_needs_the_commits_of_both_sessions(shop: Shop, action: str, ending: str) -> None:
    bind(sessions := sessionmaker(shop.engine))
    with sessions() as outer:
        outer.execute(STATEMENTS[action])
        with sessions.begin() as inner:
            inner.add(Order())
            shop.publish("job")
        getattr(outer, ending)()
    assert shop.arrived() == expected(action, ending)


@pytest.mark.slow
@on_sqlite
def test_a_crash_between_two_commits_leaves_the_job_in_the_outbox(shop: Shop, second: Engine) -> None:
    script = f"""
import os, postroom, postroom.sqlalchemy, sqlalchemy
postroom.configure(broker="sqlite:///{shop.folder}/queues.db")
postroom.sqlalchemy.bind(engine := sqlalchemy.create_engine("{shop.url}"))
with sqlalchemy.create_engine("{second.url}").begin() as outer:
    outer.exec_driver_sql("INSERT INTO orders (number) VALUES (1)")
    with engine.begin() as inner:
        inner.exec_driver_sql("INSERT INTO orders (number) VALUES (1)")
        postroom.queue_json_publish(postroom.Queue("jobs"), "job")
    os._exit(0)
"""
    subprocess.run([sys.executable, "-c", script], check=True)
    assert (outbox_rows(shop), shop.arrived()) == (1, [])


@on_both
def test_a_session_that_has_only_read_discards_nothing_after_an_exception(shop: Shop, caplog: Any) -> None:
    bind(shop.engine)
    with suppress(KeyError), Session(shop.engine) as session:
        session.execute(select(Order))
        shop.publish("job")
        raise KeyError
    assert (shop.arrived(), caplog.messages) == (["job"], [])


@on_postgres
def test_a_read_only_transaction_enqueues_after_its_commit(shop: Shop) -> None:
    bind(shop.engine)
    with Session(shop.engine) as session:
        session.connection(execution_options={"postgresql_readonly": True}).execute(select(Order))
        shop.publish("job")
        session.commit()
    assert shop.arrived() == ["job"]


@on_sqlite
@each_statement
@pytest.mark.parametrize("kind", ["plain", "scoped", "connection", "Flask"])
def test_a_job_that_returns_with_uncommitted_writes_has_failed(
    shop: Shop, action: str, kind: str, request: pytest.FixtureRequest
) -> None:
    if kind == "Flask":
        app = Flask(__name__)
        app.config["SQLALCHEMY_DATABASE_URI"] = shop.url
        scoped = SQLAlchemy(app).session
        init_app(app)
    else:
        bind(scoped := scoped_session(sessionmaker(shop.engine)))
    opened = []

    @assign_queue(Queue("careless", int, max_attempts=1))
    def careless(_: int) -> None:
        opened.append({"plain": sessionmaker(shop.engine), "connection": shop.engine.connect}.get(kind, scoped)())
        opened[0].execute(STATEMENTS[action])

    room = request.getfixturevalue("postroom")
    queue_json_publish("careless", 1)
    if action == "writes":
        with pytest.raises(PostroomError, match="has returned with uncommitted writes"):
            room.drain()
    else:
        assert room.drain().done == 1
    assert action != "writes" or not opened[0].in_transaction()
    opened[0].close()
