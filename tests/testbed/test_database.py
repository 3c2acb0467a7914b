"""Tests the private database servers and the fixture ``database``."""

import json
import os
import subprocess
import sys
from pathlib import Path

import psycopg
import pytest
from sqlalchemy import create_engine, text

from testbed.database import Database, DatabaseServer
from testbed.pgbouncer import PgBouncer
from testbed.postgres import Postgres, Replica
from testbed.waiting import TIMEOUT, eventually

PROJECT = Path(__file__).parents[1] / "django" / "project"


@pytest.mark.medium
def test_a_database_is_empty_and_has_what_was_committed(database: Database) -> None:
    connection = database.connect()
    cursor = connection.cursor()
    cursor.execute("CREATE TABLE guests (name VARCHAR(20))")  # there is none yet
    cursor.execute("INSERT INTO guests VALUES ('Ada')")
    connection.commit()
    cursor.execute("INSERT INTO guests VALUES ('Bob')")
    connection.rollback()
    connection.close()
    with create_engine(database.url).connect() as session:
        assert session.execute(text("SELECT name FROM guests")).all() == [("Ada",)]


@pytest.mark.slow
def test_django_takes_it(database: Database) -> None:
    done = subprocess.run(
        [sys.executable, "manage.py", "migrate", "-v0"],
        cwd=PROJECT,
        env=os.environ | {"PROJECT_DATABASES": json.dumps({"default": database.django})},
        capture_output=True,
        text=True,
        timeout=TIMEOUT,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    connection = database.connect()
    cursor = connection.cursor()
    cursor.execute("SELECT count(*) FROM postroom_outbox")
    assert cursor.fetchone() == (0,)
    connection.close()


@pytest.mark.parametrize(
    "kind",
    [pytest.param("postgres", marks=pytest.mark.postgres), pytest.param("mariadb", marks=pytest.mark.mariadb)],
)
def test_a_server_that_was_killed_has_what_was_committed(kind: str, request: pytest.FixtureRequest) -> None:
    server: DatabaseServer = request.getfixturevalue(f"{kind}_server")
    database = server.create("killed")
    connection = database.connect()
    connection.cursor().execute("CREATE TABLE guests (name VARCHAR(20))")
    connection.cursor().execute("INSERT INTO guests VALUES ('Ada')")
    connection.commit()
    server.kill()
    with pytest.raises(Exception, match=r"(?i)connect"):
        database.connect()
    server.start()
    cursor = database.connect().cursor()
    cursor.execute("SELECT name FROM guests")
    assert list(cursor.fetchall()) == [("Ada",)]
    server.drop("killed")


@pytest.mark.slow
@pytest.mark.postgres
def test_a_replica_takes_over_without_what_it_never_received(postgres_server: Postgres) -> None:
    database = postgres_server.create("copied")
    with database.connect() as connection, Replica(postgres_server) as replica:
        connection.execute("CREATE TABLE guests (name VARCHAR(20))")
        connection.commit()
        eventually(lambda: rows(replica, "SELECT name FROM guests") == [], "the table has arrived")
        replica.cut_off()
        connection.execute("INSERT INTO guests VALUES ('Ada')")
        connection.commit()
        replica.promote()
        replica.execute("INSERT INTO guests VALUES ('Bob')", "copied")
        assert rows(replica, "SELECT name FROM guests") == [("Bob",)]
    postgres_server.drop("copied")


@pytest.mark.postgres
def test_a_pooler_gives_a_transaction_any_session_of_the_server(
    postgres_server: Postgres, bouncer: PgBouncer
) -> None:
    postgres_server.create("pooled")
    with psycopg.connect(bouncer.address("pooled")) as one, psycopg.connect(bouncer.address("pooled")) as other:
        sessions = []
        for connection in (one, other):
            sessions.append(connection.execute("SELECT pg_backend_pid()").fetchone())
            connection.commit()
        assert sessions[0] == sessions[1]
    postgres_server.drop("pooled")


def rows(server: Postgres, statement: str) -> list[tuple[object, ...]] | None:
    """None where the table is not there yet."""
    with psycopg.connect(server.address("copied")) as connection:
        try:
            return connection.execute(statement).fetchall()
        except psycopg.errors.UndefinedTable:
            return None
