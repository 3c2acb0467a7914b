"""``connection=`` with async sessions and connections."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any

import asyncpg
import psycopg
import pytest
from sqlalchemy.ext.asyncio import async_scoped_session, async_sessionmaker
from sqlalchemy.orm import Session

from postroom import (
    AsyncRun,
    Queue,
    acancel_event,
    anotify_flow,
    aqueue_json_publish,
    aqueue_json_publish_many,
    asend_event,
    cancel_event,
    flow,
)
from postroom.core.runtime import runtime
from postroom.errors import OutboxError, PostroomError
from postroom.sqlalchemy import bind
from testbed.database import Database
from testbed.waiting import TIMEOUT, eventually
from tests.sqlalchemy.shop import Shop, on_postgres, open_shop


@pytest.fixture
def shop(database: Database, tmp_path: Path) -> Iterator[Shop]:
    with open_shop(database, tmp_path) as shop:
        yield shop


KINDS = ["session", "scoped", "connection", "psycopg session", "asyncpg", "asyncpg pool", "psycopg", "blocking"]


@contextlib.asynccontextmanager
async def transaction(shop: Shop, kind: str) -> AsyncIterator[Any]:
    """Yields a connection in a transaction, which commits unless an exception is raised."""
    engine = shop.async_engine("psycopg" if kind == "psycopg session" else "asyncpg")
    if kind == "connection":
        async with engine.begin() as connection:
            yield connection
    elif kind == "asyncpg":
        async with contextlib.AsyncExitStack() as stack:
            connection = await asyncpg.connect(shop.address)
            stack.push_async_callback(connection.close)
            await stack.enter_async_context(connection.transaction())
            yield connection
    elif kind == "asyncpg pool":
        async with (
            asyncpg.create_pool(shop.address, min_size=1) as pool,
            pool.acquire() as connection,
            connection.transaction(),
        ):
            yield connection
    elif kind == "psycopg":
        async with await psycopg.AsyncConnection.connect(shop.address) as connection:
            yield connection
    elif kind == "blocking":
        with Session(shop.engine) as blocking_session, blocking_session.begin():
            yield blocking_session
    else:
        scoped = async_scoped_session(async_sessionmaker(engine), asyncio.current_task)
        async with scoped() as session, session.begin():
            yield scoped if kind == "scoped" else session


async def publish_and_roll_back(shop: Shop, kind: str) -> None:
    with contextlib.suppress(ZeroDivisionError):
        async with transaction(shop, kind) as connection:
            await aqueue_json_publish(shop.jobs, "rolled back", connection=connection)
            raise ZeroDivisionError


async def publish_and_commit(shop: Shop, kind: str) -> None:
    """Publishes 251 immediate and two delayed events, and cancels a delayed one. None arrives before the commit."""
    async with transaction(shop, kind) as connection:
        await aqueue_json_publish(shop.jobs, "é%s?:x $1", headers={"who": "ada"}, connection=connection)
        await aqueue_json_publish_many(shop.jobs, range(250), connection=connection)
        await aqueue_json_publish(shop.jobs, "kept", delay=3600, connection=connection)
        event_id = await aqueue_json_publish(shop.jobs, "cancelled", delay=3600, connection=connection)
        assert await acancel_event(shop.jobs, event_id, connection=connection) is None
        assert shop.arrived() == []


async def assert_only_committed_events_arrive(shop: Shop, kind: str) -> None:
    await publish_and_roll_back(shop, kind)
    await publish_and_commit(shop, kind)
    await asyncio.to_thread(eventually, lambda: len(shop.arrived()) >= 251)
    assert shop.arrived() == ["é%s?:x $1", *range(250)]
    assert runtime.broker().figures("jobs").delayed == 1


@on_postgres
@pytest.mark.parametrize("kind", KINDS)
def test_the_transaction_writes_to_the_broker(shop: Shop, kind: str) -> None:
    asyncio.run(assert_only_committed_events_arrive(shop, kind))


@pytest.mark.medium
@pytest.mark.parametrize(
    ("database", "kind"),
    [
        *(("sqlite", kind) for kind in ("session", "connection", "blocking")),
        *(pytest.param("postgres", kind, marks=pytest.mark.postgres) for kind in ("session", "asyncpg", "psycopg")),
    ],
    indirect=["database"],
)
def test_the_transaction_writes_to_the_outbox(shop: Shop, kind: str) -> None:
    shop.use_outbox()
    bind(shop.async_engine())  # for the background relay
    asyncio.run(assert_only_committed_events_arrive(shop, kind))


@on_postgres
@pytest.mark.parametrize("kind", ["session", "connection", "asyncpg pool", "psycopg"])
def test_consumers_are_woken_after_the_commit(shop: Shop, kind: str) -> None:
    async def main() -> str:
        async with await psycopg.AsyncConnection.connect(shop.address, autocommit=True) as listener:
            await listener.execute("LISTEN postroom")
            async with transaction(shop, kind) as connection:
                await aqueue_json_publish(shop.jobs, 1, connection=connection)
                assert [notification async for notification in listener.notifies(timeout=0.1)] == []
            # A Connection wakes them twice: after its commit, and when it returns to its pool.
            first_notification, *_ = [
                notification async for notification in listener.notifies(timeout=TIMEOUT, stop_after=1)
            ]
            return first_notification.payload

    assert asyncio.run(main()).split()[0] == "jobs"


@on_postgres
def test_notifications_and_live_events_join_too(shop: Shop) -> None:
    orders: Queue[int] = Queue("orders", int)

    @flow(orders)
    async def order(run: AsyncRun, number: int) -> None:
        await run.wait_for("paid")

    async def main() -> list[int]:
        counts = []
        for fails in (True, False):
            with contextlib.suppress(ZeroDivisionError):
                async with transaction(shop, "asyncpg") as connection:
                    await anotify_flow(orders, "1", "paid", connection=connection)
                    await asend_event({"paid": 1}, to="user:1", connection=connection)
                    if fails:
                        raise ZeroDivisionError
            async with transaction(shop, "asyncpg") as connection:
                counts += [
                    await connection.fetchval(f"SELECT count(*) FROM postroom.{table}")
                    for table in ("events", "entries")
                ]
        return counts

    assert asyncio.run(main()) == [0, 0, 1, 1]


@on_postgres
@pytest.mark.parametrize("kind", ["session", "asyncpg", "psycopg"])
def test_a_publish_that_waits_blocks_no_other_task_and_can_be_cancelled(shop: Shop, kind: str) -> None:
    async def publish() -> None:
        async with transaction(shop, kind) as connection:
            await aqueue_json_publish_many(shop.jobs, range(500), connection=connection)

    async def main() -> None:
        async with transaction(shop, "asyncpg") as lock_connection:
            await lock_connection.execute("LOCK postroom.events")
            task = asyncio.create_task(publish())
            async with asyncio.timeout(TIMEOUT):
                while not await lock_connection.fetchval("SELECT count(*) FROM pg_locks WHERE NOT granted"):
                    await asyncio.sleep(0.01)
            task.cancel()
            with pytest.raises(asyncio.CancelledError):
                await task
        await publish()

    assert shop.arrived() == []
    asyncio.run(main())
    assert shop.arrived() == list(range(500))


@on_postgres
@pytest.mark.parametrize("kind", ["session", "asyncpg pool", "psycopg"])
def test_errors_say_what_to_do(shop: Shop, kind: str) -> None:
    shop.use_outbox()

    async def main() -> None:
        async with transaction(shop, kind) as connection:
            with pytest.raises(PostroomError, match="which is async: await acancel_event instead"):
                cancel_event(shop.jobs, "1", connection=connection)
            await aqueue_json_publish(shop.jobs, 1, connection=connection)

    with pytest.raises(OutboxError, match="has no outbox"):
        asyncio.run(main())
