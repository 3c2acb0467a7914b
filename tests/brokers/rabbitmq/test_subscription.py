"""The subscription to urgent events on RabbitMQ, which ends while a consumer is busy."""

import time
from collections.abc import Iterator

import pytest

from postroom.base.wire.headers import URGENT
from postroom.brokers.rabbitmq import control, topology, window
from postroom.brokers.rabbitmq.broker import RabbitMQBroker
from testbed.rabbit import RabbitNode
from testbed.waiting import eventually
from tests.brokers.conformance.consumer import Consumer
from tests.brokers.conformance.site import ids, message, messages, new_queue

pytestmark = pytest.mark.rabbitmq


@pytest.fixture
def broker(rabbit_node: RabbitNode) -> Iterator[RabbitMQBroker]:
    broker = RabbitMQBroker(rabbit_node.url, None)
    yield broker
    broker.close()


@pytest.fixture
def queue(broker: RabbitMQBroker) -> str:
    name = new_queue()
    broker.declare(name)
    return name


def takes_urgent(broker: RabbitMQBroker, queue: str) -> bool:
    return broker._request(control.targets, queue)[topology.urgent(queue)][1] > 0


@pytest.mark.medium
def test_the_subscription_stays_while_a_consumer_is_briefly_busy(broker, queue, monkeypatch) -> None:
    """Each end would count a return for the urgent events that are on their way."""
    monkeypatch.setattr(window, "BUSY_TIMEOUT", 3600)
    broker.publish(queue, messages(1), 0, 30)
    consumer = Consumer(broker)
    consumer.take(queue, 1)
    time.sleep(0.3)
    assert takes_urgent(broker, queue)
    consumer.close()


@pytest.mark.medium
def test_the_subscription_ends_during_a_long_event_and_returns_after_its_burial(broker, queue) -> None:
    broker.publish(queue, messages(1), 0, 30)
    consumer = Consumer(broker)
    (held,) = consumer.take(queue, 1)
    eventually(lambda: not takes_urgent(broker, queue), "urgent events are left to others")
    broker.publish(queue, [hurried := message(0, **{URGENT: True})], 0, 30)
    assert consumer.bury(held, {})
    assert ids(consumer.next(queue, 1, timeout=30)) == [hurried.id]
    consumer.close()
