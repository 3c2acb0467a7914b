"""A publish on the application's connection is in the queue after the commit, or it raises, in every mode."""

import asyncio
from contextlib import closing
from typing import Any

import psycopg
import pytest
import sqlalchemy
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

from postroom import Queue, cancel_event, configure, queue_json_publish
from postroom.brokers.base import Broker
from postroom.core.runtime import runtime
from postroom.errors import OutboxError
from testbed.postgres import Postgres
from tests.core.outbox.outbox_table import address, create_outbox, in_outbox

from .database_broker import broker, jobs, pytestmark, waiting

__all__ = ["address", "broker", "jobs", "pytestmark"]


@pytest.mark.parametrize("autocommit", [False, True])
def test_pipeline_mode_publishes_before_and_after_a_restart(
    address: str, broker: Broker, jobs: Queue[Any], postgres_server: Postgres, autocommit: bool
) -> None:
    for number in range(2):
        if number:
            postgres_server.restart()
        with psycopg.connect(address, autocommit=autocommit) as connection, connection.pipeline():
            queue_json_publish(jobs, number, connection=connection)
            cancel_event(jobs, queue_json_publish(jobs, "cancelled", connection=connection), connection=connection)
    assert waiting(broker) == [0, 1]


def test_a_publish_does_not_commit_a_pipeline(address: str, broker: Broker, jobs: Queue[Any]) -> None:
    def publish_and_fail() -> None:
        with psycopg.connect(address, autocommit=True) as connection, connection.pipeline():
            queue_json_publish(jobs, 1, connection=connection)
            connection.execute("SELECT 1 / 0")

    with pytest.raises(psycopg.errors.DivisionByZero):
        publish_and_fail()
    assert waiting(broker) == []


def test_pipeline_mode_in_a_database_without_an_outbox_is_refused(
    broker: Broker, jobs: Queue[Any], postgres_server: Postgres
) -> None:
    with closing(psycopg.connect(postgres_server.address("postgres"))) as connection, connection.pipeline():
        with pytest.raises(OutboxError, match="has no outbox"):
            queue_json_publish(jobs, 1, connection=connection)
        connection.rollback()


def test_pipeline_mode_below_sqlalchemy_publishes(address: str, broker: Broker, jobs: Queue[Any]) -> None:
    engine = sqlalchemy.create_engine(address.replace("postgresql:", "postgresql+psycopg:"))
    with Session(engine) as session:
        for number, end in enumerate((session.rollback, session.commit)):
            with session.connection().connection.driver_connection.pipeline():
                queue_json_publish(jobs, number, connection=session)
            end()
    engine.dispose()
    assert waiting(broker) == [1]


@pytest.mark.parametrize("driver", ["asyncpg", "psycopg_async"])
def test_async_drivers_publish_into_the_broker(address: str, broker: Broker, jobs: Queue[Any], driver: str) -> None:
    def work(session: Session) -> None:
        queue_json_publish(jobs, "kept", connection=session)
        for delay in (0, 60):
            event = queue_json_publish(jobs, "cancelled", delay=delay, connection=session)
            cancel_event(jobs, event, connection=session)

    async def run() -> None:
        engine = create_async_engine(address.replace("postgresql:", f"postgresql+{driver}:"))
        async with AsyncSession(engine) as session, session.begin():
            await session.run_sync(work)
        await engine.dispose()

    asyncio.run(run())
    assert (waiting(broker), broker.figures("jobs").delayed) == (["kept"], 0)


def test_an_outbox_with_rows_is_bypassed(address: str, broker: Broker, jobs: Queue[Any]) -> None:
    create_outbox(address)
    with psycopg.connect(address) as connection:
        connection.execute("INSERT INTO postroom_outbox VALUES (DEFAULT, 'jobs', 0, '{\"id\":\"old\"}', '0')")
        queue_json_publish(jobs, 1, connection=connection)
        cancel_event(jobs, queue_json_publish(jobs, 2, connection=connection), connection=connection)
    assert (waiting(broker), in_outbox(address)) == ([1], 1)


def test_the_outbox_is_bypassed_when_the_broker_cannot_log_in(address: str, broker: Broker, jobs: Queue[Any]) -> None:
    broker.declare("jobs")
    create_outbox(address)
    configure(broker=address.replace("postroom@", "nobody@"))
    with psycopg.connect(address) as connection:
        queue_json_publish(jobs, 1, connection=connection)
    configure(broker=address)
    assert (waiting(runtime.broker()), in_outbox(address)) == ([1], 0)
