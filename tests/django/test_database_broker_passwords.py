"""A database backend that makes a new password for each connection, as those for IAM tokens or Vault do."""

import signal
import sys
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from postroom.brokers.connect import connect
from postroom.errors import BrokerError
from testbed.drivers import driver_name
from testbed.postgres import OWNER, Postgres
from testbed.waiting import eventually
from tests.django.broker_project import Shop
from tests.django.sites import PROJECT

pytestmark = [
    pytest.mark.skipif(
        driver_name("postgres") != "psycopg", reason="Django would use psycopg, which the broker needs"
    ),
    pytest.mark.postgres,
    pytest.mark.usefixtures("postgres_installed"),
]

MANAGE = str(PROJECT / "manage.py")

VAULT = """
import os
from pathlib import Path
from django.db.backends.postgresql import base

class DatabaseWrapper(base.DatabaseWrapper):
    def get_connection_params(self):
        user, password = Path(os.environ["PROJECT_DATA"], "login").read_text().split()
        return super().get_connection_params() | {"user": user, "password": password}
"""


@pytest.fixture
def with_passwords(tmp_path: Path) -> Iterator[tuple[Shop, Postgres]]:
    """A project whose database backend reads its login from a file, on a server that asks for passwords."""
    with Postgres() as server:
        rules = f"host all {OWNER} 127.0.0.1/32 trust\nhost all all 127.0.0.1/32 scram-sha-256\n"
        (server.folder / "data/pg_hba.conf").write_text(rules)
        server.execute("SELECT pg_reload_conf()")
        server.execute("CREATE ROLE web1 LOGIN SUPERUSER PASSWORD 'secret1'")
        database = server.create("shop")
        shop = Shop(tmp_path, database, server)
        shop.databases({"default": {**database.django, "ENGINE": "vault"}})
        (tmp_path / "vault").mkdir()
        (tmp_path / "vault/base.py").write_text(VAULT)
        shop.env["PYTHONPATH"] = str(tmp_path)
        (tmp_path / "login").write_text("web1 secret1")
        shop.manage("migrate", "-v0")
        yield shop, server
        shop.broker.close()


EXPIRE = """
from pathlib import Path
def expire(statement, login):
    with connection.cursor() as cursor:
        cursor.execute(statement)
        Path(os.environ["PROJECT_DATA"], "login").write_text(login)
        cursor.execute(
            "SELECT pg_terminate_backend(pid, 60000) FROM pg_stat_activity"
            " WHERE usename LIKE 'web%' AND pid <> pg_backend_pid()"
        )
    connection.close()
"""


@pytest.mark.slow
def test_expiring_passwords_are_renewed_and_never_logged(with_passwords: tuple[Shop, Postgres]) -> None:
    shop, _ = with_passwords
    log = shop.data / "log"

    def guests() -> int:
        with closing(shop.connect()) as connection:
            return len(connection.execute("SELECT FROM guests_guest WHERE greeted").fetchall())

    with shop.running(sys.executable, MANAGE, "process_queue", "--all", cwd=shop.data) as consumer:
        shop.runs("invite('1@x')")
        eventually(lambda: guests() == 1 and shop.broker.figures("greetings").in_hand == 0)
        # The same process publishes with each login. So do the worker, and the consumer's session.
        shop.runs(
            EXPIRE
            + """
invite("later", delay=3600)
expire("ALTER ROLE web1 PASSWORD 'secret2'", "web1 secret2")
invite("later", delay=3600)
expire("CREATE ROLE web2 LOGIN SUPERUSER PASSWORD 'secret3'; ALTER ROLE web1 NOLOGIN", "web2 secret3")
invite("2@x")
"""
        )
        eventually(lambda: guests() == 2)
        consumer.send_signal(signal.SIGHUP)
        eventually(lambda: "loaded the new code" in log.read_text())
    assert "restart the worker" not in log.read_text()
    assert "secret" not in log.read_text()


@pytest.mark.slow
def test_a_password_is_not_sent_to_another_server(with_passwords: tuple[Shop, Postgres]) -> None:
    _, server = with_passwords
    wrong = server.address("shop", "web1:wrong")
    assert connect(wrong, current_url=lambda: server.address("shop", "web1:secret1")).queues() == []
    with pytest.raises(BrokerError, match="password authentication failed"):
        connect(wrong, current_url=lambda: "postgresql://web1:secret1@127.0.0.1:1/shop").queues()
