"""Tests how the shards of an ordered RabbitMQ queue are divided among consumers, so that each has one."""

import math
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, suppress

import pika
import pytest

from postroom.base.policy.key_rules import KeyRules, Throttle
from postroom.base.wire.headers import KEY, LIMIT_KEY, URGENT
from postroom.base.wire.message import Message, new_id
from postroom.brokers.interface.dead_letters import SweepAction
from postroom.brokers.rabbitmq import topology
from postroom.brokers.rabbitmq.amqp.connection import AMQPConnection
from postroom.brokers.rabbitmq.broker import RabbitMQBroker
from postroom.brokers.rabbitmq.declaring import QUORUM
from postroom.brokers.rabbitmq.session_link import SessionLink
from postroom.brokers.rabbitmq.shards import Shard
from testbed.proxy import Proxy
from testbed.rabbit import RabbitNode
from testbed.waiting import eventually
from tests.brokers.conformance.consumer import Consumer
from tests.brokers.conformance.site import ids, messages, new_queue
from tests.brokers.rabbitmq.shard_counts import ready_in_shards

pytestmark = pytest.mark.rabbitmq

KEYS = [str(number) for number in range(100)]


@pytest.fixture
def queue() -> str:
    return new_queue()


@pytest.fixture
def broker(rabbit_node: RabbitNode) -> Iterator[RabbitMQBroker]:
    broker = RabbitMQBroker(rabbit_node.url, None)
    yield broker
    broker.close()


@pytest.fixture
def foreign(rabbit_node: RabbitNode) -> Iterator[pika.adapters.blocking_connection.BlockingChannel]:
    connection = pika.BlockingConnection(pika.URLParameters(rabbit_node.url))
    yield connection.channel()
    connection.close()


def publish(broker: RabbitMQBroker, queue: str) -> None:
    broker.publish(queue, [Message(new_id(), b"{}", {KEY: key}, time.time()) for key in KEYS], 0, 30)


@pytest.mark.medium
def test_a_key_has_its_shard_for_ever() -> None:
    """What foreign programs rely on, and events that wait."""
    assert topology.target("q", {KEY: "account-7"}) == "q.16.5"
    assert topology.target("q", {KEY: "ä"}) == "q.16.3"
    assert topology.target("q", {}) == "q"
    assert len({topology.target("q", {KEY: key}) for key in KEYS}) == 16


@pytest.mark.slow
def test_no_shard_is_left_over_by_a_member_that_takes_none(
    broker: RabbitMQBroker,
    queue: str,
    foreign: pika.adapters.blocking_connection.BlockingChannel,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """It takes its share of nothing: the other one finds that shards have nobody, and goes beyond its own share."""
    monkeypatch.setattr("postroom.brokers.rabbitmq.shards.REBALANCE_INTERVAL", 0.2)
    broker.declare(queue, keys=True)
    foreign.basic_consume(topology.members(queue), lambda *_: None)
    publish(broker, queue)
    consumer = Consumer(broker)
    consumer.subscribe_ordered(queue, 10)
    seen = 0

    def all_have_come() -> bool:
        nonlocal seen
        foreign.connection.process_data_events(0)
        deliveries = consumer.rest()
        seen += len(deliveries)
        consumer.ack(deliveries)
        return seen == len(KEYS)

    eventually(all_have_come, "every shard has been taken from")
    consumer.close()


@pytest.mark.slow
def test_shares_follow_who_comes_and_goes(
    broker: RabbitMQBroker, queue: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Otherwise, a consumer exceeds its share if the newcomer's random samples miss a vacant shard for some seconds.
    monkeypatch.setattr("postroom.brokers.rabbitmq.shards.MAX_VACANCIES", math.inf)
    consumers = [Consumer(broker) for _ in range(3)]

    def shards_with_events(having: list[Consumer]) -> list[set[str]]:
        """Of a round of events, which shards' came to whom."""
        publish(broker, queue)
        shards: list[set[str]] = [set() for _ in having]
        while sum(map(len, shards)) < 16:
            for consumer, its in zip(having, shards, strict=True):
                deliveries = consumer.rest()
                its.update(topology.target(queue, delivery.message.headers) for delivery in deliveries)
                consumer.ack(deliveries)
            time.sleep(0.01)
        return shards

    for count in (1, 2, 3):
        consumers[count - 1].subscribe_ordered(queue, 10)
        share = -(-16 // count)
        here = consumers[:count]
        eventually(lambda: max(map(len, shards_with_events(here))) <= share, f"{count} have their share")  # noqa: B023
    consumers.pop().close()
    eventually(lambda: max(map(len, shards_with_events(consumers))) <= 8, "two have their share again")
    for consumer in consumers:
        consumer.close()


@pytest.mark.slow
def test_a_shard_that_is_given_up_while_it_is_subscribed_to_can_be_taken_up_again(
    broker: RabbitMQBroker, queue: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """As when several consumers start together on a busy machine: nobody would take from it for ever."""
    declare = Shard._declare
    given_up = set()

    async def declare_and_give_up(shard: Shard, connection: AMQPConnection) -> None:
        await declare(shard, connection)
        if shard not in given_up:
            given_up.add(shard)
            shard.give_up()

    monkeypatch.setattr(Shard, "_declare", declare_and_give_up)
    consumer = Consumer(broker)
    consumer.subscribe_ordered(queue, 10)
    publish(broker, queue)
    consumer.ack(consumer.next(queue, len(KEYS)))
    assert len(given_up) == 16
    consumer.close()


@pytest.mark.slow
def test_a_queue_that_has_no_keys_any_more_still_empties_its_shards(broker: RabbitMQBroker, queue: str) -> None:
    publish(broker, queue)
    consumer = Consumer(broker)
    consumer.subscribe(queue, 10)
    for _ in KEYS:
        consumer.ack(consumer.next(queue, 1))
    eventually(lambda: broker.figures(queue).ready == 0, "all are consumed")
    publish(broker, queue)  # by a program with the old code
    for _ in KEYS:
        consumer.ack(consumer.next(queue, 1))
    consumer.close()


@pytest.mark.slow
def test_a_standby_is_owed_nothing(broker: RabbitMQBroker, queue: str) -> None:
    """What waits behind another consumer's full hand does not make this one deaf."""
    first, second = Consumer(broker), Consumer(broker)
    first.subscribe_ordered(queue, 10)
    second.subscribe_ordered(queue, 10)
    key, many = "a", 300  # more than one holds of a shard
    broker.publish(queue, [Message(new_id(), b"{}", {KEY: key}, time.time()) for _ in range(many)], 0, 30)
    eventually(lambda: broker.figures(queue).ready < many, "somebody has the shard")
    time.sleep(2)
    owed = {first.owed(queue), second.owed(queue)}
    assert owed == {0}
    first.close()
    second.close()


@pytest.mark.slow
def test_events_in_transit_keep_their_order_when_a_shard_is_released(broker: RabbitMQBroker, queue: str) -> None:
    """The acknowledgements make RabbitMQ send more, to a consumer that is about to leave."""
    sent = [Message(new_id(), b"{}", {KEY: "a"}, time.time()) for _ in range(600)]
    broker.publish(queue, sent, 0, 30)
    first, second = Consumer(broker), Consumer(broker)
    first.subscribe_ordered(queue, 10)
    deliveries = first.next(queue, 256)
    first.ack(deliveries[:50])
    first.unsubscribe(queue)
    first.give_back(deliveries[50:])
    second.subscribe_ordered(queue, 10)
    seen: list[str] = []
    while not seen or seen[-1] != sent[-1].id:
        (delivery,) = second.next(queue, 1)
        second.ack([delivery])
        seen.append(delivery.message.id)
    places = {message.id: place for place, message in enumerate(sent)}
    assert seen == sorted(seen, key=lambda event_id: places[event_id])
    first.close()
    second.close()


@pytest.mark.slow
def test_delayed_events_of_a_limited_queue_reach_their_shard_without_a_consumer(
    broker: RabbitMQBroker, queue: str
) -> None:
    def counted() -> Message:
        return Message(new_id(), b"{}", {LIMIT_KEY: "a"}, time.time())

    consumer = Consumer(broker)
    consumer.subscribe_limited(queue, 10)
    broker.publish(queue, [retried := counted(), soon := counted()], 0, 30)
    for delivery, delay in zip(consumer.next(queue, 2), (3600, 3), strict=True):
        assert consumer.reschedule(delivery, delivery.message.headers, delay)
    consumer.close()
    broker.publish(queue, [delayed := counted(), now := counted(), never := counted()], 3600, 30)
    waiting = {each.id for _, each in broker.peek_delayed(queue, 10)}
    assert waiting - {soon.id} == {retried.id, delayed.id, now.id, never.id}  # on a busy machine it is due by now
    assert broker.cancel(queue, never.id, running=False)
    assert broker.make_due(queue, lambda event: event.id == now.id) == 1
    eventually(lambda: ready_in_shards(broker, queue) == 2, "they are due")
    assert {each.id for _, each in broker.peek_delayed(queue, 10)} == {retried.id, delayed.id}


@pytest.mark.slow
def test_delayed_events_wait_for_deleted_shards(
    broker: RabbitMQBroker, queue: str, foreign: pika.adapters.blocking_connection.BlockingChannel
) -> None:
    event = Message(new_id(), b"{}", {LIMIT_KEY: "a"}, time.time())
    broker.publish(queue, [event], 1, 30)
    for name in (queue, topology.members(queue), *(topology.shard(queue, number) for number in range(16))):
        foreign.queue_delete(name)
    eventually(lambda: broker.without_queue().get(queue) == 1, "it is due")
    assert [each.id for _, each in broker.peek_delayed(queue, 10)] == [event.id]
    assert broker.cancel(queue, event.id, running=False)


@pytest.mark.slow
def test_a_shard_is_taken_over_after_its_former_consumer_has_had_time_to_stop(
    broker: RabbitMQBroker, queue: str, rabbit_node: RabbitNode
) -> None:
    proxy = Proxy(rabbit_node.port)
    sent = [Message(new_id(), b"{}", {KEY: "a"}, time.time()) for _ in range(3)]
    broker.publish(queue, sent, 0, 30)
    first, second = Consumer(RabbitMQBroker(proxy.through(rabbit_node.url), None)), Consumer(broker)
    first.subscribe_ordered(queue, 10)
    first.next(queue, 3)
    second.subscribe_ordered(queue, 10)
    cut = time.monotonic()
    proxy.close()
    assert [each.message.id for each in second.next(queue, 3)] == [each.id for each in sent]
    assert time.monotonic() - cut >= 3
    first.close()
    second.close()


@pytest.mark.slow
def test_a_consumer_gets_its_own_events_back_at_once(
    broker: RabbitMQBroker, queue: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("postroom.brokers.rabbitmq.shards.TAKEOVER_DELAY", 3600)
    broker.publish(queue, [Message(new_id(), b"{}", {KEY: "a"}, time.time())], 0, 30)
    consumer = Consumer(broker)
    consumer.subscribe_ordered(queue, 10)
    consumer.give_back(consumer.next(queue, 1))
    assert consumer.next(queue, 1)
    consumer.close()


ONLY_A_RATE = KeyRules(Throttle(interval=0.1))


def limited_events(count: int) -> list[Message]:
    return [Message(new_id(), b"{}", {LIMIT_KEY: ""}, time.time()) for _ in range(count)]


@pytest.mark.slow
def test_a_queue_with_only_a_rate_goes_on_while_stopping_consumers_finish(broker, queue, monkeypatch) -> None:
    monkeypatch.setattr("postroom.brokers.rabbitmq.subscription.REQUEUE_INTERVAL", 0.2)  # for a busy machine
    sent = limited_events(200)
    broker.publish(queue, sent, 0, 30)
    with ExitStack() as stack:
        consumers = [stack.enter_context(closing(Consumer(broker))) for _ in range(3)]
        running = []
        for consumer in consumers:
            consumer.subscribe_keyed(queue, 200, ONLY_A_RATE)
            running += consumer.next(queue, 1)
            consumer.unsubscribe(queue)
        last = stack.enter_context(closing(Consumer(broker)))
        last.subscribe_keyed(queue, 200, ONLY_A_RATE)
        others = last.next(queue, 197)
        assert ids(running + others) == ids(sent)
        for consumer, delivery in zip(consumers, running, strict=True):
            consumer.ack([delivery])
        last.ack(others)
    assert ready_in_shards(broker, queue) == 0


@pytest.mark.slow
def test_an_offered_shard_delivers_to_one_of_several_consumers(broker, queue) -> None:
    sent = limited_events(5)
    broker.publish(queue, sent, 0, 30)
    with ExitStack() as stack:
        stopping, *others = [stack.enter_context(closing(Consumer(broker))) for _ in range(4)]
        stopping.subscribe_keyed(queue, 10, ONLY_A_RATE)
        stopping.next(queue, 1)
        for consumer in others:
            consumer.subscribe_keyed(queue, 10, ONLY_A_RATE)
        stopping.unsubscribe(queue)
        received = [[] for _ in others]

        def have_all_arrived() -> bool:
            for consumer, deliveries in zip(others, received, strict=True):
                deliveries += consumer.rest()
            return sum(map(len, received)) >= 4

        eventually(have_all_arrived)
        assert sorted(map(ids, received)) == [[], [], ids(sent[1:])]


@pytest.fixture
def quick_offers(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("postroom.brokers.rabbitmq.shards.OFFER_INTERVAL", 0.05)
    monkeypatch.setattr("postroom.brokers.rabbitmq.shards.TAKEOVER_DELAY", 0.5)


THREE_AT_A_TIME = KeyRules(Throttle(at_once=3))


def assert_gets_nothing(consumer: Consumer, queue: str) -> None:
    with pytest.raises(AssertionError, match="not 1 deliveries"):
        consumer.next(queue, 1, timeout=3)


@pytest.mark.slow
@pytest.mark.usefixtures("quick_offers")
def test_a_successor_gets_the_part_of_a_limit_that_stopping_consumers_leave_free(broker, queue) -> None:
    sent = limited_events(6)
    broker.publish(queue, sent, 0, 30)
    with ExitStack() as stack:
        first, second, last = [stack.enter_context(closing(Consumer(broker))) for _ in range(3)]
        running = []
        for consumer in (first, second):
            consumer.subscribe_keyed(queue, 10, THREE_AT_A_TIME)
            running += consumer.next(queue, 1)
            consumer.unsubscribe(queue)
        last.subscribe_keyed(queue, 10, THREE_AT_A_TIME)
        running += last.next(queue, 1)
        assert_gets_nothing(last, queue)
        last.ack(running[2:])
        running += last.next(queue, 1)
        first.ack(running[:1])
        running += last.next(queue, 1)
        assert_gets_nothing(last, queue)
        second.ack(running[1:2])
        assert sorted(ids(running + last.next(queue, 1))) == sorted(ids(sent))


@pytest.mark.slow
@pytest.mark.usefixtures("quick_offers")
def test_a_standby_that_reads_no_offers_gets_no_event_beside_running_ones(broker, queue, foreign) -> None:
    broker.publish(queue, limited_events(2), 0, 30)
    received = []
    with closing(Consumer(broker)) as stopping:
        stopping.subscribe_keyed(queue, 10, THREE_AT_A_TIME)
        running = stopping.next(queue, 1)
        # A consumer takes up a backlog before it has joined the members.
        eventually(lambda: foreign.queue_declare(topology.members(queue), passive=True).method.consumer_count == 1)
        foreign.basic_consume(topology.members(queue), lambda *_: None)
        foreign.basic_consume(topology.target(queue, {LIMIT_KEY: ""}), lambda *message: received.append(message))
        stopping.unsubscribe(queue)
        foreign.connection.sleep(3)
        assert received == []
        stopping.ack(running)
        eventually(lambda: foreign.connection.sleep(0.05) or received)


@pytest.mark.slow
@pytest.mark.usefixtures("quick_offers")
@pytest.mark.parametrize("is_urgent", [False, True])
def test_a_shard_with_a_running_event_never_looks_vacant(broker, queue, foreign, is_urgent) -> None:
    """A worker that starts later takes a shard without consumers, and knows of no running events."""
    shard = topology.target(queue, {LIMIT_KEY: "a"})
    broker.publish(queue, [Message(new_id(), b"{}", {LIMIT_KEY: "a"}, time.time())], 0, 30)
    with closing(Consumer(broker)) as stopping:
        stopping.subscribe_keyed(queue, 10, THREE_AT_A_TIME)
        ordinary = stopping.next(queue, 1)
        if is_urgent:
            broker.publish(queue, urgent_events(1), 0, 30)
            stopping.next(queue, 1)
            stopping.ack(ordinary)
        stopping.unsubscribe(queue)
        time.sleep(2)
        assert foreign.queue_declare(shard, passive=True).method.consumer_count == 1


@pytest.mark.slow
def test_a_busy_consumer_takes_the_shards_that_nobody_else_takes(broker, queue, foreign, monkeypatch) -> None:
    monkeypatch.setattr("postroom.brokers.rabbitmq.shards.REBALANCE_INTERVAL", 0.2)
    broker.declare(queue, keys=True)
    foreign.basic_consume(topology.members(queue), lambda *_: None)
    publish(broker, queue)
    with closing(Consumer(broker)) as consumer:
        consumer.subscribe_ordered(queue, 10)
        assert len(consumer.next(queue, len(KEYS))) == len(KEYS)


def urgent_events(count: int) -> list[Message]:
    return [Message(new_id(), b"{}", {LIMIT_KEY: "a", URGENT: True}, time.time()) for _ in range(count)]


@pytest.mark.medium
def test_urgent_events_of_an_empty_shard_come_in_order(broker: RabbitMQBroker, queue: str) -> None:
    broker.publish(queue, sent := urgent_events(5), 0, 30)
    consumer = Consumer(broker)
    consumer.subscribe_limited(queue, 10)
    assert [each.message.id for each in consumer.next(queue, 5)] == [each.id for each in sent]
    consumer.close()


@pytest.mark.slow
def test_a_standby_passes_on_no_urgent_events(
    broker: RabbitMQBroker,
    queue: str,
    foreign: pika.adapters.blocking_connection.BlockingChannel,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Two consumers take up a shard at the same time, and RabbitMQ chooses one for each of its two queues."""
    broker.publish(queue, urgent_events(3), 0, 30)
    shard = topology.target(queue, {LIMIT_KEY: "a"})
    foreign.basic_consume(shard, lambda *_: None)
    count, misled = SessionLink.count, []

    async def count_too_early(link: SessionLink, connection: AMQPConnection, name: str) -> tuple[int, int]:
        if name == shard and not misled:
            misled.append(name)
            return 0, 0
        return await count(link, connection, name)

    monkeypatch.setattr(SessionLink, "count", count_too_early)
    standby = Consumer(broker)
    standby.subscribe_limited(queue, 10)

    def consumers_of_urgent() -> int:
        assert standby.rest() == []
        return foreign.queue_declare(topology.urgent(shard), passive=True).method.consumer_count or 0

    eventually(lambda: consumers_of_urgent() == 1, "it has taken up the shard")
    eventually(lambda: consumers_of_urgent() == 0, "it has left the urgent events to the active consumer")
    standby.close()


@pytest.mark.slow
def test_acknowledgements_just_before_a_shard_is_given_up_count(broker: RabbitMQBroker, queue: str) -> None:
    broker.publish(queue, [Message(new_id(), b"{}", {KEY: "a"}, time.time()) for _ in range(250)], 0, 30)
    first, second = Consumer(broker), Consumer(broker)
    first.subscribe_ordered(queue, 10)
    unfinished, *finished = first.next(queue, 250)

    async def finish_and_close() -> None:
        first._session.ack(finished)  # behind an unfinished event, each needs an acknowledgement of its own
        await first._session.close()

    first._run(finish_and_close())
    first.close()
    broker.publish(queue, [last := Message(new_id(), b"{}", {KEY: "a"}, time.time())], 0, 30)
    second.subscribe_ordered(queue, 10)
    assert [each.message.id for each in second.next(queue, 2)] == [unfinished.message.id, last.id]
    second.close()


@pytest.mark.slow
def test_queues_without_a_leader_stop_no_others(broker: RabbitMQBroker, queue: str, rabbit_node: RabbitNode) -> None:
    """RabbitMQ leaves them so if its only node is killed just after creating them. Once they are deleted, the
    consumer declares them again."""
    broker.declare(queue, keys=True)
    publish(broker, queue)
    cut_off, members = new_queue(), topology.members(queue)
    parameters = pika.URLParameters(rabbit_node.url)
    with pika.BlockingConnection(parameters) as connection:
        channel = connection.channel()
        channel.queue_delete(members)
        channel.queue_declare(cut_off, durable=True, arguments=topology.main_queue(cut_off).options["arguments"])
        channel.queue_declare(members, durable=True, arguments=QUORUM)
        rabbit_node.kill()
        with pytest.raises(pika.exceptions.AMQPError):
            connection.process_data_events(10)
    rabbit_node.start()
    seen: set[str] = set()

    def all_have_come() -> bool:
        deliveries = consumer.rest()
        seen.update(each.message.id for each in deliveries)
        consumer.ack(deliveries)
        return len(seen) == len(KEYS)

    def is_consumed(name: str) -> bool:
        with pika.BlockingConnection(parameters) as connection, suppress(pika.exceptions.ChannelClosedByBroker):
            return bool(connection.channel().queue_declare(name, passive=True).method.consumer_count)
        return False

    with closing(Consumer(broker)) as consumer:
        consumer.subscribe(cut_off, 10)
        consumer.subscribe_ordered(queue, 10)
        eventually(all_have_come, "every shard has been taken from")
        with pika.BlockingConnection(parameters) as connection:
            for name in (cut_off, members):
                if not is_consumed(name):
                    connection.channel().queue_delete(name)
        eventually(lambda: is_consumed(cut_off) and is_consumed(members), "the consumer has declared them again")


def wait_until_subscribed(broker: RabbitMQBroker, consumer: Consumer, queue: str) -> None:
    broker.publish(queue, messages(1), 0, 30)
    consumer.ack(consumer.next(queue, 1))


@pytest.mark.parametrize(
    ("headers", "delay"),
    [
        pytest.param({LIMIT_KEY: ""}, 0, id="limited"),
        pytest.param({LIMIT_KEY: "ada", URGENT: True}, 0, id="urgent", marks=pytest.mark.slow),
        pytest.param({KEY: "ada"}, 1, id="delayed", marks=pytest.mark.slow),
    ],
)
def test_shards_that_appear_after_subscribing_are_consumed(broker, queue, monkeypatch, headers, delay) -> None:
    monkeypatch.setattr("postroom.brokers.rabbitmq.subscriptions.POLL_INTERVAL", 3600)
    with closing(Consumer(broker)) as consumer:
        consumer.subscribe(queue, 10)
        wait_until_subscribed(broker, consumer, queue)
        event = Message(new_id(), b"{}", headers, time.time())
        broker.publish(queue, [event], delay, 30)
        assert ids(consumer.next(queue, 1)) == [event.id]


@pytest.mark.medium
@pytest.mark.parametrize("headers", [{KEY: "ada"}, {LIMIT_KEY: "ada", URGENT: True}], ids=["ordinary", "urgent"])
def test_a_requeued_dead_letter_with_the_first_key_of_its_queue_is_consumed(broker, queue, headers) -> None:
    with closing(Consumer(broker)) as consumer:
        consumer.subscribe(queue, 10)
        wait_until_subscribed(broker, consumer, queue)
        letter = Message(new_id(), b"{}", headers, time.time())
        broker.add_dead(queue, [letter])
        broker.sweep_dead(queue, lambda _: SweepAction.REQUEUE)
        assert ids(consumer.next(queue, 1)) == [letter.id]


@pytest.mark.slow
def test_shards_that_appear_during_a_rest_are_consumed_after_it(broker: RabbitMQBroker, queue: str) -> None:
    with closing(Consumer(broker)) as consumer:
        consumer.subscribe(queue, 10)
        wait_until_subscribed(broker, consumer, queue)
        consumer.unsubscribe(queue)
        publish(broker, queue)
        assert consumer.take(queue, 1)


@pytest.mark.slow
def test_a_queue_that_loses_its_limit_moves_no_more_events_into_shards(broker: RabbitMQBroker, queue: str) -> None:
    with closing(Consumer(broker)) as consumer:
        consumer.subscribe_limited(queue, 10)
        wait_until_subscribed(broker, consumer, queue)
        consumer.unsubscribe(queue)
        consumer.subscribe(queue, 10)
        broker.publish(queue, messages(1), 0, 30)
        assert LIMIT_KEY not in consumer.next(queue, 1)[0].message.headers
        publish(broker, queue)
        for _ in KEYS:
            consumer.ack(consumer.next(queue, 1))


@pytest.mark.slow
def test_a_queue_that_gains_keys_does_not_keep_the_low_prefetch_of_its_shards(broker, queue) -> None:
    first, *others = [Message(new_id(), b"{}", {KEY: "ada"}, time.time()) for _ in range(30)]
    broker.publish(queue, [first], 0, 30)
    with closing(Consumer(broker)) as consumer:
        consumer.ack(consumer.take(queue, 1))
        consumer.subscribe_ordered(queue, 10)
        broker.publish(queue, others, 0, 30)
        assert ids(consumer.next(queue, len(others))) == ids(others)


@pytest.mark.medium
def test_the_backlog_of_a_queue_that_gains_a_limit_waits_for_its_shards(broker, queue, monkeypatch, caplog) -> None:
    monkeypatch.setattr("postroom.brokers.rabbitmq.arrivals.SHARDS_TIMEOUT", 60)
    broker.publish(queue, sent := messages(3), 0, 30)
    with closing(Consumer(broker)) as consumer:
        consumer.subscribe_limited(queue, 10)
        assert ids(consumer.next(queue, 3)) == ids(sent)
    assert "cannot be put back" not in caplog.text
