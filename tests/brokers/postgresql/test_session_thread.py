"""Tests how a consumer finds events by notifications and claims alone, and how it resumes after a gap."""

import time

import psycopg
import pytest

from postroom.brokers.base import Broker
from postroom.brokers.postgresql import liveness, poll, promoter, sweep
from testbed.waiting import eventually
from tests.brokers.conformance.site import PostgreSQL, ids, message, messages

pytestmark = pytest.mark.postgres


@pytest.fixture
def no_looks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(poll, "POLL_INTERVAL", 3600.0)


@pytest.mark.medium
@pytest.mark.usefixtures("no_looks")
def test_a_short_delay_ends_in_time(site: PostgreSQL, broker: Broker, queue: str) -> None:
    consumer = site.consumer()
    broker.publish(queue, [message()], 0, 30)
    (first,) = consumer.take(queue, 1, prefetch=10)
    broker.publish(queue, [event := message()], 0.3, 30)
    (delayed,) = consumer.next(queue, 1)
    assert delayed.message.id == event.id
    assert consumer.reschedule(first, {}, 0.3)
    assert ids(consumer.next(queue, 1)) == [first.message.id]


@pytest.mark.medium
@pytest.mark.parametrize("cause", ["lock", "late commit"])
def test_an_overdue_event_becomes_ready_while_others_keep_falling_due(
    site: PostgreSQL, broker: Broker, queue: str, cause: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(promoter, "OVERDUE", 1.0)
    broker.declare(queue)
    insert = """
        INSERT INTO postroom.delayed (due, published, lane, id, headers, body)
        SELECT extract(epoch FROM now()) + n * %s, 0, %s, %s, '{}', '' FROM generate_series(1, %s) n
    """
    url = site.server.address(site.database)
    with psycopg.connect(url) as slow, psycopg.connect(url, autocommit=True) as quick:
        slow.execute(insert, (-60, queue, "overdue", 1))
        if cause == "lock":
            slow.commit()
            slow.execute("SELECT FROM postroom.delayed FOR UPDATE")
        quick.execute(insert, (0.2, queue, "punctual", 300))
        consumer = site.consumer()
        consumer.take(queue, 5, prefetch=500)
    assert any(ids(consumer.next(queue, 1)) == ["overdue"] for _ in range(40))


@pytest.mark.medium
@pytest.mark.usefixtures("no_looks")
def test_claims_that_were_given_back_follow_one_another(site: PostgreSQL, broker: Broker, queue: str) -> None:
    broker.publish(queue, sent := messages(8), 0, 30)
    leaving = site.consumer()
    for prefetch in range(1, 7):
        leaving.take(queue, 1, prefetch=prefetch)
    leaving.close()
    assert ids(site.consumer().take(queue, 8, prefetch=20)) == ids(sent)


@pytest.mark.medium
@pytest.mark.usefixtures("no_looks")
def test_a_consumer_that_keeps_up_gets_late_events_and_bursts_once_and_in_order(
    site: PostgreSQL, broker: Broker, queue: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its claims have the short form, which must leave a burst beyond the prefetch to the long one."""
    monkeypatch.setattr(sweep, "INTERVAL", 3600.0)
    consumer = site.consumer()
    consumer.subscribe(queue, 4)

    def arrive(sent: list[str]) -> None:
        for event_id in sent:
            delivered = consumer.next(queue, 1)
            assert ids(delivered) == [event_id]
            consumer.ack(delivered)

    def publish(number: int) -> list[str]:
        broker.publish(queue, sent := messages(number), 0, 30)
        return ids(sent)

    with psycopg.connect(site.server.address(site.database)) as slow:
        arrive(publish(1))
        slow.execute("INSERT INTO postroom.events (lane, id, body) VALUES (%s, 'late', '')", [queue])
        arrive(publish(1))
        slow.execute("SELECT pg_notify('postroom', %s)", [queue])
    arrive(["late"])
    for number in (1, 4, 1, 5, 1, 20, 1):
        arrive(publish(number))
    eventually(lambda: broker.figures(queue).in_hand == 0, "all are acknowledged")
    publish(5)
    consumer.next(queue, 4)
    assert broker.figures(queue).in_hand == 4


@pytest.mark.medium
@pytest.mark.usefixtures("no_looks")
def test_notifications_of_other_programs_do_no_harm(site: PostgreSQL, broker: Broker, queue: str) -> None:
    consumer = site.consumer()
    consumer.subscribe(queue, 10)
    for payload in ("due tomorrow", "due nan", "reply", "\N{SNOWMAN}"):
        site.server.execute(f"NOTIFY postroom, '{payload}'", site.database)
    broker.publish(queue, [event := message()], 0, 30)
    assert ids(consumer.next(queue, 1)) == [event.id]


@pytest.mark.slow
def test_a_table_that_was_locked_for_long_costs_nobody_its_events(
    site: PostgreSQL, broker: Broker, queue: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(liveness, "LEASE", liveness.RENEW_INTERVAL + 2.0)  # so that 2 s are long
    broker.publish(queue, messages(2), 0, 30)
    consumers = site.consumer(), site.consumer()
    in_hand = [consumer.take(queue, 1) for consumer in consumers]
    with psycopg.connect(site.server.address(site.database)) as other:
        other.execute("LOCK TABLE postroom.events")
        time.sleep(2.5)
        site.server.execute("UPDATE postroom.sessions SET lease = 0", site.database)
    for consumer, deliveries in zip(consumers, in_hand, strict=True):
        assert consumer.reschedule(deliveries[0], {}, 3600.0)


@pytest.mark.medium
def test_a_cancelled_event_leaves_no_claim_behind(site: PostgreSQL, broker: Broker, queue: str) -> None:
    """It would keep others from the lane of a key."""
    broker.publish(queue, sent := messages(1), 0, 30)
    leaving = site.consumer()
    leaving.take(queue, 1)
    leaving.close()
    assert broker.cancel(queue, sent[0].id, running=False)
    consumer = site.consumer()
    consumer.subscribe(queue, 5)
    broker.publish(queue, [message()], 0, 30)
    consumer.ack(consumer.next(queue, 1))
    with psycopg.connect(site.server.address(site.database)) as connection:
        eventually(lambda: not connection.execute("SELECT FROM postroom.claims").fetchall(), "no claim is left")


@pytest.mark.slow
def test_the_rows_of_an_open_import_are_not_read_again_and_again(
    site: PostgreSQL, broker: Broker, queue: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Neither by the looks of an idle consumer, nor by its claims."""
    rows = 20_000
    monkeypatch.setattr(poll, "POLL_INTERVAL", 0.01)
    monkeypatch.setattr(sweep, "INTERVAL", 3600.0)
    broker.declare(queue)

    def value(query: str) -> int:
        return site.server.value(query, site.database)

    with psycopg.connect(site.server.address(site.database)) as importing:
        insert = "INSERT INTO postroom.events (lane, body) SELECT %s, '' FROM generate_series(1, %s)"
        importing.execute(insert, (queue, rows))
        consumer = site.consumer()
        consumer.subscribe(queue, 1)
        looks = "SELECT seq_scan + idx_scan FROM pg_stat_user_tables WHERE relname = 'questions'"
        eventually(lambda: value(looks) >= 40, "it has looked often")
        broker.publish(queue, messages(40), 0, 30)
        for _ in range(40):
            consumer.ack(consumer.next(queue, 1))
        site.close()
        sessions = f"SELECT count(*) FROM pg_stat_activity WHERE usename = '{site.database}'"
        eventually(lambda: value(sessions) == 0, "the sessions have reported their statistics")
        assert value("SELECT sum(idx_tup_read) FROM pg_stat_user_indexes WHERE relname = 'events'") < 15 * rows
        importing.commit()
    assert len(site.consumer().take(queue, rows)) == rows


@pytest.mark.slow
def test_a_look_finds_events_that_nobody_has_announced(
    site: PostgreSQL, queue: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Also those of a transaction that was open at the previous look, whether others have overtaken them or not."""
    monkeypatch.setattr(sweep, "INTERVAL", 3600.0)
    insert = "INSERT INTO postroom.events (lane, id, body) VALUES (%s, %s, '')"
    consumer = site.consumer()
    consumer.subscribe(queue, 10)
    url = site.server.address(site.database)
    with psycopg.connect(url) as first, psycopg.connect(url) as last, psycopg.connect(url, autocommit=True) as quick:
        first.execute(insert, (queue, "first"))
        quick.execute(insert, (queue, "quick"))
        last.execute(insert, (queue, "last"))
        for connection, name in ((quick, "quick"), (first, "first"), (last, "last")):
            connection.commit()
            assert ids(consumer.next(queue, 1)) == [name]


@pytest.mark.medium
def test_expired_replies_beyond_one_batch_are_deleted_soon(site: PostgreSQL, broker: Broker, queue: str) -> None:
    broker.declare(queue)
    site.server.execute(
        "INSERT INTO postroom.replies (expires, caller, id, body) SELECT 1, '', '', '' FROM generate_series(1, 1500)",
        site.database,
    )
    site.consumer().subscribe(queue, 1)
    count = "SELECT count(*) FROM postroom.replies"
    eventually(lambda: site.server.value(count, site.database) == 0, "all expired replies are deleted", 30)
