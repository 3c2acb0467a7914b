"""``postroom sql``."""

import uuid
from contextlib import closing

import pytest

from postroom.base.databases.tables import TABLES
from testbed.database import Database
from testbed.postgres import Postgres
from tests.project import Project


@pytest.mark.slow
@pytest.mark.postgres
def test_the_output_is_all_that_a_restricted_role_needs(local: Project, postgres_server: Postgres) -> None:
    name = f"t{uuid.uuid4().hex}"
    postgres_server.create(name)
    postgres_server.create_role(name)
    url = postgres_server.address(name, name).replace(":", "+asyncpg:", 1) + "?ssl=disable"
    local.environment |= {"POSTROOM_BROKER": url, "POSTROOM_NAMESPACE": "shop"}
    local.broker = f"{postgres_server.address(name, name)}?namespace=shop"
    try:
        assert f"postroom sql --role {name}" in local.command("queues").err
        script = local.ok("sql", "--role", name)
        postgres_server.execute(script, name)
        postgres_server.execute(script, name)
        local.bury(13)
    finally:
        postgres_server.drop(name)


@pytest.mark.mariadb
@pytest.mark.parametrize("database", ["mariadb"], indirect=True)
def test_the_sql_for_mariadb_grants_every_table(local: Project, database: Database) -> None:
    user = f"u{uuid.uuid4().hex[:8]}"
    script = local.ok("sql", "--dialect", "mariadb", "--role", f"{user}@localhost")
    with closing(database.connect()) as connection:
        cursor = connection.cursor()
        for statement in [
            f"CREATE USER {user}@localhost",
            *script.split(";")[:-1],
            f"SHOW GRANTS FOR {user}@localhost",
        ]:
            cursor.execute(statement)
        granted = str(cursor.fetchall())
    assert all(table in granted for table in TABLES)


def test_the_database_must_be_known(local: Project) -> None:
    refused = local.command("sql")
    assert (refused.status, "--dialect" in refused.err) == (2, True)
    assert not (local.folder / "postroom.db").exists()
