"""Events that are counted together go to one consumer at a time. ``test_promises_keys`` has the brokers with
lines."""

import time

import pytest

from postroom.base.wire.headers import LIMIT_KEY
from postroom.base.wire.message import Message, new_id
from postroom.brokers.base import Broker
from testbed.waiting import eventually
from tests.brokers.conformance.consumer import Consumer
from tests.brokers.conformance.site import Site, ids


def counted(count: int, key: str | None = "") -> list[Message]:
    headers = {} if key is None else {LIMIT_KEY: key}
    return [Message(new_id(), b"{}", dict(headers), time.time()) for _ in range(count)]


def taken(consumer: Consumer, queue: str, count: int) -> list[str]:
    """The ids of so many events, which are acknowledged."""
    deliveries = consumer.next(queue, count)
    consumer.ack(deliveries)
    return sorted(ids(deliveries))


def test_one_consumer_has_them_until_it_leaves(site: Site, broker: Broker, queue: str) -> None:
    if broker.keeps_lines:
        pytest.skip("the broker counts for all consumers")
    broker.publish(queue, sent := counted(3), 0, 30)
    first, second = site.consumer(), site.consumer()
    first.subscribe_limited(queue, 10)
    held = first.next(queue, 3)
    second.subscribe_limited(queue, 10)
    eventually(lambda: broker.figures(queue).consumers == 2, "both consume")
    broker.publish(queue, later := counted(3), 0, 30)
    assert taken(first, queue, 3) == sorted(ids(later))
    assert second.rest() == []
    first.unsubscribe(queue)
    broker.publish(queue, last := counted(2), 0, 30)
    time.sleep(0.7)
    assert second.rest() == []  # the first one still works on three
    first.ack(held)
    assert ids(held) == ids(sent)
    assert taken(second, queue, 2) == sorted(ids(last))


@pytest.mark.slow
def test_another_consumer_takes_over_the_limited_events_of_a_dead_one(site: Site, broker: Broker, queue: str) -> None:
    broker.publish(queue, sent := counted(3), 0, 30)
    dying, heir = site.killable_consumer(), site.consumer()
    dying.subscribe_limited(queue, 10)
    dying.next(queue, 3)
    heir.subscribe_limited(queue, 10)
    dying.crash()
    site.skip_lease(dying)
    assert taken(heir, queue, 3) == sorted(ids(sent))


def test_delayed_ones_and_those_of_other_programs_are_counted_too(site: Site, broker: Broker, queue: str) -> None:
    if broker.keeps_lines:
        pytest.skip("the broker counts for all consumers")
    first, second = site.consumer(), site.consumer()
    first.subscribe_limited(queue, 20)
    broker.publish(queue, sent := counted(1), 0, 30)
    held = first.next(queue, 1)
    second.subscribe_limited(queue, 20)
    eventually(lambda: broker.figures(queue).consumers == 2, "both consume")
    broker.publish(queue, delayed := counted(4), 1, 30)
    broker.publish(queue, foreign := counted(4, None), 0, 30)
    assert taken(first, queue, 8) == sorted(ids(delayed + foreign))
    assert second.rest() == []
    assert ids(held) == ids(sent)
