"""The memory broker as a server: calls take time, acknowledgements are collected, and connections can fail.

A lost session behaves as on PostgreSQL. It keeps its events for a lease, and gets them again if it is back in time.
A *node* is a process that the simulation has started, with its descendants.
"""

import asyncio
import math
import os
import time
from collections import defaultdict
from collections.abc import Callable, Coroutine, Sequence
from concurrent.futures import Future
from functools import partial
from typing import Any, TypeVar

from postroom.base.policy.controls import decode_controls
from postroom.base.wire.message import Headers, Message
from postroom.base.wire.reserved_names import CONTROLS
from postroom.base.wire.states import EventState
from postroom.base.wire.stream import Entry
from postroom.brokers.interface.inspection import InspectedEvent
from postroom.brokers.memory import MemoryBroker, MemorySession
from postroom.brokers.questions import Answer, Question
from postroom.brokers.session import Delivery, Listener
from postroom.errors import BrokerError, NotPublished, PublishUnknown

from .kernel import Waiters, current

T = TypeVar("T")

URL = "memory://simulated"
NODE = "SIMULATED_NODE"
"""The environment variable with the name of a process's node."""
LEASE = 6.0
"""Seconds after which the broker releases the events of a session that it does not hear from."""
ACK_DELAY = 0.005
PATIENCE = 5.0
"""Seconds for which a call without a timeout of its own waits for the connection."""


class Link:
    """The network between a node and the broker. ``cuts`` counts how often it has failed."""

    def __init__(self) -> None:
        self.is_up = True
        self.cuts = 0
        self.latency = 0.0
        self.waiters = Waiters()


class SimulatedBroker(MemoryBroker):
    """All processes of the machine use this one object."""

    other_processes = True

    def __init__(self) -> None:
        super().__init__(URL)
        self.links: defaultdict[str, Link] = defaultdict(Link)
        self.results = partial(self._statement, self.results)
        self._readers: defaultdict[str, list[asyncio.Future[None]]] = defaultdict(list)

    # Faults

    def cut(self, node: str) -> None:
        """Ends the node's connections, and refuses new ones until ``mend``."""
        self.links[node].is_up = False
        self.links[node].cuts += 1
        for session in self.sessions_of(node):
            session.lose()

    def mend(self, node: str) -> None:
        self.links[node].is_up = True
        self.links[node].waiters.wake()

    def sessions_of(self, node: str) -> list["SimulatedSession"]:
        return [session for session in self.sessions if session.link is self.links[node]]

    # Calls

    @property
    def link(self) -> Link:
        """That of the calling process."""
        return self.links[os.environ.get(NODE, "")]

    def publish(self, queue: str, messages: Sequence[Message], delay: float, timeout: float) -> None:
        ids = [message.id for message in messages]
        errors = NotPublished("the broker is unreachable", ids), PublishUnknown("the connection was lost", ids)
        self._call("publish", partial(self.put, queue, messages, delay), timeout, *errors)

    def _statement(self, table: Callable[..., Any], *arguments: Any) -> Any:
        error = BrokerError("the broker does not answer")
        return self._call("results", partial(table, *arguments), PATIENCE, error, error)

    def _call(self, name: str, act: Callable[[], T], timeout: float, refused: Exception, unknown: Exception) -> T:
        """Acts for a process, whose connection may be down before the call or fail before the answer arrives."""
        thread, link = current(), self.link
        thread.step(name)
        if not thread.wait(lambda: link.is_up, link.waiters, timeout):
            raise refused
        cuts, result = link.cuts, act()
        if link.latency:
            thread.sleep(link.latency)
        thread.step(f"answer to {name}")
        if link.cuts != cuts:
            raise unknown
        return result

    def put(self, name: str, messages: Any, delay: float) -> None:
        if name == CONTROLS:
            self.controls.change(decode_controls(messages))
            return
        super().put(name, messages, delay)
        for waiting in self._readers.pop(name, ()):
            if not waiting.get_loop().is_closed():
                waiting.get_loop().call_soon_threadsafe(lambda its=waiting: its.done() or its.set_result(None))

    def reader(self, stream: str, start: int | None = None, age: float = 0.0) -> Any:
        """Returns a reader that waits for entries, because polling would take most of the simulation's time."""
        reader = super().reader(stream, start, age)
        poll = reader.read

        async def read() -> list[Entry]:
            while not self._read_entries_after(stream, reader._after, 1):
                self._readers[stream].append(waiting := asyncio.get_running_loop().create_future())
                await waiting
            return await poll()

        reader.read = read
        return reader

    def browse(self, queue: str, state: EventState, visit: Callable[[InspectedEvent], bool]) -> None:
        held = [event.message for session in self.sessions for event in session.held[queue].values()]
        if state is not EventState.READY or not any(visit(InspectedEvent(EventState.IN_HAND, each)) for each in held):
            super().browse(queue, state, visit)

    def session(self, loop: asyncio.AbstractEventLoop, listener: Listener, name: str) -> "SimulatedSession":
        return SimulatedSession(self, loop, listener)


class SimulatedSession(MemorySession):
    """``is_connected`` is the broker's view. The listener learns of a loss when its process next runs."""

    def __init__(self, broker: SimulatedBroker, loop: asyncio.AbstractEventLoop, listener: Listener) -> None:
        super().__init__(broker, loop, listener)
        self.link = broker.link
        self.is_connected = True
        self._process = current().process
        self._lease_ends = math.inf
        self._losses = 0
        self._acks_arrive = 0.0  # a close does not overtake them, even if the latency has fallen meanwhile
        self._notes: dict[object, Headers] = {}
        self._reconnecting: asyncio.Task[None] | None = None
        self._process.on_exit.append(self._end_with_process)

    async def open(self) -> None:
        await self._wait_for_the_link()
        await super().open()

    async def _wait_for_the_link(self) -> None:
        while not self.link.is_up:
            await asyncio.sleep(self._process.kernel.chance.uniform(0.05, 0.5))

    # Losing the connection

    def lose(self) -> None:
        """Ends the connection. Other consumers get the session's events when its lease ends."""
        if self.is_connected:
            self.is_connected, self._lease_ends = False, time.monotonic() + LEASE
            self._losses += 1
            self._process.kernel.call_later(LEASE, partial(self._expire, self._losses))
            self._loop.call_soon_threadsafe(self._notice_the_loss)

    def _end_with_process(self) -> None:
        """A dead process closes its connection, which a broker cannot notice while the network is down."""
        if self.is_connected:
            self._subscriptions.clear()
            self.is_connected = False
            self._process.kernel.call_later(0.05, self.crash)

    def _expire(self, loss: int) -> None:
        if self.is_connected or loss != self._losses:
            return
        subscriptions = dict(self._subscriptions)
        self.crash()
        self._subscriptions.update(subscriptions)

    def _notice_the_loss(self) -> None:
        self._listener.on_disconnect("the connection was cut")
        self._reconnecting = self._loop.create_task(self._reconnect())

    async def _reconnect(self) -> None:
        await asyncio.sleep(0.01)
        await self._wait_for_the_link()
        self.is_connected = True
        if self in self._broker.sessions:
            self._listener.on_lease_extended(time.monotonic() + LEASE)
        else:
            await super().open()
        kept = [(queue, event) for queue, events in self.held.items() for event in events.values()]
        self.held.clear()
        for _, event in kept:
            event.returns += 1
        self._listener.on_reconnect()
        if kept:
            kept.sort(key=lambda pair: pair[1].place)
            self._listener.on_deliveries([self.hand_out(queue, event) for queue, event in kept])
        self.wake()

    @property
    def exclusive_until(self) -> float:
        return self._lease_ends

    def _poll(self) -> None:
        if self.is_connected:
            super()._poll()
        else:
            self._is_poll_scheduled = False

    def ask(self, question: Question) -> Future[Answer]:
        return super().ask(question) if self.is_connected else Future()

    # Settling

    def ack(self, deliveries: Sequence[Delivery]) -> None:
        self._acks_arrive = max(self._acks_arrive, self._loop.time() + ACK_DELAY + self.link.latency)
        self._loop.call_at(self._acks_arrive, self._if_connected, super().ack, deliveries)

    def give_back(self, deliveries: Sequence[Delivery]) -> None:
        for each in deliveries:  # commands arrive in order, so a note that is still on its way comes first
            if self.is_connected and each.tag in self._notes:
                super().note(each, self._notes.pop(each.tag)).close()
        self._if_connected(super().give_back, deliveries)

    async def flush(self) -> None:
        while not self.is_connected or self._loop.time() <= self._acks_arrive:
            await asyncio.sleep(0.05)

    def _if_connected(self, act: Callable[[Sequence[Delivery]], None], deliveries: Sequence[Delivery]) -> None:
        if self.is_connected:
            act(deliveries)

    async def reschedule(self, delivery: Delivery, headers: Headers, delay: float) -> bool:
        return await self._call("reschedule", partial(super().reschedule, delivery, headers, delay))

    async def bury(self, delivery: Delivery, headers: Headers) -> bool:
        return await self._call("bury", partial(super().bury, delivery, headers))

    def note(self, delivery: Delivery, headers: Headers) -> Coroutine[Any, Any, bool]:
        self._notes[delivery.tag] = headers
        return self._send_note(delivery, headers)

    async def _send_note(self, delivery: Delivery, headers: Headers) -> bool:
        try:
            return await self._call("note", partial(super().note, delivery, headers))
        finally:
            self._notes.pop(delivery.tag, None)

    async def _call(self, name: str, act: Callable[[], Any]) -> bool:
        """Returns False if the connection is lost before the answer arrives, whether or not the broker has acted."""
        losses = self._losses
        await asyncio.sleep(0.001)
        current().step(name)
        done = self.is_connected and await act()
        await asyncio.sleep(0.001 + self.link.latency)
        current().step(f"answer to {name}")
        return bool(done) and losses == self._losses

    async def close(self) -> None:
        await asyncio.sleep(max(self._acks_arrive - self._loop.time(), self.link.latency) + ACK_DELAY)
        if self._reconnecting is not None:
            self._reconnecting.cancel()
        if self.is_connected:
            await super().close()
