"""Eager tests, in a project without Django."""

import asyncio
import subprocess
import sys
import unittest
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
from fastapi import FastAPI
from fastapi.testclient import TestClient
from flask import Flask
from flask_sqlalchemy import SQLAlchemy
from sqlalchemy import Engine, NullPool, create_engine, text
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine
from sqlalchemy.orm import sessionmaker

from postroom import Run, flow, job, notify_flow
from postroom.core.runtime import runtime
from postroom.flask import init_app
from postroom.sqlalchemy import bind, current_session
from postroom.testing import PostroomFixture, PostroomMixin

pytestmark = pytest.mark.postroom_eager

INSERT = text("INSERT INTO orders VALUES (1)")
COUNT = text("SELECT count(*) FROM orders")


@pytest.fixture(autouse=True)
def _own_queues() -> Iterator[None]:
    snapshot = runtime.swap(runtime.current().copy())
    yield
    runtime.swap(snapshot)


@pytest.fixture
def ran() -> list[str]:
    return []


@pytest.fixture(params=["sync", "async"])
def note(request: pytest.FixtureRequest, ran: list[str]) -> Any:
    def note(word: str) -> None:
        ran.append(word)
        if word == "bad":
            raise ValueError(word)

    async def note_async(word: str) -> None:
        note(word)

    return job(note if request.param == "sync" else note_async)


@pytest.fixture
def engine(tmp_path: Path) -> Engine:
    engine = create_engine(f"sqlite:///{tmp_path}/shop.db", poolclass=NullPool)
    with engine.begin() as connection:
        connection.execute(text("CREATE TABLE orders (number int)"))
    return engine


def test_a_job_runs_at_its_enqueue(postroom: PostroomFixture, note: Any, ran: list[str]) -> None:
    note.enqueue("now")
    assert ran == ["now"]
    note.with_options(delay=3600).enqueue("later")
    assert ran == ["now", "later"]
    assert len(postroom.published(note)) == 2


@pytest.mark.postroom_eager(False)
def test_a_test_can_opt_out(postroom: PostroomFixture, note: Any, ran: list[str]) -> None:
    note.enqueue("waits")
    assert ran == []


def test_a_failure_is_raised_once_and_stops_no_other_job(note: Any, ran: list[str]) -> None:
    with pytest.raises(ValueError, match="bad"):
        note.enqueue_many([("bad",), ("good",)])
    assert ran == ["bad", "good"]
    note.enqueue("next")
    assert ran == ["bad", "good", "next"]


def test_a_job_enqueued_by_a_job_runs_after_it(note: Any, ran: list[str]) -> None:
    @job
    def parent() -> None:
        note.enqueue("child")
        with ThreadPoolExecutor() as threads:
            threads.submit(note.enqueue, "from a thread").result(10)
        ran.append("parent")

    parent.enqueue()
    assert ran == ["parent", "child", "from a thread"]


def test_a_flow_waits_for_its_notification() -> None:
    answers = []

    @flow
    def approve(run: Run, number: int) -> None:
        answers.append(run.wait_for("answer", timeout=60))

    flow_id = approve.enqueue(1)
    assert answers == []
    notify_flow(approve, flow_id, "answer", "yes")
    assert answers == ["yes"]


def test_async_enqueues_run_their_jobs(note: Any, ran: list[str]) -> None:
    async def main() -> None:
        with pytest.raises(ValueError, match="bad"):
            await note.aenqueue("bad")
        await asyncio.gather(*(note.aenqueue("good") for _ in range(20)))
        assert ran == ["bad"] + ["good"] * 20

    asyncio.run(main())


def test_a_job_runs_when_its_connection_commits(engine: Engine) -> None:
    counts = []

    @job
    def count() -> None:
        with engine.connect() as own:
            counts.append(own.scalar(COUNT))

    with engine.begin() as connection:
        count.with_options(connection=connection).enqueue()
        connection.execute(INSERT)
    assert counts == [1]


def test_a_job_follows_its_session(engine: Engine, note: Any, ran: list[str]) -> None:
    bind(factory := sessionmaker(engine))
    with factory() as session:
        note.enqueue("rolled back")
        session.rollback()
        session.execute(INSERT)
        with session.begin_nested():
            note.enqueue("bad")
        assert ran == []
        with pytest.raises(ValueError, match="bad"):
            session.commit()
        with session.begin():
            note.enqueue("in a block")
            assert ran == ["bad"]
        assert ran == ["bad", "in a block"]
        assert session.scalar(COUNT) == 1
        note.enqueue("after the commit")
        assert ran[-1] == "after the commit"
    with factory():
        note.enqueue("at the close")
    assert ran[-1] == "at the close"


def test_a_job_shares_the_outer_transaction_of_the_test(engine: Engine) -> None:
    bind(factory := sessionmaker(engine))

    @job(once=True)
    def order_again() -> None:
        current_session().execute(INSERT)

    with engine.connect() as connection:
        connection.execute(INSERT)
        factory.configure(bind=connection, join_transaction_mode="create_savepoint")
        with factory.begin() as session:
            session.execute(INSERT)
            order_again.enqueue()
        assert connection.scalar(COUNT) == 3


def test_a_job_follows_its_async_session(engine: Engine, note: Any, ran: list[str]) -> None:
    url = engine.url.set(drivername="sqlite+aiosqlite")
    bind(factory := async_sessionmaker(create_async_engine(url, poolclass=NullPool)))

    async def main() -> None:
        async with factory.begin() as session:
            await session.execute(INSERT)
            await note.aenqueue("in a block")
            assert ran == []
        assert ran == ["in a block"]
        async with factory() as session:
            await note.with_options(connection=session).aenqueue("bad")
            with pytest.raises(ValueError, match="bad"):
                await session.commit()
            assert await session.scalar(COUNT) == 1
            await note.aenqueue("after the commit")
            assert ran[-1] == "after the commit"

    asyncio.run(main())


@pytest.mark.medium
def test_a_blocking_commit_in_an_async_view_runs_the_job(engine: Engine, note: Any, ran: list[str]) -> None:
    app = FastAPI()

    @app.get("/")
    async def order() -> list[str]:
        with sessionmaker(engine).begin() as session:
            note.with_options(connection=session).enqueue("ordered")
        return ran

    assert TestClient(app).get("/").json() == ["ordered"]


@pytest.mark.parametrize("commits", [True, False])
def test_a_flask_request_runs_its_job(engine: Engine, note: Any, ran: list[str], commits: bool) -> None:
    app = Flask(__name__)
    app.config.update(SQLALCHEMY_DATABASE_URI=engine.url, SQLALCHEMY_ENGINE_OPTIONS={"poolclass": NullPool})
    database = SQLAlchemy(app)
    bind(database)
    init_app(app)

    @app.get("/")
    def order() -> str:
        note.enqueue("ordered")
        if commits:
            database.session.execute(INSERT)
            database.session.commit()
        return str(database.session.scalar(COUNT))

    assert app.test_client().get("/").text == str(int(commits))
    assert ran == ["ordered"]


@pytest.mark.postroom_eager(False)
def test_the_mixin_has_a_switch_for_the_class_and_the_test(note: Any, ran: list[str]) -> None:
    class Case(PostroomMixin, unittest.IsolatedAsyncioTestCase):
        eager = True

        async def test(self) -> None:
            await note.aenqueue("eager")
            self.eager = False
            await note.aenqueue("waits")

    result = unittest.TestResult()
    Case("test").run(result)
    assert result.errors == []
    assert ran == ["eager"]


SUITE = """
import postroom

ran = []

@postroom.job
def note() -> None:
    ran.append(True)

def test_without_a_fixture():
    note.enqueue()
    assert ran
"""


@pytest.mark.slow
@pytest.mark.postroom_eager(False)
def test_an_ini_option_makes_the_suite_eager(tmp_path: Path) -> None:
    (tmp_path / "pytest.ini").write_text("[pytest]\npostroom_eager = true\n")
    (tmp_path / "test_suite.py").write_text(SUITE)
    result = subprocess.run(
        [sys.executable, "-m", "pytest"], cwd=tmp_path, capture_output=True, text=True, check=False
    )
    assert result.returncode == 0, result.stdout
