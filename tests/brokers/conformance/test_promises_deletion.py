"""Deleting a queue or a stream."""

import time

import pytest

from postroom.base.wire import headers as h
from postroom.base.wire.message import Message, new_id
from postroom.operate.events.leftovers import find_leftovers, remove_leftovers
from testbed.waiting import TIMEOUT, eventually
from tests.brokers.conformance.site import ids, message, messages


def bury(site, broker, queue, count):
    broker.publish(queue, messages(count), 0, TIMEOUT)
    consumer = site.consumer()
    consumer.bury_all(consumer.take(queue, count), {})
    consumer.close()
    eventually(lambda: not broker.figures(queue).consumers)


def test_a_queue_that_is_in_use_is_not_deleted(site, broker, queue):
    broker.publish(queue, messages(1), 0, TIMEOUT)
    assert not broker.delete_queue(queue)
    assert broker.purge(queue) == 1
    bury(site, broker, queue, 1)
    assert not broker.delete_queue(queue)
    assert broker.purge_dead(queue) == 1
    site.consumer().subscribe(queue, 1)
    eventually(lambda: broker.figures(queue).consumers)
    assert not broker.delete_queue(queue)
    assert broker.has_queue(queue)


def test_a_publisher_that_knew_a_deleted_queue_loses_nothing(site, broker, queue):
    publisher = site.broker()
    publisher.publish(queue, messages(1), 0, TIMEOUT)
    consumer = site.consumer()
    consumer.ack(consumer.take(queue, 1))
    consumer.close()
    broker.pause(queue)
    eventually(lambda: broker.delete_queue(queue))
    assert not broker.has_queue(queue)
    broker.declare(f"{queue}-new")
    sent = messages(1)
    publisher.publish(queue, sent, 0, TIMEOUT)
    assert broker.has_queue(queue)
    assert ids(site.consumer().take(queue, 1)) == ids(sent)


@pytest.mark.medium
def test_leftovers_are_counted_and_removed(site, broker, queue):
    parts = [queue, f"{queue}.signals", f"{queue}.steps"]
    neighbour = f"{queue}.other"
    bury(site, broker, queue, 2)
    for name in (*parts, neighbour):
        broker.publish(name, messages(1), 0, TIMEOUT)
    broker.publish(queue, [message(**{h.KEY: "ada"}), message(**{h.URGENT: True})], 0, TIMEOUT)
    for name in (queue, neighbour):
        broker.publish(name, messages(1), 512, TIMEOUT)
    schedule = f"{queue}.schedule.stream"
    claim = Message(new_id(), b"{}", {}, time.time())
    broker.publish(schedule, [claim], 0, TIMEOUT)
    eventually(lambda: broker.newest(schedule).message.body == claim.body)

    leftovers = find_leftovers(broker, queue)
    assert (leftovers.queues, leftovers.events, leftovers.dead_letters) == (parts, 6, 2)
    remove_leftovers(broker, leftovers)

    assert not any(map(broker.has_queue, parts))
    assert not broker.peek_delayed(queue, 10)
    assert site.broker().newest(schedule).message.body != claim.body
    assert broker.figures(neighbour).ready == 1
    assert len(broker.peek_delayed(neighbour, 10)) == 1
