"""``set_limits`` shares the fate of its transaction, through an outbox or directly in the broker's database."""

import asyncio
import sqlite3
from contextlib import closing

import asyncpg
import psycopg
import pytest
from sqlalchemy import create_engine, make_url, text
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

from postroom import Queue, Run, configure, flow, job
from postroom.base.databases.dialect import Dialect
from postroom.base.databases.tables import OUTBOX
from postroom.base.policy.key_rules import QUEUE, TENANT, StartLimits
from postroom.core.queues import registry
from postroom.core.runtime import runtime
from postroom.errors import DeclarationError, PostroomError
from tests import forked
from tests.core.outbox.connection_kinds import connection_kinds

on_postgres = pytest.mark.parametrize(
    "database", [pytest.param("postgres", marks=pytest.mark.postgres)], indirect=True
)

BOUND_APP = """
import sys
from sqlalchemy import create_engine, text
from sqlalchemy.orm import sessionmaker
from postroom import Queue, configure
from postroom.sqlalchemy import bind

configure(broker=sys.argv[2])
Session = sessionmaker(create_engine(sys.argv[1]))
bind(Session)
partner = Queue("partner", limit=2, limit_by="tenant")
for ending in ("rollback", "commit"):
    with Session() as session:
        session.execute(text("INSERT INTO plans VALUES (1)"))
        partner.set_limits(key=ending, limit=10)
        getattr(session, ending)()
"""


@pytest.fixture
def partner(monkeypatch):
    monkeypatch.delenv("POSTROOM_BROKER", raising=False)
    snapshot = runtime.swap(runtime.current().copy())
    yield Queue("partner", limit=2, limit_by="tenant")
    runtime.swap(snapshot)


@pytest.fixture
def url(partner, database, postgres_server):
    address = postgres_server.address(str(database.django["NAME"]))
    configure(broker=address)
    return address


def limits():
    assert "postroom:controls" not in runtime.broker().queues()
    return {control.key: control.value for control in runtime.broker().controls.of_queue("partner", 100)}


@on_postgres
def test_only_a_commit_changes_a_limit(partner, database, url):
    expected = {}
    with connection_kinds(database) as connections:
        for limit, connection in enumerate(connections, 1):
            partner.set_limits(key="rolled back", limit=limit, connection=connection)
            connection.rollback()
            partner.set_limits(key="é%s?:x\0", limit=99, connection=connection)
            partner.set_limits(key="é%s?:x\0", limit=limit, connection=connection)
            assert limits() == expected
            connection.commit()
            expected = {"é%s?:x\0": limit}
            assert limits() == expected


@on_postgres
def test_async_drivers_change_limits_in_their_transactions(partner, database, url):
    async def roll_back_and_commit(connection, key):
        await partner.aset_limits(key="rolled back", limit=1, connection=connection)
        await connection.rollback()
        await partner.aset_limits(key=key, limit=1, connection=connection)
        await connection.commit()

    async def change():
        engine = create_async_engine(make_url(database.url).set(drivername="postgresql+asyncpg"))
        async with AsyncSession(engine) as session:
            await roll_back_and_commit(session, "session")
        await engine.dispose()
        async with await psycopg.AsyncConnection.connect(url) as connection:
            await roll_back_and_commit(connection, "psycopg")
        connection = await asyncpg.connect(url)
        for ending in ("ROLLBACK", "COMMIT"):
            await connection.execute("BEGIN")
            await partner.aset_limits(key=ending, limit=1, connection=connection)
            await connection.execute(ending)
        await connection.close()

    asyncio.run(change())
    assert limits().keys() == {"session", "psycopg", "COMMIT"}


@on_postgres
def test_versions_follow_the_commits_under_repeatable_read(partner, database, url):
    engine = create_engine(database.url, isolation_level="REPEATABLE READ")
    assert limits() == {}
    with Session(engine) as session:
        partner.set_limits(key="slow", limit=3, connection=session)
        partner.set_limits(key="fast", limit=4)
        session.commit()
    engine.dispose()
    fast, slow = runtime.broker().controls.of_queue("partner", 100)
    assert fast.version < slow.version


@on_postgres
@pytest.mark.parametrize("has_outbox", [False, True])
def test_a_bound_session_is_joined(partner, database, url, local, has_outbox):

    engine = create_engine(database.url)
    with engine.begin() as connection:
        connection.execute(text("CREATE TABLE plans (tenant int)"))
        for statement in Dialect("postgresql").create_statements([OUTBOX]) if has_outbox else ():
            connection.execute(text(statement))
    engine.dispose()
    broker = local.broker if has_outbox else url
    environment = local.environment | {"POSTROOM_BROKER": broker}
    result = forked.run(["-c", BOUND_APP, database.url, broker], local.folder, environment, "")
    assert result.returncode == 0, result.stderr
    configure(broker=broker)
    assert limits() == {"commit": 10}


@pytest.mark.medium
def test_until_empty_forwards_a_change_from_the_outbox(partner, local):
    path = str(local.folder / "shop.db")
    (local.folder / "plans.py").write_text(f"import sqlite3\ndef connect(): return sqlite3.connect({path!r})")
    local.environment["POSTROOM_OUTBOX"] = "plans:connect"
    configure(broker=local.broker)
    with closing(sqlite3.connect(path)) as connection:
        for statement in Dialect("sqlite").create_statements([OUTBOX]):
            connection.execute(statement)
        for ending in ("rollback", "commit"):
            partner.set_limits(key=ending, limit=10, connection=connection)
            getattr(connection, ending)()
    assert limits() == {}
    result = local.command("process_queue", "--queue", local.invites, "--until-empty")
    assert result.status == 0, result
    assert limits() == {"commit": 10}


def test_rabbitmq_refuses_a_change_before_it_reaches_an_outbox(partner):
    configure(broker="amqp://127.0.0.1:1/never-connected")
    with (
        closing(sqlite3.connect(":memory:")) as connection,
        pytest.raises(PostroomError, match="on RabbitMQ, change"),
    ):
        partner.set_limits(key=1, limit=1, connection=connection)


@pytest.mark.parametrize(
    ("broker", "takes_turns"), [("amqp://127.0.0.1:1/never-connected", False), ("memory://", True)]
)
def test_steps_take_turns_where_the_broker_can_do_that(partner, broker, takes_turns):
    @flow(limit=2, limit_by="tenant")
    def importing(run: Run, tenant: int) -> None: ...

    configure(broker=broker)
    assert (registry.assignments()["importing.steps"].key_rules is not None) == takes_turns


@pytest.mark.parametrize("decorator", [job, flow])
def test_totals_count_the_queue_beside_the_tenants(partner, decorator):
    @decorator(limit=2, limit_by="tenant", total_limit=5, total_rate="30/m")
    def sync(run, tenant: int) -> None: ...

    declared = registry.assignments()["sync"].key_rules.limits
    assert (declared[QUEUE], declared[TENANT]) == (StartLimits(5, 2.0), StartLimits(2))


def test_the_total_of_a_shared_queue_belongs_to_the_queue(partner):
    with pytest.raises(DeclarationError, match="total_rate applies to all its jobs"):

        @job(queue=partner, total_rate="1/s")
        def sync(tenant: int) -> None: ...
