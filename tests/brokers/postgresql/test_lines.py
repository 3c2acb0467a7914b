"""The lines of a queue with late commits, competing sessions and restored rows."""

import time

import psycopg
import pytest

from postroom.base.policy.key_rules import KeyRules, Throttle
from postroom.base.wire import headers as h
from postroom.base.wire.message import Message, new_id
from postroom.brokers.lines import filing
from postroom.brokers.postgresql import lines, sweep
from testbed.waiting import eventually
from tests.brokers.conformance.site import ids, messages

pytestmark = [pytest.mark.postgres, pytest.mark.medium]

FAIR = KeyRules(fair=True)


def test_a_large_transaction_that_commits_late_is_filed_in_pages(site, broker, queue, monkeypatch):
    monkeypatch.setattr(filing, "FILING_BATCH_SIZE", 10)
    monkeypatch.setattr(lines, "MIN_BATCH_SIZE", 10)
    broker.declare(queue)
    consumer = site.consumer()
    consumer.subscribe_keyed(queue, 200, FAIR)
    insert = "INSERT INTO postroom.events (lane, id, body) SELECT %s, n, '' FROM generate_series(1, 45) n"
    with psycopg.connect(site.server.address(site.database)) as late:
        late.execute(insert, (queue,))
        broker.publish(queue, early := messages(3), 0, 30)
        assert ids(consumer.next(queue, 3)) == ids(early)
    broker.publish(queue, after := messages(3), 0, 30)
    assert ids(consumer.next(queue, 48)) == [*map(str, range(1, 46)), *ids(after)]
    assert consumer.rest() == []


def test_competing_sessions_keep_the_limit_and_deliver_each_event_once(site, broker, queue):
    sent = [Message(new_id(), b"{}", {h.LIMIT_KEY: str(number % 5)}, time.time()) for number in range(400)]
    consumers = [site.consumer() for _ in range(4)]
    for consumer in consumers:
        consumer.subscribe_keyed(queue, 3, KeyRules(Throttle(at_once=2, by_key=True)))
    broker.publish(queue, sent, 0, 30)
    delivered = {consumer: [] for consumer in consumers}

    def has_all():
        held = {consumer: consumer.rest() for consumer in consumers}
        keys = [delivery.message.headers[h.LIMIT_KEY] for batch in held.values() for delivery in batch]
        assert all(keys.count(key) <= 2 for key in keys)
        for consumer, batch in held.items():
            delivered[consumer] += ids(batch)
            consumer.ack(batch)
        return sum(map(len, delivered.values())) >= len(sent)

    eventually(has_all, "all events are delivered")
    assert sorted(event for batch in delivered.values() for event in batch) == sorted(ids(sent))
    assert all(delivered.values())


def test_the_sweep_finds_restored_rows_that_the_lines_have_missed(site, broker, queue, monkeypatch):
    monkeypatch.setattr(sweep, "INTERVAL", 0.0)
    monkeypatch.setattr(sweep, "SHARE", 1.0)
    broker.publish(queue, messages(3), 0, 30)
    consumer = site.consumer()
    consumer.subscribe_keyed(queue, 10, FAIR)
    deliveries = consumer.next(queue, 3)
    consumer.ack(deliveries)
    eventually(lambda: broker.figures(queue).in_hand == 0, "they are done")
    row = f"({deliveries[0].tag}, '3', '{queue}', 'restored', '')"
    site.server.execute(f"INSERT INTO postroom.events (seq, xid, lane, id, body) VALUES {row}", site.database)
    assert ids(consumer.next(queue, 1)) == ["restored"]
