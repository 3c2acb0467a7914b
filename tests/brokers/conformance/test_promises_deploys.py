"""A deploy adds or removes a queue's keys, so consumers with and without lines run side by side."""

import random
import time

import pytest

from postroom.base.policy.key_rules import KeyRules, Throttle
from postroom.base.wire import headers as h
from postroom.base.wire.message import Message, new_id
from testbed.waiting import eventually
from tests import long_runs
from tests.brokers.conformance.site import ids, messages

LIMITED = KeyRules(Throttle(at_once=1))
ORDERED = KeyRules(ordered=True)


@pytest.fixture(autouse=True)
def only_with_lines(broker):
    if not broker.keeps_lines:
        pytest.skip("each consumer decides from the events that it holds")


def publish(broker, queue, header, keys):
    sent = [Message(new_id(), b"{}", {header: key}, time.time()) for key in keys]
    broker.publish(queue, sent, 0, 30)
    return sent


def consume(consumer, queue, count):
    deliveries = []
    for _ in range(count):
        deliveries += consumer.next(queue, 1)
        consumer.ack(deliveries[-1:])
    return deliveries


def wait_until_empty(broker, queue):
    eventually(lambda: (broker.figures(queue).ready, broker.figures(queue).in_hand) == (0, 0), "the queue is empty")


@pytest.mark.parametrize("is_stopping", [True, pytest.param(False, marks=pytest.mark.medium)])
def test_events_start_beside_a_running_one_when_the_limit_is_removed(site, broker, queue, is_stopping):
    backlog = publish(broker, queue, h.LIMIT_KEY, [""] * 6)
    old, new = site.consumer(), site.consumer()
    old.subscribe_keyed(queue, 1, LIMITED)
    running = old.next(queue, 1)
    if is_stopping:
        old.unsubscribe(queue)
    new.subscribe(queue, 2)
    broker.publish(queue, fresh := messages(3), 0, 30)
    assert sorted(ids(consume(new, queue, 8))) == sorted(ids(backlog[1:] + fresh))
    old.unsubscribe(queue)
    old.give_back(running)
    assert ids(consume(new, queue, 1)) == ids(running)
    wait_until_empty(broker, queue)
    assert old.rest() + new.rest() == []


def test_no_event_overtakes_a_running_one_of_its_key_when_the_order_is_removed(site, broker, queue):
    neighbour = next(key for key in map(str, range(999)) if h.shard({h.KEY: key}, 16) == h.shard({h.KEY: "a"}, 16))
    sent = publish(broker, queue, h.KEY, ["a", "a", neighbour])
    old, new = site.consumer(), site.consumer()
    old.subscribe_keyed(queue, 1, ORDERED)
    running = old.next(queue, 1)
    old.unsubscribe(queue)
    assert ids(new.take(queue, 1, prefetch=100)) == [sent[2].id]
    assert new.rest() == []
    old.ack(running)
    assert ids(new.next(queue, 1)) == [sent[1].id]


@pytest.mark.medium
def test_events_start_beside_a_running_one_when_the_order_is_added(site, broker, queue):
    first = publish(broker, queue, h.KEY, "a")
    old, new = site.consumer(), site.consumer()
    running = old.take(queue, 1)
    sent = publish(broker, queue, h.KEY, "ab")
    new.subscribe_keyed(queue, 10, ORDERED)
    old.unsubscribe(queue)
    assert ids(consume(new, queue, 1)) == [sent[1].id]
    old.give_back(running)
    assert ids(consume(new, queue, 2)) == [first[0].id, sent[0].id]


@pytest.mark.medium
def test_what_the_new_consumers_hold_is_not_delivered_again_when_the_old_one_has_left(site, broker, queue):
    sent = publish(broker, queue, h.LIMIT_KEY, [""] * 8)
    old, first, second = site.consumer(), site.consumer(), site.consumer()
    old.subscribe_keyed(queue, 2, KeyRules(Throttle(at_once=2)))
    old.next(queue, 2)
    old.unsubscribe(queue)
    held = first.take(queue, 2)
    old.close()
    second.subscribe(queue, 1)
    assert ids(consume(second, queue, 6)) == ids(sent[:2] + sent[4:])
    first.close()
    assert ids(consume(second, queue, 2)) == ids(held)
    wait_until_empty(broker, queue)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(long_runs.size(1, 3)))
def test_each_event_runs_once_however_the_consumers_come_and_go(site, broker, queue, seed):
    chance = random.Random(seed)
    keyed = [site.consumer(), site.consumer()]
    held = {consumer: [] for consumer in (*keyed, site.consumer(), site.consumer())}
    sent, done = [], []

    def receive():
        for consumer, deliveries in held.items():
            for delivery in consumer.rest():
                assert delivery.message.id not in done + ids([other for hand in held.values() for other in hand])
                elsewhere = [other for holder in keyed if holder is not consumer for other in held[holder]]
                assert h.key(delivery.message.headers) not in {h.key(other.message.headers) for other in elsewhere}
                deliveries.append(delivery)

    def finish(consumer, count):
        finished = held[consumer][:count]
        del held[consumer][:count]
        done.extend(ids(finished))
        consumer.ack(finished)

    for _ in range(300):
        consumer = chance.choice(list(held))
        action = chance.choice(["publish", "subscribe", "unsubscribe", "unsubscribe", "finish", "give back"])
        if action == "publish":
            sent += publish(broker, queue, h.KEY, map(str, chance.choices(range(40), k=4)))
        elif action == "subscribe" and consumer in keyed:
            consumer.subscribe_keyed(queue, 3, ORDERED)
        elif action == "subscribe":
            consumer.subscribe(queue, 3)
        elif action == "unsubscribe":
            consumer.unsubscribe(queue)
        elif action == "finish":
            finish(consumer, 2)
        else:
            consumer.give_back(held[consumer])
            held[consumer].clear()
        broker.figures(queue)  # a round trip, during which the sessions work
        receive()

    def has_finished_all():
        receive()
        for consumer in held:
            finish(consumer, len(held[consumer]))
        return len(done) >= len(sent)

    list(held)[-1].subscribe(queue, 100)
    eventually(has_finished_all, "all events are done")
    assert sorted(done) == sorted(ids(sent))
    wait_until_empty(broker, queue)


@pytest.mark.medium
def test_a_backlog_keeps_its_order_when_the_ordering_key_changes(site, broker, queue):
    """PostgreSQL has stored the events in the lanes of their earlier keys, one of which has more than a page."""
    earlier_keys = ["busy"] * 130 + [str(number) for number in range(10)]
    sent = [Message(new_id(), b'{"tenant":7}', {h.KEY: key, h.ORDER_BY: "user"}, time.time()) for key in earlier_keys]
    broker.publish(queue, sent, 0, 30)
    consumer = site.consumer()
    consumer.subscribe_keyed(queue, 1, KeyRules(ordered=True, fields={h.KEY: "tenant"}))
    assert ids(consume(consumer, queue, len(sent))) == ids(sent)
