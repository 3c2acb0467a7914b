"""What the limits of a virtual host do to Postroom."""

import time
from contextlib import closing

import pytest

from postroom.brokers.connect import connect
from postroom.errors import NotPublished
from postroom.wire.message import Message, new_id
from testbed.rabbit import RabbitNode
from tests.brokers.conformance.consumer import Consumer

pytestmark = pytest.mark.rabbitmq


def test_delays_take_only_the_queues_that_they_need(rabbit_node: RabbitNode) -> None:
    url = rabbit_node.add_vhost("few-queues")
    rabbit_node.evaluate('ok = rabbit_vhost_limit:set(<<"few-queues">>, [{<<"max-queues">>, 12}], <<"tests">>)')
    events = [Message(new_id(), b"{}", {}, time.time()) for _ in range(3)]
    with closing(connect(url)) as broker:
        broker.publish("mails", events[:1], 1, 30)
        with pytest.raises(NotPublished, match=r"need 11 more delay queues.*max-queues"):
            broker.publish("mails", events[1:2], 3600, 30)
        broker.publish("mails", events[2:], 3, 30)
        with closing(Consumer(broker)) as consumer:
            assert [each.message.id for each in consumer.take("mails", 2)] == [events[0].id, events[2].id]
    rabbit_node.delete_vhost("few-queues")
