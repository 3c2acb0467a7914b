"""Many threads publish to RabbitMQ over one connection, which may break."""

import ctypes
import hashlib
import itertools
import os
import socket
import ssl
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path

import pytest

from postroom.base.wire.message import Message, new_id
from postroom.brokers.rabbitmq import sender
from postroom.brokers.rabbitmq.broker import RabbitMQBroker
from postroom.errors import NotPublished, PublishUnknown
from testbed.proxy import Direction, Proxy
from testbed.rabbit import RabbitNode
from testbed.waiting import TIMEOUT, eventually
from tests.brokers.conformance.consumer import Consumer

pytestmark = pytest.mark.rabbitmq
numbers = itertools.count()


@pytest.fixture
def queue() -> str:
    return f"publishing-{os.getpid()}-{next(numbers)}"


@pytest.fixture
def broker(rabbit_node: RabbitNode) -> Iterator[RabbitMQBroker]:
    broker = RabbitMQBroker(rabbit_node.url, None)
    yield broker
    broker.close()


@pytest.fixture
def proxy(rabbit_node: RabbitNode) -> Iterator[Proxy]:
    proxy = Proxy(rabbit_node.port)
    yield proxy
    proxy.close()


@pytest.fixture
def distant(rabbit_node: RabbitNode, proxy: Proxy) -> Iterator[RabbitMQBroker]:
    """Through the proxy, with heartbeats of a second."""
    broker = RabbitMQBroker(proxy.through(rabbit_node.url) + "?heartbeat=1", None)
    yield broker
    broker.close()


def message(body: bytes = b"{}") -> Message:
    return Message(new_id(), body, {}, time.time())


def signed(size: int) -> Message:
    """A message whose id is the digest of its body."""
    body = os.urandom(size)
    return Message(hashlib.sha256(body).hexdigest(), body, {}, time.time())


def together(count: int, work: Callable[[int], None]) -> None:
    """Runs ``work`` in so many threads, and raises what one of them raised."""
    errors: list[BaseException] = []

    def run(number: int) -> None:
        try:
            work(number)
        except BaseException as error:  # noqa: BLE001 raised again by the test
            errors.append(error)

    threads = [threading.Thread(target=run, args=(number,)) for number in range(count)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    if errors:
        raise errors[0]


def whole(broker: RabbitMQBroker, queue: str, sent: list[Message]) -> bool:
    """Whether exactly these are in the queue, each with the body that it was sent with."""
    messages = broker.peek(queue, len(sent) + 10)
    assert all(each.id == hashlib.sha256(each.body).hexdigest() for each in messages)
    return sorted(each.id for each in messages) == sorted(each.id for each in sent)


@pytest.mark.medium
def test_threads_do_not_write_into_each_other(broker: RabbitMQBroker, queue: str) -> None:
    queues = [queue, f"{queue}-b", f"{queue}-c"]
    sizes = (0, 1, 300, 5000, 131_064, 131_065, 300_000)
    sent: dict[str, list[Message]] = {name: [] for name in queues}

    def publish(number: int) -> None:
        for turn in range(7):
            name = queues[(number + turn) % 3]
            mine = [signed(sizes[(number + turn) % 7]), signed(10)]
            broker.publish(name, mine, 0, 30)
            sent[name] += mine

    together(64, publish)
    assert all(whole(broker, name, sent[name]) for name in queues)


@pytest.mark.medium
def test_each_thread_keeps_its_order_over_many_windows(broker: RabbitMQBroker, queue: str) -> None:
    sent = [[message(b"%d" % number) for number in range(3500)] for _ in range(3)]
    together(3, lambda number: broker.publish(queue, sent[number], 0, 20))
    stored_ids = [each.id for each in broker.peek(queue, 11_000)]
    assert len(stored_ids) == 10_500
    for mine in sent:
        wanted = {each.id for each in mine}
        assert [each for each in stored_ids if each in wanted] == [each.id for each in mine]


@pytest.mark.slow
def test_a_partial_socket_write_is_completed_later(
    broker: RabbitMQBroker, queue: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    plain = socket.socket.connect

    def with_a_small_buffer(self: socket.socket, to: tuple[str, int]) -> None:
        self.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 4096)
        plain(self, to)

    monkeypatch.setattr(socket.socket, "connect", with_a_small_buffer)
    sent = []

    def publish(_: int) -> None:
        for _ in range(5):
            mine = [signed(200_000), signed(30)]
            broker.publish(queue, mine, 0, 30)
            sent.extend(mine)

    together(8, publish)
    assert whole(broker, queue, sent)


@pytest.mark.slow
def test_a_fork_while_other_threads_publish_loses_no_event(broker: RabbitMQBroker, queue: str) -> None:
    stop = threading.Event()
    counts = [0] * 4

    def publish(number: int) -> None:
        while not stop.is_set():
            broker.publish(queue, [message()], 0, 20)
            counts[number] += 1

    threads = [threading.Thread(target=publish, args=(number,)) for number in range(4)]
    for thread in threads:
        thread.start()
    children = []
    for _ in range(10):
        child = os.fork()
        if child == 0:
            try:
                broker.publish(queue, [message()], 0, 20)
            except BaseException:  # noqa: BLE001 the child must not return into pytest
                os._exit(1)
            os._exit(0)
        children.append(child)
    ends = [os.waitpid(child, 0)[1] for child in children]
    stop.set()
    for thread in threads:
        thread.join()
    assert ends == [0] * 10
    assert min(counts) > 0
    assert broker.purge(queue) == sum(counts) + 10


@pytest.mark.medium
def test_closing_meanwhile_leaves_nobody_in_the_dark(broker: RabbitMQBroker, queue: str) -> None:
    confirmed: list[str] = []
    unsure: list[str] = []
    refused: set[str] = set()
    stop = threading.Event()

    def publish(_: int) -> None:
        while not stop.is_set():
            sent = message()
            try:
                broker.publish(queue, [sent], 0, 30)
                confirmed.append(sent.id)
            except PublishUnknown:
                unsure.append(sent.id)
            except NotPublished as error:
                refused.add(str(error).rpartition(": ")[2])

    threads = [threading.Thread(target=publish, args=(number,)) for number in range(8)]
    for thread in threads:
        thread.start()
    for _ in range(5):
        reached = len(confirmed) + 20
        while len(confirmed) < reached:
            time.sleep(0.01)
        broker.close()
    stop.set()
    for thread in threads:
        thread.join(TIMEOUT)
    assert not any(thread.is_alive() for thread in threads)
    assert refused <= {"the connection was closed by this program"}
    stored_ids = {each.id for each in broker.peek(queue, 100_000)}
    assert set(confirmed) <= stored_ids <= set(confirmed) | set(unsure)


@pytest.mark.slow
def test_an_interrupted_publisher_loses_no_confirmed_event(
    broker: RabbitMQBroker, queue: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """As a time limit raises them, anywhere."""
    # One may strike in a callback of the garbage collector, or end a thread. pytest's hooks for these must not be
    # struck by the next.
    monkeypatch.setattr(threading, "excepthook", threading.__excepthook__)
    monkeypatch.setattr(sys, "unraisablehook", sys.__unraisablehook__)

    class Interrupted(BaseException):
        pass

    confirmed: list[str] = []
    interrupted = itertools.count()
    stop = threading.Event()

    def publish_once() -> None:
        try:
            broker.publish(queue, [sent := message()], 0, 30)
            confirmed.append(sent.id)
        except Interrupted:
            next(interrupted)
        except PublishUnknown:
            return

    def publish() -> None:
        while not stop.is_set():
            try:
                publish_once()
            except Interrupted:
                continue

    threads = [threading.Thread(target=publish, daemon=True) for _ in range(4)]
    for thread in threads:
        thread.start()
    broker.publish(queue, [message()], 0, 30)
    ends = time.monotonic() + 2
    while time.monotonic() < ends:
        for thread in threads:
            ctypes.pythonapi.PyThreadState_SetAsyncExc(
                ctypes.c_ulong(thread.ident or 0), ctypes.py_object(Interrupted)
            )
        time.sleep(0.007)
    stop.set()
    for thread in threads:
        thread.join(TIMEOUT)
    broker.publish(queue, [message()], 0, 30)
    assert next(interrupted) > 5
    stored_ids = {each.id for each in broker.peek(queue, 100_000)}
    assert set(confirmed) <= stored_ids


@pytest.mark.slow
def test_a_publish_reconnects_after_a_reset_while_idle(distant: RabbitMQBroker, proxy: Proxy, queue: str) -> None:
    for _ in range(5):
        distant.publish(queue, [message()], 0, 30)
        proxy.cut()
        started = time.monotonic()
        distant.publish(queue, [message()], 0, 30)  # at once: whether the loss has been noticed or not
        assert time.monotonic() - started < 15
    assert distant.purge(queue) == 10


@pytest.mark.slow
def test_a_publish_reconnects_after_the_connection_died_in_silence(
    distant: RabbitMQBroker, proxy: Proxy, queue: str
) -> None:
    distant.publish(queue, [message()], 0, 30)
    proxy.hold()
    proxy.up, proxy.down = Direction(), Direction()  # for new connections
    time.sleep(2.2)  # idle for more than two heartbeats: this is what is tested
    started = time.monotonic()
    distant.publish(queue, [message()], 0, 30)
    assert time.monotonic() - started < 15
    assert distant.purge(queue) == 2


@pytest.mark.medium
def test_publishes_that_a_dead_connection_took_none_of_go_out_by_the_next(broker: RabbitMQBroker, queue: str) -> None:
    """They waited for the end of an alarm, and are written together before the loss is noticed."""
    broker.publish(queue, [message()], 0, 30)
    io_service = broker._publisher._io.service
    connection = io_service._connection
    assert connection is not None
    connection.blocked = True

    def publish(_: int) -> None:
        broker.publish(queue, [message(), message()], 0, TIMEOUT)

    threads = threading.Thread(target=together, args=(8, publish))
    threads.start()
    eventually(lambda: len(io_service._queues[queue].waiting) == 8)
    busy, go_on = threading.Event(), threading.Event()
    io_service._loop.call_soon_threadsafe(busy.set)
    io_service._loop.call_soon_threadsafe(go_on.wait, TIMEOUT)
    assert busy.wait(TIMEOUT)
    connection._transport._sock.shutdown(socket.SHUT_RDWR)
    connection.blocked = False
    try:
        io_service.write()
    finally:
        go_on.set()
    threads.join(TIMEOUT)
    assert not threads.is_alive()
    assert broker.purge(queue) == 17


@pytest.mark.medium
def test_a_publish_into_a_dead_connection_is_unknown_in_time(
    distant: RabbitMQBroker, proxy: Proxy, queue: str
) -> None:
    distant.publish(queue, [message()], 0, 30)
    proxy.hold()
    proxy.up, proxy.down = Direction(), Direction()
    started = time.monotonic()
    with pytest.raises(PublishUnknown):
        distant.publish(queue, [message()], 0, 1)
    assert time.monotonic() - started < 5


def test_a_publish_that_is_cut_within_its_frame_is_not_confirmed(rabbit_node, proxy, queue):
    with closing(RabbitMQBroker(proxy.through(rabbit_node.url), None)) as broker:
        broker.publish(queue, [message()], 0, 30)
        proxy.up.cut_after = 1000
        with pytest.raises(PublishUnknown):
            broker.publish(queue, [message(b"0" * 10_000)], 0, 30)
        broker.publish(queue, [message()], 0, 30)
        assert broker.purge(queue) == 2


@pytest.mark.slow
def test_a_consumer_leaves_a_silent_connection_and_subscribes_again(distant, broker, proxy, queue):
    broker.publish(queue, [message()], 0, 30)
    with closing(Consumer(distant)) as consumer:
        (before,) = consumer.take(queue, 1)
        proxy.hold()
        consumer.wait_lost()
        proxy.heal()
        (after,) = consumer.next(queue, 1)
    assert after.message.id == before.message.id


@pytest.mark.slow
def test_a_full_queue_refuses_and_the_error_names_which(
    broker: RabbitMQBroker, rabbit_node: RabbitNode, queue: str
) -> None:
    broker.declare(queue)
    rabbit_node.set_policy(queue, "max-length", 100)
    refused: tuple[str, ...] = ()
    sent = []
    while len(refused) < 150:  # the queue learns by and by that it is full
        sent += [message() for _ in range(50)]
        try:
            broker.publish(queue, sent[-50:], 0, 30)
        except NotPublished as error:
            refused += error.unpublished
            error_text = str(error)
    rabbit_node.clear_policy(queue)
    assert "RabbitMQ refused it: the queue is full" in error_text
    assert {each.id for each in broker.peek(queue, 1100)} == {each.id for each in sent} - set(refused)


@pytest.mark.medium
def test_queues_beyond_the_channels_take_turns(
    broker: RabbitMQBroker, rabbit_node: RabbitNode, queue: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sender, "MAX_CHANNELS", 3)
    names = [f"{queue}-{number}" for number in range(12)]

    def publish_to_every_sixth(first: int) -> None:
        for name in names[first::6]:
            broker.publish(name, [message()], 0, 30)

    def confirming() -> int:
        return rabbit_node.evaluate("rabbit_channel:info_all([confirm])").count("true")

    others = confirming()  # those of other tests on this node
    for _ in range(3):
        together(6, publish_to_every_sixth)
    eventually(lambda: confirming() <= others + 3)
    assert [broker.purge(name) for name in names] == [3] * 12


@pytest.mark.slow
def test_channels_do_not_grow_with_the_queues(broker: RabbitMQBroker, rabbit_node: RabbitNode, queue: str) -> None:
    """This holds for a publisher, and for the copies that a consumer publishes."""

    def confirming() -> int:
        return rabbit_node.evaluate("rabbit_channel:info_all([confirm])").count("true")

    others = confirming()
    names = [f"{queue}-{number}" for number in range(12)]
    for name in names:
        broker.publish(name, [message()], 0, 30)
    eventually(lambda: confirming() <= others + 8)
    with closing(Consumer(broker)) as consumer:
        for name in names:
            assert consumer.bury(consumer.take(name, 1)[0], {})
        eventually(lambda: confirming() <= others + 2 * 8)


@pytest.mark.slow
def test_threads_publish_whole_messages_over_tls(rabbit_node: RabbitNode, queue: str, tmp_path: Path) -> None:
    subprocess.run(
        [
            *("openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes", "-subj", "/CN=localhost", "-days", "1"),
            *("-addext", "subjectAltName=IP:127.0.0.1", "-keyout", tmp_path / "key", "-out", tmp_path / "cert"),
        ],
        check=True,
        capture_output=True,
    )
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(tmp_path / "cert", tmp_path / "key")
    tls = Proxy(rabbit_node.port, context)
    url = f"amqps://guest:guest@127.0.0.1:{tls.port}/%2F?cafile={tmp_path / 'cert'}"
    broker = RabbitMQBroker(url, None)
    sent: list[Message] = []

    def publish(_: int) -> None:
        for size in (300, 100_000, 20, 400_000, 1):
            mine = [signed(size), signed(30)]
            broker.publish(queue, mine, 0, 30)
            sent.extend(mine)

    together(8, publish)
    broker.publish(queue, more := [signed(200) for _ in range(3000)], 0, 20)
    assert whole(broker, queue, sent + more)
    broker.close()
    tls.close()


@pytest.fixture
def newcomer(rabbit_node: RabbitNode, proxy: Proxy, queue: str) -> Iterator[RabbitMQBroker]:
    """Connected through the proxy to a virtual host that has no delay queues yet."""
    with closing(RabbitMQBroker(proxy.through(rabbit_node.add_vhost(queue)), None)) as broker:
        broker.publish(queue, [message()], 0, 30)
        yield broker
    rabbit_node.delete_vhost(queue)


@pytest.mark.slow
def test_creating_queues_may_take_longer_than_the_timeout(newcomer: RabbitMQBroker, proxy: Proxy, queue: str) -> None:
    proxy.down.latency = 0.04  # The 17 delay queues take more than 100 round trips.
    began = time.monotonic()
    newcomer.publish(queue, [message()], 86_400, 3)
    assert time.monotonic() - began > 3


@pytest.mark.slow
def test_the_timeout_holds_if_the_broker_falls_silent_while_it_creates_queues(
    newcomer: RabbitMQBroker, proxy: Proxy, queue: str
) -> None:
    silent_since = []

    def hold_at_the_third_rung(data: bytes) -> None:
        if b"postroom.delay.02" in data and b"x-message-ttl" in data:
            silent_since.append(time.monotonic())
            proxy.hold()

    proxy.up.tap = hold_at_the_third_rung
    with pytest.raises(NotPublished, match="within 3 seconds"):
        newcomer.publish(queue, [message()], 86_400, 3)
    assert time.monotonic() - silent_since[0] < 6, "it has waited for a second timeout"
