"""A session holds no more than its prefetch, however often that changes, and is counted as one worker."""

import asyncio
import itertools
import random
import time
from contextlib import closing, suppress

import pika
import pytest

from postroom.base.wire.headers import KEY, URGENT
from postroom.brokers.connect import connect
from postroom.brokers.rabbitmq import topology
from postroom.brokers.rabbitmq.subscription import RabbitMQSubscription
from testbed.scene import until
from testbed.waiting import TIMEOUT, eventually
from tests.brokers.conformance.consumer import Consumer
from tests.brokers.conformance.site import ids, message, messages, new_queue
from tests.brokers.rabbitmq.sessions import consuming
from tests.core.consumer.simulated import on_simulated_rabbitmq, under_both_commands, under_worker


@pytest.fixture
def broker(rabbit_node):
    with closing(connect(rabbit_node.url)) as broker:
        yield broker


def count_consumers(broker, queue):
    return broker._request(topology.counts, queue)[1]


@pytest.mark.rabbitmq
@pytest.mark.medium
def test_a_changed_prefetch_includes_what_is_held_already(broker):
    queue, events = new_queue(), messages(20)
    broker.publish(queue, events, 0, 30)
    with closing(Consumer(broker)) as consumer:
        held = consumer.take(queue, 4)
        held += consumer.take(queue, 4, prefetch=8)
        consumer.subscribe(queue, 2)
        consumer.give_back(held[2:])
        eventually(lambda: broker.figures(queue).ready == 18)
        assert consumer.rest() == []
        consumer.ack(held[:1])
        assert ids(consumer.next(queue, 1)) == [events[2].id]
        assert broker.figures(queue).ready == 17


@pytest.mark.rabbitmq
@pytest.mark.medium
def test_a_stream_of_events_keeps_its_order_while_the_prefetch_changes(broker):
    queue, events = new_queue(), messages(4000)
    broker.declare(queue)

    async def body(session, recorder):
        def finish_all_but_the_newest(deliveries):
            session.ack(recorder.deliveries[-len(deliveries) - 1 : -1])

        def publish():
            for batch in itertools.batched(events, 5, strict=True):
                broker.publish(queue, list(batch), 0, 30)

        recorder.act = finish_all_but_the_newest
        session.subscribe(queue, 1000)
        session.set_slots(queue, 1, is_estimate=False)
        publishing = asyncio.create_task(asyncio.to_thread(publish))
        await recorder.until(lambda: recorder.deliveries)
        prefetches = itertools.cycle([400, 1000])
        while not publishing.done():
            session.subscribe(queue, next(prefetches))
            await asyncio.sleep(0.07)
        await publishing
        await recorder.until(lambda: len(recorder.deliveries) == len(events))
        assert ids(recorder.deliveries) == [event.id for event in events]

    consuming(broker, body)


@pytest.mark.rabbitmq
@pytest.mark.medium
@pytest.mark.parametrize("has_finished", [False, True])
def test_a_worker_between_two_consumers_is_counted_and_closes_cleanly(broker, monkeypatch, has_finished):
    queue = new_queue()
    broker.publish(queue, messages(1500), 0, 30)

    async def body(session, recorder):
        is_between = asyncio.Event()

        async def stall(subscription, window, prefetch):
            assert not window.consumers
            monkeypatch.undo()
            is_between.set()
            await asyncio.Future()

        session.subscribe(queue, 1000)
        session.set_slots(queue, 1, is_estimate=False)
        await recorder.until(lambda: len(recorder.deliveries) == 1000)
        monkeypatch.setattr(RabbitMQSubscription, "_consume", stall)
        session.subscribe(queue, 400 if has_finished else 2400)
        if has_finished:
            session.ack(recorder.deliveries)
        await asyncio.wait_for(is_between.wait(), TIMEOUT)
        assert await asyncio.to_thread(broker.consumer_counts, [queue]) == {queue: 2}
        if not has_finished:
            session.ack(recorder.deliveries[::2])  # Each of these needs an acknowledgement of its own.

    with closing(Consumer(broker)) as other:
        other.take(queue, 1)
        consuming(broker, body)
    eventually(lambda: broker.figures(queue).consumers == 0)
    eventually(lambda: broker.figures(queue).ready == (500 if has_finished else 1000))


@pytest.mark.rabbitmq
@pytest.mark.medium
def test_a_worker_with_several_consumers_is_counted_once(broker, rabbit_node):
    queue = new_queue()
    broker.declare(queue)
    broker.publish(queue, messages(20), 0, 30)
    rabbit_node.add_user(queue, "secret")
    rabbit_node.set_permissions("/", queue, r"^amq\.gen.*$", ".*", rf"^(amq\.gen.*|postroom\..*|{queue})$")
    restricted = connect(rabbit_node.url.replace("guest:guest", f"{queue}:secret"))
    with closing(restricted), closing(Consumer(restricted)) as first, closing(Consumer(broker)) as second:
        first.take(queue, 1)
        first.take(queue, 1, prefetch=2)
        first.take(queue, 1, prefetch=3)
        assert count_consumers(broker, queue) == 3
        assert broker.figures(queue).consumers == 1
        assert broker.consumer_counts([queue]) == {queue: 1}
        assert not first.shared(queue)
        second.take(queue, 1)
        assert broker.figures(queue).consumers == 2
        assert first.shared(queue)


@pytest.fixture
def three_consumers_per_channel(rabbit_node):
    """Sets ``consumer_max_per_channel``, and skips the test if the server ignores it."""
    rabbit_node.evaluate("application:set_env(rabbit, consumer_max_per_channel, 3)")
    try:
        with pika.BlockingConnection(pika.URLParameters(rabbit_node.url)) as connection:
            channel = connection.channel()
            queue = channel.queue_declare("", exclusive=True).method.queue
            with suppress(pika.exceptions.ConnectionClosedByBroker):
                for _ in range(4):
                    channel.basic_consume(queue, print)
                pytest.skip("this RabbitMQ has no consumer_max_per_channel")
        yield
    finally:
        rabbit_node.evaluate("application:unset_env(rabbit, consumer_max_per_channel)")


@pytest.mark.rabbitmq
@pytest.mark.medium
def test_a_growing_prefetch_needs_only_three_consumers(three_consumers_per_channel, broker, caplog):
    queue = new_queue()
    broker.publish(queue, [message(0, **{URGENT: True}) for _ in range(20)] + messages(20), 0, 30)
    with closing(Consumer(broker)) as consumer:
        held = []
        for prefetch in range(2, 14):
            consumer.subscribe(queue, prefetch, beyond=1)
            held += consumer.next(queue, max(0, prefetch - len(held)))
        for _ in range(20):
            consumer.ack([held.pop(0)])
            held += consumer.next(queue, 1)
    assert "was lost" not in caplog.text


@pytest.mark.rabbitmq
@pytest.mark.slow
def test_shards_are_taken_and_given_up_with_three_consumers(three_consumers_per_channel, broker, caplog):
    queue = new_queue()
    broker.declare(queue, keys=True)
    events = [message(0, **{KEY: str(key)}, **headers) for key in range(100) for headers in ({}, {URGENT: True})]
    broker.publish(queue, events, 0, 30)
    with closing(Consumer(broker)) as consumer:
        consumer.subscribe_ordered(queue, 10)
        consumer.ack(consumer.next(queue, len(events)))
        consumer.unsubscribe(queue)
        eventually(lambda: broker.figures(queue).consumers == 0)
    assert "was lost" not in caplog.text


# On the simulated server


@on_simulated_rabbitmq
def test_no_history_of_changes_overfills_a_window_or_leaves_a_slot_idle(simulated):
    chance, events = random.Random(0), messages(3000)
    simulated.broker.publish("plain", events, 0, 30)

    async def body(session, recorder):
        held, prefetch, slots = recorder.deliveries, 1, 1
        session.subscribe("plain", prefetch)
        for _ in range(150):
            step = chance.choice(["change", "finish", "finish", "return"])
            if step == "change":
                slots = chance.choice([1, 2, 8])
                prefetch = slots * chance.choice([1, 1, 2, 10])
                session.subscribe("plain", prefetch)
                session.set_slots("plain", slots, is_estimate=True)
            elif step == "finish":
                finished = chance.sample(held, chance.randint(0, len(held)))
                session.ack(finished)
                held[:] = [delivery for delivery in held if delivery not in finished]
            else:
                session.give_back(held[prefetch:])
                del held[prefetch:]
            held_before = len(held)
            await asyncio.sleep(0.5)
            assert slots <= len(held) <= max(prefetch, held_before)

    consuming(simulated.broker, body)


def warm_up(simulated):
    """Has the workers run quick jobs, so that they raise their prefetch."""
    simulated.publish("plain", *[{"n": "quick"}] * 40)
    simulated.until(lambda: len(simulated.ns()) == 40)
    time.sleep(3)


@on_simulated_rabbitmq
@under_both_commands
@pytest.mark.medium
def test_one_worker_keeps_the_order_behind_a_slow_job(simulated):
    simulated.consumer(*(["plain"] if simulated.command == "worker" else ["--queue_name", "plain"]))
    warm_up(simulated)
    slow = [{"do": "wait", "seconds": 15, "n": n} for n in range(10)]
    event_ids = simulated.publish("plain", *slow, *({"n": n} for n in range(10, 30)))
    while len(simulated.ns()) < 70:
        assert simulated.broker.figures("plain").consumers == 1
        time.sleep(2)
    deliveries = simulated.rabbitmq.deliveries("plain")
    assert [deliveries[event_id] for event_id in event_ids] == [1] * 30
    if simulated.command == "process_queue":
        assert simulated.ns("begin")[40:] == list(range(30))


@on_simulated_rabbitmq
@under_worker
@pytest.mark.parametrize("urgent_share", [0, 0.5, 1])
@pytest.mark.medium
def test_slow_jobs_after_quick_ones_do_not_circulate(simulated, urgent_share):
    chance = random.Random(0)
    simulated.broker.declare("plain")
    for _ in range(2):
        simulated.consumer("plain", "--processes", "1", "--threads", "4")
    warm_up(simulated)
    began = time.monotonic()
    events = [message(0, **{URGENT: True}) if chance.random() < urgent_share else message(0) for _ in range(80)]
    for event in events:
        event.body = b'{"do": "wait", "seconds": %f}' % chance.uniform(6, 10)
    simulated.broker.publish("plain", events, 0, 30)
    assert until(lambda: len(simulated.ns()) == 120, 300, pause=2)
    assert time.monotonic() - began < 1.2 * 80
    deliveries = simulated.rabbitmq.deliveries("plain") + simulated.rabbitmq.deliveries(topology.urgent("plain"))
    assert sum(deliveries[event.id] for event in events) <= 1.5 * len(events)
    assert "warning" not in simulated.log().lower()


@on_simulated_rabbitmq
@under_worker
@pytest.mark.medium
def test_the_quick_jobs_of_a_mixed_burst_do_not_make_a_worker_take_all_of_it(simulated):
    """So many quick jobs end before the first slow one that the queue seems to have only quick ones."""
    for _ in range(2):
        simulated.consumer("plain", "--processes", "1", "--threads", "4")
    warm_up(simulated)
    durations = [0.02] * 48 + [8, 0.02] * 50
    event_ids = simulated.publish("plain", *({"do": "wait", "seconds": seconds} for seconds in durations))
    assert until(lambda: len(simulated.ns()) == 40 + len(durations), 300, pause=2)
    deliveries = simulated.rabbitmq.deliveries("plain")
    assert sum(deliveries[event_id] for event_id in event_ids) <= 1.5 * len(durations)
