"""With CONN_MAX_AGE, the threads of a process share their connections, and those that stay idle are closed."""

import os
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from typing import Any

import pytest
from django.db import connection, connections, transaction
from django.db.backends.signals import connection_created

from postroom.core.runtime.statements import StatementScope
from postroom.django import idle_connections
from postroom.django.connections import FreshConnections, close_all

from .event_queries import ask, event

pytestmark = [
    pytest.mark.django_db(transaction=True, databases=["default", "other"]),
    pytest.mark.databases("postgres", "mariadb"),
]

Thread = Callable[[Callable[[], Any]], Any]


@pytest.fixture(autouse=True)
def persistent(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.setattr(idle_connections, "MAX_IDLE", 600.0)  # for slow machines
    monkeypatch.setitem(connection.settings_dict, "CONN_MAX_AGE", 600)
    FreshConnections().wrap("q", print)  # as an executor does
    close_all()
    yield
    close_all()


@pytest.fixture
def threads() -> Iterator[list[Thread]]:
    """Three threads, each as a function that calls its argument there."""
    with ExitStack() as stack:
        pools = [stack.enter_context(ThreadPoolExecutor(1)) for _ in range(3)]
        yield [lambda work, pool=pool: pool.submit(work).result() for pool in pools]


def session() -> int:
    return ask("SELECT pg_backend_pid()" if connection.vendor == "postgresql" else "SELECT connection_id()")


def job() -> int:
    """Runs an event, and returns the id of its session."""
    with event():
        return session()


def parked() -> int:
    return len(idle_connections._idle)


def park_three() -> None:
    barrier = threading.Barrier(3)

    def overlapping(_: int) -> int:
        with event():
            own = session()
            barrier.wait(30)
            return own

    with ThreadPoolExecutor(3) as pool:
        assert len(set(pool.map(overlapping, range(3)))) == 3


def test_jobs_that_follow_each_other_on_different_threads_hold_one_connection(threads: list[Thread]) -> None:
    for on_thread in threads:
        latest = on_thread(job)
        assert parked() == 1
    assert [on_thread(job) for on_thread in threads] == [latest] * 3


def test_a_job_without_a_query_holds_no_connection() -> None:
    job()
    with StatementScope() as scope, event():
        assert parked() == 1
    assert not scope.has_used_database
    with StatementScope() as scope:
        job()
    assert scope.has_used_database


def test_idle_connections_are_closed_and_the_last_one_later(monkeypatch: pytest.MonkeyPatch) -> None:
    park_three()
    monkeypatch.setattr(idle_connections, "MAX_IDLE", 0.0)
    idle_connections._close_unneeded()
    assert parked() == 1
    monkeypatch.setattr(idle_connections, "MAX_IDLE_SPARE", 0.0)
    idle_connections._close_unneeded()
    assert parked() == 0


def test_a_parked_connection_is_not_used_beyond_its_age() -> None:
    with event():
        first = session()
    idle_connections._idle[0].close_at = 0
    assert job() != first


def test_a_job_that_closes_its_connection_gets_a_new_session() -> None:
    first = job()
    with event():
        connection.close()
        assert session() != first


def test_a_connection_with_other_settings_is_not_taken(monkeypatch: pytest.MonkeyPatch) -> None:
    first = job()
    monkeypatch.setitem(connection.settings_dict, "NAME", connections["other"].settings_dict["NAME"])
    monkeypatch.setitem(connection.settings_dict, "AUTOCOMMIT", False)
    assert job() != first


def test_a_health_check_replaces_a_broken_connection(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(connection.settings_dict, "CONN_HEALTH_CHECKS", True)
    first = job()
    monkeypatch.setattr(type(connections["default"]), "is_usable", lambda _: False)
    assert job() != first


def test_a_connection_from_before_the_events_stays_on_its_thread(threads: list[Thread]) -> None:
    own = session()
    assert threads[0](job) != own
    assert [job(), threads[0](job) == own, job()] == [own, False, own]


def test_a_connection_that_a_delivery_opens_outside_its_worker_is_closed() -> None:
    with FreshConnections().around_delivery("q"), StatementScope():
        session()
    assert connection.connection is None


def test_a_backend_that_connects_in_its_own_way_gets_only_its_own_connection(threads: list[Thread]) -> None:
    class Backend(type(connections["default"])):
        def get_connection_params(self) -> Any:
            return super().get_connection_params()

    def install() -> None:
        connections["default"] = Backend(connection.settings_dict, "default")

    for on_thread in threads:
        on_thread(install)
    sessions = [on_thread(job) for on_thread in threads]
    assert len(set(sessions)) == parked() == 3
    assert [on_thread(job) for on_thread in threads] == sessions


def test_a_fork_neither_takes_nor_ends_a_parked_connection() -> None:
    first = job()
    if (child := os.fork()) == 0:
        status = 1
        try:
            with closing(connection):
                status = int(job() == first)
            close_all()
        finally:
            os._exit(status)
    assert os.waitpid(child, 0)[1] == 0
    assert job() == first


@pytest.fixture(params=["CONN_MAX_AGE", "pool"])
def reused(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Connections that are reused in either way, and that the application sets up when it connects."""

    def set_up(connection: Any, **_: Any) -> None:
        ask("SET app.region = 'eu'", connection.alias)

    if request.param == "pool":
        monkeypatch.setitem(connection.settings_dict, "CONN_MAX_AGE", 0)
        monkeypatch.setitem(connection.settings_dict["OPTIONS"], "pool", {"min_size": 1, "max_size": 1})
    connection_created.connect(set_up)
    yield
    connection_created.disconnect(set_up)
    close_all()


@pytest.mark.databases("postgres")
@pytest.mark.usefixtures("reused")
@pytest.mark.parametrize("closes", [False, True])
@pytest.mark.parametrize("statement", ["SET app.tenant = 'acme'", "SELECT set_config('app.tenant', 'acme', false)"])
def test_what_a_job_sets_does_not_reach_the_next_job(statement: str, closes: bool, caplog: Any) -> None:
    with event():
        ask(statement)
        assert ask("SHOW app.tenant") == "acme"
        if closes:
            connection.close()
    with event():
        assert ask("SELECT current_setting('app.tenant', true)") is None
        assert (ask("SHOW app.region"), ask("SHOW TimeZone")) == ("eu", connection.timezone_name)
    assert not [record for record in caplog.records if record.levelname == "WARNING"]


@pytest.mark.databases("postgres")
@pytest.mark.usefixtures("reused")
def test_a_job_that_sets_something_for_its_transaction_leaves_the_connection_to_the_next() -> None:
    with event(), transaction.atomic():
        ask("SET LOCAL app.tenant = 'acme'")
        first = session()
    assert job() == first
