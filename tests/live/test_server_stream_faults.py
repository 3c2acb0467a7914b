"""What happens to the stream, or to the broker that has it, while live servers run: no client misses an event without
being told."""

import asyncio
import itertools
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

import aiohttp
import pytest

from postroom import asend_event, configure
from postroom.base.wire.message import new_id
from postroom.core.runtime import runtime
from postroom.errors import BrokerError
from postroom.live.send import EVENTS
from testbed.live_client import LiveClient, Reload, Transport
from testbed.proxy import Proxy
from testbed.rabbit import RabbitCluster, RabbitNode
from testbed.waiting import TIMEOUT, eventually
from tests.live.conftest import Server, delete_database, token

TRANSPORTS: tuple[Transport, ...] = ("websocket", "stream", "poll")


class Page:
    """A client that listens, and loads its data again when it is told to: ``events`` starts again then."""

    def __init__(self, url: str, transport: Transport) -> None:
        self.events: list[Any] = []
        self.reloads = 0
        self._client = LiveClient(url, token, "", transport)  # a replaced file makes all tokens void

    async def listen(self) -> None:
        async with self._client as client:
            while True:
                try:
                    async for event in client:
                        self.events.append(event)
                except Reload:
                    self.reloads += 1
                    self.events.clear()


async def until(true: Callable[[], object]) -> None:
    async with asyncio.timeout(TIMEOUT):
        while not true():
            await asyncio.sleep(0.02)


async def spoilt(server: Server, spoil: Callable[[], None]) -> None:
    """Three clients get ten events. Then ``spoil`` makes it unknown what comes next, and ten more are sent.
    All clients must be told to reload, once, and then get what is sent after that."""
    pages = [Page(server.url, transport) for transport in TRANSPORTS]
    listening = [asyncio.create_task(page.listen()) for page in pages]
    async with aiohttp.ClientSession() as session:

        async def connected() -> int:
            async with session.get(f"{server.url}health") as answer:
                return int((await answer.json())["clients"])

        async with asyncio.timeout(TIMEOUT):
            while await connected() < len(pages):
                await asyncio.sleep(0.02)
    for number in range(10):
        await asend_event(number, to="all")
    await until(lambda: all(page.events == list(range(10)) for page in pages))
    await asyncio.to_thread(spoil)
    for number in range(10, 20):
        await asend_event(number, to="all")
    await until(lambda: all(page.reloads for page in pages))
    await asend_event("later", to="all")
    await until(lambda: all(page.events[-1:] == ["later"] for page in pages))
    assert [page.reloads for page in pages] == [1, 1, 1]
    for task in listening:
        task.cancel()
    await asyncio.gather(*listening, return_exceptions=True)


@pytest.mark.medium
@pytest.mark.parametrize("broker_url", ["sqlite"], indirect=True)
def test_the_file_of_sqlite_is_deleted(start: Callable[..., Server], tmp_path: Path) -> None:
    server = start()  # if it reopened the file between two deletions, the file would be replaced twice
    asyncio.run(spoilt(server, lambda: server.while_paused(lambda: delete_database(tmp_path))))


@pytest.fixture
def stream(rabbit_node: RabbitNode, tmp_path: Path) -> Any:
    """A node of which ``send_event`` uses the virtual host ``/``, where there is no stream of live events."""
    configure(broker=rabbit_node.url, publish_timeout=TIMEOUT)
    _delete(rabbit_node)
    yield rabbit_node
    _delete(rabbit_node)
    runtime.current().configuration.use({}, tmp_path, "test")


def _delete(node: RabbitNode) -> None:
    name = f'rabbit_misc:r(<<"/">>, queue, <<"{EVENTS}">>)'
    node.evaluate(
        f"case rabbit_amqqueue:lookup({name}) of {{ok, Q}} -> rabbit_amqqueue:delete(Q, false, false, <<>>), ok;"
        " _ -> ok end"
    )


@pytest.mark.slow
@pytest.mark.rabbitmq
def test_the_stream_of_rabbitmq_is_deleted_and_made_again(stream: RabbitNode) -> None:
    server = Server(stream.url)
    asyncio.run(spoilt(server, lambda: _delete(stream)))
    server.stop()


@pytest.mark.slow
@pytest.mark.rabbitmq
def test_the_stream_is_truncated_while_a_server_has_no_connection(stream: RabbitNode) -> None:
    proxy = Proxy(stream.port)
    server = Server(proxy.through(stream.url))

    def truncate() -> None:
        proxy.hold()
        stream.set_policy(EVENTS, "max-length-bytes", 1_000_000)
        asyncio.run(fill())
        proxy.heal()

    async def fill() -> None:
        """RabbitMQ deletes whole segments, which are 16 MB."""
        for _ in range(6):
            await asyncio.gather(*(asend_event("x" * 60_000, to="nobody") for _ in range(100)))

    try:
        asyncio.run(spoilt(server, truncate))
    finally:
        stream.clear_policy(EVENTS)
        server.stop()
        proxy.close()


@pytest.mark.slow
@pytest.mark.rabbitmq
@pytest.mark.usefixtures("rabbit_installed")
def test_the_leader_is_killed_in_a_cluster_of_three(tmp_path: Path) -> None:
    with RabbitCluster() as cluster:
        configure(broker=cluster.url)
        servers = [Server(cluster.url), Server(cluster.url)]
        asyncio.run(_kill_leader(cluster, servers))
        for server in servers:
            server.stop()
        runtime.current().configuration.use({}, tmp_path, "test")


async def _kill_leader(cluster: RabbitCluster, servers: list[Server]) -> None:
    pages = [Page(server.url, transport) for server, transport in itertools.product(servers, TRANSPORTS)]
    listening = [asyncio.create_task(page.listen()) for page in pages]
    sent = -1

    async def send() -> None:
        nonlocal sent
        while True:
            event_id = new_id()
            while True:
                with suppress(BrokerError):
                    await asend_event(sent + 1, to="all", event_id=event_id)
                    break
            sent += 1

    sending = asyncio.create_task(send())
    await until(lambda: all(page.events for page in pages))
    first = [page.events[0] for page in pages]
    leader = await asyncio.to_thread(cluster.leader_of, EVENTS)
    assert leader is not None
    await asyncio.to_thread(leader.kill)
    before = sent
    await until(lambda: sent > before + 50)
    sending.cancel()
    with suppress(asyncio.CancelledError):
        await sending
    await until(lambda: all(page.events[-1] >= sent for page in pages))
    for page, its_first in zip(pages, first, strict=True):
        assert page.reloads == 0
        assert page.events == list(range(its_first, page.events[-1] + 1))
    for task in listening:
        task.cancel()
    await asyncio.gather(*listening, return_exceptions=True)


@pytest.mark.slow
def test_an_event_source_waits_for_a_broker_that_is_away(tmp_path: Path) -> None:
    """With any other status than 200 it would give up for good."""
    folder = tmp_path / "later"
    server = Server(f"sqlite:///{folder}/postroom.db", wait=False)

    async def listen() -> None:
        headers = {"Accept": "text/event-stream", "Cookie": f"postroom_live={token()}"}
        async with aiohttp.ClientSession(headers=headers) as session:
            async with asyncio.timeout(TIMEOUT):
                while not await serves(session):
                    await asyncio.sleep(0.1)
            async with session.get(server.url) as stream:
                assert stream.status == 200
                folder.mkdir()
                async with asyncio.timeout(TIMEOUT):
                    while not (await stream.content.readline()).startswith(b"id: "):
                        pass
            async with session.get(server.url, headers={"Cookie": "postroom_live=forged"}) as refused:
                assert refused.status == 401

    async def serves(session: aiohttp.ClientSession) -> bool:
        try:
            async with session.get(f"{server.url}health") as health:
                return health.status == 503
        except aiohttp.ClientConnectionError:
            return False

    asyncio.run(listen())
    server.stop()


def test_a_server_that_starts_without_its_broker_waits_for_it(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    folder = tmp_path / "later"
    server = Server(f"sqlite:///{folder}/postroom.db", wait=False)
    eventually(lambda: "trying again" in caplog.text)
    folder.mkdir()
    eventually(server.ready)
    server.stop()
