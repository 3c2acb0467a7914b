"""Queues and streams, and the consumers that they serve."""

from __future__ import annotations

import calendar
import math
import time
from collections import Counter, deque
from collections.abc import Callable
from datetime import datetime
from typing import Any, Protocol

from msgspec import Struct, structs

from .message import Message
from .timers import Timers


class Server(Protocol):
    """What a queue uses of its server."""

    timers: Timers
    delivery_limit: float

    def publish(self, message: Message) -> bool: ...


class Entry(Struct, eq=False):
    """A message in a queue. ``offset`` is its position in a stream."""

    message: Message
    arrived: float
    returns: int = 0
    offset: int = 0


class Consumer(Struct, eq=False):
    """Its ``prefetch`` never changes, and limits only what it holds itself. 0 means no limit."""

    tag: str
    queue: Queue
    prefetch: int
    no_ack: bool
    arguments: dict[str, Any]
    deliver: Callable[[Consumer, Entry], None]
    held: list[Entry] = []
    is_cancelled: bool = False
    next_offset: int = 0

    @property
    def has_credit(self) -> bool:
        return not self.is_cancelled and len(self.held) < (self.prefetch or math.inf)


class Queue:
    """A quorum queue, or a classic one, which does not count returns.

    ``consumers`` includes those that are cancelled, until they hold nothing. ``deliveries`` counts how often each
    message id was handed to a consumer. ``owner`` is the connection of an exclusive queue.
    """

    def __init__(self, server: Server, name: str, arguments: dict[str, Any]) -> None:
        self.name = name
        self.arguments = arguments
        self.owner: Any = None
        self.auto_delete = False
        self.consumers: list[Consumer] = []
        self.deliveries: Counter[str] = Counter()
        self._server = server
        self._is_quorum = arguments.get("x-queue-type") == "quorum"
        self._ttl = arguments.get("x-message-ttl", math.inf) / 1000
        self._returned: deque[Entry] = deque()
        self._new: deque[Entry] = deque()
        self._turns: deque[Consumer] = deque()  # the consumers with credit, in the order in which they are served

    @property
    def ready(self) -> list[Message]:
        return [entry.message for entry in (*self._returned, *self._new)]

    @property
    def consumer_count(self) -> int:
        """Leaves out the consumers that wait to become the single active one."""
        return len(self._active) + sum(consumer.is_cancelled for consumer in self.consumers)

    @property
    def _active(self) -> list[Consumer]:
        subscribed = [consumer for consumer in self.consumers if not consumer.is_cancelled]
        return subscribed[:1] if self.arguments.get("x-single-active-consumer") else subscribed

    def headers_of(self, entry: Entry) -> dict[str, int]:
        """Returns the headers that a delivery gets from this queue."""
        if self._is_quorum and entry.returns:
            return {"x-delivery-count": entry.returns}
        return {}

    def put(self, message: Message) -> None:
        self._new.append(Entry(message, time.monotonic()))
        if self._ttl < math.inf:
            self._server.timers.call_at(time.monotonic() + self._ttl, self._expire)
        self._dispatch()

    def purge(self) -> int:
        count = len(self.ready)
        self._returned.clear()
        self._new.clear()
        return count

    def subscribe(self, consumer: Consumer) -> None:
        self.consumers.append(consumer)
        self._update(consumer)

    def cancel(self, consumer: Consumer) -> None:
        consumer.is_cancelled = True
        self._update(consumer)

    def acknowledge(self, consumer: Consumer, entries: list[Entry]) -> None:
        for entry in entries:
            consumer.held.remove(entry)
        self._update(consumer)

    def reject(self, consumer: Consumer, entries: list[Entry]) -> None:
        for entry in entries:
            self._dead_letter(entry, "rejected")
        self.acknowledge(consumer, entries)

    def requeue(self, consumer: Consumer, entries: list[Entry]) -> None:
        """Returned messages come first, except in a quorum queue without a delivery limit."""
        is_unlimited = self._is_quorum and self._delivery_limit == math.inf
        self._return(consumer, entries, self._new if is_unlimited else self._returned)

    def take_back(self, consumer: Consumer) -> None:
        """Returns what a consumer has held when its channel ended. These messages always come first."""
        self._return(consumer, list(consumer.held), self._returned)

    @property
    def _delivery_limit(self) -> float:
        return min(self.arguments.get("x-delivery-limit", math.inf), self._server.delivery_limit)

    def _return(self, consumer: Consumer, entries: list[Entry], destination: deque[Entry]) -> None:
        for entry in entries:
            entry.returns += 1
            if self._is_quorum and entry.returns > self._delivery_limit:
                self._dead_letter(entry, "delivery_limit")
            else:
                destination.append(entry)
        self.acknowledge(consumer, entries)
        self._expire()

    def _update(self, consumer: Consumer) -> None:
        if consumer.is_cancelled and not consumer.held and consumer in self.consumers:
            self.consumers.remove(consumer)
        self._turns = deque(waiting for waiting in self._turns if not waiting.is_cancelled)
        self._turns += [
            candidate for candidate in self._active if candidate.has_credit and candidate not in self._turns
        ]
        self._dispatch()

    def _dispatch(self) -> None:
        while self._turns and (self._returned or self._new):
            consumer = self._turns.popleft()
            self._hand_out(consumer, (self._returned or self._new).popleft())
            if consumer.has_credit:
                self._turns.append(consumer)

    def _hand_out(self, consumer: Consumer, entry: Entry) -> None:
        self.deliveries[entry.message.id] += 1
        if not consumer.no_ack:
            consumer.held.append(entry)
        consumer.deliver(consumer, entry)

    def _expire(self) -> None:
        for entries in (self._returned, self._new):
            while entries and entries[0].arrived + self._ttl <= time.monotonic():
                self._dead_letter(entries.popleft(), "expired")

    def _dead_letter(self, entry: Entry, reason: str) -> None:
        exchange = self.arguments.get("x-dead-letter-exchange")
        if exchange is None:
            return
        message = entry.message
        death = {"queue": self.name, "reason": reason, "count": 1, "exchange": message.exchange}
        deaths = ({**death, "routing-keys": [message.key]}, *message.deaths)
        key = self.arguments.get("x-dead-letter-routing-key", message.key)
        self._server.publish(structs.replace(message, exchange=exchange, key=key, deaths=deaths))


class Stream(Queue):
    """Keeps all messages, and each consumer reads them from an offset of its own. Settling only gives it credit."""

    def __init__(self, server: Server, name: str, arguments: dict[str, Any]) -> None:
        super().__init__(server, name, arguments)
        self._log: list[Entry] = []

    @property
    def ready(self) -> list[Message]:
        return [entry.message for entry in self._log]

    def headers_of(self, entry: Entry) -> dict[str, int]:
        return {"x-stream-offset": entry.offset}

    def put(self, message: Message) -> None:
        self._log.append(Entry(message, time.time(), offset=len(self._log)))
        self._dispatch()

    def subscribe(self, consumer: Consumer) -> None:
        consumer.next_offset = self._offset_of(consumer.arguments.get("x-stream-offset", "next"))
        super().subscribe(consumer)

    def _return(self, consumer: Consumer, entries: list[Entry], destination: deque[Entry]) -> None:
        self.acknowledge(consumer, entries)

    def _offset_of(self, start: int | str | datetime) -> int:
        end = len(self._log)
        if isinstance(start, datetime):
            moment = calendar.timegm(start.utctimetuple())
            return sum(entry.arrived < moment for entry in self._log)
        if isinstance(start, int):
            return min(start, end)
        return {"first": 0, "last": max(end - 1, 0), "next": end}[start]

    def _dispatch(self) -> None:
        for consumer in self.consumers:
            while consumer.has_credit and consumer.next_offset < len(self._log):
                self._hand_out(consumer, self._log[consumer.next_offset])
                consumer.next_offset += 1
