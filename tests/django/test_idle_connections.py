"""Connections that are kept between events, in a real consumer and in projects with a pooler, a pool or tenants."""

import json
import sys
from pathlib import Path

import pytest

from testbed.database import Database
from testbed.drivers import driver_name
from testbed.pgbouncer import PgBouncer
from testbed.postgres import Postgres
from testbed.waiting import eventually
from tests.django.database_project import project
from tests.django.sites import Site

pytestmark = [
    pytest.mark.postgres,
    pytest.mark.parametrize("database", [pytest.param("postgres", marks=pytest.mark.postgres)], indirect=True),
]

HEAD = """
import os, sys, threading
from contextlib import contextmanager
import postroom.django.project
from django.db import connection
from postroom.django import idle_connections
from postroom.django.connections import close_all, with_fresh_connections

idle_connections.MAX_IDLE = idle_connections.MAX_AGE = 600.0  # for slow machines
if connection.Database.__name__ == "psycopg":
    from postroom.django import reusable_psycopg
    reusable_psycopg.PATIENCE = 30.0

def event():
    return contextmanager(with_fresh_connections)("q", ())

def ask(sql):
    with connection.cursor() as cursor:
        cursor.execute(sql)
        return cursor.fetchone()[0] if cursor.description else None
"""


def run(site: Site, script: str) -> list[str]:
    result = site.python("-c", HEAD + script)
    assert result.returncode == 0, result.stderr
    return result.stdout.split()


@pytest.mark.slow
def test_a_consumer_uses_one_connection_and_gives_it_back(
    tmp_path: Path, database: Database, postgres_server: Postgres
) -> None:
    (tmp_path / "counting").mkdir()
    (tmp_path / "counting/__init__.py").write_text("")
    (tmp_path / "counting/workers.py").write_text(
        """
from django.db import connection
from postroom import assign_queue

@assign_queue("counted")
def count(number: int) -> None:
    with connection.cursor() as cursor:
        cursor.execute("INSERT INTO seen VALUES (pg_backend_pid(), current_setting('lock_timeout'))")
        cursor.execute("SET lock_timeout = '7s'")
"""
    )
    name = str(database.django["NAME"])
    postgres_server.execute("CREATE TABLE seen (pid int, setting text)", name)
    site = project(tmp_path, database.django, "INSTALLED_APPS += ['counting']")
    site.manage("postroom", "publish", "counted", lines="".join(f"{json.dumps(each)}\n" for each in range(50)))
    manage = str(Path(__file__).parent / "project/manage.py")
    with site.running(sys.executable, manage, "process_queue", "--queue", "counted", cwd=tmp_path):
        eventually(lambda: postgres_server.value("SELECT count(*) FROM seen WHERE setting = '0'", name) == 50)
        assert postgres_server.value("SELECT count(DISTINCT pid) FROM seen", name) < 10
        eventually(
            lambda: postgres_server.value("SELECT count(*) FROM pg_stat_activity JOIN seen USING (pid)", name) == 0
        )


@pytest.mark.slow
def test_a_time_limit_cancels_the_running_statement(
    tmp_path: Path, database: Database, postgres_server: Postgres
) -> None:
    (tmp_path / "sleeping").mkdir()
    (tmp_path / "sleeping/__init__.py").write_text("")
    (tmp_path / "sleeping/workers.py").write_text(
        """
from django.db import connection, transaction
from postroom import Queue, assign_queue

@assign_queue(Queue("slept", int, backoff=0.01, max_attempts=50), timeout=1)
def sleep(number: int) -> None:
    with transaction.atomic(), connection.cursor() as cursor:
        cursor.execute("LOCK TABLE locked")
        cursor.execute("SELECT nextval('sleeps'), pg_sleep(600)")
"""
    )
    name = str(database.django["NAME"])
    postgres_server.execute("CREATE TABLE locked (n int); CREATE SEQUENCE sleeps", name)
    site = project(tmp_path, database.django, "INSTALLED_APPS += ['sleeping']")
    site.manage("postroom", "publish", "slept", "1")
    manage = str(Path(__file__).parent / "project/manage.py")
    with site.running(sys.executable, manage, "process_queue", "--queue", "slept", "--grace", "2", cwd=tmp_path):
        eventually(lambda: postgres_server.value("SELECT last_value FROM sleeps", name) >= 2)


@pytest.mark.usefixtures("pgbouncer_installed")
def test_behind_pgbouncer_a_session_is_not_reset(
    tmp_path: Path, database: Database, postgres_server: Postgres
) -> None:
    """In transaction mode, the session may be in use by another client."""
    with PgBouncer(postgres_server, "default_pool_size = 1") as bouncer:
        site = project(tmp_path, {**database.django, "PORT": bouncer.port})
        script = """
ask("SET lock_timeout = '7s'")
close_all()
for _ in range(3):
    with event():
        print(ask("SHOW lock_timeout"))
"""
        assert run(site, script) == ["7s"] * 3


@pytest.mark.usefixtures("pgbouncer_installed")
def test_pgbouncer_in_session_mode_gets_its_session_back(
    tmp_path: Path, database: Database, postgres_server: Postgres
) -> None:
    with PgBouncer(postgres_server, "pool_mode = session", "default_pool_size = 1") as bouncer:
        site = project(tmp_path, {**database.django, "PORT": bouncer.port})
        script = """
for _ in range(3):
    with event():
        print(ask("SHOW lock_timeout"))
        ask("SET lock_timeout = '7s'")
    other = connection.copy()
    other.cursor().execute("SELECT 1")
    other.close()
"""
        assert run(site, script) == ["0"] * 3


def test_each_event_has_the_schema_of_its_tenant(tmp_path: Path, database: Database) -> None:
    settings = """
SHARED_APPS = INSTALLED_APPS = [*INSTALLED_APPS, "django.contrib.contenttypes"]
TENANT_LIMIT_SET_CALLS = True
"""
    site = project(tmp_path, {**database.django, "ENGINE": "django_tenants.postgresql_backend"}, settings)
    script = """
from django_tenants.utils import schema_context
pids = set()
for schema in ("ada", "ada", "bob", None):
    with event():
        if schema:
            with schema_context(schema):
                print(ask("SHOW search_path").replace(" ", ""))
        else:
            print(ask("SHOW search_path"))
        pids.add(ask("SELECT pg_backend_pid()"))
print(len(pids))
"""
    assert run(site, script) == ["ada,public", "ada,public", "bob,public", "public", "1"]


@pytest.mark.parametrize("max_age", [0, 60])
def test_a_tenant_ends_with_its_event_but_the_connection_stays(
    tmp_path: Path, database: Database, max_age: int
) -> None:
    settings = """
SHARED_APPS = INSTALLED_APPS = [*INSTALLED_APPS, "django.contrib.contenttypes"]
TENANT_LIMIT_SET_CALLS = True
"""
    database_settings = {**database.django, "ENGINE": "django_tenants.postgresql_backend", "CONN_MAX_AGE": max_age}
    script = """
pids = set()
for schema in ("ada", "bob", "ada"):
    with event():
        print(ask("SHOW search_path"))
        connection.set_schema(schema, include_public=False)
        pids.add(ask("SELECT pg_backend_pid()"))
print(len(pids))
"""
    assert run(project(tmp_path, database_settings, settings), script) == ["public", "public", "public", "1"]


@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
@pytest.mark.parametrize("options", [{}, {"pool": True}], ids=["plain", "pool"])
def test_close_all_leaves_no_socket(tmp_path: Path, database: Database, options: dict[str, object]) -> None:
    if options and driver_name("postgres") != "psycopg":
        pytest.skip("Django's pool needs psycopg 3")
    script = """
from testbed.descriptors import open_files
from testbed.waiting import eventually
def sockets():
    return sum(each.startswith("socket:") for each in open_files())
before = sockets()
print(threading.active_count())
for _ in range(2):
    for _ in range(2):
        with event():
            ask("SELECT 1")
    print(sockets() > before)
    close_all()
    eventually(lambda: sockets() == before)
"""
    site = project(tmp_path, {**database.django, "OPTIONS": options})
    site.env["PYTHONPATH"] += f":{Path(__file__).parents[2]}"
    assert run(site, script) == ["1", "True", "True"]


def test_behind_pgbouncer_threads_share_a_persistent_connection(
    tmp_path: Path, database: Database, bouncer: PgBouncer
) -> None:
    site = project(tmp_path, {**database.django, "PORT": bouncer.port, "CONN_MAX_AGE": None})
    script = """
from concurrent.futures import ThreadPoolExecutor
def job():
    with event():
        ask("SELECT 1")
        return connection.connection
threads = [ThreadPoolExecutor(1) for _ in range(3)]
used = [thread.submit(job).result() for thread in threads * 2]
print(len({id(each) for each in used if not each.closed}))
"""
    assert run(site, script) == ["1"]
