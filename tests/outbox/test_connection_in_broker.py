"""Publishing on a connection that is handed over, where it leads to the broker's own database: no relay runs."""

import asyncio
import json
from collections.abc import Iterator
from contextlib import closing
from typing import Any

import psycopg
import pytest
import sqlalchemy
from sqlalchemy import create_engine
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

from postroom import Queue, configure, queue_json_publish, queue_json_publish_many
from postroom.brokers.base import Broker
from postroom.errors import BrokerError, OutboxError
from postroom.runtime import runtime
from testbed.database import Database
from testbed.postgres import Postgres
from testbed.waiting import PATIENCE

from .test_connection import doors

pytestmark = [
    pytest.mark.postgres,
    pytest.mark.parametrize("database", [pytest.param("postgres", marks=pytest.mark.postgres)], indirect=True),
]


@pytest.fixture
def jobs() -> Iterator[Queue[Any]]:
    known = runtime.swap(runtime.current().copy())
    yield Queue("jobs")
    runtime.swap(known)


@pytest.fixture
def broker(jobs: Queue[Any], database: Database, postgres_server: Postgres) -> Iterator[Broker]:
    configure(broker=postgres_server.address(str(database.django["NAME"])))
    yield runtime.broker()
    runtime.current().disconnect()
    configure()


def waiting(broker: Broker) -> list[Any]:
    return [json.loads(message.body) for message in broker.peek("jobs", 10_000)]


def test_a_commit_publishes_and_a_rollback_does_not(database: Database, broker: Broker, jobs: Queue[Any]) -> None:
    expected: list[Any] = []
    with doors(database) as handed_over:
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
                assert heard(PATIENCE) == ["jobs"]
        with psycopg.connect(postgres_server.address(str(database.django["NAME"])), autocommit=True) as at_once:
            queue_json_publish(jobs, 3, connection=at_once)
            assert heard(PATIENCE) == ["jobs"]
    engine.dispose()


def test_an_asynchronous_session(database: Database, broker: Broker, jobs: Queue[Any]) -> None:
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
        pytest.raises(OutboxError, match="has no outbox, so nothing was published"),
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


def test_a_role_that_may_not_write_the_queues(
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
