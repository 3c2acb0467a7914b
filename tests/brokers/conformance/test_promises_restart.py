"""A broker's guarantees still hold after every process has restarted."""

import pytest

from postroom.brokers.base import Broker
from tests.brokers.conformance.site import Site, ids, letters, message
from tests.brokers.conformance.stored_data import StoredData


@pytest.mark.medium
def test_everything_outlives_the_processes(site: Site, queue: str) -> None:
    broker = site.broker()
    estate = StoredData(site, broker, queue)
    broker.close()
    estate.consumer.crash()
    estate.check(site.broker())


def test_everything_outlives_a_killed_server(site: Site, broker: Broker, queue: str) -> None:
    if site.kill_server is None:
        pytest.skip("this broker has no server")
    broker.declare(queue + ".other")
    consumer = site.consumer()
    consumer.subscribe(queue + ".other", 5)
    estate = StoredData(site, broker, queue)
    site.kill_server()
    assert consumer.wait_lost()
    consumer.wait_regained()
    estate.consumer.crash()  # it had what it held back, and holds it again
    estate.check(broker)
    broker.publish(queue + ".other", [event := message()], 0, 30)
    assert ids(consumer.next(queue + ".other", 1)) == [event.id]


def test_a_new_queue_outlives_a_killed_server(site: Site, broker: Broker, queue: str) -> None:
    """Also the queue for its dead letters. RabbitMQ confirms a declaration before all of it is on disk."""
    if site.kill_server is None:
        pytest.skip("this broker has no server")
    broker.publish(queue, [event := message()], 0, 30)
    site.kill_server()
    consumer = site.consumer()
    (delivery,) = consumer.take(queue, 1)
    assert consumer.bury(delivery, {"reason": "test"})
    assert ids(letters(broker, queue)) == [event.id]
