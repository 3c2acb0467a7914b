"""Publishing on the caller's thread: submits messages to the ``Sender``, waits for confirms, and raises errors."""

import asyncio
import time
from collections import deque
from collections.abc import Callable, Sequence
from typing import NamedTuple

from postroom.base.system.threads import ServiceThread, gate
from postroom.base.wire.headers import KEY, LIMIT_KEY, urgent
from postroom.base.wire.message import MAX_BODY_BYTES, Message
from postroom.brokers.interface.publishing import PUBLISH_WINDOW
from postroom.errors import NotPublished, PublishError, PublishUnknown, Unsupported

from . import delays, messages, topology
from .io_thread import EXIT_TIMEOUT, IOThread
from .sender import BLOCKED, CONFIRMED, FAILED, SENT, UNKNOWN, UNSENT, BatchMessage, BatchSlice, PublishBatch, Sender


class Unpublished(NamedTuple):
    """A message that is not confirmed. ``state`` is as in ``BatchMessage``."""

    id: str
    state: int
    reason: str


class RabbitMQPublisher:
    """Publishes from any thread, and connects on the first publish. ``make`` creates the sender for an event loop. It
    is called once in each process, and again after ``close``."""

    def __init__(self, name: str, make: Callable[[asyncio.AbstractEventLoop], Sender]) -> None:
        self._name = name
        self._make = make
        self._io: IOThread[Sender] | None = None  # used only by the service thread, which signals do not interrupt
        self._thread = ServiceThread("postroom-writer", self._take, self._disconnect)

    def publish(self, queue: str, given: Sequence[Message], delay: float, timeout: float) -> None:
        """Publishes the messages in order, due in ``delay`` seconds, and waits for their confirms. Raises
        NotPublished or PublishUnknown.

        ``timeout`` applies to each window of messages. The next window is sent while the previous one awaits
        confirms, and none is sent once a failure is known. While RabbitMQ creates new queues for the messages, it
        applies to each step of that."""
        unpublished: list[Unpublished] = []
        in_flight: deque[PublishBatch] = deque()
        try:
            for start in range(0, len(given), PUBLISH_WINDOW):
                window = given[start : start + PUBLISH_WINDOW]
                if unpublished:  # an earlier window failed, so sending this one would break the order
                    unpublished += [Unpublished(message.id, UNSENT, "") for message in window]
                    continue
                try:
                    call = _build_batch(queue, window, delay, timeout)
                except (ValueError, Unsupported) as error:
                    unpublished += [Unpublished(message.id, FAILED, str(error)) for message in window]
                    continue
                in_flight.append(call)
                self._thread.put(call)
                if len(in_flight) > 1:
                    unpublished += self._unpublished(in_flight[0], timeout)
                    in_flight.popleft()
            while in_flight:
                unpublished += self._unpublished(in_flight[0], timeout)
                in_flight.popleft()
        finally:
            for call in in_flight:  # left over after an exception such as KeyboardInterrupt
                self._give_up(call)
        if unpublished:
            raise _error(queue, len(given), unpublished)

    def close(self) -> None:
        """Disconnects within a second. The next publish connects again."""
        self._thread.close(EXIT_TIMEOUT)

    def _unpublished(self, call: PublishBatch, timeout: float) -> list[Unpublished]:
        """Waits until the call is settled, or gives it up at its deadline. Returns the messages that are not
        confirmed. ``timeout`` is only quoted in their reasons."""
        if not _wait_until_settled(call):
            if not call.why and call.sender is not None and call.sender.blocked:
                call.why = BLOCKED
            self._give_up(call)
        within = f"within {round(timeout, 1):g} seconds"
        unsent_reason = f"RabbitMQ did not take it {within}" + (f" ({call.why})" if call.why else "")
        unpublished = []
        for item in call.items:
            state = item.state  # It is read once, because the sender's thread may change it.
            if state != CONFIRMED:
                default_reason = f"no confirm {within}" if state in (SENT, UNKNOWN) else unsent_reason
                unpublished.append(Unpublished(item.id, state, item.why or default_reason))
        return unpublished

    def _give_up(self, call: PublishBatch) -> None:
        call.given_up = True  # before reading the states: the sender sets the states and then reads this flag
        self._thread.put(call)

    def _take(self, calls: list[PublishBatch]) -> None:
        """Submits new calls to the sender, starting its thread if needed, and makes it forget the calls whose
        publishers have given up. Runs on the service thread."""
        new_calls = [call for call in calls if not call.given_up]
        for call in calls:
            if call.given_up and call.sender is not None:
                call.sender.forget(call)
        try:
            if new_calls:
                if self._io is None or not self._io.alive:
                    self._io = IOThread(self._name, self._make)
                self._io.service.submit(new_calls)
        except RuntimeError as error:  # no thread can be started
            for call in new_calls:
                BatchSlice(call, call.items).fail(f"{error}; connect to RabbitMQ before the program ends")

    def _disconnect(self) -> None:
        if self._io is not None:
            self._io.stop()
            self._io = None


def _build_batch(queue: str, window: Sequence[Message], delay: float, timeout: float) -> PublishBatch:
    """Returns a call with the messages encoded and routed: to their shard, their urgent queue or the delay queues.
    Raises ValueError or Unsupported if AMQP or the delay queues cannot carry one."""
    largest = max(len(message.body) for message in window)
    if largest > MAX_BODY_BYTES:
        raise Unsupported(f"a payload is {largest:,} bytes, and RabbitMQ takes {MAX_BODY_BYTES:,} at most")
    all_headers = [message.headers for message in window if message.headers]
    has_keys = any(KEY in headers or LIMIT_KEY in headers for headers in all_headers)
    call = PublishBatch(
        queue,
        delayed=delay > 0,
        keys=has_keys,
        timeout=timeout,
        deadline=time.monotonic() + timeout,
        left=len(window),
        settled=gate(),
    )
    exchange, key = delays.route(queue, delay) if delay > 0 else (topology.EXCHANGE, queue)
    encode = messages.encode
    due_header = {messages.DUE: time.time() + delay} if delay > 0 else None
    call.items = [
        BatchMessage(
            id=message.id,
            exchange=exchange,
            key=key,
            properties=encode(message, message.headers | due_header if due_header else None),
            body=message.body,
            call=call,
        )
        for message in window
    ]
    if has_keys:
        for item, message in zip(call.items, window, strict=True):
            item.key = topology.target(key, message.headers)
    if any(map(urgent, all_headers)):
        for item, message in zip(call.items, window, strict=True):
            if urgent(message.headers):
                target = topology.target(queue, message.headers)
                call.urgent.add(target)
                item.key = topology.urgent(target)
                if delay > 0:
                    _, item.key = delays.route(item.key, delay)
    return call


def _wait_until_settled(call: PublishBatch) -> bool:
    """Returns whether the call is settled by its deadline, which the sender may postpone meanwhile."""
    while not call.settled.wait(call.deadline - time.monotonic()):
        if time.monotonic() >= call.deadline:
            return False
    return True


def _error(queue: str, count: int, unpublished: Sequence[Unpublished]) -> PublishError:
    """Returns the exception for a publish of ``count`` messages: PublishUnknown if any of the ``unpublished`` ones
    may have arrived, and otherwise NotPublished."""
    ids = [message.id for message in unpublished]
    subject = f"the job {ids[0]}" if count == 1 else f"{len(ids):,} of {count:,} jobs"
    unknown = [message for message in unpublished if message.state in (SENT, UNKNOWN)]
    # FAILED and UNKNOWN are the highest states, and their reasons say more than a missed deadline.
    reason = max(unknown or unpublished, key=lambda message: message.state).reason
    if unknown:
        return PublishUnknown(
            f"it is unknown whether {subject} reached the queue {queue!r}: {reason};"
            " enqueue again with the same event_id",
            ids,
        )
    return NotPublished(f"{subject} could not be enqueued in the queue {queue!r}: {reason}", ids)
