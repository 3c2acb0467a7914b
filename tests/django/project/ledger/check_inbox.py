"""What only Django's inbox does. ``check_conformance`` has what every application's database does."""

import gc
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable
from contextlib import AbstractContextManager, contextmanager, suppress
from functools import partial
from importlib import import_module
from types import FrameType
from typing import Any

import pytest
from django.conf import settings
from django.db import DatabaseError, connection, connections, transaction
from pytest_django import DjangoAssertNumQueries

from postroom import (
    Queue,
    assign_queue,
    event_status,
    queue_json_publish,
)
from postroom.base.databases.dialect import NOW
from postroom.base.signals import TimeLimitReached
from postroom.core.executor.consume import consume_one
from postroom.core.executor.protocol import Done, Item, Up
from postroom.core.executor.report import OutcomeReport
from postroom.core.executor.runner import QueueRunner
from postroom.core.executor.scoreboard import Scoreboard, new_scoreboard_file
from postroom.core.executor.slot import Slot
from postroom.core.queues import registry
from postroom.core.runtime import runtime
from postroom.django.connections import FreshConnections
from postroom.django.inbox import DjangoInbox
from postroom.django.results import execute
from postroom.errors import DeclarationError, PostroomError
from postroom.extensions.inbox.cleanup import delete_old_ids
from postroom.extensions.results.results import Results
from postroom.extensions.results.states import ResultState
from postroom.testing.drained import Drained
from postroom.testing.room import Room
from tests.cleaning import clean_up

Entry = import_module("ledger.models").Entry
end_transaction = import_module("ledger.workers").end_transaction
DAY = 86400
PASSED = (
    "/contextlib.py",
    "/django/db/transaction.py",
    "/django/inbox.py",
    "/inbox/inbox.py",
    "/django/connections.py",
    "/django/wrapper_state.py",
    "/extensions/once.py",
    "/executor/consume.py",
    "/executor/runner.py",
    "/executor/slot.py",
    "/executor/report.py",
)

pytestmark = [
    pytest.mark.django_db(transaction=True, databases=["default", "other"]),
    pytest.mark.databases("sqlite", "postgres", "mariadb"),
]


@pytest.fixture(autouse=True)
def nothing_has_run() -> None:
    """No run is noted yet, and nothing recorded."""
    (settings.BASE_DIR / "runs").unlink(missing_ok=True)
    for each in connections.all():
        with each.cursor() as cursor:
            cursor.execute("DELETE FROM postroom_inbox")


def publish(queue: str, number: int, event_id: str, do: str = "ok") -> None:
    queue_json_publish(queue, {"number": number, "do": do}, event_id=event_id)


def entries(using: str = "default") -> list[int]:
    return sorted(Entry.objects.using(using).values_list("number", flat=True))


def runs() -> list[str]:
    path = settings.BASE_DIR / "runs"
    return path.read_text().splitlines() if path.exists() else []


def recorded(using: str = "default") -> list[tuple[str, str]]:
    """Without the marks of runs that never finished."""
    with connections[using].cursor() as cursor:
        cursor.execute("SELECT queue, event_id FROM postroom_inbox ORDER BY queue, event_id")
        return [(queue, event) for queue, event in cursor.fetchall() if event[0] != "?"]


def test_once_records_in_the_database_that_using_names(postroom: Room) -> None:
    publish("abroad", 1, "A")
    publish("abroad", 1, "A")
    postroom.drain()
    assert (entries("other"), entries(), runs()) == ([1], [], ["ok 1"])
    assert (recorded("other"), recorded()) == ([("abroad", "A")], [])


@pytest.mark.parametrize("do", ["swallow", "undo", "roll back"])
def test_a_silent_rollback_does_not_count_as_success(postroom: Room, do: str) -> None:
    publish("deposits", 1, "A", do)
    with pytest.raises(transaction.TransactionManagementError, match=r"'deposits'.* is rolled back already"):
        postroom.drain()


@pytest.mark.parametrize("queue", ["deposits", "statements"])
@pytest.mark.parametrize("do", ["commit", "commit in atomic"])
def test_an_event_runs_again_when_its_worker_commits_and_then_fails(
    postroom: Room, caplog: pytest.LogCaptureFixture, queue: str, do: str
) -> None:
    publish(queue, 1, "A", do)
    publish(queue, 2, "B")
    assert postroom.drain(raises=False).done == 2
    assert runs().count(f"{do} 1") == 2
    assert f"{queue}: the job is once=True, but it committed its transaction itself" in caplog.text
    before = entries()
    assert set(before) == {1, 2}
    publish(queue, 1, "A", do)
    publish(queue, 2, "B")
    assert postroom.drain() == Drained(done=2)
    assert (entries(), recorded()) == (before, [(queue, "A"), (queue, "B")])


def test_an_error_within_a_savepoint_does_not_fail_the_event() -> None:
    def bear(fresh: list[int]) -> None:
        with suppress(DatabaseError), transaction.atomic(), connection.cursor() as cursor:
            cursor.execute("SELECT nothing FROM nowhere")
        Entry.objects.create(number=1)

    DjangoInbox("q", None).recording(["A"], bear)
    assert (entries(), recorded()) == ([1], [("q", "A")])


@pytest.mark.medium
def test_a_time_limit_at_any_call_keeps_effect_and_record_together(
    postroom: Room, monkeypatch: pytest.MonkeyPatch
) -> None:
    """At each call around consume in turn. What that leaves to the garbage collector may not touch another event."""

    def book(number: int) -> None:
        Entry.objects.create(number=number)
        if number % 2:
            gc.collect()
            Entry.objects.create(number=number)

    assign_queue(Queue("strikes", int), once=True)(book)
    monkeypatch.setattr(runtime.current().extensions, "installed", [FreshConnections()])
    lane, page = QueueRunner(registry.assignments()["strikes"]), Scoreboard(new_scoreboard_file(), 1)
    sent_up: list[Up] = []
    guard = Slot(page)

    def consume(number: int, strike: int) -> int:
        calls = 0

        def trace(frame: FrameType, event: str, argument: object) -> None:
            nonlocal calls
            if frame.f_code.co_filename.endswith(PASSED) and guard._armed:
                calls += 1
                if calls == strike:
                    raise TimeLimitReached("here")

        item = Item(f"S{number}", str(number).encode(), {}, time.time(), number)
        before = sys.gettrace()
        sys.settrace(trace if strike else None)
        try:
            consume_one(OutcomeReport(lane, page, sent_up.append), item, guard, idle=True)
        finally:
            sys.settrace(before)
        return calls

    gc.collect()
    gc.freeze()  # what is there already is not looked through each time
    gc.disable()
    try:
        strike = 1
        while consume(2 * strike, strike) >= strike:
            consume(2 * strike + 1, 0)
            assert isinstance(sent_up[-1], Done), (strike, sent_up[-1])
            strike += 1
    finally:
        gc.enable()
        gc.unfreeze()
        page.close()
    assert strike > 30
    done = {event for queue, event in recorded() if queue == "strikes"}
    assert {f"S{number}" for number in entries()} == done
    assert Counter(entries()) == {int(event[1:]): 1 + int(event[1:]) % 2 for event in done}


def test_the_inbox_costs_two_statements(postroom: Room, django_assert_num_queries: DjangoAssertNumQueries) -> None:
    publish("deposits", 1, "A")
    postroom.drain()
    inbox = DjangoInbox("q", None)
    for ids in (["A"], ["B", "C", "D"]):
        with django_assert_num_queries(4):  # beside BEGIN and COMMIT
            assert inbox.recording(ids, len) == len(ids)


@pytest.mark.django_db(transaction=False, databases=["default", "other"])
def test_once_works_in_a_tests_own_transaction(postroom: Room) -> None:
    publish("deposits", 1, "A")
    publish("deposits", 1, "A")
    publish("deposits", 2, "B", "fail")
    assert postroom.drain(raises=False) == Drained(done=3, failed=1)
    assert (entries(), runs()) == ([1, 2], ["ok 1", "fail 2", "fail 2"])


def test_an_event_is_not_done_while_its_commit_may_still_fail(postroom: Room) -> None:
    states = []

    @assign_queue("commits", once=True, keep_results=60)
    def book(number: int) -> int:
        transaction.on_commit(lambda: states.append(event_status("commits", "A").state))
        return number

    queue_json_publish("commits", 7, event_id="A")
    postroom.drain()
    assert states != ["done"]
    assert (len(states), event_status("commits", "A").result) == (1, 7)


def in_thread(act: Callable[[], object]) -> threading.Thread:
    def run() -> None:
        try:
            act()
        finally:
            connections.close_all()

    thread = threading.Thread(target=run)
    thread.start()
    return thread


def test_an_unknown_alias_is_refused() -> None:
    with pytest.raises(DeclarationError, match=r"'q' records in database 'othr'.*; did you mean 'other'"):
        DjangoInbox("q", "othr")


def test_a_database_without_autocommit_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(connection.settings_dict, "AUTOCOMMIT", False)
    with pytest.raises(DeclarationError, match="has AUTOCOMMIT off"):
        DjangoInbox("q", None)


@contextmanager
def renamed(table: str) -> Any:
    with connection.cursor() as cursor:
        cursor.execute(f"ALTER TABLE {table} RENAME TO gone")
        yield
        cursor.execute(f"ALTER TABLE gone RENAME TO {table}")


@pytest.mark.medium
def test_a_missing_inbox_table_says_to_migrate(postroom: Room) -> None:
    publish("deposits", 1, "A")
    with (
        renamed("postroom_inbox"),
        pytest.raises(
            PostroomError, match=r"no up-to-date table postroom_inbox: run manage.py migrate --database def"
        ),
    ):
        postroom.drain()


@pytest.mark.medium
def test_a_missing_table_of_a_flow_says_to_migrate(postroom: Room) -> None:
    queue_json_publish("orders", [{"number": 1}])
    with renamed("postroom_inbox"), pytest.raises(PostroomError, match="migrate --database default"):
        postroom.drain()


def record_long_ago(count: int, days: float) -> None:
    with transaction.atomic(), connection.cursor() as cursor:
        cursor.executemany(
            "INSERT INTO postroom_inbox (queue, event_id, at) VALUES ('q', %s, %s)",
            [(f"{days}-{number}", time.time() - days * DAY) for number in range(count)],
        )


@pytest.mark.medium
def test_housekeeping_forgets_old_ids_and_no_event_does(postroom: Room) -> None:
    record_long_ago(2500, 7.1)
    record_long_ago(10, 6.9)
    publish("deposits", 1, "A")
    postroom.drain()
    assert len(recorded()) == 2511
    clean_up()
    assert len(recorded()) == 11


def test_nothing_is_read_through_where_nothing_is_old() -> None:
    if connection.vendor != "postgresql":
        pytest.skip("only PostgreSQL chooses by what it knows of the table")
    with connection.cursor() as cursor:
        cursor.execute(
            "INSERT INTO postroom_inbox (queue, event_id, at) "
            "SELECT 'q', 'n' || n, extract(epoch FROM now()) FROM generate_series(1, 20000) AS n"
        )
    inbox = DjangoInbox("q", None)

    def read_through(prefix: str) -> int:
        inbox.recording([f"{prefix}{number}" for number in range(500)], len)
        list(delete_old_ids("postgresql", partial(execute, connection)))
        with connection.cursor() as cursor:
            cursor.execute("SELECT pg_stat_force_next_flush()")
            cursor.execute("SELECT seq_tup_read FROM pg_stat_user_tables WHERE relname = 'postroom_inbox'")
            return int(cursor.fetchone()[0])

    before = read_through("A")
    assert read_through("B") == before


def test_a_store_that_cannot_be_cleaned_is_logged_and_the_next_one_is_cleaned(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    record_long_ago(1, 8)
    results = Results(runtime.current().database.results(None), "q")
    results.set_own("expired", ResultState.DONE, "", b"1", retention=-1)
    with monkeypatch.context() as patch:
        patch.setitem(NOW, connection.vendor, "no_such_function()")
        clean_up()
    assert "background maintenance (deleting old ids in database 'default') has failed" in caplog.text
    assert results.one("expired") is None
    clean_up()
    assert recorded() == []


def locking(statement: str) -> AbstractContextManager[None]:
    """Another's transaction that holds what the statement locks."""

    @contextmanager
    def held() -> Any:
        locked, go_on = threading.Event(), threading.Event()

        def hold() -> None:
            with transaction.atomic(), connection.cursor() as cursor:
                cursor.execute(statement)
                locked.set()
                go_on.wait(60)

        thread = in_thread(hold)
        assert locked.wait(60)
        yield
        go_on.set()
        thread.join(60)

    return held()


def test_the_cleanup_waits_for_no_consume_that_goes_on(postroom: Room) -> None:
    if connection.vendor == "sqlite":
        pytest.skip("on SQLite one at a time writes")
    record_long_ago(50, 8)
    publish("deposits", 1, "A")
    with locking("INSERT INTO postroom_inbox (queue, event_id, at) VALUES ('q', 'goes on', 5e9)"):
        postroom.drain()
        clean_up()
        assert recorded() == [("deposits", "A")]


@pytest.mark.medium
def test_the_cleanup_waits_for_no_row(postroom: Room) -> None:
    if connection.vendor != "postgresql":
        pytest.skip("only PostgreSQL can pass by what is locked")
    record_long_ago(5, 8)
    publish("deposits", 1, "A")
    with locking("SELECT * FROM postroom_inbox WHERE event_id = '8-3' FOR UPDATE"):
        postroom.drain()
        clean_up()
        assert recorded() == [("deposits", "A"), ("q", "8-3")]
