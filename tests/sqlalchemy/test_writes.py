"""Whether a session has written decides what becomes of its events when it is closed without a commit."""

from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
from fastapi import Depends, FastAPI
from fastapi.testclient import TestClient
from sqlalchemy import create_engine, func, insert, select, text
from sqlalchemy.exc import DBAPIError
from sqlalchemy.orm import Session

from postroom.sqlalchemy import bind
from testbed.database import Database
from tests.sqlalchemy.shop import Order, Shop, on_both, on_postgres, open_shop

WRITABLE_CTE = "WITH gone AS (DELETE FROM orders RETURNING number) SELECT * FROM gone"


@pytest.fixture
def shop(database: Database, tmp_path: Path) -> Iterator[Shop]:
    with open_shop(database, tmp_path) as its:
        bind(its.engine)
        with Session(its.engine) as session, session.begin():
            session.add(Order(number=100, email="ada"))
        yield its


def published_after(shop: Shop, ways: dict[str, Any]) -> list[str]:
    for name, act in ways.items():
        with Session(shop.engine) as session:
            shop.publish(name)
            act(session)
    return shop.arrived()


def test_reads_and_writes_are_told_apart_on_every_database(shop: Shop) -> None:
    reads = {
        "with": lambda its: its.execute(text("WITH own AS (SELECT number FROM orders) SELECT * FROM own")).all(),
        "comment": lambda its: its.execute(text("/* the report */ SELECT * FROM orders")).all(),
        "for update": lambda its: its.execute(select(Order).with_for_update()).all(),
        "same value": lambda its: setattr(its.get_one(Order, 100), "email", "ada"),
    }
    writes = {
        "text": lambda its: its.execute(text("/* SELECT */ DELETE FROM orders")),
        "core": lambda its: its.connection().execute(insert(Order)),
        "new value": lambda its: setattr(its.get_one(Order, 100), "email", "grace"),
    }
    assert published_after(shop, reads | writes) == list(reads)


def undo_a_write(session: Session) -> None:
    savepoint = session.begin_nested()
    session.execute(insert(Order))
    savepoint.rollback()


@on_postgres
def test_postgresql_is_asked(shop: Shop) -> None:
    with shop.engine.begin() as connection:
        connection.execute(text(f"CREATE FUNCTION clear() RETURNS integer LANGUAGE sql AS $${WRITABLE_CTE}$$"))
    reads = {
        "sequence": lambda its: [its.scalar(text("SELECT nextval('orders_number_seq')")) for _ in range(40)],
        "savepoint": undo_a_write,
        "isolation": lambda its: its.execute(text("SET TRANSACTION ISOLATION LEVEL SERIALIZABLE")),
    }
    writes = {
        "function": lambda its: its.scalar(select(func.clear())),
        "cte": lambda its: its.execute(text(WRITABLE_CTE)),
        "driver": lambda its: its.connection().connection.cursor().execute("DELETE FROM orders"),
    }
    assert published_after(shop, reads | writes) == list(reads)


@on_both
def test_sessions_on_one_connection_answer_each_for_itself(shop: Shop) -> None:
    with shop.engine.connect() as connection:
        connection.execute(insert(Order))
        with Session(connection) as reader:
            reader.execute(select(Order))
            with Session(connection) as writer, writer.begin():
                writer.add(Order())
            shop.publish("read")
        connection.commit()
    assert shop.arrived() == ["read"]


@on_postgres
@pytest.mark.parametrize(("failing", "publishes_first", "status", "is_published"), [
    (select(func.no_such_function()), True, 200, True),
    (text("SELECT 1 / 0"), False, 200, True),
    (text("SELECT 1 / 0"), True, 500, False),
    (insert(Order).values(email="ada"), False, 200, True),
    (insert(Order).values(email="ada"), True, 200, False),
])  # fmt: skip
def test_after_a_caught_error_no_event_is_dropped_in_silence(
    shop: Shop, failing: Any, publishes_first: bool, status: int, is_published: bool, caplog: Any
) -> None:
    bind(shop.engine, app=(app := FastAPI()))

    def get_session() -> Iterator[Session]:
        with Session(shop.engine) as session:
            yield session

    @app.post("/")
    def order(session: Any = Depends(get_session)) -> None:  # noqa: B008
        if publishes_first:
            shop.publish(1)
        with suppress(DBAPIError):
            session.execute(failing)
        if not publishes_first:
            shop.publish(1)

    assert TestClient(app, raise_server_exceptions=False).post("/").status_code == status
    assert shop.arrived() == [1] * is_published
    assert ("is discarded" in caplog.text) != is_published


@on_both
def test_an_event_does_not_survive_a_failed_flush(shop: Shop, caplog: Any) -> None:
    with Session(shop.engine) as session:
        shop.publish("before")
        session.add(Order(email="ada"))
        with suppress(DBAPIError):
            session.flush()
        shop.publish("after")
    assert shop.arrived() == ["after"]
    assert "is discarded" in caplog.text


@on_postgres
def test_a_request_with_the_only_connection_does_not_wait_for_the_relay_in_vain(shop: Shop) -> None:
    shop.use_outbox()
    bind(engine := create_engine(shop.url, pool_size=1, max_overflow=0))
    with engine.connect() as connection, Session(connection) as session:
        shop.publish("committed")
        session.commit()
        assert shop.arrived() == ["committed"]
