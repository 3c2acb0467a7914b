"""Live events while everything breaks: two live servers behind a proxy are killed, the broker is restarted, and 500
clients on all transports are cut, sleep, and come back to either server.

Held if each client's list of received events equals what was sent to it: in order, without a gap, without a repeat.
"""

import asyncio
import random
import signal
import sqlite3
import subprocess
import time
from collections import Counter, defaultdict
from collections.abc import Callable
from contextlib import closing, suppress
from typing import Any, Final

from postroom import asend_event, configure
from postroom.base.wire.message import new_id
from postroom.errors import BrokerError
from postroom.live.token import issue
from testbed.live_client import LiveClient, Reload, Transport
from testbed.live_server import SECRET, position, serving, start_server
from testbed.rabbit import free_ports
from testbed.result import Result, progress
from testbed.scene import Scene, kill, scene
from testbed.waiting import TIMEOUT

TRANSPORTS: Final[tuple[Transport, ...]] = ("websocket", "stream", "poll")
GROUPS: Final = 20
PUBLISHERS: Final = 4
RATE: Final = 5.0  # events a second, of each publisher


def run(broker: str = "sqlite", short: bool = False) -> Result:
    """500 clients for 3 minutes, 10 kills of a server and 5 restarts of the broker. In the short form 50 clients, 2
    kills and 1 restart."""
    result = Result(f"live-resume-{broker}")
    with scene(broker) as here:
        configure(broker=here.url)
        asyncio.run(_soak(here, short, result))
        if not result.held:
            progress(here.log()[-6000:])
    return result


async def _soak(here: Scene, short: bool, result: Result) -> None:
    clients, seconds, kills, restarts = (50, 4.0, 2, 1) if short else (500, 180.0, 10, 5)
    longest = 1.0 if short else 10.0
    servers = Servers(lambda port: start_server(here, port))
    await servers.start()
    proxy = Proxy(servers.ports)
    url = f"http://127.0.0.1:{await proxy.open()}/live/"
    since = await position(servers.ports[0])
    everybody = [Listener(number, url, since, longest) for number in range(clients)]
    listening = [asyncio.create_task(each.listen()) for each in everybody]
    senders = [Sender(number, clients) for number in range(PUBLISHERS)]
    sending = [asyncio.create_task(each.send()) for each in senders]
    faults = [
        asyncio.create_task(now_and_then(kills, seconds, servers.kill_one)),
        asyncio.create_task(
            now_and_then(restarts, seconds, lambda: asyncio.to_thread(_restart_broker, here, longest))
        ),
        asyncio.create_task(now_and_then(clients // 2 if short else 4 * clients, seconds, proxy.cut_one)),
    ]
    await asyncio.gather(*faults)
    progress("no more faults")
    for port in servers.ports:
        await serving(port)
    before = sum(len(each.sent) for each in senders)
    while sum(len(each.sent) for each in senders) < before + 40:
        await asyncio.sleep(0.1)
    for each in senders:
        each.over = True
    await asyncio.gather(*sending)
    for listener in everybody:
        listener.restless = False
    sent: defaultdict[str, list[list[int]]] = defaultdict(list)
    for each in senders:
        for audience, event in each.sent:
            sent[audience].append(event)
    expected = [sorted(event for audience in each.audiences for event in sent[audience]) for each in everybody]
    with suppress(TimeoutError):
        async with asyncio.timeout(TIMEOUT):
            while any(len(e.events) < len(w) for e, w in zip(everybody, expected, strict=True)):
                await asyncio.sleep(0.1)
    await asyncio.sleep(0.5)  # for what should not come
    for task in listening:
        task.cancel()
    ended = await asyncio.gather(*listening, return_exceptions=True)
    for error in ended:
        if not isinstance(error, asyncio.CancelledError):
            progress(f"a client failed: {error!r}")
    wrong = Counter[str]()
    for listener, wanted in zip(everybody, expected, strict=True):
        fault = _fault(listener.events, wanted)
        if fault:
            wrong[fault] += 1
            progress(f"client {listener.number} ({listener.transport}): {fault}; {len(wanted)} were sent to it")
    # What several publishers send at once has one order too, the stream's: all clients must agree on it.
    orders = {tuple(map(tuple, each.events_to_all())) for each in everybody}
    alive = await servers.stop()
    result.note(
        clients=clients,
        sent=sum(len(each.sent) for each in senders),
        received=sum(len(each.events) for each in everybody),
        connections=proxy.accepted,
        cut=proxy.cuts,
        sent_again=sum(each.repeated for each in senders),
        faults=dict(wrong),
    )
    result.at_least("servers_killed", servers.kills, kills)
    result.at_most("wrong_lists", sum(wrong.values()), 0)
    result.at_most("different_orders", len(orders) - 1, 0)
    result.at_most("told_to_reload", sum(each.reloads for each in everybody), 0)
    result.at_most("clients_failed", sum(not isinstance(each, asyncio.CancelledError) for each in ended), 0)
    result.at_least("servers_alive", alive, 2)


def _fault(got: list[list[int]], wanted: list[list[int]]) -> str:
    """What is wrong with a client's list; empty if nothing is."""
    if len({tuple(event) for event in got}) < len(got):
        return "repeats"
    if sorted(got) != wanted:
        return f"{len(wanted) - len(got)} missing"
    # Of each publisher in order: the sort is by publisher, then number.
    return "" if sorted(got, key=lambda event: event[0]) == wanted else "out of order"


async def now_and_then(times: int, seconds: float, act: Any) -> None:
    """Does something so many times at random moments of that time."""
    start = time.monotonic()
    for moment in sorted(random.uniform(0.05, 0.95) * seconds for _ in range(times)):
        await asyncio.sleep(start + moment - time.monotonic())
        await act()


def _restart_broker(here: Scene, longest: float) -> None:
    if here.server is not None:
        here.server.kill()
        here.server.start()
        progress("the broker was killed, and runs again")
        return
    with closing(sqlite3.connect(here.database, timeout=TIMEOUT, isolation_level=None)) as connection:
        connection.execute("BEGIN IMMEDIATE")
        time.sleep(random.uniform(0.5, longest))  # a publish gives up after 5 s
        connection.execute("ROLLBACK")
    progress("the broker's file was locked")


class Sender:
    """Sends numbered events, one after the other. What may not have arrived, it sends again."""

    def __init__(self, number: int, clients: int) -> None:
        self.sent: list[tuple[str, list[int]]] = []
        self.repeated = 0
        self.over = False
        self._number = number
        self._audiences = ["all", *(f"group:{number}" for number in range(GROUPS))]
        self._clients = clients

    async def send(self) -> None:
        """Until ``over``."""
        count = 0
        while not self.over:
            count += 1
            audience = random.choice([*self._audiences, f"user:{random.randrange(self._clients)}"])
            event, event_id = [self._number, count, int(audience == "all")], new_id()
            while True:
                try:
                    await asend_event(event, to=audience, event_id=event_id)
                    break
                except BrokerError:
                    self.repeated += 1
            self.sent.append((audience, event))
            await asyncio.sleep(random.expovariate(RATE))


class Listener:
    """A browser that changes its transport, goes away without a word, sleeps, and comes back."""

    def __init__(self, number: int, url: str, position: str, longest: float) -> None:
        self.number = number
        self.events: list[list[int]] = []
        self.reloads = 0
        self.transport: Transport = "websocket"
        self.restless = True
        self.audiences = ("all", f"group:{number % GROUPS}", f"user:{number}")
        self._url = url
        self._position = position
        self._longest_sleep = longest

    async def listen(self) -> None:
        """Until cancelled."""
        while True:
            self.transport = random.choice(TRANSPORTS)
            token = issue(SECRET, self.number, self.audiences)
            async with LiveClient(self._url, token, self._position, self.transport) as client:
                with suppress(TimeoutError):
                    async with asyncio.timeout(random.expovariate(1 / 20)):
                        await self._receive(client)
                self._position = client.position
            if self.restless:
                await asyncio.sleep(random.choice([0.0, 0.0, 0.1, 1.0]) * random.random() * self._longest_sleep)

    async def _receive(self, client: LiveClient) -> None:
        while True:
            try:
                async for event in client:
                    self.events.append(event)
            except Reload:
                self.reloads += 1
                progress(f"client {self.number} ({self.transport}) was told to reload, and is at {client.position}")

    def events_to_all(self) -> list[list[int]]:
        """Those that every client gets."""
        return [event for event in self.events if event[2]]


class Servers:
    """Two live servers, which are started again when they were killed. ``start`` starts one at a port."""

    def __init__(self, start: Callable[[int], subprocess.Popen[bytes]]) -> None:
        self.ports = free_ports(2)
        self.kills = 0
        self._start = start
        self._processes: list[subprocess.Popen[bytes]] = []

    async def start(self) -> None:
        """Returns when both serve."""
        self._processes = [self._start(port) for port in self.ports]
        for port in self.ports:
            await serving(port)

    async def kill_one(self) -> None:
        """One that serves, so that a server is killed and not only its start."""
        place = random.randrange(2)
        with suppress(TimeoutError):
            async with asyncio.timeout(10):  # without a broker it may not get so far
                await serving(self.ports[place])
        kill(self._processes[place].pid)
        await asyncio.to_thread(self._processes[place].wait)
        self._processes[place] = self._start(self.ports[place])
        self.kills += 1

    async def stop(self) -> int:
        """How many still ran, and ended as they should."""
        for process in self._processes:
            process.send_signal(signal.SIGTERM)
        return [await asyncio.to_thread(process.wait, TIMEOUT) for process in self._processes].count(0)


class Proxy:
    """Gives connections to the ports in turn, as a load balancer does, and leaves out those where nobody answers."""

    def __init__(self, ports: list[int]) -> None:
        self.accepted = 0
        self.cuts = 0
        self._ports = ports
        self._open: set[asyncio.StreamWriter] = set()

    async def open(self) -> int:
        """The port on which it listens from now on."""
        server = await asyncio.start_server(self._accept, "127.0.0.1", 0, backlog=1000)
        return int(server.sockets[0].getsockname()[1])

    async def cut_one(self) -> None:
        """Ends a connection at random, wherever it is."""
        if self._open:
            self.cuts += 1
            random.choice(list(self._open)).transport.abort()

    async def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.accepted += 1
        for turn in range(len(self._ports)):
            with suppress(OSError):
                far_reader, far = await asyncio.open_connection(
                    "127.0.0.1", self._ports[(self.accepted + turn) % len(self._ports)]
                )
                break
        else:
            writer.transport.abort()
            return
        self._open.add(writer)
        try:
            async with asyncio.TaskGroup() as both:
                both.create_task(_forward(reader, far))
                both.create_task(_forward(far_reader, writer))
        finally:
            self._open.discard(writer)


async def _forward(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    with suppress(OSError):
        while data := await reader.read(65536):
            writer.write(data)
            await writer.drain()
    writer.close()
