"""What ``postroom doctor`` says about the server."""

import psycopg
import pytest

from postroom.brokers.base import Broker
from postroom.brokers.connect import connect
from postroom.brokers.postgresql import diagnose
from testbed.pgbouncer import PgBouncer
from tests.brokers.conformance.site import PostgreSQL, messages

pytestmark = pytest.mark.postgres


def told(broker: Broker) -> str:
    return "\n".join(f"{finding.level} {finding.what}; {finding.mend}" for finding in broker.diagnose())


def test_transactions_that_stay_open(
    site: PostgreSQL, broker: Broker, queue: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Also of a role whose sessions are hidden from ours."""
    broker.publish(queue, messages(1), 0, 30)
    assert "kept a transaction open" not in told(broker)
    monkeypatch.setattr(diagnose, "LONG_TRANSACTION", 0.0)
    monkeypatch.setattr(diagnose, "MAX_DEAD_ROWS", 0)
    own = f"{site.url}?options=-c%20idle_in_transaction_session_timeout%3D0"
    with psycopg.connect(own) as first, psycopg.connect(site.server.address(site.database)) as second:
        for each in (first, second):
            each.execute("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ")
            each.execute("SELECT FROM postroom.events")
        text = told(broker)
        for each, since in ((first, "0 minutes"), (second, "long")):
            who = f"{each.info.backend_pid} of {each.info.user}"
            assert f"warning the session {who} has kept a transaction open for {since}: " in text
            assert f"SELECT pg_terminate_backend({each.info.backend_pid})" in text


def test_a_pooler(site: PostgreSQL, bouncer: PgBouncer) -> None:
    broker = connect(bouncer.address(site.database, site.database))
    assert "a pooler stands in between" in told(broker)
    assert "a pooler" not in told(site.broker())


def test_a_server_with_few_connections_left(broker: Broker, monkeypatch: pytest.MonkeyPatch) -> None:
    assert "connections are in use" not in told(broker)
    monkeypatch.setattr(diagnose, "MAX_CONNECTION_SHARE", 0.0)
    assert "of 100 connections are in use" in told(broker)
