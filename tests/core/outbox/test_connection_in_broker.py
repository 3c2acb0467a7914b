"""Publishing on a connection that is handed over, where it leads to the broker's own database: no relay runs."""

import asyncio
from collections.abc import Iterator
from contextlib import closing
from functools import partial
from typing import Any

import asyncpg
import psycopg
import pytest
import sqlalchemy
from sqlalchemy import create_engine
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

from postroom import Queue, aqueue_json_publish, cancel_event, configure, queue_json_publish, queue_json_publish_many
from postroom.base.databases.dialect import Dialect
from postroom.base.databases.tables import OUTBOX
from postroom.brokers.base import Broker
from postroom.core.runtime import runtime
from postroom.errors import BrokerError, OutboxError
from testbed.database import Database
from testbed.postgres import Postgres
from testbed.waiting import TIMEOUT
from tests.core.outbox.database_broker import broker, jobs, pytestmark, waiting

from .connection_kinds import connection_kinds

__all__ = ["broker", "jobs", "pytestmark"]


def test_a_commit_publishes_and_a_rollback_does_not(database: Database, broker: Broker, jobs: Queue[Any]) -> None:
    expected: list[Any] = []
    with connection_kinds(database) as handed_over:
        for number, connection in enumerate(handed_over):
            queue_json_publish(jobs, "no", connection=connection)
            connection.rollback()
            queue_json_publish(jobs, [number, "é%s?:x"], headers={"n": number, "who": "ada"}, connection=connection)
            queue_json_publish_many(jobs, [[number, part] for part in range(250)], connection=connection)
            queue_json_publish(jobs, "later", delay=3600, connection=connection)
            assert waiting(broker) == expected
            connection.commit()
            expected += [[number, "é%s?:x"], *([number, part] for part in range(250))]
            assert waiting(broker) == expected
        assert broker.peek("jobs", 252)[-1].headers == {"n": 1, "who": "ada"}
        assert broker.figures("jobs").delayed == len(handed_over)


def test_an_urgent_event_overtakes(database: Database, broker: Broker, jobs: Queue[Any]) -> None:
    with Session(create_engine(database.url)) as session:
        queue_json_publish(jobs, "first", connection=session)
        queue_json_publish(jobs, "urgent", urgent=True, connection=session)
        session.commit()
    assert waiting(broker) == ["urgent", "first"]


def test_consumers_are_woken_where_the_commit_can_be_seen(
    database: Database, broker: Broker, jobs: Queue[Any], postgres_server: Postgres
) -> None:
    broker.declare("jobs")
    engine = create_engine(database.url)
    with psycopg.connect(postgres_server.address(str(database.django["NAME"])), autocommit=True) as listener:
        listener.execute("LISTEN postroom")

        def heard(seconds: float) -> list[str]:
            return [each.payload.split()[0] for each in listener.notifies(timeout=seconds, stop_after=1)]

        with Session(engine) as session:
            for number in range(3):
                queue_json_publish(jobs, number, connection=session)
                assert heard(0.1) == []
                session.commit()
                assert heard(TIMEOUT) == ["jobs"]
        with psycopg.connect(postgres_server.address(str(database.django["NAME"])), autocommit=True) as at_once:
            queue_json_publish(jobs, 3, connection=at_once)
            assert heard(TIMEOUT) == ["jobs"]
    engine.dispose()


def test_an_async_session_publishes_into_the_broker(database: Database, broker: Broker, jobs: Queue[Any]) -> None:
    async def work() -> None:
        engine = create_async_engine(sqlalchemy.make_url(database.url).set(drivername="postgresql+psycopg_async"))
        async with AsyncSession(engine) as session:
            await session.run_sync(lambda its: queue_json_publish(jobs, 1, connection=its))
            await session.rollback()
            await session.run_sync(lambda its: queue_json_publish(jobs, 2, connection=its))
            await session.commit()
        await engine.dispose()

    asyncio.run(work())
    assert waiting(broker) == [2]


def test_a_restart_of_the_server_changes_nothing(
    database: Database, broker: Broker, jobs: Queue[Any], postgres_server: Postgres
) -> None:
    for number in range(2):
        with closing(database.connect()) as connection:
            queue_json_publish(jobs, number, connection=connection)
            connection.commit()
        postgres_server.restart()
    assert waiting(broker) == [0, 1]


def test_another_database_needs_an_outbox(
    database: Database, broker: Broker, jobs: Queue[Any], postgres_server: Postgres
) -> None:
    broker.declare("jobs")
    runtime.current().disconnect()
    name = str(database.django["NAME"])
    postgres_server.execute(f'CREATE DATABASE "{name}_copy" TEMPLATE "{name}"')
    with (
        closing(psycopg.connect(postgres_server.address(f"{name}_copy"))) as connection,
        pytest.raises(OutboxError, match="has no outbox, so nothing was enqueued"),
    ):
        queue_json_publish(jobs, 1, connection=connection)
    postgres_server.drop(f"{name}_copy")


def test_the_error_says_why_the_broker_cannot_be_asked(database: Database, jobs: Queue[Any]) -> None:
    configure(broker="postgresql://127.0.0.1:1/shop")  # a port that nobody can have
    try:
        with closing(database.connect()) as connection, pytest.raises(BrokerError, match="Connection refused"):
            queue_json_publish(jobs, 1, connection=connection)
    finally:
        configure()


def test_a_role_that_may_not_write_the_queues_keeps_its_transaction(
    database: Database, broker: Broker, jobs: Queue[Any], postgres_server: Postgres
) -> None:
    """Its own transaction must not fail because of that."""
    broker.declare("jobs")
    name = str(database.django["NAME"])
    postgres_server.create_role(name)
    with closing(psycopg.connect(postgres_server.address(name, name))) as connection:
        with pytest.raises(OutboxError), connection.transaction():
            queue_json_publish(jobs, 1, connection=connection)
        with closing(psycopg.connect(postgres_server.address(name))) as owner:
            queue_json_publish(jobs, 2, connection=owner)
            owner.commit()
    assert waiting(broker) == [2]
    postgres_server.execute(f'DROP ROLE "{name}"')


class Roles:
    """A login that can assume two roles. ``strong`` may write the queues and the outbox, ``weak`` only the outbox."""

    def __init__(self, server: Postgres, name: str) -> None:
        self.login, self.strong, self.weak = name, f"{name}_strong", f"{name}_weak"
        self.url = server.address(name, name)
        self.run = partial(server.execute, database=name)
        self.in_outbox = partial(server.value, "SELECT count(*) FROM postroom_outbox", name)
        server.create_role(name)
        for statement in Dialect("postgresql").create_statements([OUTBOX]):
            self.run(f"SET search_path = public; {statement}")
        self.run(
            f'CREATE ROLE "{self.strong}"; CREATE ROLE "{self.weak}";'
            f'GRANT "{self.strong}", "{self.weak}" TO "{name}";'
            f'GRANT USAGE ON SCHEMA postroom TO "{self.strong}";'
            f'GRANT ALL ON ALL TABLES IN SCHEMA postroom, public TO "{self.strong}"'
        )

    def grant_outbox(self) -> None:
        self.run(f'GRANT INSERT ON postroom_outbox TO "{self.weak}"')


@pytest.fixture
def roles(database: Database, broker: Broker, postgres_server: Postgres) -> Iterator[Roles]:
    broker.declare("jobs")
    new_roles = Roles(postgres_server, str(database.django["NAME"]))
    yield new_roles
    names = f'"{new_roles.login}", "{new_roles.strong}", "{new_roles.weak}"'
    new_roles.run(f"DROP OWNED BY {names}; DROP ROLE {names}")


def publish_as(url: str, role: str, queue: Queue[Any], payload: Any, driver: str = "psycopg") -> None:
    assume = f'SET LOCAL ROLE "{role}"'

    async def with_asyncpg() -> None:
        connection = await asyncpg.connect(url)
        async with connection.transaction():
            await connection.execute(assume)
            await aqueue_json_publish(queue, payload, connection=connection)
        await connection.close()

    if driver == "asyncpg":
        asyncio.run(with_asyncpg())
    elif driver == "sqlalchemy":
        engine = create_engine(url.replace("postgresql:", "postgresql+psycopg:"), poolclass=sqlalchemy.NullPool)
        with Session(engine) as session, session.begin():
            session.execute(sqlalchemy.text(assume))
            queue_json_publish(queue, payload, connection=session)
    else:
        with psycopg.connect(url) as connection:
            connection.execute(assume)
            queue_json_publish(queue, payload, connection=connection)


@pytest.mark.parametrize("driver", ["psycopg", "asyncpg", "sqlalchemy"])
@pytest.mark.parametrize("first", ["strong", "weak"])
def test_the_current_role_decides(roles: Roles, broker: Broker, jobs: Queue[Any], driver: str, first: str) -> None:
    roles.grant_outbox()
    others = Queue("others")
    publishes = [(roles.strong, jobs), (roles.weak, others)] * 2
    for number, (role, queue) in enumerate(publishes if first == "strong" else reversed(publishes)):
        publish_as(roles.url, role, queue, number // 2, driver)
    assert (waiting(broker), roles.in_outbox()) == ([0, 1], 2)


def test_no_role_overtakes_the_events_of_another(roles: Roles, broker: Broker, jobs: Queue[Any]) -> None:
    roles.grant_outbox()
    for number, role in enumerate([roles.strong, roles.weak, roles.strong]):
        publish_as(roles.url, role, jobs, number)
    assert (waiting(broker), roles.in_outbox()) == ([0], 2)
    roles.run("DELETE FROM postroom_outbox")
    publish_as(roles.url, roles.strong, jobs, 3)
    assert waiting(broker) == [0, 3]


def test_a_cancellation_follows_the_current_role(roles: Roles, broker: Broker, jobs: Queue[Any]) -> None:
    roles.grant_outbox()
    with psycopg.connect(roles.url) as connection:
        event = queue_json_publish(jobs, 1, connection=connection)
        connection.commit()
        connection.execute(f'SET ROLE "{roles.weak}"')
        cancel_event(jobs, event, connection=connection)
    publish_as(roles.url, roles.strong, Queue("others"), 2)
    assert (waiting(broker), roles.in_outbox()) == ([1], 1)


def test_a_publish_is_one_statement_if_no_role_needs_the_outbox(roles: Roles, jobs: Queue[Any]) -> None:
    statements = []

    class Counting(psycopg.Cursor[Any]):
        def execute(self, query: Any, *arguments: Any, **keywords: Any) -> Any:
            statements.append(query.split()[0])
            return super().execute(query, *arguments, **keywords)

    roles.run(f'GRANT pg_monitor TO "{roles.login}"')
    with psycopg.connect(roles.url, cursor_factory=Counting) as connection:
        queue_json_publish(jobs, 1, connection=connection)
        statements.clear()
        queue_json_publish(jobs, 2, connection=connection)
    assert statements == ["INSERT"]


def test_privileges_are_checked_again_after_a_refusal(roles: Roles, jobs: Queue[Any]) -> None:
    publish_as(roles.url, roles.strong, jobs, 1)
    roles.grant_outbox()
    with pytest.raises(psycopg.errors.InsufficientPrivilege):
        publish_as(roles.url, roles.weak, jobs, 2)
    publish_as(roles.url, roles.weak, jobs, 2)
    assert roles.in_outbox() == 1


@pytest.mark.parametrize("driver", ["psycopg", "asyncpg"])
def test_a_superuser_assumes_a_role_that_is_new(
    roles: Roles, jobs: Queue[Any], postgres_server: Postgres, driver: str
) -> None:
    url = postgres_server.address(roles.login)
    publish_as(url, "none", jobs, 1, driver)
    roles.grant_outbox()
    publish_as(url, roles.weak, jobs, 2, driver)
    assert roles.in_outbox() == 1
