"""After ``bind``, a publish joins the session that is open where it is called."""

import asyncio
import contextlib
import gc
import inspect
import subprocess
import sys
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any
from unittest import mock

import anyio
import pytest
from sqlalchemy import Insert, create_engine, event, select, text
from sqlalchemy.exc import DBAPIError, IntegrityError
from sqlalchemy.ext.asyncio import async_scoped_session, async_sessionmaker
from sqlalchemy.orm import Session, scoped_session, sessionmaker

from postroom import acancel_event, aqueue_json_publish, around_publish, cancel_event, configure, job
from postroom.core.runtime import runtime
from postroom.errors import PostroomError
from postroom.sqlalchemy import bind
from testbed.database import Database
from testbed.waiting import TIMEOUT, eventually
from tests.sqlalchemy.shop import Base, Order, Shop, on_both, on_postgres, on_sqlite, open_shop


@pytest.fixture
def shop(database: Database, tmp_path: Path) -> Iterator[Shop]:
    with open_shop(database, tmp_path) as its:
        yield its


def test_events_follow_the_commit_and_the_rollback(shop: Shop) -> None:
    bind(shop.engine)
    shop.publish("no session")
    with Session(shop.engine) as session:
        shop.publish("rolled back before the first statement")
        session.rollback()
        shop.publish("before the first statement")
        session.add(Order())
        shop.publish("opted out", outbox=False)
        assert shop.arrived() == ["no session", "opted out"]
        session.commit()
        shop.publish("rolled back after a commit")
        session.add(Order())
        session.flush()
        session.rollback()
        shop.publish("before the block")
        with session.begin():
            shop.publish("in the block")
    shop.publish("after the session")
    assert shop.arrived()[2:] == [
        "before the first statement",
        "before the block",
        "in the block",
        "after the session",
    ]


@on_postgres
def test_the_outbox_is_created_while_the_pool_is_empty(shop: Shop) -> None:
    shop.use_outbox()
    bind(engine := create_engine(shop.url, pool_size=1, max_overflow=0))
    with Session(engine) as session, session.begin():
        shop.publish("first")
    assert shop.arrived() == ["first"]


@on_postgres
def test_savepoints_and_an_explicit_connection_keep_the_order(shop: Shop) -> None:
    bind(sessions := sessionmaker(shop.engine))
    with sessions.begin() as session:
        shop.publish(1)
        with contextlib.suppress(ZeroDivisionError), session.begin_nested():
            with session.begin_nested():
                shop.publish("released, and then rolled back")
            shop.publish("rolled back", connection=session)
            raise ZeroDivisionError
        with session.begin_nested():
            shop.publish(2)
        shop.publish(3, connection=session)
        assert cancel_event(shop.jobs, shop.publish("cancelled")) is None
        shop.publish(4)
    assert shop.arrived() == [1, 2, 3, 4]


@on_both
def test_after_a_commit_and_a_refresh_the_event_is_published_at_the_close(shop: Shop) -> None:
    bind(shop.engine)
    with contextlib.suppress(ZeroDivisionError), Session(shop.engine) as session:
        session.add(order := Order())
        session.commit()
        session.refresh(order)
        shop.publish(order.number)
        raise ZeroDivisionError
    assert shop.arrived() == [order.number]


@on_sqlite
@pytest.mark.parametrize("how", ["added", "executed", "connection", "bulk", "modified", "failed", "explicit"])
def test_an_event_that_is_discarded_without_a_rollback_is_named(shop: Shop, how: str, caplog: Any) -> None:
    bind(shop.engine)
    with Session(shop.engine) as session, session.begin():
        session.add(Order(number=1))
    with contextlib.suppress(ZeroDivisionError), Session(shop.engine) as session:
        event_id = shop.publish("lost", connection=session if how == "explicit" else None)
        if how == "added":
            session.add(Order())
        elif how == "executed":
            session.execute(text("DELETE FROM orders"))
        elif how == "connection":
            session.connection().exec_driver_sql("DELETE FROM orders")
        elif how == "bulk":
            session.bulk_insert_mappings(Order, [{"number": 2}])
        elif how == "modified":
            session.get_one(Order, 1).email = "ada@example.com"
        elif how == "failed":
            session.add(Order())
            raise ZeroDivisionError
    assert shop.arrived() == []
    (warning,) = caplog.messages
    assert warning.startswith(f"the job {event_id} for queue 'jobs' is discarded")


@on_postgres
def test_a_session_that_only_reads_needs_no_commit(shop: Shop, caplog: Any) -> None:
    bind(shop.engine)
    try:
        raise ZeroDivisionError
    except ZeroDivisionError:
        with Session(shop.engine) as session:
            session.execute(select(Order))
            session.execute(text("select 1"))
            session.execute(text("SET LOCAL shop.tenant = 'ada'"))
            session.connection().execute(select(select(Order).cte()))
            shop.publish("read")
    assert (shop.arrived(), caplog.messages) == (["read"], [])


@on_both
def test_a_commit_that_fails_publishes_nothing(shop: Shop) -> None:
    bind(shop.engine)
    with Session(shop.engine) as session:
        session.add_all([Order(email="ada"), Order(email="ada")])
        shop.publish("failed")
        with pytest.raises(IntegrityError):
            session.commit()
        session.rollback()
        shop.publish("next")
        session.commit()
    assert shop.arrived() == ["next"]


@on_sqlite
def test_events_join_the_innermost_session_of_the_bound_engine(shop: Shop) -> None:
    bind(shop.engine)
    with Session(shop.engine) as outer:
        with Session(shop.engine) as inner:
            shop.publish("inner")
            inner.commit()
        outer.add(Order())
        with Session(shop.engine):
            shop.publish("handed to the outer session")
        with Session(create_engine("sqlite://")) as other:
            shop.publish("outer")
            other.commit()
        assert shop.arrived() == ["inner"]
        outer.rollback()
    assert shop.arrived() == ["inner"]


@on_both
def test_listeners_may_publish_during_the_commit(shop: Shop) -> None:
    bind(shop.engine)
    with Session(shop.engine) as session:
        event.listen(session, "after_flush", lambda *_: shop.publish("flush"))
        event.listen(session, "after_commit", lambda *_: shop.publish("commit"))
        session.add(Order())
        session.commit()
        assert shop.arrived() == ["flush", "commit"]


@on_sqlite
def test_a_scoped_session_is_joined_on_its_own_thread_only(shop: Shop) -> None:
    bind(sessions := scoped_session(sessionmaker(shop.engine)))
    sessions.add(Order())
    shop.publish("rolled back")
    thread = threading.Thread(target=shop.publish, args=["other thread"])
    thread.start()
    thread.join()
    sessions.rollback()
    sessions.remove()
    assert shop.arrived() == ["other thread"]


@pytest.mark.slow
@on_sqlite
def test_a_session_that_is_never_closed_publishes_when_it_is_collected_or_at_the_exit(shop: Shop) -> None:
    script = f"""
import postroom, postroom.sqlalchemy, sqlalchemy.orm
postroom.configure(broker="sqlite:///{shop.folder}/queues.db", publish_timeout={TIMEOUT})
postroom.sqlalchemy.bind(engine := sqlalchemy.create_engine("{shop.url}"))
session = sqlalchemy.orm.Session(engine)
session.commit()
postroom.queue_json_publish(postroom.Queue("jobs"), "exit")
"""
    subprocess.run([sys.executable, "-c", script], check=True)
    bind(shop.engine)
    session = Session(shop.engine)
    session.commit()
    shop.publish("collected")
    del session
    gc.collect()
    eventually(lambda: shop.arrived() == ["exit", "collected"], shop.arrived)


@on_sqlite
def test_a_database_in_memory_needs_no_relay(shop: Shop) -> None:
    bind(engine := create_engine("sqlite://"))
    with Session(engine) as session:
        shop.publish("rolled back")
        session.rollback()
        shop.publish("committed")
        session.commit()
        assert shop.arrived() == ["committed"]


@pytest.mark.medium
@on_both
@pytest.mark.parametrize("driver", ["asyncpg", "psycopg"])
def test_each_task_joins_its_own_session(shop: Shop, driver: str, caplog: Any) -> None:
    bind(sessions := async_sessionmaker(shop.async_engine(driver)))
    everyone = asyncio.Barrier(6)

    async def request(number: int) -> None:
        async with sessions() as session:
            await everyone.wait()
            await aqueue_json_publish(shop.jobs, number)
            await acancel_event(shop.jobs, await aqueue_json_publish(shop.jobs, "cancelled", delay=3600))
            await everyone.wait()
            await (session.rollback() if number % 2 else session.commit())

    async def in_background() -> None:
        await aqueue_json_publish(shop.jobs, 6)

    async def main() -> None:
        async with sessions() as session:
            await asyncio.gather(*map(request, range(6)))
            session.add(Order())
            await asyncio.create_task(in_background())
            await asyncio.to_thread(shop.publish, "a thread that works for this task")
            await aqueue_json_publish(shop.jobs, 7, outbox=False)
            await session.rollback()

    asyncio.run(main())
    assert sorted(shop.arrived()) == [0, 2, 4, 7]
    assert runtime.broker().figures("jobs").delayed == 0
    assert caplog.messages == []


@on_sqlite
def test_an_async_session_closed_without_a_commit_publishes_unless_it_has_written(shop: Shop) -> None:
    bind(sessions := async_scoped_session(async_sessionmaker(shop.async_engine()), asyncio.current_task))

    async def main() -> None:
        with contextlib.suppress(ZeroDivisionError):
            async with sessions():
                await aqueue_json_publish(shop.jobs, "failed")
                sessions.add(Order())
                raise ZeroDivisionError
        await sessions.execute(select(Order))
        await aqueue_json_publish(shop.jobs, "read")
        await sessions.remove()

    asyncio.run(main())
    assert shop.arrived() == ["read"]


@on_sqlite
def test_what_a_closed_session_cannot_publish_waits_in_the_outbox(shop: Shop) -> None:
    bind(shop.engine)
    configure(broker="no broker")
    with Session(shop.engine):
        shop.publish("read")
    with Session(shop.engine) as session:
        assert session.scalar(text("SELECT count(*) FROM postroom_outbox")) == 1
    shop.use_outbox()
    assert shop.arrived() == ["read"]


@on_sqlite
@pytest.mark.parametrize("ending", ["close", "rollback"])
def test_the_thread_of_a_cancelled_publish_does_not_outlive_the_transaction(shop: Shop, ending: str) -> None:
    bind(sessions := async_sessionmaker(shop.async_engine()))
    started, go_on, done = threading.Event(), threading.Event(), threading.Event()

    @around_publish  # middleware may block, so the publish needs a thread
    def middleware(queue: str, messages: Any) -> Iterator[None]:
        yield

    class Slow(ThreadPoolExecutor):
        def submit(self, call: Any) -> Any:  # type: ignore[override]
            future = super().submit(lambda: (started.set(), go_on.wait(TIMEOUT), call()))
            future.add_done_callback(lambda _: done.set())
            assert started.wait(TIMEOUT)
            return future

    async def main() -> None:
        asyncio.get_running_loop().set_default_executor(Slow())
        async with sessions() as session:
            session.add(Order())
            with pytest.raises(TimeoutError):
                async with asyncio.timeout(0):
                    await aqueue_json_publish(shop.jobs, "cancelled")
            await getattr(session, ending)()
            go_on.set()
            assert done.wait(TIMEOUT)
            await session.commit()

    asyncio.run(main())
    assert shop.arrived() == []


@on_both
@pytest.mark.parametrize("commits", [True, False])
def test_gather_and_wait_for_join_the_callers_session(shop: Shop, commits: bool, caplog: Any) -> None:
    bind(sessions := async_sessionmaker(shop.async_engine()))

    @job
    def receipt() -> None:
        pass

    async def main() -> None:
        async with sessions() as session:
            await asyncio.gather(aqueue_json_publish(shop.jobs, 1), receipt.aenqueue())
            await asyncio.wait_for(aqueue_json_publish(shop.jobs, 2), TIMEOUT)
            session.add(Order())
            await (session.commit() if commits else session.rollback())

    asyncio.run(main())
    assert (shop.arrived(), caplog.messages) == ([1, 2] if commits else [], [])
    shop.jobs = receipt.queue
    assert len(shop.arrived()) == commits


@on_sqlite
def test_a_publish_that_is_awaited_after_its_transaction_raises(shop: Shop) -> None:
    bind(sessions := async_sessionmaker(shop.async_engine()))

    async def main() -> None:
        async with sessions.begin():
            committed = aqueue_json_publish(shop.jobs, "committed")
        await asyncio.create_task(committed)
        async with sessions() as session:
            rolled_back = aqueue_json_publish(shop.jobs, "rolled back")
            session.add(Order())
            await session.rollback()
        with pytest.raises(PostroomError, match="the transaction ended before the job could join it"):
            await asyncio.create_task(rolled_back)

    asyncio.run(main())
    assert shop.arrived() == ["committed"]


def test_the_async_functions_still_look_like_coroutine_functions(own_registry: None) -> None:
    @job
    def receipt() -> None:
        pass

    for function in (aqueue_json_publish, acancel_event, receipt.aenqueue):
        assert inspect.iscoroutinefunction(function)
    with mock.patch("postroom.aqueue_json_publish", autospec=True, return_value="id") as patched:
        assert asyncio.run(patched("jobs", 1)) == "id"
    with pytest.warns(RuntimeWarning, match="'receipt.aenqueue' was never awaited"):
        receipt.aenqueue()


@pytest.mark.medium
@on_both
@pytest.mark.parametrize("driver", ["asyncpg", "psycopg"])
def test_listeners_of_an_async_session_may_publish(shop: Shop, driver: str) -> None:
    bind(sessions := async_sessionmaker(shop.async_engine(driver)))

    async def place_order(email: str) -> None:
        async with sessions.begin() as session:
            for name in ("before_commit", "after_flush", "after_commit"):
                event.listen(session.sync_session, name, lambda *_, name=name: shop.publish(name))
            event.listen(session.sync_session, "before_flush", lambda *_: shop.publish("at once", outbox=False))
            event.listen(session.sync_session, "before_flush", lambda *_: cancel_event(shop.jobs, shop.publish(0)))
            session.add(Order(email=email))

    asyncio.run(place_order("ada"))
    with pytest.raises(IntegrityError):
        asyncio.run(place_order("ada"))
    assert sorted(shop.arrived()) == ["after_commit", "after_flush", "at once", "at once", "before_commit"]


@on_both
@pytest.mark.parametrize("explicit", [False, True])
@pytest.mark.parametrize("routing", ["binds", "by the statement", "by the model"])
def test_a_session_with_several_engines_is_joined(shop: Shop, routing: str, explicit: bool) -> None:
    replica = create_engine("sqlite://")

    class ByStatement(Session):
        def get_bind(self, mapper: Any = None, *, clause: Any = None, bind: Any = None, **_: Any) -> Any:
            return bind or (shop.engine if self._flushing or isinstance(clause, Insert) else replica)

    class ByModel(Session):
        def get_bind(self, mapper: Any = None, *, bind: Any = None, **_: Any) -> Any:
            return bind or (replica if mapper is None else shop.engine)

    sessions = {
        "binds": sessionmaker(replica, binds={Base: shop.engine}),
        "by the statement": sessionmaker(class_=ByStatement),
        "by the model": sessionmaker(class_=ByModel),
    }[routing]
    bind(shop.engine)
    for ending in ("rollback", "commit"):
        with sessions() as session:
            shop.publish(f"before the write, {ending}")
            session.add(Order())
            if explicit:
                session.flush()
                shop.publish(f"explicit, {ending}", connection=session)
            getattr(session, ending)()
    assert shop.arrived() == ["before the write, commit", "explicit, commit"][: 1 + explicit]


@on_both
def test_a_listener_of_the_rollback_may_publish(shop: Shop) -> None:
    bind(shop.engine)
    with Session(shop.engine) as session:
        event.listen(session, "after_rollback", lambda _: shop.publish("listener"))
        session.execute(select(Order))
        shop.publish("rolled back")
        session.rollback()
    assert shop.arrived() == ["listener"]


@on_postgres
def test_a_rollback_that_fails_discards_the_events_too(shop: Shop) -> None:
    bind(shop.engine)
    with Session(shop.engine) as session:
        session.add(Order())
        shop.publish("rolled back")
        backend = session.scalar(text("SELECT pg_backend_pid()"))
        with shop.engine.connect() as other:
            other.execute(text(f"SELECT pg_terminate_backend({backend}, {TIMEOUT * 1000:.0f})"))
        with pytest.raises(DBAPIError):
            session.rollback()
    assert shop.arrived() == []


@on_postgres
def test_a_close_that_is_cancelled_still_settles_the_events(shop: Shop, caplog: Any) -> None:
    bind(sessions := async_sessionmaker(shop.async_engine()))

    async def main() -> None:
        session = sessions()
        await session.execute(text("DELETE FROM orders"))
        await aqueue_json_publish(shop.jobs, "discarded")
        with anyio.CancelScope() as scope:
            scope.cancel()
            await session.close()
        assert "is discarded" in caplog.text

    asyncio.run(main())
    assert shop.arrived() == []
