"""Fixtures that give each test a ``Stage``: a folder, a broker and consumers."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from postroom.base.wire.message import new_id
from tests.brokers.conformance.site import new_queue
from tests.core.consumer.stage import Stage


@pytest.fixture
def stage(tmp_path: Path) -> Iterator[Stage]:
    """A stage on a SQLite file."""
    stage = Stage(tmp_path, f"sqlite:///{tmp_path}/postroom.db")
    yield stage
    stage.end()


@pytest.fixture(params=["sqlite", pytest.param("rabbitmq", marks=pytest.mark.rabbitmq)])
def either(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Stage]:
    """A stage on SQLite and on RabbitMQ in turn. The brokers' own guarantees are tested in ``tests/brokers``."""
    url = f"sqlite:///{tmp_path}/postroom.db"
    if request.param == "rabbitmq":
        url = request.getfixturevalue("rabbit_node").url
    stage = Stage(tmp_path, url)
    yield stage
    stage.end()


@pytest.fixture(
    params=[
        "sqlite",
        pytest.param("postgresql", marks=pytest.mark.postgres),
        pytest.param("rabbitmq", marks=pytest.mark.rabbitmq),
    ]
)
def anywhere(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Stage]:
    """A stage on each broker, with queues of its own."""
    url = f"sqlite:///{tmp_path}/postroom.db"
    if request.param == "rabbitmq":
        url = f"{request.getfixturevalue('rabbit_node').url}?namespace=t{new_id()[-12:].lower()}"
    elif request.param == "postgresql":
        server = request.getfixturevalue("postgres_server")
        name = new_queue()
        server.create(name)
        url = server.address(name)
    stage = Stage(tmp_path, url)
    yield stage
    stage.end()
    if request.param == "postgresql":
        server.drop(name)
