"""The event loop on which a test's async workers and lifespans run."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import pytest
from fastapi import FastAPI
from fastapi.testclient import TestClient
from sqlalchemy import make_url, text
from sqlalchemy.ext.asyncio import AsyncEngine, create_async_engine

from postroom import (
    AsyncRun,
    BatchWorker,
    DeadLetter,
    Queue,
    aqueue_json_publish,
    aqueue_json_request,
    assign_queue,
    current_event,
    flow,
    lifespan,
    on_buried,
    queue_json_publish,
)
from postroom.testing import faults
from postroom.testing.drained import Drained
from postroom.testing.room import Room, open_room
from testbed.postgres import Postgres

pytestmark = pytest.mark.usefixtures("own_registry")


@pytest.fixture
def anyio_backend() -> str:
    return "asyncio"


@pytest.fixture
def engine(postgres_server: Postgres) -> AsyncEngine:
    """An engine whose pooled connections belong to one loop, and a worker that uses it."""
    async_engine = create_async_engine(
        make_url(postgres_server.address("postgres")).set(drivername="postgresql+asyncpg")
    )

    @assign_queue("queries")
    async def query(last: bool) -> None:
        await select_one(async_engine)
        if last:
            await async_engine.dispose()

    return async_engine


async def select_one(engine: AsyncEngine) -> None:
    async with engine.connect() as connection:
        assert await connection.scalar(text("SELECT 1")) == 1


@pytest.mark.asyncio
async def test_adrain_runs_everything_async_on_the_callers_loop(postroom: Room) -> None:
    loops: dict[str, asyncio.AbstractEventLoop] = {}

    async def note(what: str) -> None:
        loops[what] = asyncio.get_running_loop()

    @lifespan
    async def resources() -> AsyncIterator[None]:
        await note("lifespan")
        yield

    @assign_queue("answers")
    async def answer(what: str) -> None:
        await note(what)

    @assign_queue("retried")
    async def retried(_: int) -> None:
        await note(f"attempt {current_event().attempt}")
        if current_event().attempt == 1:
            raise ValueError("not at first")
        await aqueue_json_request("answers", "request")

    @assign_queue(Queue("batches", int, max_attempts=1))
    class Batches(BatchWorker[int]):
        async def consume_batch(self, events: list[int]) -> None:
            await note(f"batch {[1 // each for each in events]}")

    @flow("flows")
    async def slow(run: AsyncRun, _: int) -> None:
        await run.sleep(3600)
        await run.step(note, "step")

    @on_buried
    async def buried(letter: DeadLetter) -> None:
        await note("buried")

    for queue, payload in (("retried", 1), ("batches", 0), ("batches", 1), ("flows", 1)):
        await aqueue_json_publish(queue, payload, delay=60)
    assert (await postroom.adrain(raises=False)).buried == 1
    await aqueue_json_request("answers", "test's request")
    expected = ("lifespan", "attempt 1", "attempt 2", "request", "batch [1]", "step", "buried", "test's request")
    assert loops == dict.fromkeys(expected, asyncio.get_running_loop())


@pytest.mark.anyio
async def test_adrain_with_faults_stays_on_the_tests_loop(postroom: Room) -> None:
    received: list[int] = []
    loop = asyncio.get_running_loop()

    @assign_queue("batches", batch_size=4)
    class Batches(BatchWorker[int]):
        async def start(self) -> None:
            self.loop = asyncio.get_running_loop()

        async def consume_batch(self, events: list[int]) -> None:
            assert self.loop is loop
            received.extend(events)

    with faults(twice=0.3, crash_after_effect=0.3, seed=1):
        for number in range(30):
            await aqueue_json_publish("batches", number)
        assert (await postroom.adrain()).done == 30
    assert set(received) == set(range(30))
    assert len(received) > 30


@pytest.mark.postgres
@pytest.mark.asyncio
async def test_workers_use_the_connections_of_an_async_test(postroom: Room, engine: AsyncEngine) -> None:
    await select_one(engine)
    await aqueue_json_publish("queries", payload=True)
    assert await postroom.adrain() == Drained(done=1)


@pytest.mark.postgres
def test_an_engine_survives_drains_and_tests(engine: AsyncEngine) -> None:
    for lasts in ((False, False), (True,)):
        with open_room() as room:
            for last in lasts:
                queue_json_publish("queries", payload=last)
                assert room.drain() == Drained(done=1)


@pytest.mark.postgres
def test_workers_share_the_loop_and_the_lifespan_of_a_test_client(postroom: Room, engine: AsyncEngine) -> None:
    life = []

    @asynccontextmanager
    async def of_app(app: FastAPI) -> AsyncIterator[dict[str, Any]]:
        life.append("start")
        yield {"run": life.count("start")}
        await engine.dispose()
        life.append("end")

    app = FastAPI(lifespan=of_app)
    web = lifespan(app)
    assign_queue("states")(lambda _: life.append(web.state["run"]))

    @app.post("/")
    async def order() -> None:
        await select_one(engine)
        await aqueue_json_publish("queries", payload=False)
        await aqueue_json_publish("states", 0)

    with TestClient(app) as client:
        for _ in range(2):
            client.post("/")
            assert postroom.drain() == Drained(done=2)
    queue_json_publish("states", 0)
    postroom.drain()
    assert life == ["start", 1, 1, "end", "start", 2, "end"]


def test_a_drain_cancels_the_tasks_that_workers_leave_behind(postroom: Room) -> None:
    tasks = []

    @assign_queue("jobs")
    async def work(_: int) -> None:
        tasks.append(asyncio.create_task(asyncio.Event().wait()))

    queue_json_publish("jobs", 1)
    postroom.drain()
    assert tasks[0].cancelled()
