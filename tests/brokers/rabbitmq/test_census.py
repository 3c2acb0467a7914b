"""Tests which of a queue's AMQP consumers count as workers."""

from contextlib import closing

import pika
import pytest

from postroom.brokers.connect import connect
from testbed.proxy import Proxy
from testbed.waiting import eventually
from tests.brokers.conformance.consumer import Consumer
from tests.brokers.conformance.site import new_queue

pytestmark = [pytest.mark.rabbitmq, pytest.mark.slow]


def test_a_consumer_that_does_not_answer_counts_unless_a_node_is_down(rabbit_node):
    queue = new_queue()
    with closing(Proxy(rabbit_node.port)) as second_node:
        url = rabbit_node.url.replace("@", f"@127.0.0.1:{second_node.port},")
        with closing(connect(url)) as broker, pika.BlockingConnection(pika.URLParameters(rabbit_node.url)) as silent:
            broker.declare(queue)
            silent.channel().basic_consume(queue, lambda *_: None)
            assert broker.figures(queue).consumers == 1
        second_node.redirect(None)
        with closing(connect(url)) as broker, pika.BlockingConnection(pika.URLParameters(rabbit_node.url)) as silent:
            silent.channel().basic_consume(queue, lambda *_: None)
            assert broker.figures(queue).consumers == 0
            with closing(Consumer(broker)) as worker:
                worker.subscribe(queue, 1)
                eventually(lambda: broker.consumer_counts([queue]) == {queue: 1})
