"""A subscription beside a publisher that is creating the urgent queue."""

from contextlib import closing

import pytest

from postroom.base.wire.headers import URGENT
from postroom.brokers.connect import connect
from postroom.brokers.rabbitmq import topology
from postroom.brokers.rabbitmq.amqp.connection import AMQPConnection
from testbed.waiting import TIMEOUT, eventually
from tests.brokers.conformance.consumer import Consumer
from tests.brokers.conformance.site import ids, message, new_queue

pytestmark = pytest.mark.rabbitmq


@pytest.fixture
def counted(monkeypatch):
    """The queues that have been counted. A consumer waits for its urgent queue until that has an event."""
    counted, counts = [], AMQPConnection.counts

    async def record_count(connection, name):
        counted.append(name)
        return await counts(connection, name)

    monkeypatch.setattr(AMQPConnection, "counts", record_count)
    monkeypatch.setattr(topology, "CREATION_TIMEOUT", TIMEOUT)
    return counted


@pytest.mark.medium
def test_an_urgent_queue_that_has_not_started_costs_no_connection(rabbit_node, counted):
    """A stopped Raft server prolongs the milliseconds in which a new queue is visible but has not started."""
    queue, urgent_event = new_queue(), message(**{URGENT: True})
    urgent_queue = topology.urgent(queue)
    server = f"quorum_queues, {{'%2F_{urgent_queue}', node()}}"
    with closing(connect(rabbit_node.url)) as broker, closing(Consumer(broker)) as consumer:
        broker.publish(queue, [urgent_event], 0, 30)
        rabbit_node.evaluate(f"ok = ra:stop_server({server})")
        try:
            consumer.subscribe(queue, 1)
            eventually(lambda: consumer._disconnect_reasons or counted.count(urgent_queue) > 2)
        finally:
            rabbit_node.evaluate(f"ok = ra:restart_server({server})")
        assert not consumer._disconnect_reasons
        assert ids(consumer.next(queue, 1)) == [urgent_event.id]


@pytest.mark.slow
def test_a_consumer_that_has_left_during_the_wait_gets_no_event(rabbit_node, counted):
    queue = new_queue()
    with closing(connect(rabbit_node.url)) as broker, closing(Consumer(broker)) as consumer:
        broker.declare(queue)
        consumer.subscribe(queue, 2)
        eventually(lambda: counted.count(topology.urgent(queue)) > 2)
        consumer.unsubscribe(queue)
        broker.publish(queue, [message()], 0, 30)
        broker.publish(queue, [message(**{URGENT: True})], 0, 30)
        eventually(lambda: not consumer._session._subscriptions.by_name[queue]._align_lock.locked())
        assert [delivery.returns for delivery in consumer.take(queue, 2)] == [0, 0]
