"""Round trips to PostgreSQL: what is sent when, and what a failure leaves."""

from collections.abc import Iterator
from contextlib import closing

import psycopg
import pytest
from psycopg import errors

from postroom.brokers.postgresql.address import server
from postroom.brokers.postgresql.connection import PostgreSQLConnection
from postroom.brokers.postgresql.link import Link
from testbed.pgbouncer import PgBouncer
from testbed.proxy import Proxy
from testbed.waiting import eventually
from tests.brokers.conformance.site import PostgreSQL

pytestmark = pytest.mark.postgres

BURY = "INSERT INTO postroom.dead (published, queue, id, body) VALUES (0, 'q', $1, $2)"
BURIED = "SELECT id FROM postroom.dead ORDER BY seq"


@pytest.fixture(params=["direct", "pooled"])
def connection(site: PostgreSQL, request: pytest.FixtureRequest) -> Iterator[PostgreSQLConnection]:
    with Link(server(site.url)).use() as connection:
        connection.direct = request.param == "direct"
        yield connection
        connection.close()


@pytest.mark.parametrize("pooled", [False, True])
def test_no_timeout_of_the_role_applies(site: PostgreSQL, bouncer: PgBouncer, pooled: bool) -> None:
    url = bouncer.address(site.database, site.database) if pooled else site.url
    timeouts = [name for name in site.settings if name.endswith("_timeout")]
    with closing(PostgreSQLConnection(server(url))) as connection:
        assert connection.direct != pooled
        session_settings = {
            name: connection.execute("SELECT current_setting($1)", (name,))[0][0] for name in timeouts
        }
    assert session_settings == dict.fromkeys(timeouts, "0") | {"lock_timeout": "1min"}


@pytest.mark.medium
def test_nothing_is_locked_before_the_transaction_is_complete(
    site: PostgreSQL, connection: PostgreSQLConnection
) -> None:
    """A process may be stopped at any moment, and then keeps its locks."""
    with connection.round_trip() as trip, psycopg.connect(site.server.address(site.database)) as other:
        trip.execute("SELECT pg_advisory_xact_lock(7)")
        trip.execute("SELECT pg_sleep(0)")
        assert other.execute("SELECT pg_try_advisory_xact_lock(7)").fetchall() == [(True,)]


@pytest.mark.medium
def test_a_transaction_fails_as_a_whole(connection: PostgreSQLConnection) -> None:
    def both() -> None:
        with connection.round_trip() as trip:
            trip.execute(BURY, ("undone", b""))
            failing = trip.execute("SELECT 1 / 0")
            after = trip.execute("SELECT 2")
            trip.commit()
            trip.execute(BURY, ("next", b""))
            trip.commit()
            for result in (failing, after):
                with pytest.raises(errors.DivisionByZero):
                    result.fetchall()

    with pytest.raises(errors.DivisionByZero):
        both()
    assert connection.execute(BURIED) == ([("next",)] if connection.direct else [])


@pytest.mark.medium
def test_an_interrupted_transaction_is_not_committed(site: PostgreSQL, connection: PostgreSQLConnection) -> None:
    def interrupted() -> None:
        with connection.round_trip() as trip:
            trip.execute(BURY, ("whole", b""))
            trip.commit()
            trip.execute(BURY, ("half", b""))
            raise KeyError

    with pytest.raises(KeyError):
        interrupted()
    assert not connection.usable
    with Link(server(site.url)).use() as other:
        assert other.execute(BURIED) == [("whole",)]
        other.close()


@pytest.mark.medium
def test_results_can_be_asked_for_in_between(connection: PostgreSQLConnection) -> None:
    with connection.round_trip() as trip:
        first = trip.execute("SELECT 1")
        assert first.fetchall() == [(1,)]
        changed = trip.execute(BURY, ("a", b"1" * 20_000_000))
        trip.commit()
        read = trip.execute("SELECT body FROM postroom.dead", binary=True)
        assert changed.rowcount == 1
    ((body,),) = read.fetchall()
    assert len(body) == 20_000_000


def test_notifications_come_also_during_a_round_trip(site: PostgreSQL) -> None:
    with Link(server(site.url)).use() as connection:
        connection.execute("LISTEN postroom")
        connection.notify("one")
        connection.notify("two")
        heard: list[str] = []
        eventually(lambda: heard.extend(connection.notifications()) or heard == ["one", "two"], heard)
        connection.close()


def test_a_pooler_gets_a_transaction_only_after_it_has_answered_the_previous_one(
    site: PostgreSQL, bouncer: PgBouncer
) -> None:
    """PgBouncer before 1.21 would give the server to another client in the middle of the second."""
    proxy = Proxy(bouncer.port)
    link = Link(server(proxy.through(bouncer.address(site.database))))

    def two() -> None:
        with link.use(3.0) as connection, connection.round_trip() as trip:
            proxy.down.held = True
            for name in ("first", "second"):
                trip.execute(BURY, (name, b""))
                trip.commit()

    with pytest.raises(psycopg.OperationalError, match="does not answer"):
        two()
    with psycopg.connect(site.server.address(site.database), autocommit=True) as other:
        eventually(lambda: other.execute(BURIED).fetchall(), "the first is committed")
        assert other.execute(BURIED).fetchall() == [("first",)]
    proxy.close()
