"""Urgent events overtake the others of their queue."""

import time

import pytest

from postroom.base.wire.headers import LIMIT_KEY, URGENT, rescheduled
from postroom.base.wire.message import Message
from postroom.brokers.base import Broker
from postroom.brokers.interface.dead_letters import SweepAction
from testbed.waiting import eventually
from tests.brokers.conformance.consumer import Consumer
from tests.brokers.conformance.site import Site, ids, letters, message, messages


def urgent(count: int, **headers: str) -> list[Message]:
    return [message(number, **{URGENT: True, **headers}) for number in range(count)]


def consumed(consumer: Consumer, queue: str, count: int) -> list[str]:
    """The ids of so many events, each acknowledged when it has come."""
    delivered_ids: list[str] = []
    while len(delivered_ids) < count:
        new = consumer.next(queue, 1)
        consumer.ack(new)
        delivered_ids += ids(new)
    return delivered_ids


def test_they_come_first_and_in_order(site: Site, broker: Broker, queue: str) -> None:
    broker.publish(queue, others := messages(20), 0, 30)
    broker.publish(queue, hurried := urgent(3), 0, 30)
    assert broker.figures(queue).ready == 23
    assert sorted(ids(broker.peek(queue, 3))) == sorted(ids(hurried))
    eventually(lambda: broker.figures(queue).ready == 23, "all are ready")
    consumer = site.consumer()
    consumer.subscribe(queue, 1)
    delivered_ids = consumed(consumer, queue, 23)
    assert delivered_ids[0] == hurried[0].id
    assert [each for each in delivered_ids[:10] if each in ids(hurried)] == ids(hurried)
    assert [each for each in delivered_ids if each not in ids(hurried)] == ids(others)


def test_they_come_beyond_the_prefetch(site: Site, broker: Broker, queue: str) -> None:
    broker.publish(queue, messages(30), 0, 30)
    consumer = site.consumer()
    consumer.subscribe(queue, 10, beyond=2)
    held = consumer.next(queue, 10)
    broker.publish(queue, hurried := urgent(1), 0, 30)
    assert ids(consumer.next(queue, 1)) == ids(hurried)
    assert len(held) == 10


def test_a_consumer_whose_events_have_all_started_gets_none_beyond(site: Site, broker: Broker, queue: str) -> None:
    """Another one may be free earlier."""
    broker.publish(queue, messages(1), 0, 30)
    busy, free = site.consumer(), site.consumer()
    assert len(busy.take(queue, 1)) == 1
    broker.publish(queue, hurried := urgent(1), 0, 30)
    time.sleep(0.3)
    assert busy.rest() == []
    assert ids(free.take(queue, 1)) == ids(hurried)


def test_a_flood_of_them_lets_others_pass(site: Site, broker: Broker, queue: str) -> None:
    broker.publish(queue, others := messages(5), 0, 30)
    broker.publish(queue, hurried := urgent(60), 0, 30)
    consumer = site.consumer()
    consumer.subscribe(queue, 1)
    delivered_ids = consumed(consumer, queue, 40)
    assert set(ids(others)) <= set(delivered_ids)
    assert [each for each in delivered_ids if each not in ids(others)] == ids(hurried)[:35]


def test_others_pass_also_if_a_consumer_takes_urgent_ones_beyond_its_prefetch(
    site: Site, broker: Broker, queue: str
) -> None:
    broker.publish(queue, others := messages(6), 0, 30)
    consumer = site.consumer()
    consumer.subscribe(queue, 4, beyond=1)
    held = consumer.next(queue, 4)
    broker.publish(queue, urgent(60), 0, 30)
    held += consumer.next(queue, 1)
    delivered_ids = ids(held)
    for _ in range(30):
        consumer.ack([held.pop(0)])
        if len(held) < 4:
            held += (new := consumer.next(queue, 1))
            delivered_ids += ids(new)
    assert set(ids(others)) <= set(delivered_ids)


def test_others_that_come_while_a_consumer_is_full_come_later(site: Site, broker: Broker, queue: str) -> None:
    broker.publish(queue, messages(1), 0, 30)
    consumer = site.consumer()
    held = consumer.take(queue, 1, prefetch=2)
    broker.publish(queue, urgent(1), 0, 30)
    held += consumer.next(queue, 1)
    broker.publish(queue, later := messages(1), 0, 30)
    time.sleep(0.7)  # a consumer looks by itself meanwhile
    consumer.ack(held)
    assert ids(consumer.next(queue, 1)) == ids(later)


@pytest.mark.medium
def test_they_stay_urgent(site: Site, broker: Broker, queue: str) -> None:
    """When they are due, retried, and when they were dead."""
    consumer = site.consumer()
    broker.publish(queue, sent := urgent(4), 0, 30)
    held = consumer.take(queue, 4)
    broker.publish(queue, [delayed := urgent(1)[0]], 1, 30)
    assert consumer.bury(held[0], rescheduled(held[0].message.headers, died=1.5, reason="test"))
    assert consumer.reschedule(held[1], rescheduled(held[1].message.headers), 0)
    assert consumer.reschedule(held[2], rescheduled(held[2].message.headers), 1)
    consumer.close()
    broker.publish(queue, others := messages(20), 0, 30)
    assert ids(letters(broker, queue)) == [sent[0].id]
    assert broker.sweep_dead(queue, lambda _: SweepAction.REQUEUE)[SweepAction.REQUEUE] == 1
    eventually(lambda: broker.figures(queue).ready == 25, "all are due")
    heir = site.consumer()
    heir.subscribe(queue, 1)
    delivered_ids = consumed(heir, queue, 15)  # RabbitMQ delivers both kinds side by side, and not strictly in turn
    assert sorted(each for each in delivered_ids if each not in ids(others)) == sorted(ids([*sent, delayed]))


def test_commands_see_one_queue(site: Site, broker: Broker, queue: str) -> None:
    broker.publish(queue, hurried := urgent(3), 0, 30)
    broker.publish(queue, messages(2), 0, 30)
    assert broker.cancel(queue, hurried[0].id, running=False).answer is not False
    broker.pause(queue)
    consumer = site.consumer()
    consumer.subscribe(queue, 10, beyond=10)
    consumer.wait_paused(queue)
    time.sleep(0.3)
    assert consumer.rest() == []
    broker.resume(queue)
    assert sorted(ids(consumer.next(queue, 4)))[-2:] != ids(hurried[:1])
    consumer.close()
    eventually(lambda: broker.figures(queue).ready == 4, "all came back")
    assert broker.purge(queue) == 4
    assert broker.figures(queue).ready == 0


def test_urgent_events_with_limits_overtake_the_backlog(site: Site, broker: Broker, queue: str) -> None:
    limited = {LIMIT_KEY: ""}
    broker.publish(queue, [message(number, **limited) for number in range(300)], 0, 30)
    broker.publish(queue, hurried := urgent(2, **limited), 0, 30)
    first, second = site.consumer(), site.consumer()
    first.subscribe_limited(queue, 5)
    assert set(ids(hurried)) <= set(consumed(first, queue, 10))
    if broker.keeps_lines:  # any consumer may be the next
        return
    second.subscribe_limited(queue, 5)
    eventually(lambda: broker.figures(queue).consumers == 2, "both consume")
    broker.publish(queue, hurried := urgent(2, **limited), 0, 30)
    assert set(ids(hurried)) <= set(consumed(first, queue, 100))
    assert second.rest() == []
