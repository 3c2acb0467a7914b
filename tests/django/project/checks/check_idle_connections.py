"""With the default of CONN_MAX_AGE, events share a PostgreSQL connection, but nothing of its session."""

import os
import sys
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from types import FrameType
from typing import Any

import pytest
from asgiref.sync import sync_to_async
from django.db import DatabaseError, connection, connections, transaction
from django.db.backends.postgresql.psycopg_any import IsolationLevel, is_psycopg3
from django.db.backends.signals import connection_created
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from postroom.base.signals import TimeLimitReached
from postroom.django import idle_connections
from postroom.django.connections import close_all
from postroom.errors import PostroomError
from testbed.proxy import Proxy
from testbed.waiting import eventually

from .event_queries import ask, event
from .executor_runs import run_as_executor

pytestmark = [
    pytest.mark.django_db(transaction=True, databases=["default", "other"]),
    pytest.mark.databases("postgres"),
]


def backend(alias: str = "default") -> int:
    """Runs an event, and returns the server's process that it has used."""
    with event():
        return int(ask("SELECT pg_backend_pid()", alias))


@pytest.fixture(autouse=True)
def patient(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """A slow machine must not make a connection expire."""
    monkeypatch.setattr(idle_connections, "MAX_IDLE", 600.0)
    monkeypatch.setattr(idle_connections, "MAX_AGE", 600.0)
    if is_psycopg3:
        monkeypatch.setattr("postroom.django.reusable_psycopg.PATIENCE", 30.0)
    connections.all()
    close_all()
    yield
    close_all()


@pytest.fixture
def outside() -> Iterator[Callable[[str], Any]]:
    """Runs a query in another session."""
    other = connection.copy()

    def query(sql: str) -> Any:
        with other.cursor() as cursor:
            cursor.execute(sql)
            return cursor.fetchone()[0]

    with closing(other):
        yield query


def is_connected(outside: Callable[[str], Any], pid: int) -> bool:
    return bool(outside(f"SELECT count(*) FROM pg_stat_activity WHERE pid = {pid}"))


def test_events_share_a_connection_to_each_database() -> None:
    first = backend(), backend("other")
    assert (backend(), backend("other")) == first
    with event():
        assert ask("SELECT current_database()", "other") == connections["other"].settings_dict["NAME"]


def test_a_connection_passes_between_threads_and_tasks() -> None:
    pid = backend()
    seen = []

    async def three() -> None:
        for _ in range(3):
            with event():
                seen.append(await sync_to_async(ask)("SELECT pg_backend_pid()"))
                assert await sync_to_async(ask)("SHOW lock_timeout") == "0"
                await sync_to_async(ask)("SET lock_timeout = '7s'")

    run_as_executor(three())
    assert seen[1:] == [pid, pid]  # the first one creates the thread


@pytest.mark.medium
def test_concurrent_events_never_share_a_session() -> None:
    def work(number: int) -> int:
        with event():
            assert ask("SHOW application_name") == ""
            ask(f"SET application_name = 'event {number}'")
            assert ask("SHOW application_name") == f"event {number}"
            return int(ask("SELECT pg_backend_pid()"))

    with ThreadPoolExecutor(4) as threads:
        assert len(set(threads.map(work, range(200)))) <= 8


kept: list[Any] = []


def set_on_driver(name: str, value: object) -> None:
    setattr(connection.connection, name, value)


def register_loader() -> None:
    if is_psycopg3:
        from psycopg.types.string import TextLoader

        connection.connection.adapters.register_loader("int4", TextLoader)
    else:
        from psycopg2.extensions import new_type, register_type

        register_type(new_type((23,), "AS_TEXT", lambda value, _: value), connection.connection)


def listen_to_notices() -> None:
    if is_psycopg3:
        connection.connection.add_notice_handler(kept.append)


def prepare_in_driver() -> None:
    if is_psycopg3:
        connection.connection.prepare_threshold = 0
        with connection.Database.Cursor(connection.connection) as cursor:
            cursor.execute("SELECT 1")


def interrupt_a_statement() -> None:
    """Leaves the connection as a time limit does that a worker catches."""
    if is_psycopg3:
        connection.connection.pgconn.send_query(b"SET lock_timeout = '3s'")


RESET = [
    "SET search_path = pg_catalog",
    "SET TIME ZONE 'Asia/Tokyo'",
    "SET ROLE pg_monitor",
    "SET SESSION AUTHORIZATION pg_monitor",
    "SET default_transaction_read_only = on",
    "SET SESSION CHARACTERISTICS AS TRANSACTION ISOLATION LEVEL SERIALIZABLE",
    "SET client_encoding = 'LATIN1'",
    "SELECT set_config('statement_timeout', '1h', false)",
    "CREATE TEMPORARY TABLE left_behind (x int)",
    "SELECT pg_advisory_lock(1)",
    "PREPARE left_behind AS SELECT 1",
    "DECLARE left_behind CURSOR WITH HOLD FOR SELECT 1",
    "LISTEN left_behind; NOTIFY left_behind",
    "SELECT nextval('public.guests_guest_id_seq')",
    register_loader,
    listen_to_notices,
    prepare_in_driver,
    lambda: set_on_driver("isolation_level", IsolationLevel.SERIALIZABLE),
    lambda: set_on_driver("read_only" if is_psycopg3 else "readonly", True),
    lambda: transaction.set_autocommit(False),
]
CLOSED = [
    "BEGIN",
    "SELECT 1 / 0",
    "SET app.tenant = 'ada'",
    "SELECT set_config('app.tenant', 'ada', true)",
    "SELECT setseed(0.5)",
    interrupt_a_statement,
    lambda: transaction.atomic().__enter__(),
    lambda: kept.append(connection.connection),
    lambda: kept.append(connection.cursor()),
    lambda: connection.close(),
]

SESSION = """SELECT json_build_array(
    current_user, session_user, current_setting('app.tenant', true), now() = statement_timestamp(),
    (SELECT json_object_agg(name, setting ORDER BY name) FROM pg_settings WHERE name NOT LIKE 'plpgsql.%'),
    to_regclass('pg_temp.left_behind'),
    (SELECT count(*) FROM pg_locks WHERE locktype = 'advisory' AND pid = pg_backend_pid()),
    (SELECT count(*) FROM pg_prepared_statements),
    (SELECT count(*) FROM pg_cursors),
    (SELECT count(*) FROM pg_listening_channels()))"""


def state() -> list[Any]:
    """Returns what an event can find out about its session and its driver."""
    seen = [ask(SESSION), ask("SELECT 1"), ask("SELECT random()") == ask_seeded()]
    with transaction.atomic():
        seen += [ask("SHOW transaction_isolation"), ask("SHOW transaction_read_only")]
    before = len(kept)
    ask("DO $$ BEGIN RAISE NOTICE 'hello'; END $$")
    ask("DO $$ BEGIN PERFORM lastval(); ASSERT false; EXCEPTION WHEN SQLSTATE '55000' THEN END $$")
    driver = connection.connection
    notifications = list(driver.notifies(timeout=0)) if is_psycopg3 else driver.notifies
    return [*seen, len(kept) - before, notifications, getattr(driver, "prepare_threshold", None)]


def ask_seeded() -> float:
    """Returns the first random number after ``setseed(0.5)``."""
    if not _seeded:
        with closing(connection.copy()) as other, other.cursor() as cursor:
            cursor.execute("SELECT setseed(0.5), random()")
            _seeded.append(cursor.fetchone()[1])
    return _seeded[0]


_seeded: list[float] = []


def do(action: Any) -> None:
    connection.ensure_connection()
    ask(action) if isinstance(action, str) else action()


def test_each_of_these_is_undone_without_a_new_connection() -> None:
    with event():
        new = state()
    pid = backend()
    for action in RESET:
        with event():
            do(action)
        with event():
            assert (state(), ask("SELECT pg_backend_pid()")) == (new, pid), action


@pytest.mark.slow
@settings(max_examples=30, deadline=None, database=None, suppress_health_check=list(HealthCheck))
@given(st.lists(st.tuples(st.lists(st.sampled_from(RESET + CLOSED), max_size=4), st.booleans()), max_size=3))
def test_nothing_of_an_event_reaches_the_next(events: list[tuple[list[Any], bool]]) -> None:
    close_all()
    with event():
        new = state()
    for actions, fails in events:
        with suppress(TimeLimitReached, PostroomError), event():  # It may leave a failed transaction.
            for action in actions:
                with suppress(Exception):
                    do(action)
            if fails:
                raise TimeLimitReached
        with event():
            assert state() == new
    kept.clear()


@pytest.mark.parametrize("action", CLOSED[:6], ids=lambda each: getattr(each, "__name__", each))
def test_what_no_reset_undoes_does_not_reach_the_next_event(action: Any) -> None:
    with event():
        new = state()
        with suppress(DatabaseError):
            do(action)
    with event():
        assert state() == new


@pytest.mark.slow
def test_a_time_limit_at_any_line_leaves_a_clean_connection() -> None:
    """At each line that takes or resets a connection, in turn."""
    files = ("/django/idle_connections.py", "/reusable_psycopg.py", "/reusable_psycopg2.py")
    left = strike = 0

    def trace(frame: FrameType, kind: str, argument: object) -> Any:
        nonlocal left
        left -= kind == "line"
        if kind == "line" and left == 0:
            raise TimeLimitReached
        return trace if frame.f_code.co_filename.endswith(files) else None

    while left <= 0:
        left = strike = strike + 1
        backend()
        before = sys.gettrace()
        sys.settrace(trace)
        try:
            with suppress(TimeLimitReached), event():
                ask("SET lock_timeout = '7s'")
        finally:
            sys.settrace(before)
        with event():
            assert ask("SHOW lock_timeout") == "0", strike
    assert strike > 50


def test_what_an_event_has_kept_is_closed() -> None:
    with event():
        cursor, driver = connection.cursor(), connection.connection
    with event():
        ask("SELECT 1")
        with pytest.raises(Exception, match="closed"):
            cursor.execute("SELECT 1")
        assert driver.closed
        driver.close()
        assert ask("SELECT 1") == 1


def test_receivers_and_options_apply_to_each_event(monkeypatch: pytest.MonkeyPatch) -> None:
    def receiver(**_: Any) -> None:
        ask("SET lock_timeout = '7s'")

    options = {"assume_role": "pg_monitor", "isolation_level": IsolationLevel.REPEATABLE_READ}
    monkeypatch.setitem(connection.settings_dict, "OPTIONS", options)
    connection_created.connect(receiver)
    try:
        pid = backend()
        with event(), transaction.atomic():
            seen = [ask(f"SHOW {name}") for name in ("lock_timeout", "role", "transaction_isolation", "TimeZone")]
            assert ask("SELECT pg_backend_pid()") == pid
    finally:
        connection_created.disconnect(receiver)
    assert seen == ["7s", "pg_monitor", "repeatable read", "UTC"]


def test_locks_are_released_without_a_next_event(outside: Callable[[str], Any]) -> None:
    with event():
        pid = ask("SELECT pg_backend_pid(), pg_advisory_lock(1)")
    eventually(lambda: outside("SELECT pg_try_advisory_lock(1)"))
    assert is_connected(outside, pid)


def test_a_failed_event_closes_its_connection() -> None:
    pid = backend()
    with suppress(ZeroDivisionError), event():
        raise ZeroDivisionError(ask("SELECT 1"))
    assert backend() != pid


def test_a_connection_that_the_server_has_ended_is_not_used(
    outside: Callable[[str], Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(idle_connections, "PING_AFTER", 600.0)
    pid = backend()
    assert outside(f"SELECT pg_terminate_backend({pid}, 30000)")
    assert backend() != pid


@pytest.mark.medium
def test_a_connection_that_broke_without_a_sign_is_not_used(monkeypatch: pytest.MonkeyPatch) -> None:
    with closing(Proxy(int(connection.settings_dict["PORT"]))) as proxy:
        monkeypatch.setitem(connection.settings_dict, "PORT", proxy.port)
        pid = backend()
        time.sleep(2 * idle_connections.PING_AFTER)
        assert backend() == pid
        time.sleep(2 * idle_connections.PING_AFTER)
        proxy.up.cut_after = 1
        assert backend() != pid


@pytest.mark.skipif(not is_psycopg3, reason="psycopg2 waits as long as the system does")
def test_the_wait_for_a_silent_server_ends(outside: Callable[[str], Any], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("postroom.django.reusable_psycopg.PATIENCE", 0.1)
    with event():
        ask("CREATE TEMPORARY TABLE left_behind (x int)")
        pid = ask("SELECT pg_backend_pid()")
        schema = ask("SELECT pg_my_temp_schema()::regnamespace::text")
        outside(f"SELECT 1; BEGIN; LOCK {schema}.left_behind")  # the reset waits for this lock
    assert backend() != pid


def test_an_idle_connection_is_closed(outside: Callable[[str], Any], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(idle_connections, "MAX_IDLE", 0.1)
    pid = backend()
    eventually(lambda: not is_connected(outside, pid))


def test_an_old_connection_is_closed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(idle_connections, "MAX_AGE", 0.1)
    pid = backend()
    eventually(lambda: backend() != pid)


def test_other_parameters_replace_the_connection(
    outside: Callable[[str], Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    pid = backend()
    with monkeypatch.context() as changed:
        changed.setitem(connection.settings_dict, "NAME", connections["other"].settings_dict["NAME"])
        with event():
            assert ask("SELECT current_database()") == connections["other"].settings_dict["NAME"]
    eventually(lambda: not is_connected(outside, pid))


@pytest.mark.medium
@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
def test_a_forked_child_has_its_own_connection() -> None:
    pid = backend()
    if (child := os.fork()) == 0:
        status = 1
        try:
            status = int(backend() == pid)
            close_all()
        finally:
            os._exit(status)
    assert os.waitpid(child, 0)[1] == 0
    assert backend() == pid
