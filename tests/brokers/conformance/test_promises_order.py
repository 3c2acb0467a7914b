"""Events with the same key are delivered in the order of publishing, to one consumer at a time."""

import time

import pytest

from postroom.base.wire import headers
from postroom.base.wire.message import Message, new_id
from postroom.brokers.base import Broker
from postroom.brokers.interface.dead_letters import SweepAction
from postroom.brokers.session import Delivery
from testbed.waiting import eventually
from tests.brokers.conformance.consumer import Consumer
from tests.brokers.conformance.site import Site, ids, letters


def keyed(*keys: str) -> list[Message]:
    return [Message(new_id(), b'{"key": "%s"}' % key.encode(), {headers.KEY: key}, time.time()) for key in keys]


def of(key: str, events: list[Message] | list[Delivery]) -> list[str]:
    """The ids of the events of one key."""
    carried = [event.message if isinstance(event, Delivery) else event for event in events]
    return [message.id for message in carried if message.headers[headers.KEY] == key]


def consumed(consumer: Consumer, queue: str, count: int) -> list[Delivery]:
    """So many events, each acknowledged when it has come."""
    deliveries: list[Delivery] = []
    while len(deliveries) < count:
        deliveries += (new := consumer.next(queue, 1))
        consumer.ack(new)
    return deliveries


def test_events_of_a_key_come_in_order(site: Site, broker: Broker, queue: str) -> None:
    sent = keyed(*"abcab" * 20)
    broker.publish(queue, sent[:50], 0, 30)
    consumer = site.consumer()
    consumer.subscribe_ordered(queue, 10)
    broker.publish(queue, sent[50:], 0, 30)
    delivered_ids = consumed(consumer, queue, 100)
    for key in "abc":
        assert of(key, delivered_ids) == of(key, sent)
    eventually(lambda: broker.figures(queue).ready == 0, "nothing waits")


@pytest.mark.parametrize("early", [2, 1], ids=["waiting", "later"])
def test_while_one_consumer_has_a_key_no_other_gets_its_followers(
    site: Site, broker: Broker, queue: str, early: int
) -> None:
    first, second = site.consumer(), site.consumer()
    sent = keyed("a", "a", "a")
    broker.publish(queue, sent[:early], 0, 30)
    first.subscribe_ordered(queue, 1)
    (held,) = first.next(queue, 1)
    assert held.message.id == sent[0].id
    broker.publish(queue, sent[early:], 0, 30)
    second.subscribe_ordered(queue, 10)
    eventually(lambda: broker.figures(queue).consumers == 2, "both consume")
    time.sleep(0.3)
    assert second.rest() == []
    first.ack([held])
    first.close()
    assert ids(consumed(second, queue, 2)) == ids(sent[1:])


def test_nobody_is_owed_what_waits_for_others(site: Site, broker: Broker, queue: str) -> None:
    """Or the watchdog would end a consumer while another one works on a long event."""
    first, second = site.consumer(), site.consumer()
    broker.publish(queue, keyed(*"abcdefgh" * 2), 0, 30)
    first.subscribe_ordered(queue, 1)
    first.next(queue, 1)
    second.subscribe_ordered(queue, 100)

    def all_done() -> bool:
        second.ack(second.rest())
        return second.owed(queue) == 0

    eventually(all_done, "what is left waits for the other one")


@pytest.mark.slow
def test_events_of_a_dead_consumer_come_before_later_ones_of_their_key(
    site: Site, broker: Broker, queue: str
) -> None:
    broker.publish(queue, sent := keyed("a", "a", "b", "a"), 0, 30)
    dying = site.killable_consumer()
    dying.subscribe_ordered(queue, 1)
    dying.next(queue, 1)
    heir = site.consumer()
    heir.subscribe_ordered(queue, 10)
    dying.crash()
    site.skip_lease(dying)
    delivered_ids = consumed(heir, queue, 4)
    assert of("a", delivered_ids) == of("a", sent)


def test_a_returned_event_comes_before_later_ones(site: Site, broker: Broker, queue: str) -> None:
    consumer = site.consumer()
    broker.publish(queue, sent := keyed("a", "a"), 0, 30)
    consumer.subscribe_ordered(queue, 1)
    (held,) = consumer.next(queue, 1)
    consumer.unsubscribe(queue)
    consumer.give_back([held, *consumer.rest()])
    consumer.subscribe_ordered(queue, 10)
    assert ids(consumed(consumer, queue, 2)) == ids(sent)


def test_a_buried_event_lets_its_followers_pass(site: Site, broker: Broker, queue: str) -> None:
    consumer = site.consumer()
    broker.publish(queue, sent := keyed("a", "a"), 0, 30)
    consumer.subscribe_ordered(queue, 1)
    (bad,) = consumer.next(queue, 1)
    assert consumer.bury(bad, headers.rescheduled(bad.message.headers, reason="it is bad"))
    assert ids(consumed(consumer, queue, 1)) == ids(sent[1:])
    assert ids(letters(broker, queue)) == ids(sent[:1])
    consumer.close()
    assert broker.sweep_dead(queue, lambda _: SweepAction.REQUEUE)[SweepAction.REQUEUE] == 1
    again = site.consumer()
    again.subscribe_ordered(queue, 1)
    (revived,) = again.next(queue, 1)
    assert revived.message.id == sent[0].id
    assert headers.key(revived.message.headers) == "a"


def test_a_pause_holds_for_events_with_keys(site: Site, broker: Broker, queue: str) -> None:
    broker.declare(queue)
    broker.pause(queue)
    consumer = site.consumer()
    consumer.subscribe_ordered(queue, 10)
    consumer.wait_paused(queue)
    broker.publish(queue, sent := keyed("a", "a"), 0, 30)
    time.sleep(0.3)
    assert consumer.rest() == []
    broker.resume(queue)
    assert ids(consumed(consumer, queue, 2)) == ids(sent)


def test_a_purge_takes_what_waits_of_all_keys(site: Site, broker: Broker, queue: str) -> None:
    broker.publish(queue, keyed(*"abcdefgh" * 5), 0, 30)
    assert broker.figures(queue).ready == 40
    assert broker.purge(queue) == 40
    assert broker.figures(queue).ready == 0
    broker.publish(queue, sent := keyed("a", "a"), 0, 30)
    consumer = site.consumer()
    consumer.subscribe_ordered(queue, 10)
    assert ids(consumed(consumer, queue, 2)) == ids(sent)


def test_other_keys_are_had_by_others(site: Site, broker: Broker, queue: str) -> None:
    keys = [str(number) for number in range(40)]
    first, second = site.consumer(), site.consumer()
    first.subscribe_ordered(queue, 1)
    second.subscribe_ordered(queue, 1)
    seen: dict[Consumer, int] = {first: 0, second: 0}

    def both_have_had_some() -> bool:
        broker.publish(queue, keyed(*keys), 0, 30)
        for consumer in seen:
            deliveries = consumer.rest()
            seen[consumer] += len(deliveries)
            consumer.ack(deliveries)
        return all(seen.values())

    eventually(both_have_had_some, "both consumers have had events")


def test_attempts_that_are_noted_reach_the_consumer_that_takes_the_key_over(
    site: Site, broker: Broker, queue: str
) -> None:
    if not site.other_processes:
        pytest.skip("this broker stores no notes for other processes")
    broker.publish(queue, keyed("a"), 0, 30)
    consumer = site.consumer()
    consumer.subscribe_ordered(queue, 1)
    (delivery,) = consumer.next(queue, 1)
    for attempts in range(1, 4):
        assert consumer.note_and_give_back(delivery, {headers.KEY: "a", "attempts": attempts})
        (delivery,) = consumer.next(queue, 1)
        assert delivery.message.headers["attempts"] == attempts
