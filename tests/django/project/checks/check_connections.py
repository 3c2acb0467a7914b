"""Old and broken connections are closed around each event, but a test's transaction stays open."""

import asyncio
import sys
import threading
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from importlib import import_module
from types import FrameType
from typing import Any

import pytest
from asgiref.sync import sync_to_async
from django.db import connection, connections, transaction
from django.db.backends.signals import connection_created
from django.test import override_settings

from postroom.base.signals import TimeLimitReached
from postroom.django import connections as postroom_connections
from postroom.django.connections import with_fresh_connections
from postroom.errors import PostroomError

from .executor_runs import run_as_executor

around = contextmanager(with_fresh_connections)
Guest = import_module("guests.models").Guest
pytestmark = [
    pytest.mark.django_db(transaction=True, databases=["default", "other"]),
    pytest.mark.databases("sqlite", "postgres"),
]


@pytest.fixture(params=[0, 60, None], ids=["CONN_MAX_AGE=0", "CONN_MAX_AGE=60", "CONN_MAX_AGE=None"])
def max_age(request: pytest.FixtureRequest) -> Iterator[float | None]:
    before = connection.settings_dict["CONN_MAX_AGE"]
    postroom_connections.close_all()
    connection.settings_dict["CONN_MAX_AGE"] = request.param
    yield request.param
    connection.settings_dict["CONN_MAX_AGE"] = before
    postroom_connections.close_all()


def test_a_connection_is_kept_as_long_as_its_age_allows(max_age: float | None) -> None:
    with around("q", ()):
        Guest.objects.count()
        first = connection.connection
    with around("q", ()):
        Guest.objects.count()
        assert (connection.connection is first) == (max_age != 0)


def test_one_that_has_grown_old_idle_is_closed_before(max_age: float | None) -> None:
    with around("q", ()):
        Guest.objects.count()
    connection.close_at = 0
    with around("q", ()):
        assert connection.connection is None


def test_the_connection_is_closed_when_the_handler_raises() -> None:
    @around("q", ())
    def fail() -> None:
        raise ZeroDivisionError(Guest.objects.count())

    with pytest.raises(ZeroDivisionError):
        fail()
    assert connection.connection is None


def test_a_tests_transaction_stays() -> None:
    with transaction.atomic():
        Guest.objects.create(email="a@x")
        with around("q", ()):
            assert Guest.objects.count() == 1
        assert Guest.objects.count() == 1
    assert Guest.objects.count() == 1


def test_a_transaction_that_a_consume_left_open_is_rolled_back() -> None:
    with pytest.raises(PostroomError, match="writes are rolled back"), around("q", ()):  # noqa: PT012
        transaction.atomic().__enter__()
        Guest.objects.create(email="a@x")
    with around("q", ()):
        assert not connections["default"].in_atomic_block
        assert Guest.objects.count() == 0
        Guest.objects.create(email="b@x")
    assert Guest.objects.count() == 1


@override_settings(DEBUG=True)
def test_the_log_of_queries_is_emptied() -> None:
    with around("q", ()):
        Guest.objects.count()
        assert len(connection.queries) >= 1
    with around("q", ()):
        assert len(connection.queries) == 0


Seen = list[tuple[int, object]]


async def consume(seen: Seen, barrier: asyncio.Barrier) -> None:
    """An async worker's consume, which notes its thread and its connection."""

    def look() -> tuple[int, object]:
        Guest.objects.count()
        return threading.get_ident(), connections["default"].connection

    with around("q", ()):
        await barrier.wait()
        seen.append(await sync_to_async(look)())
        await Guest.objects.acount()
        await barrier.wait()


async def consume_at_once(seen: Seen, events: int) -> None:
    barrier = asyncio.Barrier(events)
    await asyncio.gather(*(asyncio.create_task(consume(seen, barrier)) for _ in range(events)))


def test_tasks_have_a_thread_and_a_connection_each(max_age: float | None) -> None:
    seen: Seen = []

    async def twice() -> None:
        await consume_at_once(seen, 3)
        await consume_at_once(seen, 3)

    run_as_executor(twice())
    assert len({thread for thread, _ in seen}) == 3
    assert len({id(held) for _, held in seen}) == (6 if max_age == 0 else 3)


def test_the_end_of_one_event_does_not_close_anothers_cursor() -> None:
    Guest.objects.bulk_create([Guest(email=f"{n}@x") for n in range(500)])
    read: list[str] = []

    async def reader(middle: asyncio.Event, go_on: asyncio.Event) -> None:
        with around("q", ()):
            async for guest in Guest.objects.order_by("id").aiterator(chunk_size=100):
                read.append(guest.email)
                if len(read) == 150:
                    middle.set()
                    await go_on.wait()

    async def run() -> None:
        middle, go_on = asyncio.Event(), asyncio.Event()
        task = asyncio.create_task(reader(middle, go_on))
        await middle.wait()
        for _ in range(3):
            await consume_at_once([], 1)
        go_on.set()
        await task

    run_as_executor(run())
    assert len(read) == 500


def test_a_task_that_outlives_its_event_shares_no_thread_with_the_next() -> None:
    async def late(go_on: asyncio.Event) -> list[int]:
        await go_on.wait()
        return [await sync_to_async(threading.get_ident)() for _ in range(2)]

    async def run() -> None:
        go_on = asyncio.Event()
        with around("q", ()):
            await sync_to_async(threading.get_ident)()
            task = asyncio.create_task(late(go_on))
        with around("q", ()):
            own = await sync_to_async(threading.get_ident)()
            go_on.set()
            first, second = await task
        assert first == second != own

    run_as_executor(run())


def test_async_events_do_not_share_the_wrapper_of_a_lifespan() -> None:
    async def event() -> None:
        with around("q", ()):
            assert not hasattr(connection, "customer")
            connection.customer = "ada"

    async def run() -> None:
        assert connection.vendor
        for _ in range(2):
            await asyncio.create_task(event())

    run_as_executor(run())


def passing(execute: Any, *arguments: Any) -> Any:
    return execute(*arguments)


def test_what_was_there_before_an_event_stays(max_age: float | None, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connections["default"], "customer", "ada", raising=False)
    with connection.execute_wrapper(passing):
        with around("q", ()):
            Guest.objects.count()
            connection.customer = "bob"
            connection.execute_wrappers.clear()
        assert (connection.customer, connection.execute_wrappers[-1]) == ("ada", passing)


def test_what_a_receiver_adds_stays_with_its_connection(max_age: float | None) -> None:
    connects = []

    def receiver(connection: Any, **_: Any) -> None:
        connects.append(connection.connection)
        connection.connected = len(connects)
        if passing not in connection.execute_wrappers:
            connection.execute_wrappers.append(passing)

    connection_created.connect(receiver)
    try:
        for _ in range(3):
            with around("q", ()):
                list(Guest.objects.iterator())
                assert (connection.connected, connection.execute_wrappers.count(passing)) == (len(connects), 1)
    finally:
        connection_created.disconnect(receiver)
        del connection.connected
        connection.execute_wrappers.remove(passing)
    assert len(connects) == (3 if max_age == 0 else 1)


@pytest.mark.databases("sqlite", "postgres", "mariadb")
def test_a_transaction_that_django_does_not_know_is_rolled_back(max_age: float | None) -> None:
    if connection.vendor == "mysql" and connection.Database.__name__ != "pymysql":
        pytest.skip("mysqlclient does not tell whether a transaction is open")
    with pytest.raises(PostroomError, match="writes are rolled back"), around("q", ()):  # noqa: PT012
        connection.cursor().execute("BEGIN")
        connection.cursor().execute("INSERT INTO guests_guest (email, greeted) VALUES ('a@x', false)")
    with around("q", ()):
        assert Guest.objects.count() == 0


@pytest.mark.databases("sqlite", "postgres")
def test_an_event_that_has_only_read_may_leave_its_transaction_open() -> None:
    with around("q", ()):
        transaction.set_autocommit(False)
        assert Guest.objects.count() == 0


@pytest.mark.databases("sqlite", "postgres")
def test_an_async_event_fails_if_its_last_call_leaves_uncommitted_writes() -> None:
    async def event(*, commits: bool) -> None:
        with around("q", ()):
            await sync_to_async(transaction.set_autocommit)(False)
            await Guest.objects.acreate(email="a@x")
            if commits:
                await sync_to_async(transaction.commit)()

    with pytest.raises(PostroomError, match="open transaction on database 'default'"):
        asyncio.run(event(commits=False))
    asyncio.run(event(commits=True))
    assert Guest.objects.count() == 1


def test_without_autocommit_an_event_commits_nothing_of_another(
    max_age: float | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(connection.settings_dict, "AUTOCOMMIT", False)
    with pytest.raises(PostroomError, match="writes are rolled back"), around("q", ()):  # noqa: PT012
        Guest.objects.create(email="a@x")
        first = connection.connection
    with around("q", ()):
        connection.commit()
        assert Guest.objects.count() == 0
        assert (connection.connection is first) == (max_age != 0)


@pytest.mark.medium
@pytest.mark.databases("postgres")
def test_a_connection_that_the_server_ended_between_events_is_replaced(max_age: float | None) -> None:
    with around("q", ()):
        Guest.objects.count()
        pid = connection.connection.info.backend_pid
    with closing(connection.copy()) as other:
        other.cursor().execute("SELECT pg_terminate_backend(%s, 30000)", [pid])
    with around("q", ()):
        assert Guest.objects.count() == 0


def test_wherever_a_time_limit_interrupts_the_cleaning() -> None:
    left = strike = 0

    def trace(frame: FrameType, kind: str, argument: object) -> Any:
        nonlocal left
        left -= kind == "line"
        if kind == "line" and left == 0:
            raise TimeLimitReached
        return trace if frame.f_code.co_filename.endswith(("django/connections.py", "/wrapper_state.py")) else None

    while left <= 0:
        left = strike = strike + 1
        before = sys.gettrace()
        try:
            with suppress(TimeLimitReached), around("q", ()):
                connection.customer = "ada"
                sys.settrace(trace)
        finally:
            sys.settrace(before)
        with around("q", ()):
            assert not hasattr(connection, "customer"), strike
    assert strike > 20
