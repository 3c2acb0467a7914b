"""Fixtures that give each test its own registry, and brokers that processes can share."""

import sqlite3
import uuid
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import NamedTuple

import psycopg
import pytest

from postroom.core.runtime import runtime
from testbed.postgres import Postgres
from testbed.rabbit import RabbitNode


@pytest.fixture(autouse=True)
def own_registry() -> Iterator[None]:
    snapshot = runtime.swap(runtime.current().copy())
    yield
    runtime.swap(snapshot)


class Place(NamedTuple):
    """A broker, and how to keep it from answering."""

    url: str
    stop: Callable[[], object]
    go_on: Callable[[], object]


@pytest.fixture(
    params=[
        "sqlite",
        pytest.param("rabbitmq", marks=pytest.mark.rabbitmq),
        pytest.param("postgresql", marks=pytest.mark.postgres),
    ]
)
def place(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Place]:
    if request.param == "rabbitmq":
        node: RabbitNode = request.getfixturevalue("rabbit_node")
        yield Place(node.url, node.freeze, node.thaw)
    elif request.param == "postgresql":
        server: Postgres = request.getfixturevalue("postgres_server")
        yield from _database(server)
    else:
        file = tmp_path / "postroom.db"
        other = sqlite3.connect(file, isolation_level=None)
        yield Place(f"sqlite:///{file}", lambda: other.execute("BEGIN IMMEDIATE"), lambda: other.execute("ROLLBACK"))
        other.close()


def _database(server: Postgres) -> Iterator[Place]:
    name = f"p{uuid.uuid4().hex}"
    server.create(name)
    other = psycopg.connect(server.address(name))
    yield Place(server.address(name), lambda: other.execute("LOCK postroom.events"), other.rollback)
    other.close()
    server.drop(name)
