"""Fixtures that give each test its own registry, and brokers that processes can share."""

import sqlite3
import uuid
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import NamedTuple

import psycopg
import pytest

from testbed.postgres import Postgres
from testbed.rabbit import RabbitNode


@pytest.fixture(autouse=True)
def isolated_test(own_registry: None) -> None:
    """Applies ``own_registry`` to every test in this folder."""


class PausableBroker(NamedTuple):
    """The URL of a broker, with functions that make it stop responding and resume."""

    url: str
    pause: Callable[[], object]
    resume: Callable[[], object]


@pytest.fixture(
    params=[
        "sqlite",
        pytest.param("rabbitmq", marks=pytest.mark.rabbitmq),
        pytest.param("postgresql", marks=pytest.mark.postgres),
    ]
)
def pausable_broker(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[PausableBroker]:
    if request.param == "rabbitmq":
        node: RabbitNode = request.getfixturevalue("rabbit_node")
        yield PausableBroker(node.url, node.freeze, node.thaw)
    elif request.param == "postgresql":
        server: Postgres = request.getfixturevalue("postgres_server")
        yield from _postgresql_broker(server)
    else:
        file = tmp_path / "postroom.db"
        lock_connection = sqlite3.connect(file, isolation_level=None)
        yield PausableBroker(
            f"sqlite:///{file}",
            lambda: lock_connection.execute("BEGIN IMMEDIATE"),
            lambda: lock_connection.execute("ROLLBACK"),
        )
        lock_connection.close()


def _postgresql_broker(server: Postgres) -> Iterator[PausableBroker]:
    name = f"p{uuid.uuid4().hex}"
    server.create(name)
    lock_connection = psycopg.connect(server.address(name))
    yield PausableBroker(
        server.address(name), lambda: lock_connection.execute("LOCK postroom.events"), lock_connection.rollback
    )
    lock_connection.close()
    server.drop(name)
