"""Live servers in the test's own process, each on a loop and a port of its own."""

import asyncio
import gc
import threading
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path

import aiohttp
import pytest

from postroom import configure
from postroom.base.wire.message import new_id
from postroom.brokers.base import Broker
from postroom.brokers.connect import connect
from postroom.core.runtime import runtime
from postroom.live.server import LiveServer
from postroom.live.token import issue
from testbed.rabbit import RabbitNode, free_ports
from testbed.waiting import TIMEOUT

SECRET = "a secret of at least 32 characters"
ALLOWED_ORIGIN = "https://allowed.example.com"


def token(user: object = 7, *audiences: str, lifetime: float = 600, publish: Iterable[str] = ()) -> str:
    """Returns a signed token. Its audiences default to the user's own and ``all``."""
    return issue(SECRET, user, audiences or (f"user:{user}", "all"), lifetime, publish=publish)


def delete_database(folder: Path) -> None:
    for path in folder.glob("postroom.db*"):
        path.unlink()


class Server:
    """A live server that runs in a thread, by default on a free port.

    With ``wait=False``, the constructor returns at once, and ``ready()`` returns whether the server has started.
    """

    def __init__(self, url: str, port: int = 0, *, wait: bool = True, new_loop=asyncio.new_event_loop) -> None:
        self.port = port or free_ports(1)[0]
        self.url = f"http://127.0.0.1:{self.port}/live/"
        self.broker: Broker = connect(url)
        self._loop = new_loop()
        self._ready = threading.Event()
        self._thread = threading.Thread(target=self._run, daemon=True)
        self._thread.start()
        self.ready = self._ready.is_set
        if wait:
            assert self._ready.wait(TIMEOUT)

    def _run(self) -> None:
        asyncio.set_event_loop(self._loop)
        server = LiveServer(self.broker, SECRET, [ALLOWED_ORIGIN])
        self._task = self._loop.create_task(server.run("127.0.0.1", self.port, self._ready.set))
        try:
            self._loop.run_until_complete(self._task)
        except asyncio.CancelledError:
            return
        finally:
            self._loop.close()

    def while_paused(self, action: Callable[[], None]) -> None:
        """Calls ``action`` on the server's loop, so that the server sees all of its effects at once."""

        async def call() -> None:
            action()

        asyncio.run_coroutine_threadsafe(call(), self._loop).result(TIMEOUT)

    def stop(self) -> None:
        if self._thread.is_alive():
            self._loop.call_soon_threadsafe(self._task.cancel)
            self._thread.join(TIMEOUT)
        self.broker.close()


@pytest.fixture(autouse=True)
def intact_headers() -> Iterator[None]:
    """Disables garbage collection with older versions of aiohttp, in which all threads write their HTTP headers into
    one buffer. A collection can switch threads meanwhile, and the server's response then overwrites the test's
    request. ``postroom live`` is not affected, because it uses aiohttp in one thread."""
    if tuple(map(int, aiohttp.__version__.split(".")[:2])) < (3, 14):
        gc.disable()
    yield
    gc.enable()


on_sqlite = pytest.mark.parametrize("broker_url", ["sqlite"], indirect=True)
"""Marks a test of the server or the browser in which the broker makes no difference."""


# The server's code is the same for both brokers, but their streams work and fail differently.
@pytest.fixture(params=["sqlite", pytest.param("rabbitmq", marks=pytest.mark.rabbitmq)])
def broker_url(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[str]:
    """Yields the URL of an empty broker, and configures ``send_event`` to use it."""
    if request.param == "sqlite":
        configure(broker=f"sqlite:///{tmp_path}/postroom.db")
        yield runtime.settings().broker
    else:
        node: RabbitNode = request.getfixturevalue("rabbit_node")
        vhost = new_id()
        url = node.add_vhost(vhost)
        configure(broker=url)
        yield url
        node.delete_vhost(vhost)
    runtime.current().configuration.use({}, tmp_path, "test")


@pytest.fixture
def start(broker_url: str) -> Iterator[Callable[..., Server]]:
    """Yields a function that starts a live server on the broker. The servers are stopped after the test."""
    servers: list[Server] = []

    def start_server(port: int = 0) -> Server:
        servers.append(Server(broker_url, port))
        return servers[-1]

    yield start_server
    for server in servers:
        server.stop()
