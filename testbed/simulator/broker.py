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
from typing import Any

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

URL = "memory://simulated"
NODE = "SIMULATED_NODE"
"""The environment variable with the name of a process's node."""
LEASE = 6.0
"""Seconds after which the broker releases the events of a session that it does not hear from."""
ACK_DELAY = 0.005
CONNECT_TIMEOUT = 5.0
"""Seconds for which a call without a timeout of its own waits for the connection."""


class Link:
    """The network between a node and the broker. ``cuts`` counts how often it has failed."""

    def __init__(self) -> None:
        self.is_up = True
        self.cuts = 0
        self.latency = 0.0
        self.waiters = Waiters()


class SimulatedBroker(MemoryBroker):
    """A memory broker that all processes of the machine share. Each node reaches it through a ``Link``."""

    other_processes = True

    def __init__(self) -> None:
        super().__init__(URL)
        self.links: defaultdict[str, Link] = defaultdict(Link)
        self.results = partial(self._run_statement, self.results)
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

    def sessions_of(self, node: str) -> list[SimulatedSession]:
        return [session for session in self.sessions if session.link is self.links[node]]

    # Calls

    @property
    def link(self) -> Link:
        """The link of the calling process's node."""
        return self.links[os.environ.get(NODE, "")]

    def publish(self, queue: str, messages: Sequence[Message], delay: float, timeout: float) -> None:
        ids = [message.id for message in messages]
        errors = NotPublished("the broker is unreachable", ids), PublishUnknown("the connection was lost", ids)
        self._call("publish", partial(self.put, queue, messages, delay), timeout, *errors)

    def _run_statement(self, table: Callable[..., Any], *arguments: Any) -> Any:
        error = BrokerError("the broker does not answer")
        return self._call("results", partial(table, *arguments), CONNECT_TIMEOUT, error, error)

    def _call[T](
        self,
        name: str,
        operation: Callable[[], T],
        timeout: float,
        refused_error: Exception,
        unknown_outcome_error: Exception,
    ) -> T:
        """Calls ``operation`` over the calling process's link, and returns its result.

        Raises ``refused_error`` if the link stays down for ``timeout`` seconds, and ``unknown_outcome_error`` if
        it fails before the response arrives.
        """
        thread, link = current(), self.link
        thread.step(name)
        if not thread.wait(lambda: link.is_up, link.waiters, timeout):
            raise refused_error
        cuts = link.cuts
        result = operation()
        if link.latency:
            thread.sleep(link.latency)
        thread.step(f"answer to {name}")
        if link.cuts != cuts:
            raise unknown_outcome_error
        return result

    def put(self, name: str, messages: Any, delay: float) -> None:
        if name == CONTROLS:
            self.controls.change(decode_controls(messages))
            return
        super().put(name, messages, delay)
        for future in self._readers.pop(name, ()):
            if not future.get_loop().is_closed():
                future.get_loop().call_soon_threadsafe(_wake_reader, future)

    def reader(self, stream: str, start: int | None = None, age: float = 0.0) -> Any:
        """Returns a reader that waits for entries, because polling would take most of the simulation's time."""
        reader = super().reader(stream, start, age)
        poll = reader.read

        async def read() -> list[Entry]:
            while not self._read_entries_after(stream, reader._after, 1):
                future = asyncio.get_running_loop().create_future()
                self._readers[stream].append(future)
                await future
            return await poll()

        reader.read = read
        return reader

    def browse(self, queue: str, state: EventState, visit: Callable[[InspectedEvent], bool]) -> None:
        held_messages = [event.message for session in self.sessions for event in session.held[queue].values()]
        if state is not EventState.READY or not any(
            visit(InspectedEvent(EventState.IN_HAND, message)) for message in held_messages
        ):
            super().browse(queue, state, visit)

    def session(self, loop: asyncio.AbstractEventLoop, listener: Listener, name: str) -> SimulatedSession:
        return SimulatedSession(self, loop, listener)


class SimulatedSession(MemorySession):
    """A consumer's session, whose connection can be lost.

    ``is_connected`` is the broker's view. The listener is notified of a loss when its process next runs.
    """

    def __init__(self, broker: SimulatedBroker, loop: asyncio.AbstractEventLoop, listener: Listener) -> None:
        super().__init__(broker, loop, listener)
        self.link = broker.link
        self.is_connected = True
        self._process = current().process
        self._lease_ends_at = math.inf
        self._losses = 0
        self._acks_arrive_at = 0.0  # a close does not overtake them, even if the latency has fallen meanwhile
        self._notes: dict[object, Headers] = {}
        self._reconnect_task: asyncio.Task[None] | None = None
        self._process.on_exit.append(self._end_with_process)

    async def open(self) -> None:
        await self._wait_for_link()
        await super().open()

    async def _wait_for_link(self) -> None:
        while not self.link.is_up:
            await asyncio.sleep(self._process.kernel.chance.uniform(0.05, 0.5))

    # Losing the connection

    def lose(self) -> None:
        """Ends the connection. Other consumers get the session's events when its lease ends."""
        if self.is_connected:
            self.is_connected = False
            self._lease_ends_at = time.monotonic() + LEASE
            self._losses += 1
            self._process.kernel.call_later(LEASE, partial(self._expire, self._losses))
            self._loop.call_soon_threadsafe(self._report_disconnect)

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

    def _report_disconnect(self) -> None:
        self._listener.on_disconnect("the connection was cut")
        self._reconnect_task = self._loop.create_task(self._reconnect())

    async def _reconnect(self) -> None:
        await asyncio.sleep(0.01)
        await self._wait_for_link()
        self.is_connected = True
        if self in self._broker.sessions:
            self._listener.on_lease_extended(time.monotonic() + LEASE)
        else:
            await super().open()
        held_events = [(queue, event) for queue, events in self.held.items() for event in events.values()]
        self.held.clear()
        for _, event in held_events:
            event.returns += 1
        self._listener.on_reconnect()
        if held_events:
            held_events.sort(key=lambda pair: pair[1].place)
            self._listener.on_deliveries([self.hand_out(queue, event) for queue, event in held_events])
        self.wake()

    @property
    def exclusive_until(self) -> float:
        return self._lease_ends_at

    def _poll(self) -> None:
        if self.is_connected:
            super()._poll()
        else:
            self._is_poll_scheduled = False

    def ask(self, question: Question) -> Future[Answer]:
        return super().ask(question) if self.is_connected else Future()

    # Settling

    def ack(self, deliveries: Sequence[Delivery]) -> None:
        self._acks_arrive_at = max(self._acks_arrive_at, self._loop.time() + ACK_DELAY + self.link.latency)
        self._loop.call_at(self._acks_arrive_at, self._call_if_connected, super().ack, deliveries)

    def give_back(self, deliveries: Sequence[Delivery]) -> None:
        for delivery in deliveries:  # commands arrive in order, so a note that is still on its way comes first
            if self.is_connected and delivery.tag in self._notes:
                super().note(delivery, self._notes.pop(delivery.tag)).close()
        self._call_if_connected(super().give_back, deliveries)

    async def flush(self) -> None:
        while not self.is_connected or self._loop.time() <= self._acks_arrive_at:
            await asyncio.sleep(0.05)

    def _call_if_connected(
        self, operation: Callable[[Sequence[Delivery]], None], deliveries: Sequence[Delivery]
    ) -> None:
        if self.is_connected:
            operation(deliveries)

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

    async def _call(self, name: str, operation: Callable[[], Any]) -> bool:
        """Returns False if the connection is lost before the answer arrives, whether or not the broker has acted."""
        losses = self._losses
        await asyncio.sleep(0.001)
        current().step(name)
        has_succeeded = self.is_connected and await operation()
        await asyncio.sleep(0.001 + self.link.latency)
        current().step(f"answer to {name}")
        return bool(has_succeeded) and losses == self._losses

    async def close(self) -> None:
        await asyncio.sleep(max(self._acks_arrive_at - self._loop.time(), self.link.latency) + ACK_DELAY)
        if self._reconnect_task is not None:
            self._reconnect_task.cancel()
        if self.is_connected:
            await super().close()


def _wake_reader(future: asyncio.Future[None]) -> None:
    if not future.done():
        future.set_result(None)
