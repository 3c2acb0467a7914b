"""Publishing through a PgBouncer that has lost its server, on a connection that has outlived the loss."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager

import psycopg
import pytest

from postroom.errors import NotPublished, PublishUnknown
from testbed.pgbouncer import PgBouncer
from testbed.postgres import Postgres
from testbed.proxy import Proxy
from testbed.waiting import eventually
from tests.brokers.conformance.site import Site, messages

pytestmark = [pytest.mark.postgres, pytest.mark.usefixtures("bouncer")]

COUNT = "SELECT count(*) FROM postroom.events"


@pytest.fixture
def server():
    with Postgres() as server:
        server.create("shop")
        yield server


@contextmanager
def connected_broker(pooler):
    """Yields a broker that has published one event through the pooler."""
    site = Site()
    site.url = pooler.address("shop")
    try:
        broker = site.broker()
        publish(broker)
        yield broker
    finally:
        site.end()


def publish(broker, timeout=60):
    broker.publish("orders", messages(1), 0, timeout)


def restart_after_a_failed_login(server, pooler):
    """Leaves the server running, and the pooler refusing transactions until ``server_login_retry`` has passed."""

    def is_refused():
        with (
            pytest.raises(psycopg.OperationalError) as raised,
            psycopg.connect(pooler.address("shop"), connect_timeout=2) as connection,
        ):
            connection.execute("SELECT 1")
        return "server login has been failing" in str(raised.value)

    server.kill()
    eventually(is_refused)
    server.start()


def test_a_publish_waits_while_the_pooler_refuses_transactions(server):
    with (
        PgBouncer(server, "server_login_retry = 4", "query_wait_timeout = 1") as pooler,
        connected_broker(pooler) as broker,
    ):
        restart_after_a_failed_login(server, pooler)
        publish(broker)
        assert server.value(COUNT, "shop") == 2


def test_a_publish_that_the_pooler_keeps_refusing_is_not_published(server):
    with (
        PgBouncer(server, "server_login_retry = 600", "query_wait_timeout = 1") as pooler,
        connected_broker(pooler) as broker,
    ):
        restart_after_a_failed_login(server, pooler)
        with pytest.raises(NotPublished, match="server login has been failing"):
            publish(broker, timeout=3)
        assert server.value(COUNT, "shop") == 1


def test_a_publish_that_the_pooler_has_forwarded_is_not_repeated(server):
    waiting = "SELECT count(*) FROM pg_locks WHERE NOT granted"
    with (
        closing(Proxy(server.port)) as proxy,
        PgBouncer(proxy) as pooler,
        ThreadPoolExecutor() as threads,
        connected_broker(pooler) as broker,
    ):
        with psycopg.connect(server.address("shop")) as blocker:
            blocker.execute("LOCK postroom.events")
            outcome = threads.submit(publish, broker)
            eventually(lambda: server.value(waiting))
            proxy.cut()
        assert isinstance(outcome.exception(), PublishUnknown)
