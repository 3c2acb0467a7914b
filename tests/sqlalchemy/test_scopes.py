"""A publish joins the session of its request, in FastAPI and in Flask, or that of its worker."""

import asyncio
import contextlib
import threading
from collections.abc import AsyncIterator, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Annotated, Any

import httpx
import pytest
import sqlmodel
from fastapi import BackgroundTasks, Depends, FastAPI, HTTPException, Request, WebSocket
from fastapi.responses import StreamingResponse
from fastapi.testclient import TestClient
from flask import Flask, abort
from flask_sqlalchemy import SQLAlchemy
from sqlalchemy import create_engine, select, text
from sqlalchemy.ext.asyncio import AsyncSession, async_sessionmaker
from sqlalchemy.orm import Session, scoped_session, sessionmaker

from postroom import (
    Queue,
    Run,
    aqueue_json_publish,
    assign_queue,
    configure,
    flow,
    queue_json_publish,
)
from postroom.errors import PublishError, SettingsError
from postroom.live import asend_event, send_event
from postroom.sqlalchemy import bind
from testbed.database import Database
from testbed.waiting import TIMEOUT
from tests.sqlalchemy.shop import Order, Shop, on_both, on_postgres, on_sqlite, open_shop


@pytest.fixture
def shop(database: Database, tmp_path: Path) -> Iterator[Shop]:
    with open_shop(database, tmp_path) as its:
        yield its


def call_together(app: FastAPI, paths: list[str]) -> list[int]:
    async def main() -> list[int]:
        async with httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://shop") as client:
            return [each.status_code for each in await asyncio.gather(*map(client.post, paths))]

    return asyncio.run(main())


@pytest.mark.medium
@on_both
@pytest.mark.parametrize("with_app", [True, False])
def test_events_follow_the_session_of_an_async_dependency(shop: Shop, with_app: bool, caplog: Any) -> None:
    app, sessions = FastAPI(), async_sessionmaker(shop.async_engine())
    bind(sessions, app=app if with_app else None)
    everyone = asyncio.Barrier(6)

    async def get_db() -> AsyncIterator[AsyncSession]:
        async with sessions() as session:
            yield session

    @app.post("/{number}")
    async def order(number: int, session: Annotated[AsyncSession, Depends(get_db)], later: BackgroundTasks) -> None:
        await everyone.wait()
        await aqueue_json_publish(shop.jobs, number)
        await everyone.wait()
        session.add(new_order := Order())
        if number % 2:
            raise HTTPException(409)
        await session.commit()
        await session.refresh(new_order)
        await aqueue_json_publish(shop.jobs, 10 + number)
        later.add_task(shop.publish, 20 + number)

    assert call_together(app, [f"/{number}" for number in range(6)]) == [200, 409] * 3
    assert sorted(shop.arrived()) == [0, 2, 4, 10, 12, 14, 20, 22, 24]
    assert sum("bind(Session, app=app)" in each for each in caplog.messages) == (not with_app)


def blocking_application(shop: Shop, requests: int) -> FastAPI:
    app, everyone = FastAPI(), threading.Barrier(requests, timeout=TIMEOUT)

    @app.middleware("http")
    async def in_another_task(request: Request, call_next: Any) -> Any:
        return await call_next(request)

    def get_db() -> Iterator[Session]:
        with sqlmodel.Session(shop.engine) as session:
            yield session

    def log_in(session: Annotated[Session, Depends(get_db)]) -> None:
        session.execute(select(Order)).all()
        everyone.wait()

    def finish(number: int, session: Session) -> None:
        session.add(Order())
        if number % 2:
            raise HTTPException(409)
        session.commit()

    @app.post("/blocking/{number}", dependencies=[Depends(log_in)])
    def blocking(number: int, session: Annotated[Session, Depends(get_db)], later: BackgroundTasks) -> None:
        shop.publish(number)
        finish(number, session)
        later.add_task(aqueue_json_publish, shop.jobs, 10 + number)

    @app.post("/async/{number}", dependencies=[Depends(log_in)])
    async def mixed(number: int, session: Annotated[Session, Depends(get_db)]) -> None:
        await aqueue_json_publish(shop.jobs, number)
        finish(number, session)

    return app


@pytest.mark.medium
@on_both
def test_events_follow_the_session_of_a_blocking_dependency(shop: Shop) -> None:
    bind(shop.engine, app=(app := blocking_application(shop, 6)))
    paths = [*(f"/blocking/{number}" for number in range(4)), "/async/4", "/async/5"]
    assert call_together(app, paths) == [200, 409] * 3
    assert sorted(shop.arrived()) == [0, 2, 4, 10, 12]


@on_sqlite
@pytest.mark.parametrize("path", ["/blocking/1", "/async/1"])
def test_a_blocking_dependency_needs_the_application(shop: Shop, path: str) -> None:
    bind(shop.engine)
    with pytest.raises(SettingsError, match=r"bind\(engine, app=app\)"):
        TestClient(blocking_application(shop, 1)).post(path)
    assert shop.arrived() == []


@on_sqlite
def test_a_session_from_middleware_and_a_binding_from_the_lifespan(shop: Shop) -> None:
    @contextlib.asynccontextmanager
    async def lifespan(app: FastAPI) -> AsyncIterator[None]:
        bind(shop.engine, app=app)
        yield

    app = FastAPI(lifespan=lifespan)

    @app.middleware("http")
    async def with_session(request: Request, call_next: Any) -> Any:
        with Session(shop.engine) as request.state.db:
            return await call_next(request)

    @app.post("/{number}")
    async def order(number: int, request: Request) -> None:
        await aqueue_json_publish(shop.jobs, number)
        (request.state.db.rollback if number % 2 else request.state.db.commit)()

    with TestClient(app) as client:
        client.post("/1")
        client.post("/2")
    assert shop.arrived() == [2]


@on_both
def test_events_follow_the_session_of_flask_sqlalchemy(shop: Shop) -> None:
    db, app = SQLAlchemy(), Flask(__name__)
    bind(db)
    app.config["SQLALCHEMY_DATABASE_URI"] = shop.url
    db.init_app(app)

    @app.post("/<how>")
    def order(how: str) -> str:
        shop.publish(how)
        if not how.startswith("only-"):
            db.session.add(Order())
        if how.endswith("aborted"):
            abort(409)
        if how == "raised":
            raise ZeroDivisionError
        if how == "committed":
            db.session.commit()
            shop.publish("after")
        return ""

    for how in ("aborted", "raised", "forgotten", "committed", "only-published", "only-aborted"):
        app.test_client().post(f"/{how}")
    assert shop.arrived() == ["committed", "after", "only-published", "only-aborted"]


@on_sqlite
def test_a_worker_that_leaves_its_session_open(shop: Shop, request: pytest.FixtureRequest) -> None:
    bind(sessions := scoped_session(sessionmaker(shop.engine)))
    steps: Queue[str] = Queue("steps", str, max_attempts=1)

    @assign_queue(steps)
    def step(how: str) -> None:
        shop.publish(how)
        if how == "failed":
            sessions.add(Order())
            raise ZeroDivisionError

    sessions.commit()  # by an earlier event on this thread
    room = request.getfixturevalue("postroom")
    for how in ("failed", "done"):
        queue_json_publish(steps, how, outbox=False)
    room.drain(raises=False)
    assert room.published(shop.jobs) == ["done"]
    sessions.remove()


@on_sqlite
def test_the_event_of_a_finished_step_survives_a_later_failure(shop: Shop, request: pytest.FixtureRequest) -> None:
    bind(sessions := scoped_session(sessionmaker(shop.engine)))
    orders: Queue[int] = Queue("orders", int, max_attempts=1)

    def announce() -> None:
        shop.publish("announced")

    @flow(orders)
    def order(run: Run, number: int) -> None:
        run.step(announce)
        raise ZeroDivisionError

    room = request.getfixturevalue("postroom")
    queue_json_publish(orders, 1)
    room.drain(raises=False)
    assert room.published(shop.jobs) == ["announced"]
    sessions.remove()


@on_sqlite
def test_a_workers_live_events_wait_only_for_a_transaction(shop: Shop, request: pytest.FixtureRequest) -> None:
    bind(shop.engine)
    exports: Queue[int] = Queue("exports", int)

    @assign_queue(exports)
    def export(_: int) -> None:
        with Session(shop.engine) as session:
            session.execute(select(Order))
            send_event("progress", to="ada")
            session.add(Order())
            send_event("after a change", to="ada")
            session.rollback()
            session.begin()
            send_event("after begin", to="ada")
            session.rollback()

    room = request.getfixturevalue("postroom")
    queue_json_publish(exports, 1)
    room.drain()
    assert [each.payload for each in room.live_events()] == ["progress"]


@on_sqlite
def test_live_events_wait_for_a_request_but_not_for_a_websocket(shop: Shop, request: pytest.FixtureRequest) -> None:
    bind(sessions := async_sessionmaker(shop.async_engine()), app=(app := FastAPI()))

    @app.post("/")
    async def fail() -> None:
        async with sessions() as session:
            await asend_event("failed", to="ada")
            session.add(Order())
            raise HTTPException(409)

    @app.websocket("/")
    async def chat(socket: WebSocket) -> None:
        async with sessions() as session:
            await session.execute(select(Order))
            await asend_event("joined", to="ada")
            await socket.accept()
            await socket.receive()

    room, client = request.getfixturevalue("postroom"), TestClient(app)
    client.post("/")
    with client.websocket_connect("/"):
        assert [each.payload for each in room.live_events()] == ["joined"]


def async_application(shop: Shop) -> tuple[FastAPI, Any, Any]:
    """Returns the application, its factory of sessions, and a dependency that ends with a rollback."""
    bind(sessions := async_sessionmaker(shop.async_engine()), app=(app := FastAPI()))

    async def get_db() -> AsyncIterator[AsyncSession]:
        async with sessions() as session:
            yield session
            await session.rollback()

    return app, sessions, Annotated[AsyncSession, Depends(get_db)]


@on_postgres
def test_a_response_leaves_alone_a_session_that_another_task_is_using(shop: Shop) -> None:
    app, sessions, _ = async_application(shop)
    published, answered, tasks = asyncio.Event(), asyncio.Event(), []

    async def work() -> None:
        async with sessions() as session:
            await session.execute(text("SELECT 1"))
            await aqueue_json_publish(shop.jobs, "rolled back")
            published.set()
            await answered.wait()
            session.add(Order())
            await session.rollback()

    @app.post("/")
    async def start(later: BackgroundTasks) -> None:
        tasks.append(asyncio.create_task(work()))
        await published.wait()
        later.add_task(finish)

    async def finish() -> None:
        answered.set()
        await tasks[0]

    assert call_together(app, ["/"]) == [200]
    assert shop.arrived() == []


@on_postgres
@pytest.mark.parametrize("commits", [True, False])
def test_a_publish_that_the_endpoint_does_not_await_is_not_lost(shop: Shop, commits: bool) -> None:
    app, _, database = async_application(shop)
    tasks = []

    @app.post("/")
    async def forget(session: database) -> None:
        await session.execute(select(Order))
        if commits:
            session.add(Order())
            await session.commit()
        tasks.append(asyncio.create_task(aqueue_json_publish(shop.jobs, "forgotten")))

    async def main() -> None:
        async with httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://shop") as client:
            await client.post("/")
        await tasks[0]

    asyncio.run(main())
    assert shop.arrived() == ["forgotten"]


@on_sqlite
def test_a_transaction_that_a_stream_has_begun_keeps_its_events(shop: Shop) -> None:
    app, _, database = async_application(shop)

    @app.post("/")
    async def export(session: database) -> StreamingResponse:
        async def chunks() -> AsyncIterator[str]:
            await aqueue_json_publish(shop.jobs, "before a chunk")
            yield "first"
            await session.begin()
            await aqueue_json_publish(shop.jobs, "rolled back")
            yield "second"

        return StreamingResponse(chunks())

    assert call_together(app, ["/"]) == [200]
    assert shop.arrived() == ["before a chunk"]


@on_sqlite
def test_middleware_decides_after_an_error_status_also_in_a_mounted_application(shop: Shop) -> None:
    app, mounted = FastAPI(), FastAPI()
    app.mount("/shop", mounted)
    bind(shop.engine, app=app)

    @mounted.middleware("http")
    async def with_session(request: Request, call_next: Any) -> Any:
        with Session(shop.engine) as session:
            response = await call_next(request)
            session.commit() if response.status_code < 400 else session.rollback()
        return response

    @mounted.post("/{status}")
    async def order(status: int) -> None:
        await aqueue_json_publish(shop.jobs, status)
        raise HTTPException(status)

    assert call_together(app, ["/shop/202", "/shop/403"]) == [202, 403]
    assert shop.arrived() == [202]


@on_postgres
def test_requests_with_a_connection_do_not_wait_for_the_loops_threads(shop: Shop) -> None:
    bind(engine := create_engine(shop.url, pool_size=1, max_overflow=0), app=(app := FastAPI()))

    @app.post("/")
    async def order() -> None:
        session = Session(engine)
        session.execute(select(Order))
        await aqueue_json_publish(shop.jobs, "read")

    async def main() -> None:
        loop, go_on = asyncio.get_running_loop(), threading.Event()
        loop.set_default_executor(ThreadPoolExecutor(1))
        busy = loop.run_in_executor(None, go_on.wait, TIMEOUT)
        async with httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://shop") as client:
            await client.post("/")
        assert not busy.done()
        go_on.set()

    asyncio.run(main())
    assert shop.arrived() == ["read"]


@on_postgres
def test_a_request_fails_in_time_if_its_own_database_is_a_stalled_broker(shop: Shop) -> None:
    bind(shop.engine)
    shop.publish("first")
    configure(broker=shop.address, publish_timeout=0.5)
    with contextlib.closing(shop.engine.raw_connection()) as blocker:
        blocker.cursor().execute("LOCK TABLE postroom.events")
        with pytest.raises(PublishError), Session(shop.engine):
            shop.publish("stalled")
