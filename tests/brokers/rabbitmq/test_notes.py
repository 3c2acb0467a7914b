"""Notes keep what RabbitMQ cannot: a held event's new headers, and which of its returns followed a crash."""

import hashlib
import json
import time
from contextlib import closing

import pika
import pytest

from postroom.base.wire import headers as h
from postroom.base.wire.message import Message
from postroom.base.wire.reserved_names import CELERY_PREFIX
from postroom.brokers.connect import connect
from testbed.scene import until
from tests.brokers.conformance.consumer import Consumer
from tests.brokers.conformance.site import ids, message, messages, new_queue
from tests.core.consumer.simulated import on_simulated_rabbitmq, under_worker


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
def test_a_note_has_no_text_of_an_error(broker):
    queue = new_queue()
    broker.publish(queue, messages(1), 0, 30)
    with closing(Consumer(broker)) as consumer:
        (delivery,) = consumer.take(queue, 1)
        assert consumer.note(delivery, {h.LAST_ERROR: "ValueError: ada@example.com", h.TRACEBACK: "ada@example.com"})
    with closing(Consumer(broker)) as consumer:
        assert consumer.take(queue, 1)[0].message.headers == {h.LAST_ERROR: "ValueError"}


@pytest.mark.rabbitmq
def test_a_note_about_a_flow_does_not_apply_to_its_next_wake_up(broker):
    queue = new_queue()
    first, second = (Message("flow", b"{}", {h.RUNNER: token}, 1_800_000_000.0) for token in ("first", "second"))
    broker.publish(queue, [first, second], 0, 30)
    with closing(Consumer(broker)) as consumer:
        delivery, _ = consumer.take(queue, 2)
        assert consumer.note(delivery, first.headers | {h.STARTED: True})
    with closing(Consumer(broker)) as consumer:
        assert [h.STARTED in delivery.message.headers for delivery in consumer.take(queue, 2)] == [True, False]


@pytest.mark.rabbitmq
def test_starts_keep_their_released_format(broker, rabbit_node):
    queue, sent = CELERY_PREFIX + new_queue(), [Message(name, b"{}", {}, 1.5) for name in "abc"]
    stream = f"postroom.starts.{queue}"
    digests = [hashlib.blake2b(f"{name} 0 1.5".encode(), digest_size=8).digest() for name in "abc"]
    broker.publish(queue, sent, 0, 30)
    with closing(Consumer(broker)) as consumer:
        assert consumer.note_starts(consumer.take(queue, 3)[:1])
    with pika.BlockingConnection(pika.URLParameters(rabbit_node.url)) as connection:
        channel = connection.channel()
        channel.basic_qos(prefetch_count=1)
        _, _, body = next(channel.consume(stream, arguments={"x-stream-offset": "first"}, inactivity_timeout=30))
        channel.confirm_delivery()
        channel.basic_publish("postroom", stream, digests[1], pika.BasicProperties(message_id="note"))
    assert body == digests[0]
    with closing(Consumer(broker)) as consumer:
        assert [h.STARTED in delivery.message.headers for delivery in consumer.take(queue, 3)] == [True, True, False]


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
@under_worker
@pytest.mark.parametrize("options", [{"order_by": "key"}, {"limit": 8}], ids=["ordered", "limited"])
@pytest.mark.medium
def test_one_kill_after_a_restart_makes_no_suspect(simulated, options):
    def start_worker():
        start_count = len(simulated.ns("begin"))
        declared = json.dumps({"concurrency": 8, **options})
        worker = simulated.consumer(app="tests.apps.counting", QUEUE="book", OPTIONS=declared)
        simulated.until(lambda: len(simulated.ns("begin")) >= start_count + 8, 120)
        return worker

    for n in range(32):
        headers = {h.KEY: str(n % 8)} if "order_by" in options else {h.LIMIT_KEY: ""}
        simulated.publish("book", {"do": "wait", "seconds": 10, "n": str(n)}, headers=headers)
    assert simulated.stop(start_worker()) == 0
    start_worker().kill()
    start_worker()
    starts = [effect["at"] for effect in simulated.effects("begin")[-8:]]
    assert max(starts) - min(starts) < 10
    simulated.until(lambda: len(simulated.ns()) == 32, 200)
    assert "is suspected" not in simulated.log()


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
