"""A Django project whose database is also its broker."""

import json
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from postroom.brokers.base import Broker
from postroom.brokers.connect import connect
from testbed.database import Database
from testbed.drivers import driver_name
from testbed.postgres import Postgres
from tests.django.outbox_scripts import HEAD
from tests.django.sites import Site

pytestmark = [
    pytest.mark.skipif(
        driver_name("postgres") != "psycopg", reason="Django would use psycopg, which the broker needs"
    ),
    pytest.mark.postgres,
    pytest.mark.parametrize("database", [pytest.param("postgres", marks=pytest.mark.postgres)], indirect=True),
]


class Shop(Site):
    """The test project, configured to use its database as the broker."""

    def __init__(self, data: Path, database: Database, server: Postgres) -> None:
        super().__init__(data)
        self.databases({"default": database.django})
        self.env |= {"PROJECT_BROKER": "database", "DJANGO_SETTINGS_MODULE": "conf.settings"}
        self.broker: Broker = connect(server.address(str(database.django["NAME"])))
        self.connect = database.connect

    def databases(self, databases: dict[str, Any]) -> None:
        self.env["PROJECT_DATABASES"] = json.dumps(databases)

    def runs(self, script: str, **env: str) -> str:
        """Runs a script in the project, asserts that it succeeds, and returns its output."""
        result = self.python("-c", HEAD + script, env=env)
        assert result.returncode == 0, result.stderr
        return result.stdout

    def invited(self) -> list[str]:
        """Returns the email addresses of the waiting invites, in order."""
        return [json.loads(message.body)["email"] for message in self.broker.peek("invites", 10_000)]

    def in_outbox(self) -> int:
        with closing(self.connect()) as connection, connection.cursor() as cursor:
            cursor.execute("SELECT count(*) FROM postroom_outbox")
            return int(cursor.fetchone()[0])


@pytest.fixture(scope="module")
def migrated_database(tmp_path_factory: pytest.TempPathFactory, postgres_server: Postgres) -> Iterator[str]:
    """Provides the name of a migrated template database. Copying it is faster than migrating."""
    shop = Shop(tmp_path_factory.mktemp("migrated"), postgres_server.create("migrated"), postgres_server)
    shop.manage("migrate", "-v0")
    shop.broker.close()
    yield "migrated"
    postgres_server.drop("migrated")


@pytest.fixture
def shop(tmp_path: Path, database: Database, postgres_server: Postgres, migrated_database: str) -> Iterator[Shop]:
    name = str(database.django["NAME"])
    postgres_server.drop(name)
    new_shop = Shop(tmp_path, postgres_server.create(name, migrated_database), postgres_server)
    yield new_shop
    new_shop.broker.close()
