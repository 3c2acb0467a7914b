"""Creates and reads an outbox beside the broker's tables."""

import psycopg
import pytest

from postroom.base.databases.dialect import Dialect
from testbed.database import Database
from testbed.postgres import Postgres


@pytest.fixture
def address(database: Database, postgres_server: Postgres) -> str:
    return postgres_server.address(str(database.django["NAME"]))


def create_outbox(address: str) -> None:
    with psycopg.connect(address) as connection:
        for statement in Dialect("postgresql").create_statements():
            connection.execute(statement)


def in_outbox(address: str) -> int:
    """Returns the number of rows in the outbox."""
    with psycopg.connect(address) as connection:
        return len(connection.execute("SELECT FROM postroom_outbox").fetchall())
