"""RabbitMQ counts every return of an event, but only those after a crash are evidence of one."""

import time
from contextlib import closing

import pytest

from postroom.base.wire import headers as h
from postroom.brokers.connect import connect
from testbed.scene import until
from tests.brokers.conformance.consumer import Consumer
from tests.brokers.conformance.site import ids, message, messages, new_queue
from tests.core.consumer.simulated import on_simulated_rabbitmq


@pytest.fixture
def broker(rabbit_node):
    with closing(connect(rabbit_node.url)) as broker:
        yield broker


@pytest.mark.rabbitmq
def test_restarts_and_looks_count_as_one_return_and_keep_the_order(broker):
    queue, events = new_queue(), messages(5)
    broker.publish(queue, events, 0, 30)
    for _ in range(4):
        broker.peek(queue, 5)
        with closing(Consumer(broker)) as consumer:
            deliveries = consumer.take(queue, 5)
            assert ids(deliveries) == [event.id for event in events]
            assert [delivery.returns for delivery in deliveries] == [1] * 5


@pytest.mark.rabbitmq
@pytest.mark.medium
def test_many_prefetched_events_keep_their_order_when_they_are_given_back(broker, monkeypatch):
    monkeypatch.setattr("postroom.brokers.rabbitmq.subscription.REQUEUE_INTERVAL", 0.2)  # for a busy machine
    queue, events = new_queue(), messages(150)
    broker.publish(queue, events, 0, 30)
    with closing(Consumer(broker)) as consumer:
        deliveries = consumer.take(queue, 150)
        consumer.unsubscribe(queue)
        # Those that arrive after unsubscribing are given back before the listener's.
        consumer.give_back_in_parts(deliveries[80:], deliveries[:80])
        assert until(lambda: broker.figures(queue).ready == 150, 30)
        assert ids(consumer.take(queue, 150)) == ids(events)


@pytest.mark.rabbitmq
@pytest.mark.slow
def test_a_shard_that_moves_often_counts_one_return(broker):
    queue = new_queue()
    broker.publish(queue, [message(**{h.KEY: "a"})], 0, 30)
    with closing(Consumer(broker)) as consumer:
        consumer.subscribe_ordered(queue, 4)
        for _ in range(7):
            (delivery,) = consumer.next(queue, 1)
            assert delivery.returns <= 1
            consumer.give_back([delivery])


@pytest.mark.rabbitmq
@pytest.mark.medium
def test_no_delivery_limit_buries_an_event_that_is_given_back_often(broker, rabbit_node):
    queue = new_queue()
    broker.publish(queue, messages(1), 0, 30)
    rabbit_node.set_policy(queue, "delivery-limit", 20)
    with closing(Consumer(broker)) as consumer:
        consumer.subscribe(queue, 1)
        for _ in range(30):
            (delivery,) = consumer.next(queue, 1)
            assert delivery.returns <= 1
            consumer.give_back([delivery])


@on_simulated_rabbitmq
@pytest.mark.medium
def test_a_job_that_waits_through_many_restarts_is_no_suspect(simulated):
    simulated.rabbitmq.delivery_limit = 20
    simulated.publish("plain", *({"do": "wait", "seconds": 3, "n": n} for n in range(30)))
    for _ in range(6):
        simulated.broker.peek("plain", 30)
        consumer = simulated.consumer("--queue_name", "plain")
        time.sleep(5)
        assert simulated.stop(consumer) == 0
    simulated.consumer("--queue_name", "plain")
    assert until(lambda: len(simulated.ns()) == 30, 300, pause=2)
    assert simulated.ns("begin") == list(range(30))
    assert "warning" not in simulated.log().lower()


@on_simulated_rabbitmq
@pytest.mark.parametrize("looks", [0, 3])
@pytest.mark.medium
def test_a_job_that_kills_its_whole_worker_is_buried(simulated, looks):
    (poison,) = simulated.publish("plain", {"do": "gate", "n": "poison"})
    simulated.publish("plain", {"n": "healthy"})
    for _ in range(looks):
        simulated.broker.peek("plain", 2)
    kills = 0
    while not simulated.broker.figures("plain").dead:
        assert kills < 6
        consumer = simulated.consumer("--queue_name", "plain")
        time.sleep(5)
        if simulated.ns("begin").count("poison") > kills:
            consumer.kill()
            kills += 1
        else:
            simulated.stop(consumer)
    assert list(simulated.reasons("plain")) == [poison]
    assert simulated.ns() == ["healthy"]
