"""Which jobs an executor reports as users of SQLite, whose queues the worker then runs one job at a time."""

import sqlite3
import sys
from contextlib import closing
from pathlib import Path

import pytest
from sqlalchemy import create_engine, exc, text

from postroom.base.databases.sqlite_locks import blocks_writers
from postroom.core.executor.report import _has_used_database
from postroom.core.runtime.statements import StatementScope
from postroom.sqlalchemy.connection_owners import watch_connections
from testbed.database import sqlite_database
from testbed.waiting import STARTUP_TIMEOUT, eventually
from tests.django.database_project import project
from tests.django.sites import PROJECT


@pytest.mark.parametrize(
    ("statement", "blocks"),
    [
        ('SELECT "last_update" FROM t', False),
        ("/* view=home */ -- why\n (select 1)", False),
        ("WITH recent AS (SELECT 1) SELECT replace('a', 'b', 'c') FROM recent", False),
        ("BEGIN", False),
        ("PRAGMA foreign_keys", False),
        ('SAVEPOINT "s1"', False),
        ("BEGIN IMMEDIATE", True),
        ("begin  exclusive", True),
        ("/* select */ UPDATE t SET n = 1", True),
        ("WITH old AS (SELECT 1)\nDELETE FROM t", True),
        ("CREATE TABLE t (n)", True),
    ],
)
def test_writes_block_other_writers(statement: str, blocks: bool) -> None:
    assert blocks_writers(statement, None, in_transaction=False) is blocks


@pytest.mark.parametrize(("journal", "blocks"), [("delete", True), ("wal", False)])
def test_a_query_in_a_transaction_blocks_writers_unless_there_is_a_log(tmp_path: Path, journal: str, blocks: bool):
    with closing(sqlite3.connect(tmp_path / "db")) as connection:
        connection.execute(f"PRAGMA journal_mode = {journal}")
        assert blocks_writers("SELECT 1", connection, in_transaction=True) is blocks


def test_a_job_that_found_the_database_locked_is_reported() -> None:
    locked = sqlite3.OperationalError("database is locked")
    assert _has_used_database(locked)
    assert _has_used_database(exc.OperationalError("SELECT 1", (), locked))
    assert not _has_used_database(sqlite3.OperationalError("no such table: t"))


def test_with_sqlalchemy_only_a_write_is_reported(tmp_path: Path) -> None:
    watch_connections()
    engine = create_engine(f"sqlite:///{tmp_path}/db")
    with StatementScope() as scope, engine.begin() as connection:
        connection.execute(text("SELECT 1"))
        assert not scope.has_used_database
        with StatementScope():  # as a step of a flow
            connection.execute(text("CREATE TABLE t (n)"))
        assert scope.has_used_database
    engine.dispose()


JOBS = """
import time
from pathlib import Path
from django.db import connection, transaction
from postroom import job

def wait(name):
    with Path(name).open("a") as notes:
        notes.write("+")
    time.sleep(0.2)
    with Path(name).open("a") as notes:
        notes.write("-")

@job
def read() -> None:
    connection.cursor().execute("SELECT 1")
    wait("read")

@job
def write() -> None:
    with transaction.atomic():
        connection.cursor().execute("CREATE TABLE IF NOT EXISTS t (n)")
    wait("write")
"""


@pytest.mark.slow
def test_a_worker_overlaps_djangos_jobs_that_read_but_not_those_that_write(tmp_path: Path) -> None:
    (tmp_path / "shop").mkdir()
    (tmp_path / "shop/__init__.py").touch()
    (tmp_path / "shop/jobs.py").write_text(JOBS)
    site = project(tmp_path, sqlite_database(tmp_path / "db").django, "INSTALLED_APPS += ['shop']")
    site.manage("migrate")
    site.manage("shell", "-c", "from shop.jobs import *; [each.enqueue_many([()] * 20) for each in (read, write)]")
    notes = [tmp_path / "read", tmp_path / "write"]
    with site.running(sys.executable, str(PROJECT / "manage.py"), "postroom", "worker", cwd=tmp_path):
        eventually(
            lambda: all(each.exists() and each.read_text().count("-") == 20 for each in notes), STARTUP_TIMEOUT
        )
    assert ["++" in each.read_text() for each in notes] == [True, False]


SLOW_JOBS = """
import contextlib, time
from pathlib import Path
from django.db import connection, transaction
from postroom import job

def note(text):
    with Path("notes").open("a") as notes:
        notes.write(text)

@job
def preview(seconds: float, is_atomic: bool = False) -> None:
    note("+")
    with transaction.atomic() if is_atomic else contextlib.nullcontext():
        connection.cursor().execute("CREATE TABLE IF NOT EXISTS t (n)")
        deadline = time.monotonic() + seconds
        while time.monotonic() < deadline and "-" not in Path("notes").read_text():
            time.sleep(0.05)
    note("-")
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("mode", "slow_call", "expected"),
    [("IMMEDIATE", "60", "++--"), ("IMMEDIATE", "4, is_atomic=True", "+-+-"), ("DEFERRED", "4", "+-+-")],
)
def test_a_slow_job_is_overtaken_on_sqlite_only_if_that_is_safe(tmp_path, mode, slow_call, expected):
    (tmp_path / "shop").mkdir()
    (tmp_path / "shop/__init__.py").touch()
    (tmp_path / "shop/jobs.py").write_text(SLOW_JOBS)
    database = sqlite_database(tmp_path / "db").django
    database["OPTIONS"]["transaction_mode"] = mode
    site = project(tmp_path, database, "INSTALLED_APPS += ['shop']")
    site.manage("migrate")
    site.manage("shell", "-c", f"from shop.jobs import preview; preview.enqueue({slow_call}); preview.enqueue(0)")
    notes = tmp_path / "notes"
    with site.running(sys.executable, str(PROJECT / "manage.py"), "postroom", "worker", cwd=tmp_path):
        eventually(lambda: notes.exists() and len(notes.read_text()) == 4, STARTUP_TIMEOUT)
    assert notes.read_text() == expected
