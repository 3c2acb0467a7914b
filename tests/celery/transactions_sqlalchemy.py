"""A program with SQLAlchemy, and its tests. ``test_transactions.py`` runs them in a process of their own."""

import asyncio
import logging
import os
from contextlib import suppress

import pytest
from celery import Celery, chain
from sqlalchemy import create_engine, text
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine
from sqlalchemy.orm import scoped_session, sessionmaker

import postroom.celery
import postroom.sqlalchemy
from postroom.errors import PostroomError
from postroom.testing.room import open_room

engine = create_engine(f"sqlite:///{os.environ['STAGE_FOLDER']}/shop.db")
session = scoped_session(sessionmaker(engine))
postroom.configure(celery=f"{__name__}:app")
postroom.sqlalchemy.bind(session)
app = Celery(broker="postroom://", backend="postroom.celery.backend:Backend")
recorded_words = []
INSERT = text("INSERT INTO orders VALUES (1)")


@app.task
def record(word):
    recorded_words.append(word)


@app.task
def careless(fails):
    """Publishes a task in a transaction that it never commits."""
    session.execute(INSERT)
    record.delay("never committed")
    if fails:
        raise KeyError


class Chat(logging.Handler):
    def emit(self, entry):
        record.delay(entry.getMessage())


with engine.begin() as connection:
    connection.execute(text("CREATE TABLE orders (id INTEGER)"))
logging.getLogger("shop").addHandler(Chat())


@pytest.fixture
def drain():
    """Provides a function that runs the waiting tasks, and returns the words that they have recorded."""

    def run_tasks(**options):
        recorded_words.clear()
        room.drain(**options)
        return list(recorded_words)

    with open_room() as room:
        yield run_tasks
        session.remove()


def fail(word):
    try:
        raise ValueError
    except ValueError:
        record.delay("about another exception")
    try:
        raise KeyError
    except KeyError:
        record.delay(word)
        record.apply_async(["rolled back"], outbox=True)
        raise


def test_a_task_follows_the_commit_or_the_rollback(drain):
    session.execute(INSERT)
    result = record.delay("rolled back")
    with pytest.raises(PostroomError, match="when this transaction commits"):
        result.get(timeout=5)
    session.rollback()
    record.delay("committed")
    session.commit()
    assert drain() == ["committed"]


def test_callbacks_survive_a_transaction_that_their_task_never_commits(drain):
    chain(careless.si(False), record.si("next")).delay()
    careless.apply_async([True], link_error=record.si("errback"))
    assert sorted(drain(raises=False)) == ["errback", "next"]


@pytest.mark.parametrize("word", ["block", "close", "bare"])
def test_a_task_that_reports_an_exception_survives_the_rollback_that_it_causes(drain, word):
    begin = {"block": session.session_factory.begin, "close": session, "bare": engine.begin}[word]
    with suppress(KeyError), begin() as transaction:
        transaction.execute(INSERT)
        fail(word)
    assert drain() == [word]


def test_a_report_survives_the_rollback_of_an_async_session(drain):
    async def fail_in_async_session():
        async_engine = create_async_engine(engine.url.set(drivername="sqlite+aiosqlite"))
        with suppress(KeyError):
            async with async_sessionmaker(async_engine).begin() as async_session:
                await async_session.execute(INSERT)
                fail("async")
        await async_engine.dispose()

    asyncio.run(fail_in_async_session())
    assert drain() == ["async"]


def test_a_task_of_a_logging_handler_does_not_wait_for_the_commit_but_another_does(drain):
    session.execute(INSERT)
    logging.getLogger("shop").error("logged")
    try:
        raise KeyError
    except KeyError:
        record.delay("recovered")
    assert drain() == ["logged"]
    session.commit()
    assert drain() == ["recovered"]
