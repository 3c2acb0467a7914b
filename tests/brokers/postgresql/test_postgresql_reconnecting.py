"""Tests how a session recovers from a lost connection, and how it detects that the database has lost commits."""

import subprocess
import threading
import time
from collections.abc import Iterator

import psycopg
import pytest

from postroom.base.wire.headers import KEY
from postroom.brokers.base import Broker
from postroom.brokers.postgresql import epoch, poll, schema, session_thread
from testbed.pgbouncer import PgBouncer
from testbed.postgres import Postgres, Replica
from testbed.proxy import Proxy
from testbed.waiting import eventually
from tests.brokers.conformance.site import PostgreSQL, Site, ids, message, messages

pytestmark = pytest.mark.postgres


@pytest.fixture
def proxy(site: PostgreSQL) -> Iterator[Proxy]:
    proxy = Proxy(site.server.port)
    yield proxy
    proxy.close()


@pytest.fixture
def remote(site: PostgreSQL, proxy: Proxy) -> Iterator[Site]:
    """The same database, through the proxy."""
    remote = Site()
    remote.url = proxy.through(site.url)
    yield remote
    proxy.heal()
    remote.end()


@pytest.mark.medium
def test_a_session_that_reconnects_keeps_its_keys_and_loses_the_rest(
    site: PostgreSQL, remote: Site, proxy: Proxy, broker: Broker, queue: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(epoch, "RECONNECT_GRACE", 3600.0)
    plain = f"{queue}.plain"
    broker.publish(queue, keyed := [message(number, **{KEY: "a"}) for number in range(2)], 0, 30)
    broker.publish(plain, others := messages(1), 0, 30)
    holder, rival = remote.consumer(), site.consumer()
    holder.subscribe_ordered(queue, 1)
    holder.next(queue, 1)
    holder.take(plain, 1)
    rival.subscribe_ordered(queue, 10)
    rival.subscribe(plain, 10)
    proxy.redirect(None)
    assert ids(rival.next(plain, 1)) == ids(others)
    assert broker.figures(queue).in_hand == 1
    proxy.redirect(site.server.port)
    (again,) = holder.next(queue, 1)
    assert (again.message.id, again.returns, holder.rewinds) == (keyed[0].id, 1, 0)
    assert rival.rest() == []
    holder.unsubscribe(queue)
    holder.ack([again])
    assert ids(rival.next(queue, 1)) == [keyed[1].id]


@pytest.mark.medium
def test_a_session_that_has_unsubscribed_keeps_what_it_holds(
    remote: Site, proxy: Proxy, broker: Broker, queue: str
) -> None:
    """A consumer that is stopping may still be running these events."""
    broker.publish(queue, sent := messages(1), 0, 30)
    holder = remote.consumer()
    holder.take(queue, 1)
    holder.unsubscribe(queue)
    eventually(lambda: broker.figures(queue).consumers == 0, "it has unsubscribed")
    proxy.cut()
    holder.wait_regained()
    assert ids(holder.next(queue, 1)) == ids(sent)


@pytest.mark.slow
@pytest.mark.parametrize("keyed", [False, True])
def test_a_silent_connection_is_given_up(
    remote: Site, proxy: Proxy, broker: Broker, queue: str, keyed: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """TCP cannot notice it, because the proxy acknowledges every packet."""
    broker.publish(queue, [message(1, **{KEY: "a"}) if keyed else message(1)], 0, 30)
    holder = remote.consumer()
    holder.subscribe_ordered(queue, 1)
    holder.next(queue, 1)
    monkeypatch.setattr(session_thread, "LEASE", 3600.0 if keyed else 1.0)
    monkeypatch.setattr(session_thread, "SILENCE_WITH_KEYS", 0.0)
    proxy.hold()
    assert "does not answer" in holder.wait_lost()


def test_a_session_that_has_worked_outlasts_a_refused_login(
    site: PostgreSQL, remote: Site, proxy: Proxy, broker: Broker, queue: str, caplog: pytest.LogCaptureFixture
) -> None:
    """Only at the start is this error a reason to give up."""
    others = set(threading.enumerate())
    consumer = remote.consumer()
    (thread,) = (each for each in set(threading.enumerate()) - others if "session" in each.name)
    consumer.subscribe(queue, 1)
    site.server.execute(f'ALTER ROLE "{site.database}" NOLOGIN')
    proxy.cut()
    eventually(lambda: "is not permitted to log in" in caplog.text or not thread.is_alive(), "its login is refused")
    assert thread.is_alive(), "the session reconnects for ever"
    site.server.execute(f'ALTER ROLE "{site.database}" LOGIN')
    broker.publish(queue, sent := messages(1), 0, 30)
    assert ids(consumer.next(queue, 1)) == ids(sent)


@pytest.mark.medium
def test_only_a_crash_rewinds_the_database(site: PostgreSQL, broker: Broker, queue: str) -> None:
    broker.publish(queue, sent := messages(2), 0, 30)
    consumer = site.consumer()
    consumer.take(queue, 2)
    for times, (fault, rewinds) in enumerate(((site.server.restart, 0), (site.server.crash, 1)), 1):
        fault()
        consumer.wait_regained(times)
        assert ids(consumer.next(queue, 2)) == ids(sent)
        assert consumer.rewinds == rewinds


@pytest.mark.slow
def test_keys_wait_after_a_crash_until_their_former_consumers_have_stopped(
    site: PostgreSQL, broker: Broker, queue: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The crash may have undone the claims by which they held them."""
    monkeypatch.setattr(epoch, "RECONNECT_GRACE", 4.0)
    broker.publish(queue, [message(1, **{KEY: "a"})], 0, 30)
    consumer = site.consumer()
    consumer.subscribe_ordered(queue, 1)
    consumer.next(queue, 1)
    crashed = time.monotonic()
    site.server.crash()
    consumer.wait_regained()
    consumer.next(queue, 1)
    assert time.monotonic() - crashed >= 4.0


def test_behind_a_pooler_no_acknowledgement_reaches_the_next_server(
    bouncer: PgBouncer, queue: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The consumer's connection to the pooler outlives the failover, and the replica has its session."""
    with Postgres() as primary, Replica(primary) as replica:
        proxy = Proxy(primary.port)
        with PgBouncer(proxy) as pooler:
            primary.create("shop")
            site = Site()
            site.url = pooler.address("shop")
            site.broker().publish(queue, sent := messages(2), 0, 30)
            consumer = site.consumer()
            held = consumer.take(queue, 2)
            monkeypatch.setattr(poll, "FAST_POLL_INTERVAL", 3600.0)
            site.broker().publish(f"{queue}.other", messages(1), 0, 30)  # flushes the claim
            consumer.take(f"{queue}.other", 1)  # after its last look
            replica.catch_up()
            replica.promote()
            proxy.redirect(replica.port)
            eventually(lambda: _port(pooler) == replica.port, "the pooler leads to the replica")
            consumer.ack(held)
            consumer.wait_regained()
            assert consumer.rewinds == 1
            assert ids(consumer.next(queue, 2)) == ids(sent)
            site.end()
        proxy.close()


def _port(pooler: PgBouncer) -> int | None:
    try:
        return pooler.value("SELECT inet_server_port()", "shop")
    except psycopg.OperationalError:
        return None


@pytest.mark.slow
def test_older_files_of_a_stopped_server_rewind_the_database(postgres_installed: None) -> None:
    """They have a valid epoch, because the server was stopped cleanly when they were copied."""
    with Postgres() as server:
        site = PostgreSQL(server)
        consumer = site.consumer()
        data, backup = server.folder / "data", server.folder / "backup"
        server.stop()
        subprocess.run(["cp", "-a", data, backup], check=True)
        server.start()
        consumer.wait_regained()
        assert consumer.rewinds == 0
        server.stop()
        data.rename(server.folder / "replaced")
        backup.rename(data)
        server.start()
        consumer.wait_regained(2)
        assert consumer.rewinds == 1
        site.close()


@pytest.mark.slow
def test_all_sequences_work_after_a_failover_that_follows_their_creation(postgres_installed: None) -> None:
    with Postgres() as primary, Replica(primary) as replica:
        primary.execute(schema.upgrade("postroom"))
        replica.catch_up()
        primary.kill()
        replica.promote()
        assert replica.value("SELECT bool_and(nextval(seqrelid) > 0) FROM pg_sequence")
