"""The state of the server: its exchanges and queues, and the routes between them."""

import itertools
import math
import re
from collections import Counter
from collections.abc import Callable
from functools import cache
from typing import Any

from msgspec import Struct
from pika import spec

from .message import Message
from .queues import Queue, Stream
from .timers import Timers


class ChannelError(Exception):
    """Closes the channel with an AMQP reply code."""

    def __init__(self, code: int, text: str) -> None:
        super().__init__(text)
        self.code = code


class Exchange(Struct, eq=False):
    """Each binding has a key and a destination."""

    type: str
    alternate: str | None
    bindings: list[tuple[str, Exchange | Queue]] = []

    def destinations(self, key: str) -> list[Exchange | Queue]:
        return [destination for pattern, destination in self.bindings if self._matches(pattern, key)]

    def _matches(self, pattern: str, key: str) -> bool:
        if self.type == "topic":
            return _topic_pattern(pattern).fullmatch(f".{key}") is not None
        return self.type == "fanout" or pattern == key


class Server:
    """``delivery_limit`` acts like a policy ``delivery-limit`` for all quorum queues. ``on_deleted`` has a callback
    for each open channel."""

    def __init__(self) -> None:
        self.delivery_limit: float = math.inf
        self.exchanges: dict[str, Exchange] = {}
        self.queues: dict[str, Queue] = {}
        self.on_deleted: list[Callable[[Queue], None]] = []
        self.timers = Timers()
        self._numbers = itertools.count(1)

    def deliveries(self, name: str) -> Counter[str]:
        """Returns how often the queue has handed out each message id, also to a consumer that was just cancelled."""
        return self.queue(name).deliveries

    def disconnect_workers(self) -> None:
        """Cuts the connections on which workers consume, each of which owns a queue for its notices."""
        for connection in [queue.owner for queue in self.queues.values() if queue.owner is not None]:
            connection.cut()

    def new_name(self, prefix: str) -> str:
        return f"{prefix}{next(self._numbers)}"

    def exchange(self, name: str) -> Exchange:
        if name not in self.exchanges:
            raise ChannelError(spec.NOT_FOUND, f"NOT_FOUND - no exchange '{name}' in vhost '/'")
        return self.exchanges[name]

    def queue(self, name: str) -> Queue:
        if name not in self.queues:
            raise ChannelError(spec.NOT_FOUND, f"NOT_FOUND - no queue '{name}' in vhost '/'")
        return self.queues[name]

    def declare_queue(self, name: str, arguments: dict[str, Any]) -> Queue:
        if name not in self.queues:
            kind = Stream if arguments.get("x-queue-type") == "stream" else Queue
            self.queues[name] = kind(self, name, arguments)
        queue = self.queues[name]
        for argument in {**queue.arguments, **arguments}:
            received, current = arguments.get(argument, "none"), queue.arguments.get(argument, "none")
            if received != current:
                raise ChannelError(
                    spec.PRECONDITION_FAILED,
                    f"PRECONDITION_FAILED - inequivalent arg '{argument}' for queue '{name}' in vhost '/':"
                    f" received {received} but current is {current}",
                )
        return queue

    def bind(self, source: str, key: str, destination: Exchange | Queue) -> None:
        bindings = self.exchange(source).bindings
        if (key, destination) not in bindings:
            bindings.append((key, destination))

    def unbind(self, source: str, key: str, destination: Exchange | Queue) -> None:
        exchange = self.exchange(source)
        exchange.bindings = [binding for binding in exchange.bindings if binding != (key, destination)]

    def delete_exchange(self, name: str) -> None:
        self._remove_bindings_to(self.exchanges.pop(name, None))

    def delete_queue(self, queue: Queue) -> int:
        """Returns the number of ready messages that it had."""
        if self.queues.get(queue.name) is queue:
            del self.queues[queue.name]
        self._remove_bindings_to(queue)
        for callback in self.on_deleted:
            callback(queue)
        return queue.purge()

    def _remove_bindings_to(self, destination: Exchange | Queue | None) -> None:
        for exchange in self.exchanges.values():
            exchange.bindings = [(key, other) for key, other in exchange.bindings if other is not destination]

    def publish(self, message: Message) -> bool:
        """Returns whether any queue has received the message."""
        if message.exchange:
            queues = self._route(self.exchanges.get(message.exchange), message.key)
        else:
            queues = [self.queues[message.key]] if message.key in self.queues else []
        for queue in dict.fromkeys(queues):
            queue.put(message)
        return bool(queues)

    def _route(self, exchange: Exchange | None, key: str) -> list[Queue]:
        if exchange is None:
            return []
        destinations = exchange.destinations(key)
        if not destinations:
            return self._route(self.exchanges.get(exchange.alternate), key)
        queues = []
        for destination in destinations:
            if isinstance(destination, Queue):
                queues.append(destination)
            else:
                queues += self._route(destination, key)
        return queues


@cache
def _topic_pattern(binding_key: str) -> re.Pattern[str]:
    """Returns an expression for routing keys that have a dot before each word."""
    wildcards = {"*": r"\.[^.]*", "#": r"(?:\.[^.]*)*"}
    return re.compile("".join(wildcards.get(word, re.escape(f".{word}")) for word in binding_key.split(".")))
