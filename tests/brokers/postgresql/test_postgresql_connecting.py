"""The URL, the tables that the first process makes, and what people are told if something is missing."""

import re
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import psycopg
import pytest
from psycopg.conninfo import conninfo_to_dict

from postroom.brokers.connect import connect
from postroom.brokers.postgresql import address, schema
from postroom.errors import BrokerError, SettingsError
from testbed.postgres import Postgres
from testbed.waiting import eventually
from tests.brokers.conformance.fork import in_fork
from tests.brokers.conformance.site import messages, new_queue

pytestmark = pytest.mark.postgres


@pytest.mark.parametrize(
    ("url", "found", "tables_in"),
    [
        ("postgresql://app:a@b/c@db1/shop", {"user": "app", "password": "a@b/c", "host": "db1"}, "postroom"),
        (
            "postgres://db1:5433,db2/shop",
            {"host": "db1,db2", "port": "5433,", "target_session_attrs": "primary"},
            None,
        ),
        ("postgresql://db1,db2/shop?target_session_attrs=any", {"target_session_attrs": "any"}, None),
        ("postgresql://app@%2Frun%2Fpg/shop?connect_timeout=2", {"host": "/run/pg", "connect_timeout": "2"}, None),
        ("postgresql://[::1]/shop?namespace=My-1", {"host": "::1", "dbname": "shop"}, "postroom_My-1"),
        ("postgresql://", {}, None),
        ("postgresql://db1/shop?ssl=require&prepared_statement_cache_size=0", {"sslmode": "require"}, None),
        ("postgresql://db1/shop?ssl=true", {"sslmode": "require"}, None),
        ("postgresql://db1/shop?ssl=verify_full", {"sslmode": "verify-full"}, None),
        ("postgresql://app@/shop?host=/cloudsql/a:b:1", {"host": "/cloudsql/a:b:1"}, None),
        ("postgresql://app@/shop?unix_sock=/run/pg/.s.PGSQL.5433", {"host": "/run/pg", "port": "5433"}, None),
        ("postgresql:///shop?host=db1:5433&host=db2", {"host": "db1,db2", "port": "5433,"}, None),
    ],
)
def test_a_url_says_what_psql_understands(url: str, found: dict[str, str], tables_in: str | None) -> None:
    server = address.server(url)
    assert conninfo_to_dict(server.conninfo).items() >= found.items()
    assert server.schema == tables_in or tables_in is None
    assert "a@b" not in repr(server)


@pytest.mark.parametrize(
    ("url", "told"),
    [
        ("postgresql:app@db1", "must begin with postgresql://"),
        ("postgresql://app:secret/shop", "names no host"),
        ("postgresql://db1/shop?sslmod=require", "did you mean 'sslmode'"),
        ("postgresql://db1/shop?namespace=a.b", "namespace from the broker URL"),
    ],
)
def test_a_wrong_url_is_refused(url: str, told: str) -> None:
    with pytest.raises(SettingsError, match=re.escape(told)) as raised:
        connect(url)
    assert "secret" not in str(raised.value)


@pytest.mark.medium
def test_without_psycopg_the_error_says_how_to_install_it() -> None:
    program = """
import sys
sys.modules["psycopg"] = None
from postroom.brokers.connect import connect
connect("postgresql://db1/shop")
"""
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True)
    assert "SettingsError: a broker on PostgreSQL needs psycopg: pip install 'postroom[postgresql]'" in done.stderr


@pytest.fixture
def database(postgres_server: Postgres) -> Iterator[str]:
    """An empty one. Nobody but its owner may do anything there."""
    name = new_queue()
    postgres_server.create(name)
    postgres_server.execute(f'REVOKE ALL ON DATABASE "{name}" FROM PUBLIC')
    yield name
    postgres_server.drop(name)


@pytest.mark.medium
def test_processes_that_start_together_make_the_tables_once(postgres_server: Postgres, database: str) -> None:
    brokers = [connect(postgres_server.address(database)) for _ in range(12)]
    with ThreadPoolExecutor(len(brokers)) as pool:
        assert [found.ready for found in pool.map(lambda broker: broker.figures("q"), brokers)] == [0] * len(brokers)
    for broker in brokers:
        broker.close()


@pytest.mark.medium
def test_a_role_without_rights_is_told_what_to_run(postgres_server: Postgres, database: str) -> None:
    for role in (first := f"{database}-1", second := f"{database}-2"):
        postgres_server.create_role(role)
        postgres_server.execute(f'GRANT CONNECT ON DATABASE "{database}" TO "{role}"')
    _is_told(postgres_server, database, first, r"must run: (CREATE SCHEMA .*)")
    _is_told(postgres_server, database, second, r"must run: (GRANT .*)")


def _is_told(server: Postgres, database: str, role: str, statement: str) -> None:
    broker = connect(server.address(database, role))
    with pytest.raises(BrokerError, match=statement) as raised:
        broker.publish("q", messages(1), 0, 30)
    advice = re.search(statement, str(raised.value))
    assert advice is not None
    assert [advice[1] in finding.remedy for finding in broker.diagnose() if finding.about == "tables"] == [True]
    for each in advice[1].split(";"):
        server.execute(each, database)
    broker.publish("q", messages(1), 0, 30)
    assert broker.figures("q").ready >= 1
    assert [finding.level for finding in broker.diagnose() if finding.about == "tables"] == ["ok"]
    broker.close()


def test_tables_of_a_newer_version_are_used_unless_they_are_too_new(postgres_server: Postgres, database: str) -> None:
    url = postgres_server.address(database)
    old = connect(url)
    old.publish("q", messages(1), 0, 30)
    postgres_server.execute(f"UPDATE postroom.version SET number = {schema.VERSION + 1}", database)
    next_one = connect(url)
    assert next_one.figures("q").ready == 1
    postgres_server.execute(f"UPDATE postroom.version SET number = {schema.GENERATION}", database)
    refused = connect(url)
    with pytest.raises(BrokerError, match="made by a newer Postroom"):
        refused.figures("q")
    for broker in (old, next_one, refused):
        broker.close()


@pytest.mark.medium
def test_tables_that_somebody_has_emptied_are_used_again(postgres_server: Postgres, database: str) -> None:
    url = postgres_server.address(database)
    first = connect(url)
    first.publish("q", messages(1), 0, 30)
    with psycopg.connect(url) as connection:
        tables = connection.execute(
            "SELECT relname FROM pg_stat_user_tables WHERE schemaname = 'postroom'"
        ).fetchall()
        connection.execute(f"TRUNCATE {', '.join(f'postroom.{name}' for (name,) in tables)}")
    second = connect(url)
    [emptied] = [finding for finding in second.diagnose() if finding.about == "tables"]
    assert emptied.level == "warning"
    assert "a copy without rows" in emptied.what
    second.publish("q", messages(1), 0, 30)
    assert second.figures("q").ready == 1
    assert [finding.level for finding in second.diagnose() if finding.about == "tables"] == ["ok"]
    first.close()
    second.close()


@pytest.mark.medium
def test_an_upgrade_waits_for_no_transaction(
    postgres_server: Postgres, database: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    url = postgres_server.address(database)
    old = connect(url)
    old.publish("q", messages(1), 0, 30)
    step = ("CREATE TABLE postroom.new (number int)", "ALTER TABLE postroom.events ADD COLUMN new int")
    monkeypatch.setitem(schema.UPGRADES, schema.VERSION, step)
    monkeypatch.setattr(schema, "VERSION", schema.VERSION + 1)
    new = connect(url)
    with psycopg.connect(url) as other:
        other.execute("SELECT FROM postroom.events")
        with pytest.raises(BrokerError, match="try again"):
            new.figures("q")
        old.publish("q", messages(1), 0, 30)
    assert new.figures("q").ready == 2
    old.publish("q", messages(1), 0, 30)
    new.publish("q", messages(1), 0, 30)
    assert old.figures("q").ready == 4
    old.close()
    new.close()


@pytest.mark.medium
def test_a_secrets_file_is_read_for_each_connection(tmp_path: Path, postgres_server: Postgres, database: str) -> None:
    secrets = tmp_path / "secrets"
    secrets.write_text("[secrets]\nrabbitmq_password = x\n")
    broker = connect(postgres_server.address(database), str(secrets))
    with pytest.raises(SettingsError, match="has no postgresql_password"):
        broker.figures("q")
    secrets.write_text("[secrets]\npostgresql_password = x\n")
    assert broker.figures("q").ready == 0
    broker.close()


@pytest.mark.medium
def test_a_fork_does_not_keep_its_parents_connection(
    tmp_path: Path, postgres_server: Postgres, database: str
) -> None:
    """The server must notice that the parent has gone, also while a child lives."""
    broker = connect(postgres_server.address(database))
    over = tmp_path / "over"

    def child() -> None:
        eventually(over.exists, "the parent has looked")
        assert broker.figures("q").ready == 0
        broker.close()

    with psycopg.connect(postgres_server.address("postgres"), autocommit=True) as connection:

        def connected() -> bool:
            select = "SELECT FROM pg_stat_activity WHERE datname = %s AND application_name = 'postroom'"
            return bool(connection.execute(select, (database,)).fetchall())

        broker.figures("q")
        assert connected()
        with in_fork(child):
            assert broker.figures("q").ready == 0
            broker.close()
            eventually(lambda: not connected(), "the connection has ended")
            over.touch()
