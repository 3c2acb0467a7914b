"""What every implementation of ``ApplicationDatabase`` promises about ``once=True``, ``Run.once`` and results.

A module runs these tests by importing them, and defining the fixture ``app``, which is an ``Application`` with empty
tables. See ``tests/sqlalchemy/test_database_conformance.py``, and ``check_conformance.py`` in Django's project.
"""

import logging
import threading
import time
from collections import Counter
from collections.abc import Callable
from concurrent.futures import Future, wait
from contextlib import suppress
from functools import partial
from typing import Any, Protocol

import pytest

from postroom import (
    BatchWorker,
    Bury,
    Drop,
    Queue,
    Retry,
    Run,
    assign_queue,
    cancel_event,
    current_event,
    current_events,
    event_status,
    flow,
    queue_json_publish,
    queue_json_publish_many,
    queue_json_request,
)
from postroom.core.runtime import runtime
from postroom.core.runtime.database import InboxStore
from postroom.errors import RequestFailed
from postroom.extensions.results.argument_hashes import ARGUMENTS
from postroom.extensions.results.results import Results, results
from postroom.extensions.results.states import StepState
from postroom.testing import faults
from postroom.testing.drained import Drained
from postroom.testing.room import Room
from testbed.waiting import TIMEOUT
from tests.cleaning import clean_up

DAY = 86400


class Application(Protocol):
    """A framework on a database that has the table ``ledger_entry (id, number, note)``."""

    vendor: str
    is_async: bool

    def sql(self, statement: str) -> list[tuple[Any, ...]]:
        """Runs a statement as a worker would, in the transaction of once. Elsewhere it commits."""

    def call(self, function: Callable[[], Any]) -> Any:
        """Calls a function that uses an inbox or results, as a worker of this application does."""

    def function(self, function: Callable[[Any], Any]) -> Callable[[Any], Any]:
        """Returns a worker or a step that calls ``function``. It is async if the application is."""

    def publish(self, queue: str, payload: Any) -> None:
        """Publishes from within such a function."""

    def isolate(self, level: str) -> None:
        """Gives all later transactions this isolation level."""

    def on_connect(self, statement: str) -> None:
        """Runs a statement on the connection that this thread uses next."""

    def release(self) -> None:
        """Closes this thread's connections."""


class Books:
    """Workers that insert a number into the ledger, and then perform the event's action.

    The queue ``single`` handles events one by one, and ``batches`` handles them in batches.
    """

    def __init__(self, app: Application) -> None:
        self.app = app
        self.runs: Counter[int] = Counter()

        def book(event: tuple[int, str]) -> None:
            self.book(*event)

        def book_all(events: list[tuple[int, str]]) -> None:
            for event, (number, action) in zip(current_events(), events, strict=True):
                self.book(number, action, event.id if event.id.isalnum() and event.id.isascii() else "")
                event.done()  # which must not count if the batch is rolled back

        consume = app.function(book_all)

        class Blocking(BatchWorker[Any]):
            def consume_batch(self, events: list[Any]) -> None:
                consume(events)

        class Async(BatchWorker[Any]):
            async def consume_batch(self, events: list[Any]) -> None:
                await consume(events)

        assign_queue(Queue("single", tuple[int, str], max_attempts=3), once=True)(app.function(book))
        batches = Queue("batches", tuple[int, str], max_attempts=1)
        assign_queue(batches, once=True, batch_size=20)(Async if app.is_async else Blocking)

    def book(self, number: int, action: str = "ok", note: str = "") -> int:
        self.app.sql(f"INSERT INTO ledger_entry (number, note) VALUES ({number}, '{note}')")
        self.runs[number] += 1
        is_first = self.runs[number] == 1
        if action == "never" or (action == "fail" and is_first):
            raise ValueError("it fails")
        if action in ("retry", "bury", "drop") and is_first:
            raise {"retry": Retry(after=0.1), "bury": Bury("it is buried"), "drop": Drop("it is not wanted")}[action]
        if action == "swallow":
            if self.app.vendor != "postgresql":
                self.app.sql("ROLLBACK")  # as after a deadlock; on PostgreSQL any error aborts the transaction
            with suppress(Exception):
                self.app.sql("SELECT nothing FROM nowhere")
        return number


@pytest.fixture
def books(app: Application, postroom: Room) -> Books:
    return Books(app)


def publish(queue: str, number: int, event_id: str, action: str = "ok") -> None:
    queue_json_publish(queue, (number, action), event_id=event_id)


def entries(app: Application) -> list[int]:
    return sorted(number for (number,) in app.sql("SELECT number FROM ledger_entry"))


def recorded(app: Application) -> list[str]:
    """Returns the ids in the inbox, without the marks of runs that never finished."""
    return sorted(event for (event,) in app.sql("SELECT event_id FROM postroom_inbox") if event[0] != "?")


def inbox_of(queue: str = "q") -> InboxStore:
    database = runtime.current().database
    assert database is not None
    return database.inbox(queue, None)


def record(app: Application, inbox: InboxStore, ids: Any, callback: Callable[[list[int]], Any] = list) -> Any:
    return app.call(partial(inbox.recording, list(ids), callback))


def in_thread(app: Application, function: Callable[[], Any]) -> Future[Any]:
    future: Future[Any] = Future()

    def run() -> None:
        try:
            try:
                result = function()
            finally:
                app.release()
        except BaseException as error:  # noqa: BLE001
            future.set_exception(error)
        else:
            future.set_result(result)

    threading.Thread(target=run).start()
    return future


def record_concurrently(app: Application, inbox: InboxStore, ids: Any, *, commits: bool = True) -> Future[Any]:
    """Records ``ids`` in a thread while this one has recorded A, and checks that the thread waits."""
    futures = []

    def first(new_indexes: list[int]) -> None:
        assert new_indexes == [0]
        futures.append(in_thread(app, partial(record, app, inbox, ids)))
        assert not wait(futures, 0.3).done
        if not commits:
            raise ZeroDivisionError

    with suppress(ZeroDivisionError):
        record(app, inbox, "A", first)
    return futures[0]


# Workers


def test_a_known_id_is_acknowledged_without_running(
    app: Application, books: Books, postroom: Room, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, "postroom")
    publish("single", 1, "A")
    publish("single", 1, "A")
    assert postroom.drain() == Drained(done=2)
    publish("single", 1, "A")
    publish("batches", 2, "A")  # another queue may have the same id
    assert postroom.drain() == Drained(done=2)
    assert (entries(app), books.runs, recorded(app)) == ([1, 2], {1: 1, 2: 1}, ["A", "A"])
    assert caplog.text.count("single A has run before") == 2


IDS = ["ab", "AB", "Ab", "áb", "ab ", "ß", "ss", "x" * 128, "X" * 128, "#" + "0" * 64, "AB ", "\N{BLACK HEART SUIT}"]


@pytest.mark.medium
@pytest.mark.parametrize("queue", ["single", "batches"])
def test_ids_that_a_collation_takes_for_one(app: Application, books: Books, postroom: Room, queue: str) -> None:
    for _ in range(2):
        for number, event_id in enumerate(IDS):
            publish(queue, number, event_id)
        postroom.drain()
    assert entries(app) == list(range(len(IDS)))
    assert len(recorded(app)) == len(IDS)


@pytest.mark.parametrize(("action", "expected"), [
    ("fail", Drained(done=1, failed=1)),
    ("retry", Drained(done=1, retried=1)),
    ("bury", Drained(buried=1)),
    ("drop", Drained(dropped=1)),
    ("swallow", Drained(failed=3, buried=1)),
])  # fmt: skip
def test_an_exception_rolls_back_the_record(
    app: Application, books: Books, postroom: Room, action: str, expected: Drained
) -> None:
    publish("single", 1, "A", action)
    assert postroom.drain(raises=False) == expected
    assert (entries(app), recorded(app)) == ([1] * expected.done, ["A"] * expected.done)


@pytest.mark.medium
@pytest.mark.parametrize("queue", ["single", "batches"])
def test_no_fault_has_a_second_effect(app: Application, books: Books, postroom: Room, queue: str) -> None:
    queue_json_publish_many(queue, [(number, "ok") for number in range(30)])
    with faults(twice=0.3, out_of_order=0.2, late=0.2, crash_after_effect=0.2):
        postroom.drain()
        assert (entries(app), books.runs.total()) == (list(range(30)), 30)


def test_a_batch_hears_of_each_event_once(app: Application, books: Books, postroom: Room) -> None:
    publish("batches", 0, "A")
    postroom.drain()
    for number, event_id in enumerate("BACBDA", 1):
        publish("batches", number, event_id)
    assert postroom.drain() == Drained(done=6)
    assert dict(app.sql("SELECT note, number FROM ledger_entry")) == {"A": 0, "B": 1, "C": 3, "D": 5}
    publish("batches", 7, "D")
    publish("batches", 8, "C")
    assert postroom.drain() == Drained(done=2)
    assert books.runs.total() == 4


def test_a_bad_event_of_a_batch_hurts_no_good_one(app: Application, books: Books, postroom: Room) -> None:
    for number in range(10):
        publish("batches", number, f"A{number}", "never" if number == 3 else "ok")
    assert postroom.drain(raises=False) == Drained(done=9, failed=1, buried=1)
    assert (entries(app), len(recorded(app))) == ([0, 1, 2, 4, 5, 6, 7, 8, 9], 9)


def test_a_publish_is_part_of_the_transaction(app: Application, postroom: Room) -> None:
    forwarded_numbers: list[int] = []
    runs = []

    def forward(number: int) -> None:
        app.publish("forwarded", number)
        runs.append(number)
        if len(runs) == 1:
            raise ValueError("it fails")

    assign_queue(Queue("forwarded", int))(lambda number: forwarded_numbers.append(number))
    assign_queue(Queue("forwards", int), once=True)(app.function(forward))
    for _ in range(2):
        queue_json_publish("forwards", 7, event_id="A")
        postroom.drain(raises=False)
    assert (runs, forwarded_numbers) == ([7, 7], [7])


def test_a_request_is_refused(app: Application, books: Books) -> None:
    with pytest.raises(RequestFailed, match="'single' is declared once=True, which returns no results"):
        queue_json_request("single", (1, "ok"))
    assert entries(app) == []


@pytest.mark.medium
def test_a_cancelled_event_never_runs(app: Application, books: Books, postroom: Room) -> None:
    publish("single", 1, "A")
    publish("single", 2, "B")
    assert cancel_event("single", "A") is True
    postroom.drain()
    assert (entries(app), cancel_event("single", "B")) == ([2], False)
    publish("single", 3, "A")
    postroom.drain()
    assert entries(app) == [2, 3]


def test_a_kept_result_is_stored_with_the_record(
    app: Application, books: Books, postroom: Room, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(runtime.broker(), "results", None)  # as on RabbitMQ
    assign_queue(Queue("kept", int), once=True, keep_results=60)(app.function(lambda n: books.book(n, "fail")))
    for _ in range(2):
        queue_json_publish("kept", 7, event_id="A")
        postroom.drain(raises=False)
    assert (entries(app), event_status("kept", "A").result) == ([7], 7)
    assert app.sql("SELECT event FROM postroom_results WHERE queue = 'kept' AND step = ''") == [("A",)]


# Flows and results


def test_the_end_of_a_flow_replaces_its_hashes_and_deletes_its_steps(
    app: Application, books: Books, postroom: Room, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(runtime.broker(), "results", None)  # as on RabbitMQ

    @flow("sales")
    def sell(run: Run, number: int) -> int:
        current_event().progress(3, 4)
        return run.step(abs, number)

    rows = results("sales")
    rows.add("A", ARGUMENTS, 0, 0, "of an earlier try", b"null")
    event = queue_json_publish("sales", -7, event_id="A")
    postroom.drain()
    status = event_status("sales", event)
    assert (status.result, status.progress and status.progress.done) == (7, 3)
    assert rows.read_steps(event) == []


@pytest.mark.medium
@pytest.mark.parametrize("on_rabbitmq", [False, True])
def test_each_effect_of_a_flow_happens_once(
    app: Application, books: Books, postroom: Room, monkeypatch: pytest.MonkeyPatch, on_rabbitmq: bool
) -> None:
    if on_rabbitmq:
        monkeypatch.setattr(runtime.broker(), "results", None)
    book = app.function(lambda number: books.book(number, "fail" if number == 2 else "ok"))

    def sell(run: Run, number: int) -> int:
        first = run.once(book, number)
        run.sleep(60)
        return run.once(book, first + 1)

    async def sell_async(run: Any, number: int) -> int:
        first = await run.once(book, number)
        await run.sleep(60)
        return await run.once(book, first + 1)

    flow(Queue("sales", int, max_attempts=20))(sell_async if app.is_async else sell)
    event = queue_json_publish("sales", 1)
    with faults(twice=0.3, crash_after_effect=0.3):
        postroom.drain(raises=False)
        assert (entries(app), books.runs, event_status("sales", event).result) == ([1, 2], {1: 1, 2: 2}, 2)
    steps = app.sql("SELECT step FROM postroom_results WHERE queue = 'sales'")
    assert sorted(steps) == [("",), (ARGUMENTS,)] * on_rabbitmq


def test_results_are_exact_and_part_of_the_transaction(app: Application) -> None:
    database = runtime.current().database
    assert database is not None
    results, body = Results(database.results(None), "q"), b"\x00\xff%s"

    def add(event: str) -> bool:
        return results.add(event, "step", 0, StepState.DONE, "é", body)

    assert [app.call(partial(add, event)) for event in ("a", "A", "a")] == [True, True, False]
    with pytest.raises(ZeroDivisionError):
        record(app, inbox_of(), "B", lambda _: add("b") / 0)
    row = app.call(partial(results.one, "a", "step"))
    assert (row.source, row.body, app.call(partial(results.one, "b", "step"))) == ("é", body, None)


# The inbox


def test_the_places_of_new_events_are_reported(app: Application) -> None:
    inbox = inbox_of()
    assert record(app, inbox, "AB") == [0, 1]
    assert record(app, inbox, "CBCD") == [0, 3]
    assert recorded(app) == list("ABCD")


def test_queues_that_a_collation_takes_for_one(app: Application) -> None:
    assert [record(app, inbox_of(queue), "A") for queue in ("shop", "Shop", "SHOP", "Shop")] == [[0], [0], [0], []]


@pytest.mark.medium
def test_ids_count_as_new_if_their_worker_commits_by_itself_and_then_fails(
    app: Application, caplog: pytest.LogCaptureFixture
) -> None:
    inbox = inbox_of()

    def commit_and_fail(new_indexes: list[int]) -> None:
        app.sql("COMMIT")
        raise ValueError(new_indexes)

    with pytest.raises(ValueError, match=r"\[0, 1\]"):
        record(app, inbox, "AB", commit_and_fail)
    assert record_concurrently(app, inbox, "AB").result(TIMEOUT) == [1]
    assert "q: the job is once=True, but it committed its transaction itself" in caplog.text


@pytest.mark.medium
@pytest.mark.parametrize(("ids", "remaining_indexes"), [("A", []), ("CBA", [0, 1])])
@pytest.mark.parametrize("commits", [True, False])
def test_a_concurrent_duplicate_waits_for_the_first(
    app: Application, ids: str, remaining_indexes: list[int], commits: bool
) -> None:
    assert record_concurrently(app, inbox_of(), ids, commits=commits).result(TIMEOUT) == (
        remaining_indexes if commits else list(range(len(ids)))
    )


def test_batches_that_share_events_wait_for_one_another(app: Application) -> None:
    """The batches do not deadlock, whatever the order of their ids."""
    inbox, ids = inbox_of(), [f"A{number:03}" for number in range(300)]
    batches = ids, ids[::-1], ids[150:] + ids[:150]
    futures = [in_thread(app, partial(record, app, inbox, batch)) for batch in batches]
    recorded_ids = [
        batch[index] for batch, future in zip(batches, futures, strict=True) for index in future.result(TIMEOUT)
    ]
    assert sorted(recorded_ids) == ids


@pytest.fixture(params=["repeatable read", "serializable"])
def isolated(request: pytest.FixtureRequest, app: Application) -> None:
    if app.vendor == "sqlite":
        pytest.skip("SQLite has one level only")
    app.isolate(request.param)


@pytest.mark.usefixtures("isolated")
@pytest.mark.parametrize("ids", ["A", "CBA"])
def test_two_that_have_one_event_at_once_at_any_level(app: Application, ids: str) -> None:
    """The second transaction waits. If it cannot see the commit of the first, it is retried."""
    inbox = inbox_of()
    try:
        new_indexes = record_concurrently(app, inbox, ids).result(TIMEOUT)
    except Retry:
        new_indexes = record(app, inbox, ids)
    assert (new_indexes, len(recorded(app))) == (list(range(len(ids) - 1)), len(ids))


@pytest.mark.usefixtures("isolated")
def test_a_transaction_that_only_has_to_be_run_again_costs_no_attempt(app: Application, postroom: Room) -> None:
    """The test provokes a deadlock on MariaDB, and a serialization failure on PostgreSQL."""
    app.sql("INSERT INTO ledger_entry (id, number, note) VALUES (100001, 0, ''), (100002, 0, '')")
    locked = threading.Event()
    competitors: list[Future[Any]] = []
    runs = []

    def run_competing_transaction(_: object) -> None:
        # The lighter transaction is aborted.
        app.sql("INSERT INTO ledger_entry (number, note) VALUES " + ", ".join(["(-1, '')"] * 50))
        app.sql("UPDATE ledger_entry SET number = 10 WHERE id = 100002")
        locked.set()
        if app.vendor == "mysql":
            app.sql("UPDATE ledger_entry SET number = 10 WHERE id = 100001")

    def add(number: int) -> None:
        runs.append(number)
        if app.vendor == "mysql":
            app.sql("UPDATE ledger_entry SET number = 1 WHERE id = 100001")
        else:
            app.sql("SELECT number FROM ledger_entry WHERE id = 100002")
        if not competitors:
            competitors.append(
                in_thread(app, partial(record, app, inbox_of("other"), "X", run_competing_transaction))
            )
            assert locked.wait(TIMEOUT)
            if app.vendor != "mysql":
                competitors[0].result(TIMEOUT)
        app.sql(f"UPDATE ledger_entry SET number = number + {number} WHERE id = 100002")

    assign_queue(Queue("totals", int, max_attempts=1), once=True)(app.function(add))
    queue_json_publish("totals", 1)
    assert postroom.drain() == Drained(done=1, retried=1)
    competitors[0].result(TIMEOUT)
    assert (app.sql("SELECT number FROM ledger_entry WHERE id = 100002"), runs) == ([(11,)], [1, 1])


@pytest.mark.parametrize("ids", ["A", "AB"])
def test_a_duplicate_that_may_wait_no_longer_is_put_off(app: Application, ids: str) -> None:
    inbox = inbox_of()

    def second() -> None:
        app.on_connect(
            {
                "sqlite": "PRAGMA busy_timeout = 100",
                "postgresql": "SET lock_timeout = 100",
                "mysql": "SET innodb_lock_wait_timeout = 1",
            }[app.vendor]
        )
        with pytest.raises(Retry, match="is locked by another transaction"):
            record(app, inbox, ids)

    record(app, inbox, "A", lambda _: in_thread(app, second).result(TIMEOUT))


@pytest.mark.medium
def test_a_worker_that_locks_sqlite_for_long_is_named_but_not_each_time(
    app: Application, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("postroom.extensions.inbox.inbox._LONG", 0.05)
    inbox = inbox_of("reports")
    for event in "AB":
        record(app, inbox, event, lambda _: time.sleep(0.1))
    assert caplog.text.count("reports: the job is once=True and kept SQLite database") == (app.vendor == "sqlite")


@pytest.mark.parametrize("clock_offset", [-30 * DAY, 30 * DAY])
def test_a_machine_whose_clock_is_wrong_forgets_nothing(
    app: Application, monkeypatch: pytest.MonkeyPatch, clock_offset: float
) -> None:
    if app.vendor == "sqlite":
        pytest.skip("its database has the same clock")
    inbox, other_inbox = inbox_of(), inbox_of()
    record(app, other_inbox, "A")
    now = time.time()
    with monkeypatch.context() as patch:
        patch.setattr(time, "time", lambda: now + clock_offset)
        record(app, inbox, "B")
        record(app, inbox, "CD")
        clean_up()
    record(app, other_inbox, "E")
    clean_up()
    assert recorded(app) == list("ABCDE")


def test_housekeeping_deletes_old_ids_and_expired_results(app: Application) -> None:
    record(app, inbox_of(), "A")
    old_values = ", ".join(f"('q', '{number}', {time.time() - 8 * DAY})" for number in range(2500))
    app.sql(f"INSERT INTO postroom_inbox (queue, event_id, at) VALUES {old_values}")
    rows = [
        ("ended", "", 1),
        ("ended", "pay", "NULL"),
        ("alone", "?paid", 1),
        ("kept", "", 1e12),
        ("kept", "?paid", 1),
    ]
    values = ", ".join(f"('q', '{event}', '{step}', 0, 1, '', '', 1, {expires})" for event, step, expires in rows)
    app.sql(
        f"INSERT INTO postroom_results (queue, event, step, item, state, source, body, at, expires) VALUES {values}"
    )
    clean_up()
    assert recorded(app) == ["A"]
    assert [event for (event,) in app.sql("SELECT event FROM postroom_results WHERE queue = 'q'")] == ["kept", "kept"]
