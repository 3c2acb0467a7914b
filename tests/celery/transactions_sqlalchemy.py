"""A program with SQLAlchemy, which ``test_transactions.py`` runs. It ends with an error if an assertion fails."""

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
postroom.configure(celery="__main__:app")
postroom.sqlalchemy.bind(session)
app = Celery(broker="postroom://", backend="postroom.celery.backend:Backend")
recorded_words = []


@app.task
def record(word):
    recorded_words.append(word)


@app.task
def careless(fails):
    """Publishes a task in a transaction that it never commits."""
    session.execute(text("INSERT INTO orders VALUES (1)"))
    record.delay("never committed")
    if fails:
        raise KeyError


with engine.begin() as connection:
    connection.execute(text("CREATE TABLE orders (id INTEGER)"))
with open_room() as room:
    session.execute(text("INSERT INTO orders VALUES (1)"))
    result = record.delay("rolled back")
    with pytest.raises(PostroomError, match="when this transaction commits"):
        result.get(timeout=5)
    session.rollback()
    record.delay("committed")
    chain(careless.si(False), record.si("next")).delay()
    careless.apply_async([True], link_error=record.si("errback"))
    session.commit()
    session.remove()
    room.drain(raises=False)
    assert sorted(recorded_words) == ["committed", "errback", "next"], recorded_words


class Chat(logging.Handler):
    def emit(self, entry):
        record.delay(entry.getMessage())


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


async def fail_in_async_session():
    async_engine = create_async_engine(engine.url.set(drivername="sqlite+aiosqlite"))
    with suppress(KeyError):
        async with async_sessionmaker(async_engine).begin() as async_session:
            await async_session.execute(INSERT)
            fail("async")
    await async_engine.dispose()


INSERT = text("INSERT INTO orders VALUES (1)")
logging.getLogger("shop").addHandler(Chat())
recorded_words.clear()
with open_room() as room:
    for word, begin in {"block": session.session_factory.begin, "close": session, "bare": engine.begin}.items():
        with suppress(KeyError), begin() as transaction:
            transaction.execute(INSERT)
            fail(word)
    asyncio.run(fail_in_async_session())
    session.execute(INSERT)
    logging.getLogger("shop").error("logged")
    try:
        raise KeyError
    except KeyError:
        record.delay("recovered")
    room.drain()
    assert recorded_words == ["block", "close", "bare", "async", "logged"], recorded_words
    session.commit()
    room.drain()
    assert recorded_words[5:] == ["recovered"], recorded_words
