"""Tests a RabbitMQ node with lowered limits on the size of frames or messages."""

import asyncio
import time
from collections.abc import Iterator
from concurrent.futures import Future
from contextlib import contextmanager

import pika
import pytest

from postroom.base.wire import headers as h
from postroom.base.wire.message import Headers, Message, new_id
from postroom.base.wire.reply import Reply, error_reply
from postroom.brokers.rabbitmq.broker import RabbitMQBroker
from postroom.brokers.rabbitmq.session import RabbitMQSession
from postroom.errors import NotPublished
from testbed.rabbit import RabbitNode
from testbed.waiting import TIMEOUT, eventually
from tests.brokers.rabbitmq.sessions import Recorder, consuming

pytestmark = pytest.mark.rabbitmq

SMALL_FRAME = 8192  # RabbitMQ 4.3 takes no smaller one


@contextmanager
def setting(node: RabbitNode, name: str, value: int) -> Iterator[None]:
    """For new connections."""
    before = node.evaluate(f"element(2, application:get_env(rabbit, {name}))")
    # RabbitMQ reads it here or there, depending on its version.
    change = f"application:set_env(rabbit, {name}, %s), persistent_term:put({name}, %s)"
    node.evaluate(change % (value, value))
    try:
        yield
    finally:
        node.evaluate(change % (before, before))


def message(body: bytes = b"{}", headers: Headers | None = None) -> Message:
    return Message(new_id(), body, headers or {}, time.time())


@pytest.mark.medium
def test_headers_fit_into_small_frames(rabbit_node: RabbitNode) -> None:
    """Texts about failures are cut for it; what the publisher sent stays."""
    queue = "small-frames"
    theirs: Headers = {"tenant": "x" * 5000}
    traceback = "Traceback\n" + "äöü " * 4000 + "\nValueError: the end"
    past: Headers = {h.TRACEBACK: traceback, h.REASON: "r" * 1000, h.LAST_ERROR: "e" * 1000, h.HOST: "host"}
    rabbit_log = len(rabbit_node.log())
    with setting(rabbit_node, "frame_max", SMALL_FRAME):
        broker = RabbitMQBroker(rabbit_node.url, None)

        async def body(session: RabbitMQSession, recorder: Recorder) -> None:
            session.subscribe(queue, 10)
            await recorder.until(lambda: len(recorder.deliveries) == 2)
            buried, retried = recorder.deliveries
            async with asyncio.timeout(TIMEOUT):
                assert await session.bury(buried, {**theirs, **past})
                assert await session.reschedule(retried, {**theirs, **past, h.GENERATION: 1}, 0)
                await recorder.until(lambda: len(recorder.deliveries) == 3)
            again = recorder.deliveries[-1]
            assert again.message.headers["tenant"] == theirs["tenant"]
            assert again.message.headers[h.GENERATION] == 1
            session.ack([again])

        broker.publish(queue, [message(headers=theirs), message(headers=theirs)], 0, TIMEOUT)
        consuming(broker, body)
        (letter,) = broker.peek(f"{queue}.dead", 1)
        assert letter.headers["tenant"] == theirs["tenant"]
        assert str(letter.headers[h.TRACEBACK]).startswith("Trace")
        assert str(letter.headers[h.TRACEBACK]).endswith("the end")
        with pytest.raises(NotPublished, match=r"the headers take .* by frame_max in rabbitmq.conf"):
            broker.publish(queue, [message(), message(headers={"a": "x" * SMALL_FRAME})], 0, TIMEOUT)
        reply: Future[Reply] = Future()
        with pytest.raises(NotPublished, match="the headers take"):
            broker.request(queue, message(headers={"a": "x" * SMALL_FRAME}), TIMEOUT, reply)
        broker.publish(queue, [message(b'"%s"' % (b"x" * 50_000))], 0, TIMEOUT)
        broker.close()
    assert "frame_too_large" not in rabbit_node.log()[rabbit_log:]


@pytest.mark.medium
def test_an_error_with_a_long_name_fits_into_a_reply() -> None:
    assert len(str(error_reply("X" * 5000, "text").headers[h.ERROR])) == 255


@pytest.mark.slow
def test_messages_beyond_the_servers_limit_are_refused_or_buried(
    rabbit_node: RabbitNode, caplog: pytest.LogCaptureFixture
) -> None:
    """An event that came before the limit was lowered is buried by RabbitMQ itself, when no copy of it is taken."""
    queue = "small-messages"
    broker = RabbitMQBroker(rabbit_node.url, None)
    broker.publish(queue, [message(b'"%s"' % (b"x" * 50_000))], 0, TIMEOUT)
    broker.close()
    with setting(rabbit_node, "max_message_size", 10_000):

        async def body(session: RabbitMQSession, recorder: Recorder) -> None:
            session.subscribe(queue, 10)
            await recorder.until(lambda: len(recorder.deliveries) == 1)
            async with asyncio.timeout(TIMEOUT):
                assert await session.reschedule(recorder.deliveries[0], {}, 1)

        consuming(broker, body)
        eventually(lambda: broker.figures(queue).dead == 1)
        assert "RabbitMQ takes 10,000 at most" in caplog.text
        for _ in range(2):
            with pytest.raises(NotPublished, match="RabbitMQ takes 10,000 at most"):
                broker.publish(queue, [message(b'"%s"' % (b"x" * 20_000))], 0, TIMEOUT)
        broker.publish(queue, [message()], 0, TIMEOUT)
        broker.close()
    with pika.BlockingConnection(pika.URLParameters(rabbit_node.url)) as connection:
        connection.channel().queue_purge(queue)
