"""Delayed events that no queue takes when they are due: on RabbitMQ they must not stop those of other queues."""

import asyncio
import gc
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import closing
from typing import Any

import pika
import pytest

from postroom.base.policy.checks import CheckState
from postroom.base.wire.message import Message, new_id
from postroom.brokers.rabbitmq import delays, old_data, unroutable
from postroom.brokers.rabbitmq.amqp.connection import AMQPConnection, Channel
from postroom.brokers.rabbitmq.broker import RabbitMQBroker
from postroom.brokers.rabbitmq.declaring import declare_all
from postroom.core.queues.queue import Queue
from postroom.core.runtime import runtime
from postroom.errors import UnknownQueue
from postroom.operate.health.queue_checks import check_queues
from postroom.operate.health.queue_state import declared_thresholds
from postroom.operate.queue_names import require_queue
from testbed.rabbit import RabbitNode
from testbed.waiting import eventually
from tests.brokers.conformance.consumer import Consumer

pytestmark = pytest.mark.rabbitmq

MANY = 40
"""Events: RabbitMQ passes on 32 at a time from each delay queue."""


@pytest.fixture(autouse=True)
def registered() -> Iterator[None]:
    snapshot = runtime.swap(runtime.current().copy())
    yield
    runtime.swap(snapshot)


def messages(count: int) -> list[Message]:
    return [Message(new_id(), b"{}", {}, time.time()) for _ in range(count)]


@pytest.fixture(scope="class")
def url(rabbit_node: RabbitNode) -> Iterator[str]:
    """A virtual host of the test's own, or of its class's, in which RabbitMQ tries each second to pass on what no
    queue has taken."""
    setting = "application:set_env(rabbit, dead_letter_worker_publisher_confirm_timeout, {})"
    rabbit_node.evaluate(setting.format(1000))
    name = f"unroutable-{new_id()[-8:].lower()}"
    yield rabbit_node.add_vhost(name)
    rabbit_node.evaluate(setting.format(10000))
    rabbit_node.delete_vhost(name)


@pytest.fixture
def broker(url: str) -> Iterator[RabbitMQBroker]:
    broker = RabbitMQBroker(url, None)
    yield broker
    broker.close()


@pytest.fixture
def start(broker: RabbitMQBroker, monkeypatch: pytest.MonkeyPatch) -> Iterator[Callable[[], Consumer]]:
    """Starts a consumer that looks often for what it can bring back or free."""
    monkeypatch.setattr(unroutable, "CHECK_INTERVAL", 0.2)
    monkeypatch.setattr(old_data, "START_DELAY", 0.1)
    monkeypatch.setattr(old_data, "DEAD_LETTER_RETRY", 2.0)
    started: list[Consumer] = []

    def consumer() -> Consumer:
        started.append(Consumer(broker))
        return started[-1]

    yield consumer
    for each in started:
        each.close()


def delete(url: str, *, queues: tuple[str, ...] = (), exchanges: tuple[str, ...] = ()) -> None:
    with pika.BlockingConnection(pika.URLParameters(url)) as connection:
        channel = connection.channel()
        for queue in queues:
            channel.queue_delete(queue)
        for exchange in exchanges:
            channel.exchange_delete(exchange)


class TestMissingQueues:
    """Each of these tests leaves no delayed events."""

    @pytest.mark.slow
    def test_a_deleted_queue_stops_no_others_and_gets_its_events_when_it_exists_again(
        self, broker: RabbitMQBroker, start: Callable[[], Consumer], url: str
    ) -> None:
        consumer = start()
        broker.declare("good")
        sent = messages(MANY)
        broker.publish("old", sent, 1, 30)
        delete(url, queues=("old",))
        eventually(lambda: len(broker.peek_delayed("old", 100)) == MANY and broker.peek_delayed("old", 1)[0][0] == 0)
        broker.publish("good", messages(1), 1, 30)
        eventually(lambda: broker.figures("good").ready == 1)
        assert broker.delayed() == MANY
        assert broker.without_queue() == {"old": MANY}
        (status,) = [
            each
            for each in check_queues(broker, "queues", [], declared_thresholds()).statuses
            if each.subject == "old"
        ]
        assert status.what == "40 jobs came due while the queue did not exist. Start its worker, or cancel them."
        Queue("good")
        require_queue(broker, "old")  # so that commands accept its name, although the application does not declare it
        with pytest.raises(UnknownQueue):
            require_queue(broker, "new")
        assert broker.cancel("old", sent[0].id, running=False)
        consumer.subscribe("old", 100)
        came = consumer.next("old", MANY - 1)
        assert {each.message.id for each in came} == {each.id for each in sent[1:]}
        consumer.ack(came)
        eventually(lambda: broker.delayed() == 0)

    @pytest.mark.slow
    def test_an_event_that_reaches_its_queue_waits_nowhere_else(self, broker: RabbitMQBroker, url: str) -> None:
        """Also if the queue was deleted and declared again."""
        for _ in range(2):
            broker.publish("again", messages(3), 1, 30)
            eventually(lambda: broker.figures("again").ready == 3)
            assert broker.delayed() == 0
            delete(url, queues=("again",))
            broker.declare("again")

    @pytest.mark.slow
    def test_a_look_leaves_no_channel_open(
        self,
        broker: RabbitMQBroker,
        rabbit_node: RabbitNode,
        start: Callable[[], Consumer],
        monkeypatch: pytest.MonkeyPatch,
    ) -> None:
        """A consumer looks for ever, and RabbitMQ allows 2,047 channels on a connection."""
        looks = []
        count = delays.count_unroutable

        async def counted(connection: AMQPConnection) -> int | None:
            looks.append(connection)
            return await count(connection)

        broker.declare("good")
        monkeypatch.setattr(delays, "count_unroutable", counted)
        consumer = start()
        consumer.subscribe("good", 1)
        eventually(lambda: len(looks) > 20)
        assert len(looks[-1]._channels) < 10


@pytest.mark.slow
def test_what_an_older_version_left_stuck_is_freed(
    broker: RabbitMQBroker, start: Callable[[], Consumer], url: str
) -> None:
    """That version has neither of the exchanges, nor the queue for events without a queue."""
    broker.declare("good")
    broker.publish("old", messages(MANY), 2, 30)
    broker.publish("later", messages(MANY), 8, 30)
    delete(url, queues=("old", "later"), exchanges=(delays.KNOWN, delays.FREED.name, delays.UNROUTABLE))
    delete(url, queues=(delays.UNROUTABLE,))
    eventually(lambda: broker.delayed() == MANY)  # those of "old" are stuck, and RabbitMQ does not count them
    waiting = messages(1)
    with pika.BlockingConnection(pika.URLParameters(url)) as connection:
        exchange, key = delays.route("good", 2)
        properties = pika.BasicProperties(message_id=waiting[0].id, delivery_mode=2)
        connection.channel().basic_publish(exchange, key, b"{}", properties)
    consumer = start()
    assert [each.message.id for each in consumer.take("good", 1)] == [waiting[0].id]
    eventually(lambda: len(broker.peek_delayed("old", 100)) == MANY)
    eventually(lambda: [seconds for seconds, _ in broker.peek_delayed("later", 100)] == [0] * MANY)
    broker.publish("good", messages(1), 1, 30)
    eventually(lambda: broker.figures("good").ready == 1)


@pytest.mark.slow
def test_what_came_only_to_the_copies_while_rabbitmq_started_is_not_lost(
    broker: RabbitMQBroker, start: Callable[[], Consumer], url: str
) -> None:
    """It hands out what is due before it has the bindings of all queues."""
    broker.publish("good", messages(1), 1, 30)
    eventually(lambda: broker.figures("good").ready == 1)
    broker._request(lambda connection: declare_all(connection, [old_data.CAUGHT]))
    (only,) = messages(1)
    with pika.BlockingConnection(pika.URLParameters(url)) as connection:
        channel = connection.channel()
        channel.exchange_declare("starting", "fanout")
        channel.queue_bind(old_data.CAUGHT.name, "starting")
        properties = pika.BasicProperties(message_id=only.id, delivery_mode=2)
        channel.basic_publish("starting", delays.route("good", 1)[1], b"{}", properties)
    delete(url, exchanges=(delays.FREED.name,))
    consumer = start()
    consumer.subscribe("good", 10)
    assert only.id in [each.message.id for each in consumer.next("good", 2)]
    eventually(lambda: broker._request(delays.is_free))


@pytest.mark.medium
def test_delay_queues_are_new_also_if_a_program_ends_while_it_makes_them(broker: RabbitMQBroker) -> None:
    """Otherwise all delayed events would be copied for minutes, to find those that an older version left stuck."""

    async def make_some(connection: AMQPConnection) -> bool:
        making = asyncio.create_task(delays.declare_ladder(connection))
        while await connection.counts(delays.rung(2)) is None:
            await asyncio.sleep(0.01)
        making.cancel()
        return await delays.is_free(connection)

    assert broker._request(make_some)


@pytest.mark.slow
def test_a_program_may_end_while_it_frees_them(
    broker: RabbitMQBroker, url: str, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """Python has nothing to complain about, and no copies pile up if no other program goes on."""
    monkeypatch.setattr(old_data, "START_DELAY", 0.01)
    call, bound = Channel.call, threading.Event()

    async def slow_unbind(channel: Channel, name: str, **arguments: Any) -> Any:
        if name == "queue_unbind":
            await asyncio.sleep(0.1)  # as when the reply to an earlier call is still awaited
        reply = await call(channel, name, **arguments)
        if name == "queue_bind" and arguments["queue"] == old_data.CAUGHT.name:
            bound.set()
        return reply

    monkeypatch.setattr(Channel, "call", slow_unbind)
    broker.publish("good", messages(1), 1, 30)
    eventually(lambda: broker.figures("good").ready == 1)
    delete(url, exchanges=(delays.FREED.name,))
    program = RabbitMQBroker(url, None)
    program.publish("good", messages(1), 0, 30)
    eventually(bound.is_set)
    program.close()
    gc.collect()
    assert "Task was destroyed" not in caplog.text
    broker.publish("good", messages(5), 1, 30)
    eventually(lambda: broker.figures("good").ready == 7)
    assert caught(url).message_count == 0


@pytest.mark.slow
@pytest.mark.usefixtures("rabbit_installed")
def test_a_node_without_dead_letter_workers_is_reported_and_a_restart_frees_its_events() -> None:
    with RabbitNode() as node, closing(RabbitMQBroker(node.url, None)) as broker:
        broker.publish("good", messages(1), 1, 30)
        eventually(lambda: broker.figures("good").ready == 1)
        node.evaluate("ok = supervisor:terminate_child(rabbit_sup, rabbit_fifo_dlx_sup)")
        broker.publish("good", sent := messages(MANY), 1, 30)
        assert [each.state for each in broker.hazards()] == [CheckState.DELAYS_BLOCKED]
        node.restart()
        with closing(RabbitMQBroker(node.url, None)) as after:
            eventually(lambda: {each.id for each in sent} <= {each.id for each in after.peek("good", 1000)})


def caught(url: str) -> Any:
    """How many messages this queue has."""
    with pika.BlockingConnection(pika.URLParameters(url)) as connection:
        return connection.channel().queue_declare(old_data.CAUGHT.name, passive=True).method
