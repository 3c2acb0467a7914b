"""After a broker outage, clients spread out their connection attempts and reconnect soon."""

import asyncio
import math
import selectors
import socket
import threading
import time
from collections import Counter
from collections.abc import Iterator

import pytest

from postroom.base.wire.message import Message, new_id
from postroom.brokers.rabbitmq.broker import RabbitMQBroker
from postroom.errors import BrokerError, NotPublished
from testbed.proxy import Proxy
from testbed.rabbit import RabbitNode, free_ports
from tests.brokers.rabbitmq.sessions import Recorder


class Door:
    """A port behind which nobody answers: it counts who knocks, and when."""

    def __init__(self) -> None:
        self.knocks: list[float] = []
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, daemon=True)
        self._thread.start()
        opening = asyncio.start_server(self._knocked, "127.0.0.1", 0, backlog=1000)
        self._server = asyncio.run_coroutine_threadsafe(opening, self._loop).result(5)
        self.port: int = self._server.sockets[0].getsockname()[1]

    def close(self) -> None:
        self._loop.call_soon_threadsafe(self._server.close)
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()
        self._loop.close()

    async def _knocked(self, _: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.knocks.append(time.monotonic())
        writer.transport.abort()

    def busiest(self, since: float) -> int:
        """The most knocks in one of the seconds from then on."""
        seconds = Counter(int(at - since) for at in self.knocks if at >= since)
        return max(seconds.values())


@pytest.fixture
def door() -> Iterator[Door]:
    new_door = Door()
    yield new_door
    new_door.close()


class WaitingClock(selectors.DefaultSelector):
    """Counts only the time for which an event loop chose to wait, so that a busy machine bunches no timers."""

    now = 0.0

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        began = time.monotonic()
        ready = super().select(timeout)
        self.now += min(time.monotonic() - began, math.inf if timeout is None else timeout)
        return ready


@pytest.mark.slow
def test_five_hundred_consumers_do_not_storm() -> None:
    """Once the first attempts are over, each consumer tries every 2 s on average, and in no second do all come."""
    fleet = 500
    clock = WaitingClock()
    loop = asyncio.SelectorEventLoop(clock)
    loop.time = lambda: clock.now
    attempts: Counter[int] = Counter()  # by second

    def refuse(_: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        attempts[int(clock.now)] += 1
        writer.transport.abort()

    async def run() -> None:
        async with await asyncio.start_server(refuse, "127.0.0.1", 0, backlog=1000) as server:
            broker = RabbitMQBroker(f"amqp://guest@127.0.0.1:{server.sockets[0].getsockname()[1]}/", None)
            sessions = [broker.session(loop, Recorder(), f"worker {number}") for number in range(fleet)]
            opening = [loop.create_task(session.open()) for session in sessions]
            await asyncio.sleep(7)
            assert not any(task.done() for task in opening)
            for task in opening:
                task.cancel()
            await asyncio.gather(*opening, return_exceptions=True)

    with asyncio.Runner(loop_factory=lambda: loop) as runner:
        runner.run(run())
    assert all(50 <= attempts[second] <= 0.7 * fleet for second in (4, 5, 6)), attempts


@pytest.mark.slow
def test_publishers_do_not_storm_either(door: Door) -> None:
    """Not even while something is to be published all the time."""
    brokers = [RabbitMQBroker(f"amqp://guest@127.0.0.1:{door.port}/", None) for _ in range(20)]
    over = time.monotonic() + 5

    def publish(broker: RabbitMQBroker) -> None:
        while time.monotonic() < over:
            with pytest.raises(NotPublished):
                broker.publish("q", [Message(new_id(), b"{}", {}, time.time())], 0, 1)

    threads = [threading.Thread(target=publish, args=(broker,)) for broker in brokers]
    since = time.monotonic()
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    for broker in brokers:
        broker.close()
    assert door.busiest(since + 1) <= 2.5 * len(brokers)


@pytest.mark.slow
@pytest.mark.rabbitmq
def test_a_fleet_is_back_soon(rabbit_node: RabbitNode) -> None:
    """Of the two hosts of the URL one is away all the time."""
    proxy = Proxy(rabbit_node.port)
    away = free_ports(1)[0]
    broker = RabbitMQBroker(f"amqp://guest:guest@127.0.0.1:{away},127.0.0.1:{proxy.port}/%2F", None)

    async def run() -> list[float]:
        loop = asyncio.get_running_loop()
        recorders = [Recorder() for _ in range(30)]
        holds = [broker.session(loop, recorder, f"worker {n}") for n, recorder in enumerate(recorders)]
        await asyncio.gather(*(hold.open() for hold in holds))
        await asyncio.to_thread(proxy.cut)
        healed = time.monotonic()
        back = []
        for recorder in recorders:
            await recorder.until(lambda its=recorder: its.kinds() == ["lost", "regained"])  # type: ignore[misc]
            back.append(time.monotonic() - healed)
        await asyncio.gather(*(hold.close() for hold in holds))
        return back

    try:
        assert max(asyncio.run(run())) < 30, "the longest pause is of 4 s"
    finally:
        proxy.close()


def test_another_kind_of_server_is_named() -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:

        def answer() -> None:
            with server.accept()[0] as client:
                client.recv(8)
                client.sendall(b"HTTP/1.1 400 Bad Request\r\n\r\n")
                client.recv(1)  # until the other side closes

        answering = threading.Thread(target=answer)
        answering.start()
        with pytest.raises(BrokerError, match=r"cannot connect to RabbitMQ at .* it does not speak AMQP 0-9-1"):
            RabbitMQBroker(f"amqp://guest@127.0.0.1:{server.getsockname()[1]}/", None).figures("q")
        answering.join()


def test_hosts_are_tried_in_random_order(door: Door) -> None:
    other = Door()
    try:
        firsts = set()
        for _ in range(20):
            before = len(door.knocks), len(other.knocks)
            broker = RabbitMQBroker(f"amqp://guest@127.0.0.1:{door.port},127.0.0.1:{other.port}/", None)
            with pytest.raises(
                BrokerError, match=f"127.0.0.1:{door.port}.*127.0.0.1:{other.port}|{other.port}.*{door.port}"
            ):
                broker.figures("q")
            assert (len(door.knocks), len(other.knocks)) == (before[0] + 1, before[1] + 1)
            firsts.add(door.knocks[-1] < other.knocks[-1])
        assert firsts == {True, False}
    finally:
        other.close()
