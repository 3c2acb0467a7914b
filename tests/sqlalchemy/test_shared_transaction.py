"""Code that applications already have cannot break ``once=True``, whichever sessions it opens, commits or closes."""

import asyncio
import gc
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import nullcontext, suppress
from contextvars import copy_context
from itertools import count
from types import FrameType
from typing import Any

import flask
import pytest
from flask_sqlalchemy import SQLAlchemy
from sqlalchemy import create_engine, event, func, insert, select, text
from sqlalchemy.exc import IntegrityError, InvalidRequestError
from sqlalchemy.orm import Session, scoped_session
from sqlalchemy.pool import AsyncAdaptedQueuePool
from sqlalchemy.util import await_only

from postroom import (
    Queue,
    Retry,
    TimeLimitReached,
    Worker,
    acancel_event,
    assign_queue,
    cancel_event,
    flow,
    queue_json_publish,
)
from postroom.base.wire.message import Message
from postroom.core.queues import registry
from postroom.core.runtime import runtime
from postroom.core.runtime.extension import Extension
from postroom.core.runtime.runtime import broker
from postroom.errors import DeclarationError, PostroomError
from postroom.sqlalchemy import bind, current_async_session, current_session
from postroom.testing.room import Room
from testbed.waiting import TIMEOUT
from tests.sqlalchemy.ledger import DRIVERS, Entry, Ledger, ledger_on, servers  # noqa: F401

blocking = pytest.mark.parametrize("app", ["sqlite"], indirect=True)
only_async = pytest.mark.parametrize("app", ["sqlite+aiosqlite"], indirect=True)
everywhere = pytest.mark.parametrize("app", DRIVERS, indirect=True)


@pytest.fixture
def app(request: pytest.FixtureRequest) -> Iterator[Ledger]:
    yield from ledger_on(request)


def once(app: Ledger, act: Callable[[], object]) -> None:
    inbox = runtime.current().database.inbox("q", None)
    app.call(lambda: inbox.recording(["A"], lambda fresh: fresh and act()))


def holds(app: Ledger, act: Callable[[], object], expected: list[int]) -> None:
    """Checks that a failure after ``act`` undoes all of it, and that it otherwise has its effect once."""
    with pytest.raises(ZeroDivisionError):
        once(app, lambda: (act(), 1 / 0))
    assert app.entries() == []
    for _ in range(2):
        once(app, act)
        assert app.entries() == expected


def add(session: Session, number: int, key: int | None = None) -> None:
    session.add(Entry(id=key, number=number))
    session.flush()


@everywhere
def test_helpers_may_commit_and_roll_back(app: Ledger) -> None:
    def act() -> None:
        session = app.session()
        for number, key in [(1, 100_001), (2, 100_001), (3, 100_002)]:
            try:
                session.execute(insert(Entry).values(id=key, number=number))
                session.commit()
            except IntegrityError:
                session.rollback()
        add(session, 4)
        session.rollback()
        session.add(Entry(number=5))  # the end of the worker commits it

    holds(app, act, [1, 3, 5])


@everywhere
def test_sessions_and_connections_of_its_own_take_part_and_need_no_connection(app: Ledger) -> None:
    if not app.is_async:
        app.bind(pool_size=1, max_overflow=0, pool_timeout=1)

    def act() -> None:
        add(app.session(), 1)
        with app.new_session() as reader:
            assert reader.scalars(select(Entry.number)).all() == [1]
            with app.new_session() as writer:
                add(writer, 2)
                writer.commit()
        with Session(app.blocking) as forgetful:
            add(forgetful, 3)
        with app.blocking.execution_options(logging_token="copy").begin() as connection:
            connection.execute(insert(Entry).values(number=4))
        with app.session().begin_nested(), app.new_session() as other, other.begin():
            with suppress(ZeroDivisionError), other.begin_nested():
                add(other, 5)
                raise ZeroDivisionError
            add(other, 6)

    holds(app, act, [1, 2, 4, 6])


@everywhere
def test_sessions_may_commit_in_any_order(app: Ledger) -> None:
    def act() -> None:
        with app.new_session() as first, app.new_session() as second:
            for number, session in enumerate([first, second, first]):
                add(session, number)
            first.commit()
            second.commit()

    holds(app, act, [0, 1, 2])


@everywhere
def test_a_session_that_reads_with_any_statement_is_not_a_writer(app: Ledger) -> None:
    read = text("WITH own AS (SELECT number FROM ledger_entry) SELECT * FROM own")

    def act() -> None:
        app.new_session().execute(read).all()  # it is left open
        with app.new_session() as reader:
            reader.execute(select(Entry).with_for_update()).all()
            add(app.session(), 1)
            reader.execute(read).all()
            with app.session().begin_nested():
                reader.close()
                add(app.session(), 2)

    holds(app, act, [1, 2])


@pytest.mark.parametrize("app", DRIVERS[2:4], indirect=True)
def test_a_write_inside_a_select_is_a_write(app: Ledger) -> None:
    insertion = "INSERT INTO ledger_entry (number, note) VALUES (9, '') RETURNING number"
    app.sql(f"CREATE OR REPLACE FUNCTION book() RETURNS integer LANGUAGE sql AS $${insertion}$$")

    def act() -> None:
        add(app.session(), 1)
        with app.new_session() as other:
            other.execute(select(func.book()))

    with pytest.raises(PostroomError, match="neither committed nor closed"):
        once(app, lambda: app.new_session().execute(select(func.book())))
    with app.new_session() if not app.is_async else nullcontext() as early:
        if early is not None:
            early.execute(select(Entry))
            with pytest.raises(PostroomError, match="in use before the transaction began"):
                once(app, lambda: early.execute(select(func.book())))
    holds(app, act, [1])


def undoes_a_commit(app: Ledger) -> None:
    with app.new_session() as outer:
        add(outer, 1)
        with app.new_session() as inner, inner.begin():
            add(inner, 2)


def leaves_a_session_open(app: Ledger) -> None:
    add(app.new_session(), 1)


def swallows_a_flush(app: Ledger) -> None:
    with suppress(IntegrityError):
        app.session().add(Entry(number=None))
        app.session().flush()


def changes_the_level(app: Ledger) -> None:
    app.session().connection(execution_options={"isolation_level": "AUTOCOMMIT"})


@pytest.mark.parametrize("app", ["sqlite", "sqlite+aiosqlite"], indirect=True)
@pytest.mark.parametrize(("act", "said"), [
    (undoes_a_commit, "another session has written since"),
    (leaves_a_session_open, "neither committed nor closed"),
    (swallows_a_flush, r"Call session.rollback\(\)"),
    (changes_the_level, "cannot become AUTOCOMMIT"),
])  # fmt: skip
def test_what_cannot_take_part_fails_the_attempt(app: Ledger, act: Callable[[Ledger], None], said: str) -> None:
    with pytest.raises(PostroomError, match=said):
        once(app, lambda: act(app))
    assert (app.entries(), app.sql("SELECT * FROM postroom_inbox")) == ([], [])


@blocking
def test_a_session_that_was_in_use_before_cannot_write(app: Ledger) -> None:
    with app.new_session() as early:
        early.scalars(select(Entry)).all()
        with pytest.raises(PostroomError, match="in use before the transaction began"):
            once(app, lambda: add(early, 1))


@only_async
def test_an_async_worker_cannot_write_with_the_blocking_engine(app: Ledger) -> None:
    bind(app.factory, app.outside)
    with Session(app.outside) as session, pytest.raises(PostroomError, match=r"blocking engine.*current_async_"):
        once(app, lambda: add(session, 1))


@blocking
def test_sqlite_may_have_the_listener_that_begins_transactions(app: Ledger) -> None:
    app.bind(connect_args={"isolation_level": None}, execution_options={"isolation_level": "SERIALIZABLE"})
    event.listen(app.engine, "begin", lambda connection: connection.exec_driver_sql("BEGIN"))
    holds(app, lambda: (add(app.session(), 1), app.session().commit()), [1])


@blocking
def test_a_scoped_session_is_the_current_one_meanwhile(app: Ledger) -> None:
    scoped = scoped_session(app.factory)
    bind(scoped)
    before = scoped()
    before.scalars(select(Entry)).all()
    holds(app, lambda: scoped.add(Entry(number=1)), [1])
    assert scoped() is before
    scoped.remove()


@blocking
def test_the_session_of_flask_is_the_current_session(app: Ledger) -> None:
    site = flask.Flask(__name__)
    site.config["SQLALCHEMY_DATABASE_URI"] = app.url
    db = SQLAlchemy(site)
    bind(db)

    def act() -> None:
        assert db.session() is current_session()
        db.session.add(Entry(number=1))
        db.session.commit()
        with site.app_context():
            db.session.add(Entry(number=2))
            db.session.commit()
        db.session.add(Entry(number=3))

    with site.app_context():
        holds(app, act, [1, 2, 3])


@pytest.mark.parametrize("app", ["sqlite", "sqlite+aiosqlite"], indirect=True)
def test_events_reach_the_outbox_with_the_real_commit(app: Ledger, monkeypatch: pytest.MonkeyPatch) -> None:
    seen = []
    monkeypatch.setattr(
        "postroom.core.relay.background_relay.of_process.put",
        lambda *_: seen.append(len(app.sql("SELECT * FROM postroom_outbox"))),
    )
    sent = Queue("sent", int)

    def act() -> None:
        app.publish(sent, 1)
        with app.session() as session:
            session.commit()
        with app.new_session() as own, own.begin():
            app.publish(sent, 2)
        with app.new_session():
            app.publish(sent, 3)
        app.publish(sent, 4)

    holds(app, act, [])
    assert set(seen) == {4}


@pytest.mark.parametrize("app", DRIVERS[1:4:2], indirect=True)
def test_many_tasks_share_a_small_pool_and_a_cancelled_one_returns_its_connection(app: Ledger) -> None:
    app.bind(poolclass=AsyncAdaptedQueuePool, pool_size=2, max_overflow=0)
    database = runtime.current().database
    bridge, inbox = database.bridge(""), database.inbox("q", None)

    async def book(number: int) -> None:
        async with app.factory.begin() as session:
            session.add(Entry(number=number))

    async def work(number: int) -> None:
        await asyncio.gather(book(number), book(number + 100))

    async def hang(begun: asyncio.Event) -> None:
        await book(-1)
        begun.set()
        if app.vendor == "postgresql":
            await (await current_async_session().connection()).exec_driver_sql("SELECT pg_sleep(600)")
        await asyncio.Event().wait()

    async def run(event_id: str, act: Callable[[], Any]) -> None:
        await bridge.run(lambda: inbox.recording([event_id], lambda _: bridge.wait(act())))

    async def main() -> None:
        begun = asyncio.Event()
        hanging = asyncio.create_task(run("0", lambda: hang(begun)))
        await begun.wait()
        hanging.cancel()
        await asyncio.wait([hanging])
        await asyncio.gather(*(run(str(number), lambda n=number: work(n)) for number in range(8)))
        assert app.engine.pool.checkedout() == 0
        await app.engine.dispose()

    asyncio.run(asyncio.wait_for(main(), TIMEOUT))
    assert app.entries() == [*range(8), *range(100, 108)]


@pytest.mark.medium
@everywhere
@pytest.mark.parametrize("commits", [True, False])
def test_a_cancellation_is_part_of_the_callers_transaction(app: Ledger, postroom: Room, commits: bool) -> None:
    assign_queue(Queue("books", int), once=True)(app.function(lambda number: add(app.session(), number)))

    def cancel() -> None:
        with app.new_session() as session:
            add(session, 1)
            assert (await_only(acancel_event("books", "A")) if app.is_async else cancel_event("books", "A")) is None
            session.commit() if commits else session.rollback()

    published = time.time() - 1
    app.call(cancel)
    broker().publish("books", [Message("A", b"2", {}, published)], 0, TIMEOUT)
    postroom.drain()
    assert app.entries() == [1 if commits else 2]


async def async_worker(number: int) -> None:
    pass


@blocking
@pytest.mark.parametrize(("declare", "said"), [
    (lambda: assign_queue("q", once=True)(async_worker), "no async engine is bound"),
    (lambda: assign_queue("q", once=True, using="other")(lambda event: None), "names a Django database"),
    (lambda: flow("q", using="other")(lambda run: None), "names a Django database"),
])  # fmt: skip
def test_what_cannot_work_is_refused_at_the_start(app: Ledger, declare: Callable[[], None], said: str) -> None:
    declare()
    extensions = runtime.current().extensions.select(Extension.check, registry.assignments()["q"].extensions)
    with pytest.raises(DeclarationError, match=said):
        [extension.check("q") for extension in extensions]


@everywhere
def test_an_engine_in_autocommit_is_refused_at_the_start(app: Ledger) -> None:
    bind(engine := create_engine(app.outside.url, isolation_level="AUTOCOMMIT"))
    with pytest.raises(DeclarationError, match="in autocommit mode"):
        runtime.current().database.inbox("q", None).start()
    engine.dispose()


@everywhere
def test_missing_tables_are_created(app: Ledger) -> None:
    app.sql("DROP TABLE postroom_inbox")
    holds(app, lambda: add(app.session(), 1), [1])


@only_async
def test_the_session_is_only_where_it_can_be_used(app: Ledger) -> None:
    with pytest.raises(LookupError, match="is for a job with once=True"):
        current_async_session()
    with pytest.raises(LookupError, match=r"call current_async_session\(\)"):
        once(app, current_session)


@only_async
def test_an_async_class_runs_once(app: Ledger, postroom: Room) -> None:
    @assign_queue(Queue("books", int), once=True)
    class Books(Worker[int]):
        async def consume(self, event: int) -> None:
            current_async_session().add(Entry(number=event))

    for _ in range(2):
        queue_json_publish("books", 1, event_id="A")
    postroom.drain()
    assert app.entries() == [1]


@blocking
def test_an_event_that_gets_no_connection_is_put_off(app: Ledger) -> None:
    app.bind(pool_size=1, max_overflow=0, pool_timeout=0.01)
    with app.engine.connect(), pytest.raises(Retry, match="has no free connection"):
        once(app, list)


@pytest.mark.medium
@pytest.mark.filterwarnings("error:.*generator object:pytest.PytestUnraisableExceptionWarning")
@blocking
def test_a_time_limit_at_any_call_returns_the_connection(app: Ledger) -> None:
    """At each call in turn. The only connection must come back without the help of the garbage collector."""
    app.bind(pool_size=1, max_overflow=0, pool_timeout=1, connect_args={"timeout": 1})
    event.listen(app.engine, "connect", lambda connection, _: connection.execute("PRAGMA synchronous=OFF"))
    inbox = runtime.current().database.inbox("q", None)
    inbox.start()

    def book(number: int, strike: int) -> None:
        calls = count(1)

        def trace(frame: FrameType, *_: object) -> None:
            module = frame.f_globals.get("__name__", "")
            if module == "postroom.core.outbox.after_commit":
                return  # an earlier test may have installed its listener, which the pool calls without any protection
            if module.startswith(("postroom.", "contextlib")) and next(calls) == strike:
                raise TimeLimitReached("here")

        before = sys.gettrace()
        sys.settrace(trace)
        try:
            inbox.recording([str(number)], lambda _: app.session().add(Entry(number=number)))
        finally:
            sys.settrace(before)

    gc.disable()
    try:
        for strike in count(1):
            # If it strikes in a listener, SQLAlchemy may raise an error of its own in its place.
            with suppress(TimeLimitReached, InvalidRequestError):
                copy_context().run(book, 2 * strike, strike)
                break
            copy_context().run(book, 2 * strike + 1, 0)
    finally:
        gc.enable()
    gc.collect()  # ends the generators that were interrupted
    assert strike > 30
    assert app.entries() == sorted(int(each) for (each,) in app.sql("SELECT event_id FROM postroom_inbox"))
