"""A retry or a dead letter that RabbitMQ refuses never keeps a consumer from the other events."""

import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest

from postroom.base.wire import headers as h
from postroom.brokers.interface.publishing import ValueRefused
from postroom.brokers.rabbitmq import delays, republish, topology
from postroom.brokers.rabbitmq.broker import RabbitMQBroker
from postroom.brokers.rabbitmq.confirms import ConfirmChannel
from postroom.errors import BrokerError
from testbed.rabbit import RabbitNode
from testbed.waiting import eventually
from tests.brokers.conformance.consumer import Consumer
from tests.brokers.conformance.site import ids, letters, message, messages, new_queue
from tests.brokers.rabbitmq.declarations import declare

pytestmark = pytest.mark.rabbitmq


@pytest.fixture
def broker(rabbit_node: RabbitNode) -> Iterator[RabbitMQBroker]:
    broker = RabbitMQBroker(rabbit_node.url, None)
    yield broker
    broker.close()


@pytest.fixture
def consumer(broker: RabbitMQBroker) -> Iterator[Consumer]:
    consumer = Consumer(broker)
    yield consumer
    consumer.close()


def fill(add) -> None:
    def is_refused() -> bool:
        try:
            add()
        except BrokerError:
            return True
        return False

    eventually(is_refused, "the queue is full")


def shorten_refusals(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(republish, "FULL_AFTER", 0.5)
    monkeypatch.setattr(republish, "MAX_REFUSAL_BACKOFF", 0.01)


def refuse_copies(monkeypatch: pytest.MonkeyPatch, count: int) -> None:
    """Refuses the next ``count`` copies, which RabbitMQ cannot be made to do on demand."""
    publish = ConfirmChannel.republish

    async def refuse_or_publish(*arguments) -> None:
        nonlocal count
        count -= 1
        if count >= 0:
            raise ValueRefused("the queue is full")
        await publish(*arguments)

    monkeypatch.setattr(ConfirmChannel, "republish", refuse_or_publish)


def test_retries_that_are_refused_together_for_a_moment_are_stored(broker, consumer, monkeypatch) -> None:
    monkeypatch.setattr(republish, "MAX_REFUSAL_BACKOFF", 0.01)
    queue = new_queue()
    broker.publish(queue, messages(4), 0, 30)
    deliveries = consumer.take(queue, 4)
    refuse_copies(monkeypatch, 4)
    with ThreadPoolExecutor(4) as threads:
        assert all(threads.map(lambda delivery: consumer.reschedule(delivery, {}, 1), deliveries))


@pytest.mark.slow
def test_a_queue_that_was_full_earlier_may_refuse_for_a_moment_again(broker, consumer, monkeypatch) -> None:
    shorten_refusals(monkeypatch)
    queue = new_queue()
    broker.publish(queue, sent := messages(1), 0, 30)
    (delivery,) = consumer.take(queue, 1)
    with monkeypatch.context() as while_full:
        refuse_copies(while_full, 1_000_000)
        with pytest.raises(ValueRefused):
            consumer.reschedule(delivery, {}, 1)
    time.sleep(republish.FULL_AFTER)  # The time without a refusal is what is tested.
    refuse_copies(monkeypatch, 1)
    assert consumer.reschedule(delivery, {}, 1)
    assert ids(consumer.next(queue, 1)) == ids(sent)


@pytest.mark.slow
def test_a_dead_letter_waits_in_rabbitmq_for_room(broker, consumer, rabbit_node) -> None:
    queue = new_queue()
    broker.publish(queue, sent := messages(2), 0, 30)
    rabbit_node.set_policy(topology.dead(queue), "overflow", "reject-publish", **{"max-length": 1})
    fill(lambda: broker.add_dead(queue, messages(1)))
    (first,) = consumer.take(queue, 1)
    assert consumer.bury(first, {h.REASON: "it failed"})
    assert ids(consumer.next(queue, 1)) == ids(sent[1:])
    broker.purge_dead(queue)
    eventually(lambda: sent[0].id in ids(letters(broker, queue)), "it is a dead letter")
    rabbit_node.clear_policy(topology.dead(queue))


@pytest.mark.medium
@pytest.mark.parametrize("form", ["classic", "quorum"])
def test_an_adopted_queue_keeps_an_event_whose_dead_letter_is_refused(
    broker, consumer, rabbit_node, monkeypatch, form
):
    monkeypatch.setattr(republish, "GIVE_BACK_DELAY", 0.1)
    shorten_refusals(monkeypatch)
    declare(rabbit_node, queue := new_queue(), {"x-queue-type": form})
    broker.publish(queue, sent := messages(1), 0, 30)
    rabbit_node.set_policy(topology.dead(queue), "overflow", "reject-publish", **{"max-length": 1})
    fill(lambda: broker.add_dead(queue, messages(1)))
    (first,) = consumer.take(queue, 1)
    assert not consumer.bury(first, {h.REASON: "it failed"})
    (again,) = consumer.next(queue, 1)
    assert (again.message.id, again.returns) == (sent[0].id, 0)
    rabbit_node.clear_policy(topology.dead(queue))


@pytest.mark.medium
def test_an_adopted_quorum_queue_keeps_an_event_that_is_returned_beyond_its_limit(broker, consumer, rabbit_node):
    declare(rabbit_node, queue := new_queue(), {"x-queue-type": "quorum"})
    rabbit_node.set_policy(queue, "delivery-limit", 20)  # the default of RabbitMQ 4
    broker.publish(queue, sent := messages(1), 0, 30)
    (delivery,) = consumer.take(queue, 1)
    for _ in range(45):
        consumer.give_back([delivery])
        (delivery,) = consumer.next(queue, 1)
        assert delivery.message.id == sent[0].id
        assert delivery.returns <= 1  # A copy counts the return of a crash at its first delivery.
    rabbit_node.clear_policy(queue)


@pytest.mark.medium
def test_an_event_near_the_limit_of_which_no_copy_is_accepted_is_not_returned(
    broker, consumer, rabbit_node, monkeypatch, caplog
):
    async def refuse(*_: object) -> None:
        raise ValueRefused("the queue is full")

    declare(rabbit_node, queue := new_queue(), {"x-queue-type": "quorum"})
    broker.publish(queue, messages(1), 0, 30)
    monkeypatch.setattr(republish.Republisher, "replace", refuse)
    monkeypatch.setattr(republish, "GIVE_BACK_DELAY", 0)
    (delivery,) = consumer.take(queue, 1)
    while not consumer.bury(delivery, {h.REASON: "it failed"}) and "stays with this worker" not in caplog.text:
        assert delivery.returns < 20
        (delivery,) = consumer.next(queue, 1)
    consumer.close()
    eventually(lambda: broker.figures(queue).ready == 1, "it is in its queue")


@pytest.mark.slow
def test_a_copy_for_a_full_queue_is_delayed(broker, consumer, rabbit_node) -> None:
    queue = new_queue()
    broker.publish(queue, messages(1), 0, 30)
    (first,) = consumer.take(queue, 1)
    rabbit_node.set_policy(queue, "max-length", 1)
    fill(lambda: broker.publish(queue, messages(1), 0, 30))
    assert consumer.reschedule(first, h.rescheduled(first.message.headers), 0)
    while (delivery := consumer.next(queue, 1)[0]).message.id != first.message.id:
        consumer.ack([delivery])
    rabbit_node.clear_policy(queue)


@pytest.mark.slow
def test_a_retry_that_the_delay_queues_refuse_raises(broker, consumer, rabbit_node) -> None:
    """The consumer then buries the event."""
    queue, level = new_queue(), 23
    broker.declare(queue)
    broker.publish(queue, messages(1), 0, 30)
    (first,) = consumer.take(queue, 1)
    rabbit_node.set_policy(delays.rung(level), "max-length", 1)
    try:
        fill(lambda: broker.publish(queue, messages(1), 2**level, 30))
        with pytest.raises(BrokerError, match="the queue is full"):
            consumer.reschedule(first, {}, 2**level)
    finally:
        rabbit_node.clear_policy(delays.rung(level))
        broker.make_due(queue, lambda _: True)
    assert consumer.bury(first, {})


@pytest.mark.medium
@pytest.mark.parametrize("text", ["a\0b", "caf\udce9", "€" * 200_000], ids=["NUL", "surrogate", "long"])
def test_any_text_of_an_error_is_taken(broker, consumer, text) -> None:
    queue = new_queue()
    broker.publish(queue, [event := message(0)], 0, 30)
    assert consumer.reschedule(consumer.take(queue, 1)[0], {h.LAST_ERROR: text}, 0)
    assert consumer.bury(consumer.next(queue, 1)[0], {h.REASON: text})
    assert ids(letters(broker, queue)) == [event.id]
