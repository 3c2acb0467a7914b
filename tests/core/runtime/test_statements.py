"""In a real consumer, whatever interrupts an event also ends its database statements, with Django and SQLAlchemy."""

import json
import os
import signal
import sys
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

import pytest

from postroom.base.wire.message import Message, new_id
from postroom.brokers.connect import connect
from testbed.database import Database
from testbed.drivers import driver_name
from testbed.pgbouncer import PgBouncer
from testbed.waiting import STARTUP_TIMEOUT, eventually
from tests.django.database_project import project
from tests.django.sites import PROJECT

SLOW = {
    "postgres": "SELECT pg_sleep(600)",
    "mariadb": "SELECT SLEEP(600)",
    "sqlite": "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n) SELECT count(*) FROM n",
}
RUNNING = {
    "postgres": "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() AND wait_event = 'PgSleep'",
    "mariadb": "SELECT count(*) FROM information_schema.processlist WHERE db = database() AND state = 'User sleep'",
    "sqlite": "SELECT 0",  # it has no server, so a statement has ended when its call has
}

DJANGO = """
from asgiref.sync import sync_to_async as on_thread
from django.db import connection, transaction

connection.vendor  # imports the driver now, which on a busy machine would outlast the time limit of the first event

def ask(sql, how="execute"):
    with transaction.atomic(), connection.chunked_cursor() if how == "cursor" else connection.cursor() as cursor:
        if how == "copy":
            return copy(cursor, sql)
        cursor.execute(sql)
        return cursor.fetchone()[0]
"""

SQLALCHEMY = """
import asyncio
from contextlib import closing
from sqlalchemy import create_engine, text
from sqlalchemy.ext.asyncio import create_async_engine
from sqlalchemy.orm import Session
from postroom.sqlalchemy import bind

bind(engine := create_engine(URL))
engine.connect().close()  # initializes the dialect now, which on a busy machine would outlast the first time limit
engine.dispose()

def on_thread(function):
    return lambda *arguments: asyncio.to_thread(function, *arguments)

def ask(sql, how="execute"):
    if how == "copy":
        with closing(engine.raw_connection()) as connection:
            return copy(connection.cursor(), sql)
    with Session(engine) as session:
        return session.scalar(text(sql), execution_options={"stream_results": how == "cursor"})
"""

WORKERS = """
import asyncio, io, os, threading
from contextlib import suppress
from postroom import StepFailed, TimeLimitReached, cancel_event, current_event, flow, job

def note(*words):
    with open("notes", "a") as file:
        file.write(" ".join(map(str, words)) + "\\n")

def copy(cursor, sql):
    if hasattr(cursor, "copy_expert"):
        return cursor.copy_expert(f"COPY ({sql}) TO STDOUT", io.StringIO())
    with cursor.copy(f"COPY ({sql}) TO STDOUT") as rows:
        list(rows)

def slow(where, how="execute"):
    try:
        ask(SLOW, how)
    finally:
        note("ended", where, how)

def slow_and_clean_up(where, how):
    try:
        slow(where, how)
    except TimeLimitReached:
        note("cleaned", where, how, ask("SELECT 1"))
        raise

def quick():
    return ask("SELECT 1")

limited = dict(timeout=1, max_attempts=1)

@job(dedicated=True, concurrency=1, **limited)
def main_thread(how: str) -> None:
    assert threading.current_thread() is threading.main_thread()
    slow_and_clean_up("main_thread", how)

@job(dedicated=True, concurrency=4, **limited)
def other_thread(how: str) -> None:
    assert threading.current_thread() is not threading.main_thread()
    slow_and_clean_up("other_thread", how)

@job(concurrency=4, **limited)
async def awaited(how: str) -> None:
    await on_thread(slow)("awaited", how)

@job(concurrency=4, **limited)
async def to_thread(how: str) -> None:
    await asyncio.to_thread(slow, "to_thread", how)

@job(**limited)
async def stubborn() -> None:
    def twice():
        with suppress(BaseException):
            slow("stubborn", "first")
        slow("stubborn", "second")
    await on_thread(twice)()

@job(concurrency=4, **limited)
async def async_driver(url: str) -> None:
    its = create_async_engine(url)
    try:
        async with its.connect() as connection:
            await connection.scalar(text(SLOW))
    finally:
        await its.dispose()
        note("ended", url.partition(":")[0])

@flow("steps")
def steps(run) -> None:
    with suppress(StepFailed):
        run.options(**limited).step(slow, "step")
    note("next step", run.step(quick))

@flow("async_steps")
async def async_steps(run) -> None:
    with suppress(StepFailed):
        await run.options(**limited).step(slow, "async_step")
    with suppress(StepFailed):
        async with asyncio.timeout(1):
            await run.options(max_attempts=1).step(slow, "asyncio.timeout")
    note("next async step", await run.step(quick))

forever = threading.Event()

@job(**limited)
async def blocked() -> None:
    try:
        await on_thread(forever.wait)()
    finally:
        note("gave up")

@job(max_attempts=1)
async def healthy() -> None:
    note("healthy", await on_thread(quick)())

@flow("blocked_step")
async def blocked_step(run) -> None:
    with suppress(StepFailed):
        await run.options(**limited).step(lambda: [note("the step blocks"), forever.wait()])
    note("after the blocked step", await run.step(quick))

@job(max_attempts=1)
async def release() -> None:
    forever.set()
    note("released")

@job(concurrency=4)
def unwanted() -> None:
    note(current_event().id)
    slow("unwanted")

@job
def cancel(event_id: str) -> None:
    cancel_event("unwanted", event_id, running=True)

@job(max_attempts=1, dedicated=True)
def unlimited(sql: str) -> None:
    if not os.path.exists("killed"):
        note("pid", os.getpid())
        note("answer", ask(sql))
"""

on_postgres = pytest.mark.parametrize(
    "database", [pytest.param("postgres", marks=pytest.mark.postgres)], indirect=True
)
on_sqlite = pytest.mark.parametrize("database", ["sqlite"], indirect=True)
frameworks = pytest.mark.parametrize("framework", ["django", "sqlalchemy"])


class Shop:
    """An application with the workers above, and with the code in ``more``."""

    def __init__(self, folder: Path, framework: str, database: Database, more: str = "", **django: Any) -> None:
        self.folder = folder
        self.database = database
        self.site = project(folder, database.django | django, "INSTALLED_APPS = ['postroom.django', 'shop']")
        head = f"SLOW, URL = {SLOW[database.kind]!r}, {database.url!r}\n"
        (folder / "shop").mkdir()
        (folder / "shop/__init__.py").touch()
        head += DJANGO if framework == "django" else SQLALCHEMY
        (folder / "shop/workers.py").write_text(head + WORKERS + more)
        (folder / "notes").touch()
        self.command = [str(PROJECT / "manage.py"), "process_queue"]
        if framework == "sqlalchemy":
            del self.site.env["DJANGO_SETTINGS_MODULE"]
            self.site.env["POSTROOM_BROKER"] = self.site.env["PROJECT_BROKER"]
            self.command = ["-m", "postroom", "process_queue", "--app", "shop.workers"]

    @contextmanager
    def consuming(self, *queues: str) -> Iterator[None]:
        """The hard limit is far away, so that no kill ends a statement."""
        flags = ["--kill-after", "600", "--grace", "2", *(f"--queue={queue}" for queue in queues)]
        with self.site.running(sys.executable, *self.command, *flags, cwd=self.folder):
            yield

    def publish(self, queue: str, payload: object) -> None:
        with closing(connect(self.site.env["PROJECT_BROKER"])) as broker:
            broker.publish(queue, [Message(new_id(), json.dumps(payload).encode(), {}, 1.0)], 0, 30)

    def notes(self) -> list[str]:
        return (self.folder / "notes").read_text().splitlines()

    def wait_for(self, *notes: str) -> None:
        eventually(lambda: {*notes} <= {*self.notes()}, lambda: {*notes} - {*self.notes()}, STARTUP_TIMEOUT)

    def running(self) -> int:
        """Returns the number of slow statements that the server is running."""
        with closing(self.database.connect()) as connection, closing(connection.cursor()) as cursor:
            cursor.execute(RUNNING[self.database.kind])
            return int(cursor.fetchone()[0])


@pytest.mark.slow
@frameworks
def test_a_time_limit_ends_the_statement_wherever_it_runs(tmp_path: Path, framework: str, database: Database) -> None:
    shop = Shop(tmp_path, framework, database)
    places = ["main_thread", "other_thread", "awaited", "to_thread"]
    expected = ["ended stubborn second", "ended step execute", "next step 1"]
    expected += ["ended async_step execute", "ended asyncio.timeout execute", "next async step 1"]
    for how in ["execute", "cursor", "copy"] if database.kind == "postgres" else ["execute"]:
        for place in places:
            shop.publish(place, {"how": how})
        expected += [f"ended {place} {how}" for place in places]
        expected += [f"cleaned {place} {how} 1" for place in places[:2]]
    shop.publish("stubborn", {})
    shop.publish("steps", None)
    shop.publish("async_steps", None)
    with shop.consuming(*places, "stubborn", "steps", "async_steps"):
        shop.wait_for(*expected)
        eventually(lambda: shop.running() == 0)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("database", "schemes"),
    [
        ("sqlite", ["sqlite+aiosqlite"]),
        pytest.param("postgres", ["postgresql+asyncpg", "postgresql+psycopg"], marks=pytest.mark.postgres),
    ],
    indirect=["database"],
)
def test_a_time_limit_ends_the_statement_of_an_async_driver(
    tmp_path: Path, database: Database, schemes: list[str]
) -> None:
    shop = Shop(tmp_path, "sqlalchemy", database)
    for scheme in schemes:
        shop.publish("async_driver", {"url": f"{scheme}:{database.url.partition(':')[2]}"})
    with shop.consuming("async_driver"):
        shop.wait_for(*(f"ended {scheme}" for scheme in schemes))
        eventually(lambda: shop.running() == 0)


@on_postgres
def test_a_time_limit_ends_the_statement_behind_pgbouncer(
    tmp_path: Path, database: Database, bouncer: PgBouncer
) -> None:
    shop = Shop(tmp_path, "django", database, PORT=bouncer.port)
    places = ["main_thread", "other_thread", "awaited"]
    for place in places:
        shop.publish(place, {"how": "execute"})
    shop.publish(
        "unlimited", {"sql": "SELECT coalesce(current_setting('client_connection_check_interval', true), '0')"}
    )
    with shop.consuming(*places, "unlimited"):
        # The session serves other clients too, so nothing is set in it.
        shop.wait_for("answer 0", *(f"ended {place} execute" for place in places))
        eventually(lambda: shop.running() == 0)


@pytest.mark.slow
@on_postgres
def test_cancelling_a_running_event_ends_its_statement(tmp_path: Path, database: Database) -> None:
    shop = Shop(tmp_path, "django", database)
    shop.publish("unwanted", {})
    with shop.consuming("unwanted", "cancel"):
        eventually(shop.running, timeout=STARTUP_TIMEOUT)
        shop.publish("cancel", {"event_id": shop.notes()[0]})
        shop.wait_for("ended unwanted execute")
        eventually(lambda: shop.running() == 0)


@pytest.mark.slow
@on_sqlite
@frameworks
def test_a_thread_that_is_still_busy_gets_no_more_work(tmp_path: Path, framework: str, database: Database) -> None:
    shop = Shop(tmp_path, framework, database)
    shop.publish("blocked", {})
    shop.publish("blocked_step", None)
    with shop.consuming("blocked", "blocked_step", "healthy", "release"):
        shop.wait_for("gave up", "the step blocks")
        shop.publish("healthy", {})
        shop.wait_for("healthy 1")
        assert "after the blocked step 1" not in shop.notes()  # The flow must not overtake its step.
        shop.publish("release", {})
        shop.wait_for("released", "after the blocked step 1")


@pytest.mark.slow
@on_postgres
@pytest.mark.parametrize(
    ("framework", "keeps", "earlier"),
    [
        pytest.param("django", {}, 0, id="new"),
        pytest.param("django", {}, 1, id="reset"),
        pytest.param("django", {"CONN_MAX_AGE": None}, 1, id="persistent"),
        pytest.param("django", {"OPTIONS": {"pool": True}}, 1, id="pool"),
        pytest.param("sqlalchemy", {}, 1, id="sqlalchemy"),
    ],
)
def test_postgresql_ends_the_statement_of_a_killed_executor(
    tmp_path: Path, database: Database, framework: str, keeps: dict[str, Any], earlier: int
) -> None:
    if "OPTIONS" in keeps and driver_name("postgres") != "psycopg":
        pytest.skip("Django's pool needs psycopg 3")
    if sys.platform != "linux":
        pytest.skip("the setting is used only on Linux")
    shop = Shop(tmp_path, framework, database, **keeps)
    for sql in ["SELECT 1"] * earlier + [SLOW["postgres"]]:
        shop.publish("unlimited", {"sql": sql})
    with shop.consuming("unlimited"):
        eventually(shop.running, timeout=STARTUP_TIMEOUT)
        (tmp_path / "killed").touch()
        os.kill(int(shop.notes()[-1].removeprefix("pid ")), signal.SIGKILL)
        eventually(lambda: shop.running() == 0)


SLOW_TO_CANCEL = """
def slow_to_cancel():
    connection.cursor().execute(
        "DO $$ BEGIN PERFORM pg_sleep(600); EXCEPTION WHEN query_canceled THEN PERFORM pg_sleep(5); END $$"
    )

@flow("slow_to_cancel", dedicated=True)
def goes_on(run) -> None:
    with suppress(StepFailed):
        run.options(**limited).step(slow_to_cancel)
    try:
        note("next step", run.options(max_attempts=1).step(quick))
    except StepFailed as failed:
        note(repr(failed))
"""


@pytest.mark.slow
@on_postgres
def test_the_next_step_does_not_find_a_statement_that_is_slow_to_cancel(tmp_path: Path, database: Database) -> None:
    shop = Shop(tmp_path, "django", database, SLOW_TO_CANCEL)
    shop.publish("slow_to_cancel", None)
    with shop.consuming("slow_to_cancel"):
        eventually(shop.notes, timeout=STARTUP_TIMEOUT)
    assert shop.notes() == ["next step 1"]


LEFT_BEHIND = """
async def give_up_on_a_call():
    loop, release = asyncio.get_running_loop(), threading.Event()

    def block():
        connection.set_schema("other")
        loop.call_soon_threadsafe(timeout.reschedule, 0)
        release.wait()

    with suppress(TimeoutError):
        async with asyncio.timeout(None) as timeout:
            await on_thread(block)()
    return release

@job(max_attempts=1)
async def tenant() -> None:
    await on_thread(lambda: connection.set_schema("acme"))()
    release = await give_up_on_a_call()
    note("tenant", await on_thread(lambda: connection.schema_name)())
    release.set()

@job(max_attempts=1)
async def atomic() -> None:
    await on_thread(transaction.atomic().__enter__)()
    asyncio.get_running_loop().call_later(0.1, (await give_up_on_a_call()).set)
    note("atomic", await on_thread(lambda: connection.in_atomic_block)())
"""


@pytest.mark.slow
@on_postgres
def test_an_event_that_gives_up_on_a_call_keeps_its_tenant_and_its_transaction(
    tmp_path: Path, database: Database
) -> None:
    shop = Shop(tmp_path, "django", database, LEFT_BEHIND, ENGINE="django_tenants.postgresql_backend")
    with (tmp_path / "its_settings.py").open("a") as settings:
        settings.write("\nINSTALLED_APPS += ['django.contrib.contenttypes']\n")
    shop.publish("tenant", {})
    shop.publish("atomic", {})
    with shop.consuming("tenant", "atomic"):
        eventually(lambda: len(shop.notes()) == 2, timeout=STARTUP_TIMEOUT)
    assert sorted(shop.notes()) == ["atomic True", "tenant acme"]


ONCE = """
import time
from postroom.sqlalchemy import current_session

limited = limited | {"timeout": 3}  # Each step must reach its COMMIT, also on a busy machine.

def enter(name):
    sql = f"INSERT INTO entries VALUES ('{name}') RETURNING name"
    return current_session().scalar(text(sql)) if "engine" in globals() else ask(sql)

def report(name, results):
    note(name, "failed" if isinstance(results[0], StepFailed) else results[0])

@flow("make_tables")
def make_tables(run) -> None:
    run.once(note, "tables")

@flow("commits", dedicated=True)
def commits(run) -> None:
    try:
        report("step", [run.options(**limited).once(enter, "step")])
    except StepFailed as failed:
        report("step", [failed])
    report("item", run.options(**limited).each(enter, ["item"], once=True, return_exceptions=True))

def enter_late():
    enter("late")
    while True:
        time.sleep(0.01)

@flow("async_commits")
async def async_commits(run) -> None:
    try:
        report("async", [await run.options(**limited).once(enter, "async")])
    except StepFailed as failed:
        report("async", [failed])
    items = await run.options(**limited).each(enter, ["async item"], once=True, return_exceptions=True)
    report("async item", items)

@flow("too_late")
async def too_late(run) -> None:
    try:
        await run.options(**limited).once(enter_late)
    except StepFailed as failed:
        report("late", [failed])
"""

# A COMMIT that waits for a synchronous replica also succeeds when it is cancelled. One request to cancel may reach
# the trigger twice.
SLOW_COMMIT = """
CREATE TABLE entries (name text);
CREATE FUNCTION wait() RETURNS trigger LANGUAGE plpgsql AS $$
    BEGIN
        BEGIN PERFORM pg_sleep(600); EXCEPTION WHEN query_canceled THEN PERFORM pg_sleep(0.2); END;
        RETURN NULL;
    EXCEPTION WHEN query_canceled THEN RETURN NULL;
    END $$;
CREATE CONSTRAINT TRIGGER slow AFTER INSERT ON entries INITIALLY DEFERRED
    FOR EACH ROW WHEN (NEW.name <> 'late') EXECUTE FUNCTION wait()
"""


@pytest.mark.slow
@on_postgres
@frameworks
def test_a_step_of_once_that_is_over_its_time_limit_fails_only_if_it_does_not_commit(
    tmp_path: Path, framework: str, database: Database
) -> None:
    shop = Shop(tmp_path, framework, database, ONCE)
    if framework == "django":
        assert shop.site.python(str(PROJECT / "manage.py"), "migrate", "--skip-checks").returncode == 0
    with closing(database.connect()) as connection, closing(connection.cursor()) as cursor:
        connection.autocommit = True
        cursor.execute(SLOW_COMMIT)
        queues = ["commits", "async_commits", "too_late"]
        shop.publish("make_tables", None)
        with shop.consuming(*queues, "make_tables", "commits.steps", "async_commits.steps"):
            shop.wait_for("tables")
            for queue in queues:
                shop.publish(queue, None)
            eventually(lambda: len({*shop.notes()}) == 6, shop.notes, STARTUP_TIMEOUT)
        cursor.execute("SELECT name FROM entries ORDER BY name")
        entries = [name for (name,) in cursor.fetchall()]
    assert entries == ["async", "async item", "item", "step"]
    assert {*shop.notes()} == {"tables", "late failed", *(f"{name} {name}" for name in entries)}
