import pytest

from postroom.brokers.connect import connect
from tests.brokers.conformance.site import messages

pytestmark = pytest.mark.rabbitmq


@pytest.mark.medium
def test_a_reset_of_rabbitmq_leaves_nothing_of_earlier_tests(rabbit_node):
    for url in (rabbit_node.url, rabbit_node.add_vhost("forgotten")):
        broker = connect(url)
        broker.publish("leftover", messages(1), 0, 30)
        broker.close()
    rabbit_node.set_policy("leftover", "max-length", 1)
    rabbit_node.reset()
    assert rabbit_node.evaluate("length(rabbit_vhost:list_names())") == "1"
    assert rabbit_node.evaluate("length(rabbit_amqqueue:list() ++ rabbit_policy:list())") == "0"
