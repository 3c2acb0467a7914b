"""A session with many queues, and one whose queue answers late."""

from contextlib import closing

import pytest

from postroom.brokers.rabbitmq import subscriptions, topology
from postroom.brokers.rabbitmq.amqp.connection import Channel
from postroom.brokers.rabbitmq.broker import RabbitMQBroker
from testbed.waiting import TIMEOUT, eventually
from tests.brokers.conformance.consumer import Consumer
from tests.brokers.conformance.site import ids, messages, new_queue

pytestmark = pytest.mark.rabbitmq


@pytest.fixture
def broker(rabbit_node):
    with closing(RabbitMQBroker(rabbit_node.url, None)) as broker:
        yield broker


@pytest.fixture
def consumer(broker):
    with closing(Consumer(broker)) as consumer:
        yield consumer


def test_a_session_subscribes_to_a_few_queues_at_a_time(broker, consumer, monkeypatch):
    declare_queue = topology.declare_queue
    declaring = set()
    concurrent = []

    async def counted(connection, queue):
        declaring.add(queue)
        concurrent.append(len(declaring))
        try:
            return await declare_queue(connection, queue)
        finally:
            declaring.remove(queue)

    monkeypatch.setattr(topology, "declare_queue", counted)
    queues = [new_queue() for _ in range(subscriptions.MAX_SUBSCRIBING + 4)]
    for queue in queues:
        consumer.subscribe(queue, 1)
    eventually(lambda: broker.consumer_counts(["missing", *queues]) == dict.fromkeys(queues, 1), "all are consumed")
    assert max(concurrent) <= subscriptions.MAX_SUBSCRIBING


@pytest.mark.slow
@pytest.mark.parametrize("is_subscribed", [False, True])
def test_a_queue_that_answers_late_is_tried_again_alone(
    rabbit_node, broker, consumer, monkeypatch, caplog, is_subscribed
):
    healthy = new_queue()
    late = new_queue()
    broker.publish(healthy, messages(1), 0, TIMEOUT)
    (held,) = consumer.take(healthy, 1)
    broker.declare(late)
    if is_subscribed:
        consumer.subscribe(late, 1)
        eventually(lambda: broker.consumer_counts([late]) == {late: 1}, "it is consumed")
    ask = Channel.ask

    async def ask_late_queue_briefly(channel, request, name, *timeout):
        if name != f"basic_consume {late}":
            return await ask(channel, request, name, *timeout)
        monkeypatch.setattr(Channel, "ask", ask)
        rabbit_node.evaluate(f"sys:suspend('%2F_{late}')")
        try:
            return await ask(channel, request, name, 0.3)
        finally:
            rabbit_node.evaluate(f"sys:resume('%2F_{late}')")

    monkeypatch.setattr(Channel, "ask", ask_late_queue_briefly)
    consumer.subscribe(late, 5)
    eventually(lambda: "did not answer basic_consume" in caplog.text, "the request times out")
    sent = messages(3)
    broker.publish(late, sent, 0, TIMEOUT)
    assert sorted(ids(consumer.next(late, 3))) == sorted(ids(sent))
    assert "connection to RabbitMQ was lost" not in caplog.text
    assert consumer.bury(held, {}), "the delivery from the other queue is still valid"


@pytest.mark.slow
def test_a_session_consumes_more_queues_than_a_connection_has_channels(rabbit_node, broker):
    queues = [new_queue() for _ in range(10)]
    rabbit_node.evaluate("application:set_env(rabbit, channel_max, 8)")
    try:
        with closing(Consumer(broker)) as consumer:
            for queue in queues:
                consumer.subscribe(queue, 1)
            eventually(lambda: broker.consumer_counts(queues) == dict.fromkeys(queues, 1), "all are consumed")
    finally:
        rabbit_node.evaluate("application:set_env(rabbit, channel_max, 2047)")
