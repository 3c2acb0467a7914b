"""A reader reports that its stream was replaced, so that no entries are lost silently."""

import asyncio
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from postroom.base.wire.stream import CANCELLED, StreamChanged
from postroom.brokers.base import Broker
from postroom.brokers.connect import connect
from postroom.brokers.rabbitmq.amqp.connection import Channel, ChannelClosed
from postroom.brokers.rabbitmq.broker import RabbitMQBroker
from postroom.brokers.rabbitmq.session import RabbitMQSession
from testbed.proxy import Proxy
from testbed.rabbit import RabbitCluster, RabbitNode
from testbed.waiting import TIMEOUT, eventually
from tests.brokers.conformance.site import new_queue
from tests.brokers.conformance.stream_entries import messages, read
from tests.brokers.rabbitmq.sessions import Recorder, consuming


async def replaced(broker: Broker, name: str, replace: Callable[[], Awaitable[None]], then: int = 3) -> None:
    """Reads 21 entries, replaces the stream by one with ``then`` entries, and expects to hear of it."""
    start = broker.newest(name).offset
    broker.publish(name, messages(20), 0, 10)
    reader = broker.reader(name, start)
    await read(reader, 21)
    await replace()
    await asyncio.to_thread(broker.publish, name, messages(then), 0, 10)
    with pytest.raises(StreamChanged):
        await read(reader, 1)
    await reader.close()
    broker.close()


@pytest.mark.slow
@pytest.mark.rabbitmq
def test_a_reader_notices_a_stream_that_was_deleted_in_rabbitmq(rabbit_node: RabbitNode) -> None:
    broker = RabbitMQBroker(rabbit_node.url, None)
    name = f"{new_queue()}.stream"

    async def delete() -> None:
        connection = await broker._connect("test")
        channel = await connection.channel()
        await channel.call("queue_delete", queue=name)
        await connection.close()

    asyncio.run(replaced(broker, name, delete))


@pytest.mark.parametrize("then", [3, 40])
def test_a_reader_notices_a_replaced_sqlite_file(tmp_path: Path, then: int) -> None:
    file = tmp_path / "postroom.db"

    async def remove() -> None:
        for each in (file, Path(f"{file}-wal"), Path(f"{file}-shm")):
            each.unlink(missing_ok=True)

    asyncio.run(replaced(connect(f"sqlite:///{file}"), "live.stream", remove, then))


@pytest.mark.medium
@pytest.mark.rabbitmq
def test_an_entry_without_an_id_has_the_same_one_for_every_reader(rabbit_node: RabbitNode) -> None:
    """Another program has left it out. It is part of the positions of clients, who may go to any server."""
    broker = RabbitMQBroker(rabbit_node.url, None)
    name = f"{new_queue()}.stream"
    start = broker.newest(name).offset

    async def ids() -> list[list[str]]:
        connection = await broker._connect("test")
        (await connection.channel()).publish("postroom", name, b"1")
        readers = [broker.reader(name, start) for _ in range(2)]
        ids_by_reader = [[entry.message.id for entry in await read(reader, 2)] for reader in readers]
        await connection.close()
        for reader in readers:
            await reader.close()
        return ids_by_reader

    one, other = asyncio.run(ids())
    assert one == other


@pytest.mark.medium
@pytest.mark.rabbitmq
def test_the_next_host_is_tried_where_one_has_no_replica(
    rabbit_node: RabbitNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    """In a larger cluster, only some nodes hand out a stream."""
    without = Proxy(rabbit_node.port)  # what comes through it is refused, as by a node without a replica
    hosts = f"127.0.0.1:{without.port},127.0.0.1:{rabbit_node.port}"
    broker = RabbitMQBroker(rabbit_node.url.replace(f"127.0.0.1:{rabbit_node.port}", hosts), None)
    name = f"{new_queue()}.stream"
    subscribe = Channel.call
    refused = 0

    async def call(channel: Channel, request: str, **arguments: Any) -> Any:
        nonlocal refused
        port = channel.connection._transport._sock.getpeername()[1]
        if request == "basic_consume" and arguments["queue"] == name and port == without.port:
            refused += 1
            raise ChannelClosed(406, "PRECONDITION_FAILED - it does not have a replica on the local node")
        return await subscribe(channel, request, **arguments)

    async def first(start: int) -> int:
        reader = broker.reader(name, start)
        (entry, *_) = await read(reader, 1)
        await reader.close()
        return int(entry.offset)

    monkeypatch.setattr(Channel, "call", call)
    while refused < 4:
        start = broker.newest(name).offset
        assert asyncio.run(first(start)) == start
    broker.close()
    without.close()


@pytest.mark.medium
@pytest.mark.rabbitmq
def test_a_reader_outlasts_a_refused_login(rabbit_node: RabbitNode, caplog: pytest.LogCaptureFixture) -> None:
    """While a password is changed, RabbitMQ and the secrets file differ for a moment."""
    rabbit_node.add_user("rotating", "old")
    rabbit_node.set_permissions("/", "rotating", ".*", ".*", ".*")
    broker = RabbitMQBroker(rabbit_node.url.replace("guest:guest", "rotating:old"), None)
    name = f"{new_queue()}.stream"

    def set_password(password: str) -> None:
        change = "rabbit_auth_backend_internal:change_password"
        rabbit_node.evaluate(f'ok = {change}(<<"rotating">>, <<"{password}">>, <<"tests">>)')

    async def follow() -> None:
        reader = broker.reader(name, broker.newest(name).offset)
        await read(reader, 1)
        set_password("new")
        rabbit_node.evaluate('[rabbit_networking:close_connection(P, "") || P <- rabbit_networking:connections()]')
        reading = asyncio.create_task(read(reader, 1))
        async with asyncio.timeout(TIMEOUT):
            while "the login of user 'rotating' was refused" not in caplog.text:
                await asyncio.sleep(0.02)
        set_password("old")
        await asyncio.to_thread(broker.publish, name, messages(1), 0, TIMEOUT)
        await reading
        await reader.close()

    asyncio.run(follow())
    broker.close()


@pytest.mark.slow
@pytest.mark.rabbitmq
def test_a_node_without_replicas_gets_no_cancelled_events(rabbit_installed: None) -> None:
    with RabbitCluster() as cluster:
        everywhere = RabbitMQBroker(cluster.url, None)
        here, there = (RabbitMQBroker(node.url, None) for node in cluster.nodes[:2])
        everywhere.publish("q", sent := messages(2), 0, TIMEOUT)
        assert everywhere.cancel("q", sent[0].id, running=False).answer is None
        first, second = cluster.nodes[:2]
        deleted = f'rabbit_stream_queue:delete_replica(<<"/">>, <<"{CANCELLED}">>, \'{second.name}\')'
        assert first.evaluate(deleted) == "ok"

        async def consume(session: RabbitMQSession, recorder: Recorder) -> None:
            session.subscribe("q", 10)
            await recorder.until(lambda: len(recorder.deliveries) == 1)
            assert recorder.deliveries[0].message.id == sent[1].id

        async def get_nothing() -> None:
            recorder = Recorder()
            session = there.session(asyncio.get_running_loop(), recorder, "tester")
            session.subscribe("q", 10)
            opening = asyncio.ensure_future(session.open())
            with pytest.raises(TimeoutError):
                await recorder.until(lambda: bool(recorder.deliveries), 3)
            opening.cancel()
            await session.close()

        asyncio.run(get_nothing())
        consuming(here, consume)
        for broker in (everywhere, here, there):
            broker.close()


@pytest.mark.medium
@pytest.mark.rabbitmq
def test_a_publisher_waits_for_a_stream_that_another_is_creating(rabbit_node: RabbitNode) -> None:
    """A suspended coordinator prolongs the moment in which a new stream is visible but has not started."""
    stream = f"{new_queue()}.stream"
    with closing(connect(rabbit_node.url)) as first, closing(connect(rabbit_node.url)) as second:
        first.newest(f"{new_queue()}.stream")  # The first stream starts the coordinator.
        rabbit_node.evaluate("ok = sys:suspend(rabbit_stream_coordinator)")
        with ThreadPoolExecutor() as pool:
            try:
                publishes = [pool.submit(first.publish, stream, messages(1), 0, TIMEOUT)]
                lookup = f'element(1, rabbit_amqqueue:lookup(rabbit_misc:r(<<"/">>, queue, <<"{stream}">>)))'
                eventually(lambda: rabbit_node.evaluate(lookup) == "ok")
                log_size = len(rabbit_node.log())
                publishes.append(pool.submit(second.publish, stream, messages(1), 0, TIMEOUT))
                eventually(lambda: "resource_locked" in rabbit_node.log()[log_size:] or publishes[1].done())
            finally:
                rabbit_node.evaluate("ok = sys:resume(rabbit_stream_coordinator)")
            for publish in publishes:
                publish.result()
