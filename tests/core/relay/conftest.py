"""An outbox, the broker it leads to, and a user's session that writes to it."""

from collections.abc import Iterator
from typing import Any

import pytest

from postroom import Queue, configure
from postroom.base.databases.dialect import dialect_of
from postroom.brokers.memory import MemoryBroker
from postroom.core.outbox.database import OutboxDatabase, _to_autocommit
from postroom.core.runtime import runtime
from testbed.database import Database

URL = "memory://drain"


@pytest.fixture
def broker() -> Iterator[MemoryBroker]:
    previous_runtime = runtime.swap(runtime.current().copy())
    configure(broker=URL)
    own_broker = MemoryBroker(URL)
    own_broker.reset()
    yield own_broker
    own_broker.reset()
    runtime.swap(previous_runtime)
    configure()


@pytest.fixture
def jobs(broker: MemoryBroker) -> Queue[int]:
    return Queue("jobs", int)


def opened(server: Database) -> OutboxDatabase:
    """Returns an ``OutboxDatabase`` on a new connection in autocommit mode."""
    connection = server.connect()
    dialect = dialect_of(connection)
    _to_autocommit(connection, dialect)
    return OutboxDatabase("shop", connection, dialect, connection.close)


@pytest.fixture
def outbox(database: Database) -> Iterator[OutboxDatabase]:
    outbox_database = opened(database)
    outbox_database.create_tables()
    yield outbox_database
    outbox_database.close()


@pytest.fixture
def session(database: Database, outbox: OutboxDatabase) -> Iterator[Any]:
    """A user's connection, which is in a transaction whenever something was written."""
    connection = database.connect()
    yield connection
    connection.close()
