"""Publishing, as the calling thread sees it: it hands its messages over, waits for their confirms, and reports.

``sender`` does the work, on the one connection that all threads of the process share.
"""

import asyncio
import time
from collections import deque
from collections.abc import Callable, Sequence

from postroom.brokers.base import PUBLISH_WINDOW
from postroom.errors import NotPublished, PublishError, PublishUnknown, Unsupported
from postroom.threads import ServiceThread, gate
from postroom.wire.headers import KEY, LIMIT_KEY, urgent
from postroom.wire.message import MOST_BODY, Message

from . import delays, messages, topology
from .io_thread import EXIT_TIMEOUT, IOThread
from .sender import BLOCKED, CONFIRMED, FAILED, SENT, UNKNOWN, UNSENT, Call, Item, Part, Sender

Unpublished = tuple[str, int, str]
"""A message that is not confirmed: its id, its state, and the reason."""


class Publisher:
    """Nothing is opened before the first publish. ``make`` returns the sender for a loop, once in each process and
    again after ``close``."""

    def __init__(self, name: str, make: Callable[[asyncio.AbstractEventLoop], Sender]) -> None:
        self._name = name
        self._make = make
        self._io: IOThread | None = None  # only for the service thread, which no exception from outside interrupts
        self._thread = ServiceThread("postroom-writer", self._take, self._disconnect)

    def publish(self, queue: str, given: Sequence[Message], delay: float, timeout: float) -> None:
        """As ``Broker.publish``. While one window is confirmed, the next is made and sent."""
        unpublished: list[Unpublished] = []
        under_way: deque[Call] = deque()
        try:
            for start in range(0, len(given), PUBLISH_WINDOW):
                window = given[start : start + PUBLISH_WINDOW]
                if unpublished:  # events before these are missing, so these must not arrive either
                    unpublished += [(message.id, UNSENT, "") for message in window]
                    continue
                try:
                    call = _call(queue, window, delay, time.monotonic() + timeout)
                except (ValueError, Unsupported) as error:
                    unpublished += [(message.id, FAILED, str(error)) for message in window]
                    continue
                under_way.append(call)
                self._thread.put(call)
                if len(under_way) > 1:
                    unpublished += self._unpublished(under_way[0], timeout)
                    under_way.popleft()
            while under_way:
                unpublished += self._unpublished(under_way[0], timeout)
                under_way.popleft()
        finally:
            for call in under_way:  # an exception from outside
                self._give_up(call)
        if unpublished:
            raise _error(queue, len(given), unpublished)

    def close(self) -> None:
        """Disconnects within a second. The next publish connects again."""
        self._thread.close(EXIT_TIMEOUT)

    def _unpublished(self, call: Call, timeout: float) -> list[Unpublished]:
        """Waits for a call. Returns what is not confirmed then."""
        if not call.settled.wait(call.deadline - time.monotonic()):
            if not call.why and call.sender is not None and call.sender.blocked:
                call.why = BLOCKED
            self._give_up(call)
        within = f"within {round(timeout, 1):g} seconds"
        late = f"RabbitMQ did not take it {within}" + (f" ({call.why})" if call.why else "")
        return [
            (item.id, state, item.why or (f"no confirm {within}" if state in (SENT, UNKNOWN) else late))
            for item in call.items
            if (state := item.state) != CONFIRMED
        ]

    def _give_up(self, call: Call) -> None:
        call.given_up = True  # before reading the states: the writer changes these before it reads this
        self._thread.put(call)

    def _take(self, calls: list[Call]) -> None:
        """On the service thread. A call that has been given up comes a second time."""
        new = [call for call in calls if not call.given_up]
        for call in calls:
            if call.given_up and call.sender is not None:
                call.sender.forget(call)
        try:
            if new:
                if self._io is None or not self._io.alive:
                    self._io = IOThread(self._name, self._make)
                self._io.sender.submit(new)
        except RuntimeError as error:  # no thread can be started
            for call in new:
                Part(call, call.items).fail(f"{error}; connect to RabbitMQ before the program ends")

    def _disconnect(self) -> None:
        if self._io is not None:
            self._io.stop()
            self._io = None


def _call(queue: str, window: Sequence[Message], delay: float, deadline: float) -> Call:
    """Raises ValueError or Unsupported for what AMQP or the delay queues cannot do."""
    largest = max(len(message.body) for message in window)
    if largest > MOST_BODY:
        raise Unsupported(f"a payload is {largest:,} bytes, and RabbitMQ takes {MOST_BODY:,} at most")
    with_headers = [message.headers for message in window if message.headers]
    keys = any(KEY in headers or LIMIT_KEY in headers for headers in with_headers)
    call = Call(queue, delay > 0, keys, deadline, len(window), gate())
    exchange, key = delays.way_in(queue, delay) if delay > 0 else (topology.EXCHANGE, queue)
    encode = messages.encode
    call.items = [Item(message.id, exchange, key, encode(message), message.body, call=call) for message in window]
    if keys:
        for item, message in zip(call.items, window, strict=True):
            item.key = topology.place(key, message.headers)
    if any(map(urgent, with_headers)):
        for item, message in zip(call.items, window, strict=True):
            if urgent(message.headers):
                place = topology.place(queue, message.headers)
                call.urgent.add(place)
                item.key = topology.urgent(place)
                if delay > 0:
                    _, item.key = delays.way_in(item.key, delay)
    return call


def _error(queue: str, count: int, unpublished: Sequence[Unpublished]) -> PublishError:
    """What a publish of ``count`` messages raises for these."""
    ids = [identity for identity, _, _ in unpublished]
    what = f"the event {ids[0]}" if count == 1 else f"{len(ids):,} of {count:,} events"
    unknown = [each for each in unpublished if each[1] in (SENT, UNKNOWN)]
    _, _, why = max(unknown or unpublished, key=lambda each: each[1])  # a failure says more than the deadline
    if unknown:
        return PublishUnknown(
            f"it is unknown whether {what} reached the queue {queue!r}: {why}; publish again with the same event_id",
            ids,
        )
    return NotPublished(f"{what} could not be published to the queue {queue!r}: {why}", ids)
