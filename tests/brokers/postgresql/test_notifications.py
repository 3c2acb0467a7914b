"""Behind a proxy, a connection listens if a trial shows that notifications arrive."""

from contextlib import closing

import pytest

from postroom.brokers.base import Broker
from postroom.brokers.connect import connect
from postroom.brokers.postgresql import notifications, poll
from postroom.brokers.postgresql.address import server
from postroom.brokers.postgresql.link import ListeningLink
from testbed.pgbouncer import PgBouncer
from testbed.waiting import TIMEOUT
from tests.brokers.conformance.consumer import Consumer
from tests.brokers.conformance.site import PostgreSQL, ids, messages

pytestmark = [pytest.mark.postgres, pytest.mark.medium, pytest.mark.usefixtures("pgbouncer_installed")]


def test_a_consumer_listens_although_its_process_id_is_invented(
    site: PostgreSQL, broker: Broker, queue: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(notifications, "TRIAL_TIMEOUT", TIMEOUT)
    monkeypatch.setattr(poll, "POLL_INTERVAL", 3600.0)
    monkeypatch.setattr(poll, "FAST_POLL_INTERVAL", 3600.0)
    with (
        PgBouncer(site.server, "pool_mode = session") as pooler,
        closing(Consumer(connect(pooler.address(site.database, site.database)))) as consumer,
    ):
        consumer.subscribe(queue, 10)
        for _ in range(3):
            broker.publish(queue, sent := messages(1), 0, 30)
            assert ids(consumer.next(queue, 1)) == ids(sent)


@pytest.mark.parametrize("settings", [["pool_mode = transaction"], ["pool_mode = session", "max_client_conn = 1"]])
def test_a_connection_works_without_listening_if_the_trial_fails(site: PostgreSQL, settings: list[str]) -> None:
    with (
        PgBouncer(site.server, *settings) as pooler,
        closing(ListeningLink(server(pooler.address(site.database, site.database)))) as link,
    ):
        assert link.connection().execute("SELECT pg_listening_channels()") == []
        assert not link.listening
