"""Browsing leaves a queue as it was."""

import asyncio
import time
from contextlib import closing

import pika
import pytest

from postroom.base.wire.states import EventState
from postroom.brokers.connect import connect
from postroom.brokers.rabbitmq import browse, delays
from postroom.brokers.rabbitmq.amqp import connection
from postroom.brokers.rabbitmq.amqp.connection import Channel
from testbed.proxy import Proxy
from testbed.rabbit import RabbitNode
from testbed.waiting import TIMEOUT, eventually
from tests.brokers.conformance.consumer import Consumer
from tests.brokers.conformance.site import ids, messages, new_queue

pytestmark = pytest.mark.rabbitmq

SLOW_DISK = "sys:suspend(ra_log_wal), spawn(fun() -> timer:sleep(300), sys:resume(ra_log_wal) end), ok"


@pytest.mark.medium
@pytest.mark.parametrize("state", [EventState.READY, EventState.DEAD])
def test_events_can_be_browsed_again_at_once_although_the_disk_is_slow(
    rabbit_node: RabbitNode, monkeypatch: pytest.MonkeyPatch, state: EventState
) -> None:
    """An action on the results of a search does that."""
    queue, sent, seen, close = new_queue(), messages(3), [], Channel.close

    async def close_while_the_disk_is_slow(channel: Channel) -> None:
        if isinstance(getattr(channel.on_messages, "__self__", None), browse.QueueBrowser):
            monkeypatch.setattr(Channel, "close", close)
            rabbit_node.evaluate(SLOW_DISK)
        await close(channel)

    with closing(connect(rabbit_node.url)) as broker:
        broker.publish(queue, sent, 0, TIMEOUT)
        broker.add_dead(queue, sent)
        monkeypatch.setattr(browse, "REQUEUE_TIMEOUT", TIMEOUT)
        monkeypatch.setattr(Channel, "close", close_while_the_disk_is_slow)
        for _ in range(2):
            broker.browse(queue, state, lambda event: bool(seen.append(event.message)))
    assert Channel.close is close, "the disk has been slow"
    assert ids(seen) == ids(sent) * 2


@pytest.mark.medium
def test_what_an_interrupted_move_has_moved_is_gone_although_the_disk_is_slow(rabbit_node: RabbitNode) -> None:
    queue, moved = new_queue(), []

    def receive(events, delay, dead) -> None:
        if moved:
            raise KeyboardInterrupt
        moved.extend(events)
        rabbit_node.evaluate(SLOW_DISK)

    with closing(connect(rabbit_node.url)) as broker:
        broker.publish(queue, messages(1000), 0, TIMEOUT)
        with pytest.raises(KeyboardInterrupt):
            broker.move_out(queue, receive)
        eventually(lambda: broker.figures(queue).consumers == 0, "the others are requeued")
        assert len(broker.peek(queue, 1000)) == 1000 - len(moved)


def suspend_for_next_count(node: RabbitNode, queue: str, monkeypatch: pytest.MonkeyPatch) -> list:
    """Makes the queue answer late once, so that RabbitMQ reports zeros. The returned list receives that reply."""
    find, counted = Channel.find, []

    async def find_while_suspended(channel: Channel, kind: str, name: str) -> object:
        if name != queue or counted:
            return await find(channel, kind, name)
        node.evaluate(f"sys:suspend('%2F_{queue}')")
        try:
            counted.append(await find(channel, kind, name))
        finally:
            node.evaluate(f"sys:resume('%2F_{queue}')")
        return counted[0]

    monkeypatch.setattr(connection, "RECOUNT_TIMEOUT", TIMEOUT)
    monkeypatch.setattr(Channel, "find", find_while_suspended)
    return counted


@pytest.mark.medium
def test_a_delayed_event_is_cancelled_although_its_queue_answers_late(
    rabbit_node: RabbitNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    queue, (event,) = new_queue(), messages(1)
    rung, _ = delays.route(queue, 3600)
    with closing(connect(rabbit_node.url)) as broker:
        broker.publish(queue, [event], 3600, TIMEOUT)
        counted = suspend_for_next_count(rabbit_node, rung, monkeypatch)
        assert broker.cancel(queue, event.id, running=False).answer is True
    assert counted[0].message_count == 0


@pytest.mark.medium
def test_a_consumer_sees_another_although_their_queue_answers_late(
    rabbit_node: RabbitNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    queue = new_queue()
    with closing(connect(rabbit_node.url)) as broker:
        broker.publish(queue, messages(2), 0, TIMEOUT)
        with closing(Consumer(broker)) as first, closing(Consumer(broker)) as second:
            first.take(queue, 1)
            second.take(queue, 1)
            counted = suspend_for_next_count(rabbit_node, queue, monkeypatch)
            assert first.shared(queue)
    assert counted[0].consumer_count == 0


@pytest.mark.slow
def test_a_busy_channel_is_not_mistaken_for_a_queue_that_answers_late(
    rabbit_node: RabbitNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A consumer counts all its queues on one channel, where each request waits for the earlier ones."""
    queue, find, asked = new_queue(), Channel.find, []

    async def recording(channel: Channel, kind: str, name: str) -> object:
        asked.append(name)
        return await find(channel, kind, name)

    async def count_together(connected: connection.AMQPConnection) -> list:
        async with await connected.channel() as channel:
            return await asyncio.gather(*(channel.counts(queue) for _ in range(30)))

    with closing(Proxy(rabbit_node.port)) as proxy, closing(connect(proxy.through(rabbit_node.url))) as broker:
        broker.declare(queue)
        proxy.up.latency = 0.03
        monkeypatch.setattr(Channel, "find", recording)
        assert broker._request(count_together) == [(0, 0)] * 30
    assert len(asked) < 45  # On a busy machine, some replies really are late.


@pytest.mark.slow
def test_a_slow_network_is_not_mistaken_for_a_queue_that_answers_late(
    rabbit_node: RabbitNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    queue = new_queue()
    with closing(connect(rabbit_node.url)) as broker:
        broker.declare(queue)
    monkeypatch.setattr(connection, "RECOUNT_TIMEOUT", TIMEOUT)
    with closing(Proxy(rabbit_node.port)) as proxy:
        proxy.up.latency = 0.3
        with closing(connect(rabbit_node.url.replace(str(rabbit_node.port), str(proxy.port)))) as broker:
            began = time.monotonic()
            assert broker.look_in_hand(queue, "absent") is None
            assert time.monotonic() - began < TIMEOUT


@pytest.mark.medium
def test_a_move_deletes_cancelled_events_and_keeps_dead_letters(rabbit_vhost: str) -> None:
    queue, sent, moved = new_queue(), messages(3), {False: [], True: []}
    with closing(connect(rabbit_vhost)) as broker:
        broker.publish(queue, sent, 0, TIMEOUT)
        assert broker.cancel(queue, sent[0].id, running=False).answer is None
        broker.add_dead(queue, sent[:1])
        broker.move_out(queue, lambda events, delay, dead: moved[dead].extend(ids(events)))
        assert moved == {False: ids(sent[1:]), True: ids(sent[:1])}
        assert broker.peek(queue, 3) == []


@pytest.mark.medium
def test_a_cancellation_holds_for_an_event_without_a_timestamp(rabbit_vhost: str) -> None:
    """Such an event gets the time at which it is read, which is always after its cancellation."""
    queue, moved = new_queue(), []
    with closing(connect(rabbit_vhost)) as broker, pika.BlockingConnection(pika.URLParameters(rabbit_vhost)) as other:
        broker.declare(queue)
        channel = other.channel()
        channel.confirm_delivery()
        for event_id in ("cancelled", "kept"):
            channel.basic_publish("", queue, b"{}", pika.BasicProperties(message_id=event_id))
        assert broker.cancel(queue, "cancelled", running=False).answer is None
        broker.move_out(queue, lambda events, delay, dead: moved.extend(ids(events)))
        assert moved == ["kept"]
