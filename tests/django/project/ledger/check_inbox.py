"""The inbox: what a worker that is ``once=True`` writes comes to be once."""

import gc
import logging
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from functools import partial
from importlib import import_module
from types import FrameType
from typing import Any

import pytest
from django.conf import settings
from django.db import DatabaseError, connection, connections, transaction
from django.db.models import F
from django.db.utils import IntegrityError
from pytest_django import DjangoAssertNumQueries

from postroom import (
    Queue,
    Retry,
    assign_queue,
    event_status,
    queue_json_publish,
    queue_json_publish_many,
    queue_json_request,
)
from postroom.django.connections import FreshConnections
from postroom.django.inbox import Inbox
from postroom.errors import DeclarationError, PostroomError, RequestFailed
from postroom.executor.consume import consume_one
from postroom.executor.protocol import Done, Item, Scoreboard, Up, new_scoreboard_file
from postroom.executor.report import Report
from postroom.executor.runner import QueueRunner
from postroom.executor.slot import Slot
from postroom.queues import registry
from postroom.queues.signals import TimeLimitReached
from postroom.runtime import runtime
from postroom.testing import faults
from postroom.testing.drained import Drained
from postroom.testing.room import Room

Entry = import_module("ledger.models").Entry
end_transaction = import_module("ledger.workers").end_transaction
DAY = 86400
PASSED = (
    "/contextlib.py",
    "/django/db/transaction.py",
    "/django/inbox.py",
    "/inbox/inbox.py",
    "/django/connections.py",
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


def test_a_known_id_is_acknowledged_without_running(postroom: Room, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO, "postroom")
    publish("deposits", 1, "A")
    publish("deposits", 1, "A")
    assert postroom.drain() == Drained(done=2)
    publish("deposits", 1, "A")
    assert postroom.drain() == Drained(done=1)
    assert (entries(), runs(), recorded()) == ([1], ["ok 1"], [("deposits", "A")])
    assert caplog.text.count("deposits A was consumed before") == 2


def test_the_places_of_new_events_are_told() -> None:
    inbox = Inbox("deposits", None)
    assert inbox.recording(["A", "B"], list) == [0, 1]
    assert inbox.recording(["C", "B", "C", "D"], list) == [0, 3]
    assert recorded() == [("deposits", event) for event in "ABCD"]


def test_another_queue_may_have_the_same_id(postroom: Room) -> None:
    publish("deposits", 1, "A")
    publish("statements", 2, "A")
    postroom.drain()
    assert entries() == [1, 2]


def test_in_another_database(postroom: Room) -> None:
    publish("abroad", 1, "A")
    publish("abroad", 1, "A")
    postroom.drain()
    assert (entries("other"), entries(), runs()) == ([1], [], ["ok 1"])
    assert (recorded("other"), recorded()) == ([("abroad", "A")], [])


IDS = ["ab", "AB", "Ab", "áb", "ab ", "ß", "ss", "x" * 128, "X" * 128, "#" + "0" * 64, "AB ", "\N{BLACK HEART SUIT}"]


@pytest.mark.parametrize("queue", ["deposits", "statements"])
def test_ids_that_a_collation_takes_for_one(postroom: Room, queue: str) -> None:
    for _ in range(2):
        for number, each in enumerate(IDS):
            publish(queue, number, each)
        postroom.drain()
    assert entries() == list(range(len(IDS)))
    assert len(recorded()) == len(IDS)


def test_queues_that_a_collation_takes_for_one() -> None:
    for queue in ("shop", "Shop", "SHOP"):
        assert Inbox(queue, None).recording(["A"], list) == [0]
    assert Inbox("Shop", None).recording(["A"], list) == []


@pytest.mark.parametrize(("do", "expected"), [
    ("fail", Drained(done=1, failed=1)),
    ("retry", Drained(done=1, retried=1)),
    ("bury", Drained(buried=1)),
    ("drop", Drained(dropped=1)),
    ("swallow", Drained(failed=3, buried=1)),
])  # fmt: skip
def test_what_is_raised_takes_the_record_back(postroom: Room, do: str, expected: Drained) -> None:
    publish("deposits", 1, "A", do)
    assert postroom.drain(raises=False) == expected
    done = [1] * expected.done
    assert (entries(), len(recorded())) == (done, len(done))


@pytest.mark.parametrize("do", ["swallow", "undo", "roll back"])
def test_what_is_rolled_back_in_silence_does_not_pass_for_done(postroom: Room, do: str) -> None:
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
    assert f"{queue}: the worker is once=True, but it committed its transaction itself" in caplog.text
    before = entries()
    assert set(before) == {1, 2}
    publish(queue, 1, "A", do)
    publish(queue, 2, "B")
    assert postroom.drain() == Drained(done=2)
    assert (entries(), recorded()) == (before, [(queue, "A"), (queue, "B")])


def test_a_worker_that_commits_and_succeeds_has_run_once(postroom: Room) -> None:
    for _ in range(2):
        publish("deposits", 1, "A", "commit and go on")
        assert postroom.drain() == Drained(done=1)
    assert (entries(), recorded()) == ([1], [("deposits", "A")])


def test_two_that_take_over_one_unfinished_event() -> None:
    """The second waits for the first, as with any duplicate."""
    inbox = Inbox("q", None)

    def commit_and_fail(fresh: list[int]) -> None:
        end_transaction("default")
        raise ValueError(fresh)

    with pytest.raises(ValueError, match=r"\[0, 1\]"):
        inbox.recording(["A", "B"], commit_and_fail)
    seen: list[list[int]] = []
    with transaction.atomic():
        assert inbox.recording(["A"], list) == [0]
        thread = in_thread(lambda: inbox.recording(["A", "B"], seen.append))
        thread.join(0.3)
        assert seen == []
    thread.join(60)
    assert seen == [[1]]


def test_an_error_that_a_savepoint_bears_harms_nobody() -> None:
    def bear(fresh: list[int]) -> None:
        with suppress(DatabaseError), transaction.atomic(), connection.cursor() as cursor:
            cursor.execute("SELECT nothing FROM nowhere")
        Entry.objects.create(number=1)

    Inbox("q", None).recording(["A"], bear)
    assert (entries(), recorded()) == ([1], [("q", "A")])


@pytest.mark.parametrize("queue", ["deposits", "statements"])
def test_no_fault_has_a_second_effect(postroom: Room, queue: str) -> None:
    queue_json_publish_many(queue, [{"number": number} for number in range(100)])
    with faults(twice=0.3, out_of_order=0.2, late=0.2, crash_after_effect=0.2) as dealt:
        postroom.drain()
        assert entries() == list(range(100)), dealt
        assert len(runs()) == 100, dealt


def test_a_batch_hears_of_each_event_once(postroom: Room) -> None:
    publish("statements", 0, "A")
    postroom.drain()
    for number, each in enumerate("BACBDA", 1):
        publish("statements", number, each)
    assert postroom.drain() == Drained(done=6)
    notes = dict(Entry.objects.values_list("note", "number"))
    assert notes == {"A": 0, "B": 1, "C": 3, "D": 5}
    assert runs() == ["ok 0", "ok 1", "ok 3", "ok 5"]
    publish("statements", 7, "D")
    publish("statements", 8, "C")
    assert postroom.drain() == Drained(done=2)
    assert len(runs()) == 4


def test_a_bad_event_of_a_batch_hurts_no_good_one(postroom: Room) -> None:
    for number in range(10):
        publish("statements", number, f"A{number}", "never" if number == 3 else "ok")
    assert postroom.drain(raises=False) == Drained(done=9, failed=1, buried=1)
    assert entries() == [0, 1, 2, 4, 5, 6, 7, 8, 9]
    assert len(recorded()) == 9


def test_wherever_a_time_limit_strikes(postroom: Room, monkeypatch: pytest.MonkeyPatch) -> None:
    """At each call around consume in turn. What that leaves to the garbage collector may not touch another event."""

    def book(number: int) -> None:
        Entry.objects.create(number=number)
        if number % 2:
            gc.collect()
            Entry.objects.create(number=number)

    assign_queue(Queue("strikes", int), once=True)(book)
    monkeypatch.setattr(runtime.current().extensions, "installed", [FreshConnections()])
    lane, page = QueueRunner(registry.assignments()["strikes"]), Scoreboard(new_scoreboard_file(), 1)
    said: list[Up] = []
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
            consume_one(Report(lane, page, said.append), item, guard, True)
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
            assert isinstance(said[-1], Done), (strike, said[-1])
            strike += 1
    finally:
        gc.enable()
        gc.unfreeze()
        page.close()
    assert strike > 30
    done = {event for queue, event in recorded() if queue == "strikes"}
    assert {f"S{number}" for number in entries()} == done
    assert Counter(entries()) == {int(event[1:]): 1 + int(event[1:]) % 2 for event in done}


def test_it_costs_two_statements(postroom: Room, django_assert_num_queries: DjangoAssertNumQueries) -> None:
    publish("deposits", 1, "A")
    postroom.drain()
    inbox = Inbox("q", None)
    for ids in (["A"], ["B", "C", "D"]):
        with django_assert_num_queries(4):  # beside BEGIN and COMMIT
            assert inbox.recording(ids, len) == len(ids)


@pytest.mark.django_db(transaction=False, databases=["default", "other"])
def test_in_a_tests_own_transaction(postroom: Room) -> None:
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


def test_a_request_is_refused(postroom: Room) -> None:
    with pytest.raises(
        RequestFailed, match="'deposits' has a worker declared once=True, which returns no results for requests"
    ):
        queue_json_request("deposits", {"number": 1})
    assert entries() == []


def in_thread(act: Callable[[], object]) -> threading.Thread:
    def run() -> None:
        try:
            act()
        finally:
            connections.close_all()

    thread = threading.Thread(target=run)
    thread.start()
    return thread


@pytest.mark.parametrize(("ids", "left"), [(["A"], []), (["C", "B", "A"], [0, 1])])
@pytest.mark.parametrize("commits", [True, False])
def test_a_concurrent_duplicate_waits_for_the_first(ids: list[str], left: list[int], commits: bool) -> None:
    inbox = Inbox("q", None)
    seen: list[list[int]] = []
    over = threading.Event()

    def second() -> None:
        inbox.recording(ids, seen.append)
        over.set()

    with transaction.atomic():
        assert inbox.recording(["A"], list) == [0]
        thread = in_thread(second)
        assert not over.wait(0.3)
        transaction.set_rollback(not commits)
    thread.join(60)
    assert seen == [left if commits else list(range(len(ids)))]


def test_batches_that_share_events_wait_for_one_another() -> None:
    """And not in a circle, whatever their order."""
    inbox = Inbox("q", None)
    took: list[str] = []

    def batch(ids: list[str]) -> None:
        took.extend(ids[place] for place in inbox.recording(ids, list))

    ids = [f"A{number:03}" for number in range(300)]
    threads = [in_thread(partial(batch, each)) for each in (ids, ids[::-1], ids[150:] + ids[:150])]
    for thread in threads:
        thread.join(60)
    assert sorted(took) == ids


@pytest.fixture(params=["repeatable read", "serializable"])
def isolated(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Every transaction at this level, as DATABASES may say."""
    if connection.vendor == "sqlite":
        pytest.skip("SQLite has one level only")
    level = request.param
    if connection.vendor == "postgresql":
        levels = import_module("django.db.backends.postgresql.psycopg_any").IsolationLevel
        level = levels[level.replace(" ", "_").upper()]
    connection.close()
    monkeypatch.setitem(connection.settings_dict["OPTIONS"], "isolation_level", level)
    yield
    connection.close()


@pytest.mark.usefixtures("isolated")
@pytest.mark.parametrize("ids", [["A"], ["C", "B", "A"]])
def test_two_that_have_one_event_at_once_at_any_level(ids: list[str]) -> None:
    """The second waits, and cannot see what the first has committed: then it comes again."""
    inbox = Inbox("q", None)
    heard: list[object] = []

    def second() -> None:
        try:
            heard.append(inbox.recording(ids, list))
        except Retry as later:
            heard.append(later)

    with transaction.atomic():
        assert inbox.recording(["A"], list) == [0]
        thread = in_thread(second)
        thread.join(0.3)
        assert heard == []
    thread.join(60)
    rest = list(range(len(ids) - 1))
    if isinstance(heard[0], Retry):
        assert 0 < heard[0].after <= 1
        second()
    assert heard[-1] == rest
    assert len(recorded()) == len(ids)


@pytest.fixture
def totals() -> Iterator[Queue[int]]:
    known = runtime.swap(runtime.current().copy())
    yield Queue("totals", int, max_attempts=1)
    runtime.swap(known)


@pytest.mark.usefixtures("isolated")
def test_a_transaction_that_only_has_to_be_run_again_costs_no_attempt(postroom: Room, totals: Queue[int]) -> None:
    """Both servers break one of two that wait for each other, PostgreSQL also one that has read what was changed."""
    one, two = Entry.objects.create(number=0), Entry.objects.create(number=0)
    runs = 0

    def of_another(mine: threading.Event, his: threading.Event) -> None:
        with transaction.atomic():
            Entry.objects.bulk_create([Entry(number=-1) for _ in range(50)])  # the lighter one is broken
            Entry.objects.filter(pk=two.pk).update(number=10)
            his.set()
            if connection.vendor == "mysql":
                assert mine.wait(60)
                Entry.objects.filter(pk=one.pk).update(number=10)

    def add(number: int) -> None:
        nonlocal runs
        runs += 1
        if connection.vendor == "mysql":
            Entry.objects.filter(pk=one.pk).update(number=number)
        else:
            assert Entry.objects.get(pk=two.pk).number == (0 if runs == 1 else 10)
        if runs == 1:
            mine, his = threading.Event(), threading.Event()
            threads.append(in_thread(partial(of_another, mine, his)))
            assert his.wait(60)
            if connection.vendor == "mysql":
                mine.set()
            else:
                threads[0].join(60)
        Entry.objects.filter(pk=two.pk).update(number=F("number") + number)

    threads: list[threading.Thread] = []
    assign_queue(totals, once=True)(add)
    queue_json_publish(totals, 1)
    assert postroom.drain() == Drained(done=1, retried=1)
    threads[0].join(60)
    two.refresh_from_db()
    assert (two.number, runs, len(recorded())) == (11, 2, 1)


def test_a_duplicate_that_may_wait_no_longer_is_put_off() -> None:
    short = {
        "sqlite": "PRAGMA busy_timeout = 100",
        "postgresql": "SET lock_timeout = 100",
        "mysql": "SET innodb_lock_wait_timeout = 1",
    }[connection.vendor]
    inbox = Inbox("q", None)
    heard: list[BaseException] = []

    def second(ids: list[str]) -> None:
        with connection.cursor() as cursor:
            cursor.execute(short)
        try:
            inbox.recording(ids, list)
        except Retry as later:
            heard.append(later)

    with transaction.atomic():
        inbox.recording(["A"], list)
        for ids in (["A"], ["A", "B"]):
            in_thread(partial(second, ids)).join(60)
    assert ["is locked by another transaction" in str(each) for each in heard] == [True, True]


def test_a_worker_that_locks_sqlite_for_long_is_named(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    """And not each time."""
    monkeypatch.setattr("postroom.extensions.inbox.inbox._LONG", 0.05)
    inbox = Inbox("reports", None)
    for event in ("A", "B"):
        inbox.recording([event], lambda _: time.sleep(0.1))
    named = caplog.text.count("reports: the worker is once=True and kept SQLite database 'default' locked for 0.1 s")
    assert named == (1 if connection.vendor == "sqlite" else 0)


def test_an_alias_that_does_not_exist() -> None:
    with pytest.raises(DeclarationError, match=r"'q' records in database 'othr'.*; did you mean 'other'"):
        Inbox("q", "othr")


def test_a_database_without_autocommit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(connection.settings_dict, "AUTOCOMMIT", False)
    with pytest.raises(DeclarationError, match="has AUTOCOMMIT off"):
        Inbox("q", None)


@contextmanager
def renamed(table: str) -> Any:
    with connection.cursor() as cursor:
        cursor.execute(f"ALTER TABLE {table} RENAME TO gone")
        yield
        cursor.execute(f"ALTER TABLE gone RENAME TO {table}")


def test_a_missing_table(postroom: Room) -> None:
    publish("deposits", 1, "A")
    with (
        renamed("postroom_inbox"),
        pytest.raises(
            PostroomError, match=r"no up-to-date table postroom_inbox: run manage.py migrate --database def"
        ),
    ):
        postroom.drain()


def test_a_missing_table_of_a_flow(postroom: Room) -> None:
    queue_json_publish("orders", [{"number": 1}])
    with renamed("postroom_inbox"), pytest.raises(PostroomError, match="migrate --database default"):
        postroom.drain()


def record_long_ago(count: int, days: float) -> None:
    with transaction.atomic(), connection.cursor() as cursor:
        cursor.executemany(
            "INSERT INTO postroom_inbox (queue, event_id, at) VALUES ('q', %s, %s)",
            [(f"{days}-{number}", time.time() - days * DAY) for number in range(count)],
        )


def test_it_forgets_in_small_steps(postroom: Room) -> None:
    record_long_ago(2500, 7.1)
    record_long_ago(10, 6.9)
    left = []
    for number in range(4):
        publish("deposits", number, f"A{number}")
        postroom.drain()
        left.append(len(recorded()))
    assert left == [1511, 512, 13, 14]


@pytest.mark.parametrize("off", [-30 * DAY, 30 * DAY])
def test_a_machine_whose_clock_is_wrong_forgets_nothing(monkeypatch: pytest.MonkeyPatch, off: float) -> None:
    if connection.vendor == "sqlite":
        pytest.skip("its database has the same clock")
    inbox, others = Inbox("q", None), Inbox("q", None)
    others.recording(["A"], len)
    now = time.time()
    with monkeypatch.context() as patch:
        patch.setattr(time, "time", lambda: now + off)
        inbox.recording(["B"], len)
        inbox.recording(["C", "D"], len)
        inbox.tidy()
    others.recording(["E"], len)
    others.tidy()
    assert [event for _, event in recorded()] == ["A", "B", "C", "D", "E"]


def test_it_forgets_twice_what_it_records_and_not_each_time() -> None:
    record_long_ago(5000, 8)
    inbox = Inbox("q", None)

    def record(count: int, prefix: str) -> int:
        inbox.recording([f"{prefix}{number}" for number in range(count)], len)
        inbox.tidy()
        return sum(event[0].isdigit() for _, event in recorded())

    assert [record(1, "A"), record(499, "B"), record(1, "C"), record(800, "D")] == [4000, 4000, 3000, 1400]


def test_nothing_is_read_through_where_nothing_is_old() -> None:
    if connection.vendor != "postgresql":
        pytest.skip("only PostgreSQL chooses by what it knows of the table")
    with connection.cursor() as cursor:
        cursor.execute(
            "INSERT INTO postroom_inbox (queue, event_id, at) "
            "SELECT 'q', 'n' || n, extract(epoch FROM now()) FROM generate_series(1, 20000) AS n"
        )
    inbox = Inbox("q", None)

    def read_through(prefix: str) -> int:
        inbox.recording([f"{prefix}{number}" for number in range(500)], len)
        inbox.tidy()
        with connection.cursor() as cursor:
            cursor.execute("SELECT pg_stat_force_next_flush()")
            cursor.execute("SELECT seq_tup_read FROM pg_stat_user_tables WHERE relname = 'postroom_inbox'")
            return int(cursor.fetchone()[0])

    before = read_through("A")
    assert read_through("B") == before


def test_it_forgets_nothing_in_a_tests_own_transaction() -> None:
    with transaction.atomic():
        record_long_ago(5, 8)
        inbox = Inbox("q", None)
        inbox.recording(["A"], len)
        inbox.tidy()
        assert len(recorded()) == 6


def test_what_it_cannot_forget_harms_no_event(
    postroom: Room, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(execute: Callable[..., object], sql: str, *rest: object) -> object:
        if sql.startswith("DELETE ") and not sql.endswith("event_id = %s"):  # nor the mark of a run
            raise IntegrityError("no permission")
        return execute(sql, *rest)

    record_long_ago(1, 8)
    publish("deposits", 1, "A")
    with connection.execute_wrapper(refuse):
        assert postroom.drain() == Drained(done=1)
    assert "old ids cannot be deleted from postroom_inbox in database 'default'" in caplog.text
    assert entries() == [1]


def test_it_outlives_its_connection(caplog: pytest.LogCaptureFixture) -> None:
    record_long_ago(5, 8)
    inbox = Inbox("q", None)

    def record_and_tidy(count: int) -> None:
        in_thread(lambda: record(count)).join(60)
        inbox.tidy()

    def record(count: int) -> None:
        inbox.recording([f"{count}-A-{number}" for number in range(count)], len)

    def tidy() -> None:
        connection.ensure_connection()
        connection.close_at = None  # it is kept for ever
        connection.connection.close()
        record_and_tidy(1)
        assert "old ids cannot be deleted" in caplog.text
        record_and_tidy(500)

    in_thread(tidy).join(60)
    assert len(recorded()) == 501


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


def test_it_waits_for_no_consume_that_goes_on(postroom: Room) -> None:
    if connection.vendor == "sqlite":
        pytest.skip("on SQLite one at a time writes")
    record_long_ago(50, 8)
    publish("deposits", 1, "A")
    with locking("INSERT INTO postroom_inbox (queue, event_id, at) VALUES ('q', 'goes on', 5e9)"):
        postroom.drain()
        assert recorded() == [("deposits", "A")]


def test_it_waits_for_no_row(postroom: Room) -> None:
    if connection.vendor != "postgresql":
        pytest.skip("only PostgreSQL can pass by what is locked")
    record_long_ago(5, 8)
    publish("deposits", 1, "A")
    with locking("SELECT * FROM postroom_inbox WHERE event_id = '8-3' FOR UPDATE"):
        postroom.drain()
        assert recorded() == [("deposits", "A"), ("q", "8-3")]
