"""What ``postroom doctor`` says about the server."""

import re
from contextlib import closing

import psycopg
import pytest

from postroom.brokers.base import Broker
from postroom.brokers.connect import connect
from postroom.brokers.postgresql import diagnose, open_transactions
from testbed.pgbouncer import PgBouncer
from tests.brokers.conformance.site import PostgreSQL, messages

pytestmark = pytest.mark.postgres


def told(broker: Broker) -> str:
    return "\n".join(f"{finding.level} {finding.what}; {finding.remedy}" for finding in broker.diagnose())


def hazards(broker: Broker) -> str:
    return "\n".join(f"{each.level.name} {each.what}; {each.remedy}" for each in broker.hazards())


def without_timeouts(site: PostgreSQL, **parameters: str) -> psycopg.Connection:
    """Connects as the site's role, whose timeouts would end a session that is idle for a fraction of a second."""
    options = " ".join(f"-c {name}=0" for name in site.settings if name.endswith("_timeout"))
    return psycopg.connect(site.url, options=options, **parameters)


@pytest.mark.medium
def test_doctor_warns_of_long_open_transactions(
    site: PostgreSQL, broker: Broker, queue: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Also of a role whose sessions are hidden from ours."""
    broker.publish(queue, messages(1), 0, 30)
    assert "kept a transaction open" not in hazards(broker)
    monkeypatch.setattr(open_transactions, "LONG_TRANSACTION", 0.0)
    monkeypatch.setattr(open_transactions, "MAX_AGE", 0)
    with without_timeouts(site) as first, psycopg.connect(site.server.address(site.database)) as second:
        for each in (first, second):
            each.execute("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ")
            each.execute("SELECT FROM postroom.events")
        text = hazards(broker)
        for each, since in ((first, r"[\d.]+ (ms|seconds?)"), (second, "a long time")):
            who = f"{each.info.backend_pid} of {each.info.user}"
            assert re.search(rf"WARNING Session {who} has kept a transaction open for {since}\. ", text)
            assert f"SELECT pg_terminate_backend({each.info.backend_pid})" in text


def test_doctor_warns_of_an_idle_transaction_only_if_it_has_written(
    site: PostgreSQL, broker: Broker, queue: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """In READ COMMITTED, as in Django's ``atomic()``. One that has only read holds nothing back."""
    broker.publish(queue, messages(1), 0, 30)
    monkeypatch.setattr(open_transactions, "IDLE_TRANSACTION", 0.0)
    with without_timeouts(site, application_name="shop") as forgotten:
        forgotten.execute("SET TRANSACTION ISOLATION LEVEL READ COMMITTED")
        forgotten.execute("SELECT FROM postroom.events")
        assert hazards(broker) == ""
        forgotten.execute(
            "-- don't\nINSERT INTO postroom.events (lane, published, body) VALUES ($a1$q$a1$, 47e2, 'ada''s secret')"
        )
        text = hazards(broker)
        forgotten.rollback()
    assert "Jobs that it has enqueued are not delivered" in text
    assert re.search(r"Its application is shop. It has been idle for [\d.]+ (ms|seconds?)\.", text)
    assert "Last query: ? INSERT INTO postroom.events (lane, published, body) VALUES (?, ?, ?);" in text


@pytest.mark.medium
@pytest.mark.parametrize("name", ["it's", 'a""\'b', "a--b", "$$", "column 1"])
def test_a_quoted_identifier_unmasks_no_value(
    site: PostgreSQL, broker: Broker, queue: str, monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    broker.publish(queue, messages(1), 0, 30)
    monkeypatch.setattr(open_transactions, "IDLE_TRANSACTION", 0.0)
    with without_timeouts(site) as forgotten:
        forgotten.execute(f"""SELECT txid_current() AS "{name}", 'secret', '"secret"' AS b""")
        text = hazards(broker)
        forgotten.rollback()
    assert f'Last query: SELECT txid_current() AS "{name}", ?, ? AS b; ' in text


@pytest.mark.medium
def test_a_database_that_refuses_writes(site: PostgreSQL, broker: Broker, queue: str) -> None:
    broker.publish(queue, messages(1), 0, 30)
    assert hazards(broker) == ""
    assert site.server.value("SELECT count(*) FROM postroom.events", site.database) == 1
    site.server.execute(
        "CREATE FUNCTION postroom.no_room() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN RAISE disk_full; END $$;"
        " CREATE TRIGGER no_room BEFORE INSERT ON postroom.events FOR EACH ROW EXECUTE FUNCTION postroom.no_room()",
        site.database,
    )
    try:
        assert "CRITICAL The broker refuses writes. Jobs cannot be enqueued. Cause: the disk of " in hazards(broker)
    finally:
        site.server.execute("DROP FUNCTION postroom.no_room CASCADE", site.database)


def test_doctor_detects_a_pooler_that_forwards_no_notifications(site: PostgreSQL, bouncer: PgBouncer) -> None:
    broker = connect(bouncer.address(site.database, site.database))
    assert "a connection pooler does not forward" in told(broker)
    assert "if that is too slow and your host offers" in told(broker)
    assert "a connection pooler" not in told(site.broker())


def test_doctor_does_not_warn_of_a_pooler_in_session_mode(site: PostgreSQL, pgbouncer_installed: None) -> None:
    with PgBouncer(site.server, "pool_mode = session") as pooler:
        assert "a connection pooler" not in told(connect(pooler.address(site.database, site.database)))


def test_doctor_warns_when_few_connections_are_left(broker: Broker, monkeypatch: pytest.MonkeyPatch) -> None:
    assert "connections are in use" not in told(broker)
    monkeypatch.setattr(diagnose, "MAX_CONNECTION_SHARE", 0.0)
    assert "of 100 connections are in use" in told(broker)


@pytest.mark.medium
def test_doctor_warns_of_a_role_that_is_named_like_the_schema(site: PostgreSQL, queue: str) -> None:
    warning = "warning the role postroom creates its tables in the schema postroom"
    assert "creates its tables" not in told(site.broker())
    site.server.execute("DROP SCHEMA postroom CASCADE", site.database)
    with closing(connect(site.server.address(site.database, "postroom"))) as broker:
        assert warning in told(broker)
        broker.declare(queue)
        site.server.execute("CREATE TABLE orders ()", site.database)
        text = told(broker)
        assert warning in text
        for statement in re.findall(r"ALTER .*? public", text[text.index(warning) :]):
            site.server.execute(statement.replace("NAME", "orders"), site.database)
        assert "creates its tables" not in told(broker)
    site.server.execute("CREATE TABLE invoices (); DROP SCHEMA postroom CASCADE", site.database)
    assert site.server.value("SELECT count(*) FROM orders, invoices", site.database) == 0


@pytest.mark.medium
@pytest.mark.parametrize(("path", "warns"), [("postroom, public", True), ("public, postroom", False), ("''", False)])
def test_doctor_warns_of_a_search_path_that_begins_with_the_schema(site: PostgreSQL, path: str, warns: bool) -> None:
    site.server.execute(f'ALTER ROLE "{site.database}" SET search_path = {path}')
    assert ("creates its tables in the schema postroom" in told(site.broker())) is warns
