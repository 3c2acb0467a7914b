"""A broker in the application's own PostgreSQL database."""

import json
from collections.abc import Iterator
from typing import Any

import pytest

from postroom import Queue, configure
from postroom.brokers.base import Broker
from postroom.core.runtime import runtime
from testbed.database import Database
from testbed.postgres import Postgres

pytestmark = [
    pytest.mark.postgres,
    pytest.mark.parametrize("database", [pytest.param("postgres", marks=pytest.mark.postgres)], indirect=True),
]


@pytest.fixture
def jobs(own_registry: None) -> Queue[Any]:
    return Queue("jobs")


@pytest.fixture
def broker(jobs: Queue[Any], database: Database, postgres_server: Postgres) -> Iterator[Broker]:
    configure(broker=postgres_server.address(str(database.django["NAME"])))
    yield runtime.broker()
    runtime.current().disconnect()
    configure()


def waiting(broker: Broker) -> list[Any]:
    """Returns the payloads that wait in the queue ``jobs``."""
    return [json.loads(message.body) for message in broker.peek("jobs", 10_000)]
