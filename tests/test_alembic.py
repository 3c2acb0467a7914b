"""Alembic, as its users run it, in a database that has or needs Postroom's tables."""

import os
import subprocess
import sys
import tomllib
import uuid
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import psycopg
import pytest
from sqlalchemy import NullPool, create_engine, inspect

from postroom.base.databases.tables import TABLES
from postroom.brokers.connect import connect
from postroom.brokers.postgresql import schema
from postroom.errors import BrokerError
from postroom.sqlalchemy import create_tables
from testbed.database import Database
from testbed.postgres import Postgres
from testbed.waiting import STARTUP_TIMEOUT
from tests.brokers.conformance.site import messages

ROOT = Path(__file__).resolve().parents[1]

ENV = """
import asyncio
import sqlalchemy as sa
from alembic import context
from sqlalchemy.ext.asyncio import create_async_engine

URL = {url!r}
metadata = sa.MetaData()
{more}

def run(connection=None):
    context.configure(
        connection=connection,
        url=URL,
        target_metadata=metadata,
        include_schemas=URL.startswith("postgresql"),
        include_name=lambda name, type_, parents: name != "by_name",
        include_object=lambda object, name, *rest: name != "by_object",
    )
    with context.begin_transaction():
        context.run_migrations()

async def run_async():
    async with create_async_engine(URL, poolclass=sa.NullPool).connect() as connection:
        await connection.run_sync(run)

if context.is_offline_mode():
    run()
elif "asyncpg" in URL:
    asyncio.run(run_async())
else:
    with sa.create_engine(URL).connect() as connection:
        run(connection)
"""

REVISION = """
import postroom.alembic
revision, down_revision = "1", None
def upgrade():
    postroom.alembic.upgrade({options})
"""


def alembic(folder: Path, url: str, *words: str, more: str = "", plugin: bool = True) -> tuple[int, str]:
    """Runs Alembic. Its plugins are those of this checkout, whenever Postroom was installed."""
    points = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["entry-points"]["alembic.plugins"]
    files = {
        "postroom-0.dist-info/METADATA": "Name: postroom\nVersion: 0\n",
        "postroom-0.dist-info/entry_points.txt": "[alembic.plugins]\n"
        + "".join(f"{name} = {target}\n" for name, target in points.items() if plugin),
        "alembic.ini": "[alembic]\nscript_location = .\n",
        "env.py": ENV.format(url=url, more=more),
        "versions/.keep": "",
    }
    for name, text in files.items():
        (folder / name).parent.mkdir(exist_ok=True)
        (folder / name).write_text(text)
    done = subprocess.run(
        [sys.executable, "-W", "error::DeprecationWarning", "-m", "alembic", *words],
        cwd=folder,
        env={name: value for name, value in os.environ.items() if not name.startswith("POSTROOM_")},
        capture_output=True,
        text=True,
        timeout=STARTUP_TIMEOUT,
    )
    return done.returncode, done.stdout + done.stderr


def revise(folder: Path, options: str = "") -> None:
    (folder / "versions").mkdir()
    (folder / "versions" / "first.py").write_text(REVISION.format(options=options))


@pytest.mark.slow
def test_autogenerate_drops_only_what_the_application_has_removed(database: Database, tmp_path: Path) -> None:
    engine = create_engine(database.url, poolclass=NullPool)
    create_tables(engine)
    with engine.begin() as connection:
        for name in ("by_name", "by_object", "events"):
            connection.exec_driver_sql(f"CREATE TABLE {name} (id int)")
    status, output = alembic(tmp_path, database.url, "check")
    assert status != 0
    assert output.count("remove_table") == output.count("('remove_table', Table('events'") > 0, output


@pytest.mark.slow
@pytest.mark.parametrize("database", ["sqlite"], indirect=True)
@pytest.mark.parametrize(
    ("plugin", "more", "passes"),
    [
        (False, "", False),
        (False, "import postroom.alembic; postroom.alembic.ignore_tables()", True),
        (False, "import postroom.sqlalchemy; postroom.sqlalchemy.bind(sa.create_engine(URL))", True),
        (True, "metadata.reflect(sa.create_engine(URL), only=['postroom_relay'])", True),
    ],
    ids=["unprotected", "one line", "bound", "with a model"],
)
def test_autogenerate_keeps_our_tables_only_in_supported_setups(
    database: Database, tmp_path: Path, plugin: bool, more: str, passes: bool
) -> None:
    create_tables(create_engine(database.url, poolclass=NullPool))
    status, output = alembic(tmp_path, database.url, "check", more=more, plugin=plugin)
    assert (status == 0, "remove_table" not in output) == (passes, passes), output


@pytest.mark.medium
def test_a_revision_creates_the_tables(database: Database, tmp_path: Path) -> None:
    revise(tmp_path, "broker=False")
    status, output = alembic(tmp_path, database.url, "upgrade", "head")
    assert status == 0, output
    inspector = inspect(create_engine(database.url, poolclass=NullPool))
    assert set(inspector.get_table_names()) == {*TABLES, "alembic_version"}
    assert "postroom" not in inspector.get_schema_names()


@pytest.fixture
def name(postgres_server: Postgres) -> Iterator[str]:
    """The name of a database, and of a role that may create nothing in it."""
    name = f"t{uuid.uuid4().hex}"
    postgres_server.create(name)
    postgres_server.create_role(name)
    postgres_server.execute("REVOKE CREATE ON SCHEMA public FROM PUBLIC", name)
    # The server's owner is called postroom, which would make the broker's schema its default one.
    postgres_server.execute(f"ALTER DATABASE {name} SET search_path = public")
    yield name
    postgres_server.drop(name)


@pytest.mark.slow
@pytest.mark.postgres
@pytest.mark.parametrize(
    ("way", "namespace", "version"), [("psycopg", "", 1), ("asyncpg", "My-1", 0), ("offline", "", 0)]
)
def test_a_role_that_may_not_create_tables_works_after_a_revision(
    postgres_server: Postgres, name: str, tmp_path: Path, way: str, namespace: str, version: int
) -> None:
    if version:
        postgres_server.execute(f"CREATE SCHEMA postroom; {schema.TABLES}", name)
    with closing(connect(f"{postgres_server.address(name, name)}?namespace={namespace}")) as broker:
        with pytest.raises(BrokerError):
            broker.declare("jobs", keys=False)
        revise(tmp_path, f"role={name!r}, namespace={namespace!r}")
        url = postgres_server.address(name).replace(":", "+asyncpg:" if way == "asyncpg" else "+psycopg:", 1)
        status, output = alembic(tmp_path, url, "upgrade", "head", *(["--sql"] if way == "offline" else []))
        assert status == 0, output
        if way == "offline":
            postgres_server.execute(output, name)
        broker.publish("jobs", messages(2), 0, STARTUP_TIMEOUT)
        assert broker.figures("jobs").ready == 2
    status, output = alembic(tmp_path, url, "check")
    assert status == 0, output
    with psycopg.connect(postgres_server.address(name, name)) as connection:
        connection.execute("INSERT INTO postroom_outbox (queue, published, meta, body) VALUES ('a', 0, '', '')")
        for table in TABLES:
            connection.execute(f"DELETE FROM {table}")
