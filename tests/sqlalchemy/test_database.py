"""``bind``: the broker, the outbox and the connections of the bound database."""

import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from sqlalchemy import create_engine, select
from sqlalchemy.orm import Session

from postroom import configure
from postroom.core.relay.sources import sources
from postroom.core.runtime import runtime
from postroom.errors import SettingsError
from postroom.operate.events.outbox import read_outboxes
from postroom.sqlalchemy import bind
from testbed.database import Database
from tests.sqlalchemy.shop import Order, Shop, on_postgres, on_sqlite, open_shop


@pytest.fixture
def shop(database: Database, tmp_path: Path) -> Iterator[Shop]:
    with open_shop(database, tmp_path) as its:
        yield its


@on_postgres
@pytest.mark.parametrize("bind_first", [True, False])
def test_the_bound_database_may_be_the_broker(shop: Shop, bind_first: bool) -> None:
    steps = [lambda: bind(shop.async_engine()), lambda: configure(broker="database")]
    for step in steps if bind_first else reversed(steps):
        step()
    shop.publish(1)
    assert (runtime.settings().broker, shop.arrived()) == (shop.address, [1])
    assert read_outboxes(sources()) == []  # it needs no relay


@on_sqlite
def test_bind_refuses_unsuitable_sessions_and_databases(shop: Shop) -> None:
    with pytest.raises(SettingsError, match="does not accept Session"):
        bind(Session(shop.engine))
    bind(shop.engine)
    configure(broker="database")
    with pytest.raises(SettingsError, match="must be PostgreSQL, and the bound database is sqlite"):
        shop.publish(1, outbox=False)


@on_sqlite
def test_the_broker_does_not_take_the_file_of_the_bound_database(shop: Shop, tmp_path: Path) -> None:
    url = f"sqlite:///{tmp_path}/empty.db"
    bind(create_engine(url))
    configure(broker=url)
    with pytest.raises(SettingsError, match="give the broker a file of its own"):
        shop.publish(1, outbox=False)
    assert not (tmp_path / "empty.db").exists()


def test_with_another_broker_the_outbox_is_created_and_relayed(shop: Shop) -> None:
    shop.use_outbox()
    bind(shop.engine)
    with Session(shop.engine) as session, session.begin():
        session.execute(select(Order))
        shop.publish("session")
    with shop.engine.begin() as connection:
        shop.publish("connection", connection=connection)
    with shop.engine.connect() as connection, connection.begin(), Session(connection) as session:
        shop.publish("a session in the transaction of a connection")
        session.commit()
    assert shop.arrived() == ["session", "connection", "a session in the transaction of a connection"]
    assert [(each.name, each.waiting, each.error) for each in read_outboxes(sources())] == [("default", {}, "")]


@on_postgres
def test_a_forked_process_opens_its_own_connections(shop: Shop) -> None:
    script = f"""
import os, postroom.sqlalchemy, sqlalchemy
postroom.sqlalchemy.bind(engine := sqlalchemy.create_engine("{shop.url.render_as_string(hide_password=False)}"))
def backend():
    with engine.connect() as connection:
        return connection.scalar(sqlalchemy.text("SELECT pg_backend_pid()"))
parents = backend()
if os.fork() == 0:
    os._exit(backend() == parents)
assert os.wait()[1] == 0 and backend() == parents
"""
    subprocess.run([sys.executable, "-c", script], check=True)
