"""Tests requests over RabbitMQ, from plain AMQP clients and over faulty connections."""

import json
import socket
import threading
import time
from collections.abc import Iterator
from concurrent.futures import Future
from pathlib import Path
from typing import Any

import pika
import pytest

from postroom.base.wire import headers as h
from postroom.base.wire.reply import Reply
from postroom.brokers.rabbitmq.broker import RabbitMQBroker
from postroom.errors import NoReply, NotPublished
from testbed.proxy import Proxy
from testbed.rabbit import RabbitNode
from testbed.waiting import TIMEOUT, eventually
from tests.brokers.conformance.consumer import Consumer
from tests.brokers.conformance.site import message, new_queue
from tests.core.consumer.stage import Stage

pytestmark = pytest.mark.rabbitmq

APP = "tests.apps.answers"


def ask(broker: RabbitMQBroker, queue: str, timeout: float = 30.0) -> Future[Reply]:
    reply: Future[Reply] = Future()
    broker.request(queue, message(), timeout, reply)
    return reply


@pytest.fixture
def broker(rabbit_node: RabbitNode) -> Iterator[RabbitMQBroker]:
    own_broker = RabbitMQBroker(rabbit_node.url, None)
    yield own_broker
    own_broker.close()


@pytest.fixture
def stage(tmp_path: Path, rabbit_node: RabbitNode) -> Iterator[Stage]:
    own_stage = Stage(tmp_path, rabbit_node.url)
    own_stage.broker.declare("asks")
    own_stage.broker.purge("asks")
    own_stage.broker.purge_dead("asks")
    yield own_stage
    own_stage.end()


class Foreign:
    """A program that asks as every AMQP tutorial does, with replies to the queue of this name."""

    def __init__(self, node: RabbitNode, replies: str) -> None:
        self._connection = pika.BlockingConnection(pika.URLParameters(node.url))
        self._channel = self._connection.channel()
        if not replies.startswith("amq."):
            self._channel.queue_declare(replies, exclusive=True)
        self._replies = replies
        self._got: list[tuple[Any, bytes]] = []
        self._channel.basic_consume(replies, lambda _c, _m, p, b: self._got.append((p, b)), auto_ack=True)

    def ask(self, body: bytes, correlation: str | None, **headers: Any) -> None:
        properties = pika.BasicProperties(reply_to=self._replies, correlation_id=correlation, headers=headers)
        self._channel.basic_publish("postroom", "asks", body, properties)

    def reply(self) -> tuple[Any, Any]:
        """The properties and the body."""
        deadline = time.monotonic() + TIMEOUT
        while not self._got:
            assert time.monotonic() < deadline, "no reply"
            self._connection.process_data_events(1)
        properties, body = self._got.pop(0)
        return properties, json.loads(body)

    def close(self) -> None:
        self._connection.close()


@pytest.mark.slow
@pytest.mark.parametrize("replies", ["amq.rabbitmq.reply-to", "a-queue-of-its-own"])
def test_a_foreign_program_asks(stage: Stage, rabbit_node: RabbitNode, replies: str) -> None:
    stage.consumer("--queue", "asks", app=APP)
    foreign = Foreign(rabbit_node, replies)
    foreign.ask(b'{"n": 1}', "caf\u00e9")
    properties, body = foreign.reply()
    assert (properties.correlation_id, properties.content_type, body) == ("caf\u00e9", "application/json", {"n": 1})
    assert not properties.headers
    foreign.ask(b'{"do": "unknown user"}', "second")
    properties, body = foreign.reply()
    assert (properties.correlation_id, properties.headers) == ("second", {h.ERROR: f"{APP}.NoSuchUser"})
    assert body == {"error": f"{APP}.NoSuchUser", "text": "no user 7: nobody"}
    foreign.ask(b"\xff no json", "third")
    properties, body = foreign.reply()
    assert (properties.correlation_id, body["error"]) == ("third", "BadBody")
    foreign.ask(b'{"do": "snooze"}', "fourth")
    properties, body = foreign.reply()
    assert (properties.correlation_id, body) == ("fourth", {"do": "snooze"})
    foreign.ask(b'{"n": "late"}', "fifth", **{h.DEADLINE: int(time.time()) - 5})
    foreign.ask(b'{"n": "without a name"}', None)
    properties, body = foreign.reply()
    assert properties.correlation_id
    assert body == {"n": "without a name"}
    assert "late" not in stage.ns("begin")
    assert stage.dead("asks") == []
    foreign.close()


@pytest.mark.medium
def test_a_foreign_program_answers(broker: RabbitMQBroker, rabbit_node: RabbitNode) -> None:
    queue = new_queue()
    broker.declare(queue)
    connection = pika.BlockingConnection(pika.URLParameters(rabbit_node.url))
    channel = connection.channel()
    reply = ask(broker, queue)
    for method, properties, _ in channel.consume(queue):
        echoed = pika.BasicProperties(correlation_id=properties.correlation_id)
        channel.basic_publish("", str(properties.reply_to), b"42", echoed)
        channel.basic_ack(method.delivery_tag or 0)
        break
    assert reply.result(TIMEOUT) == Reply({}, b"42")
    connection.close()


@pytest.mark.medium
def test_a_lost_connection_is_reported_at_once_and_the_next_request_reconnects(
    broker: RabbitMQBroker, rabbit_node: RabbitNode
) -> None:
    queue = new_queue()
    proxy = Proxy(rabbit_node.port)
    through = RabbitMQBroker(proxy.through(rabbit_node.url), None)
    consumer = Consumer(broker)
    lost = ask(through, queue)
    (delivery,) = consumer.take(queue, 1, prefetch=5)
    proxy.cut()
    with pytest.raises(NoReply, match="which may have run: the channel to RabbitMQ is gone"):
        lost.result(TIMEOUT)
    consumer.reply(delivery, Reply({}, b"1"))  # to nobody
    consumer.ack([delivery])
    again = ask(through, queue)
    (delivery,) = consumer.next(queue, 1)
    consumer.reply(delivery, Reply({}, b"2"))
    assert again.result(TIMEOUT).body == b"2"
    through.close()
    consumer.close()
    proxy.close()


@pytest.mark.medium
def test_a_request_that_a_dead_connection_did_not_take_goes_out_by_the_next(broker: RabbitMQBroker) -> None:
    """The connection is found to be dead when the request is written, before its loss is noticed."""
    queue = new_queue()
    ask(broker, queue)
    io_service = broker._requests._io.service
    busy, go_on = threading.Event(), threading.Event()
    io_service._loop.call_soon_threadsafe(busy.set)
    io_service._loop.call_soon_threadsafe(go_on.wait, TIMEOUT)
    assert busy.wait(TIMEOUT)
    io_service._connection._transport._sock.shutdown(socket.SHUT_RDWR)
    reply: Future[Reply] = Future()
    asking = threading.Thread(target=broker.request, args=(queue, message(), TIMEOUT, reply))
    asking.start()
    try:
        eventually(lambda: io_service._queues[queue].waiting)
    finally:
        go_on.set()
    asking.join(TIMEOUT)
    consumer = Consumer(broker)
    delivery = consumer.take(queue, 2)[1]
    consumer.reply(delivery, Reply({}, b"2"))
    assert reply.result(TIMEOUT).body == b"2"
    consumer.close()


@pytest.mark.medium
def test_a_deleted_queue_is_declared_again(broker: RabbitMQBroker, rabbit_node: RabbitNode) -> None:
    queue = new_queue()
    consumer = Consumer(broker)
    first = ask(broker, queue)
    (delivery,) = consumer.take(queue, 1, prefetch=5)
    consumer.reply(delivery, Reply({}, b"1"))
    consumer.ack([delivery])
    first.result(TIMEOUT)
    consumer.close()
    with pika.BlockingConnection(pika.URLParameters(rabbit_node.url)) as connection:
        connection.channel().queue_delete(queue)
    second = ask(broker, queue)
    consumer = Consumer(broker)
    (delivery,) = consumer.take(queue, 1)
    consumer.reply(delivery, Reply({}, b"2"))
    assert second.result(TIMEOUT).body == b"2"
    consumer.close()


@pytest.mark.medium
def test_where_nothing_listens_it_is_not_published() -> None:
    broker = RabbitMQBroker("amqp://guest:guest@127.0.0.1:1/%2F", None)
    with pytest.raises(NotPublished, match=r"did not take it within 2 seconds \(cannot connect to RabbitMQ at 127"):
        ask(broker, "q", timeout=2.0).result(TIMEOUT)
    broker.close()


@pytest.mark.medium
def test_a_wrong_password_is_reported_at_once(rabbit_node: RabbitNode) -> None:
    broker = RabbitMQBroker(rabbit_node.url.replace("guest:guest", "guest:wrong"), None)
    with pytest.raises(NotPublished, match="the login of user 'guest' was refused"):
        ask(broker, "q", timeout=30.0).result(TIMEOUT)
    broker.close()


@pytest.mark.medium
def test_an_alarm_is_reported(broker: RabbitMQBroker, rabbit_node: RabbitNode) -> None:
    """Of a broker that takes no publishes, within the time; and afterwards all is well."""
    queue = new_queue()
    consumer = Consumer(broker)
    consumer.subscribe(queue, 10)

    def answered() -> bytes:
        reply = ask(broker, queue)
        (delivery,) = consumer.next(queue, 1)
        consumer.reply(delivery, Reply({}, delivery.message.body))
        consumer.ack([delivery])
        return reply.result(TIMEOUT).body

    answered()
    rabbit_node.set_memory("{absolute, 1000000}")
    try:
        # The first publish is what tells the connection of the alarm: it is written, and its fate unknown.
        ask(broker, queue, timeout=0.3)
        eventually(lambda: _says_blocked(broker, queue), "the alarm is told")
    finally:
        rabbit_node.set_memory("0.6")
    eventually(lambda: consumer.rest() != [], "what was written arrives")
    assert answered()
    consumer.close()


def _says_blocked(broker: RabbitMQBroker, queue: str) -> bool:
    try:
        ask(broker, queue, timeout=0.3).result(1)
    except NotPublished as error:
        return "low on memory or disk and has stopped all publishers" in str(error)
    except TimeoutError:
        return False
    return False
