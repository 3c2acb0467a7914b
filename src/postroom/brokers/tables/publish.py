"""Passes the publishes of all threads to one writer thread, which commits them in batches."""

import time
from collections.abc import Sequence
from typing import Any, Final

from msgspec import Struct

from postroom.base.system.threads import Gate, ServiceThread, gate
from postroom.base.wire.message import Message
from postroom.brokers.interface.publishing import PUBLISH_WINDOW
from postroom.errors import NotPublished, PublishError, PublishUnknown

TIMEOUT_GRACE: Final = 0.1
"""Seconds that a publish waits beyond its timeout, so that the writer thread can report the cause."""

_COMMIT_GRACE: Final = 1.0
"""Further seconds that a publish waits if its transaction has begun, before it reports an unknown outcome."""

MAX_CALLS_PER_COMMIT: Final = 500
"""The maximum number of calls in one transaction, which keeps transactions short."""

NOTIFY_HORIZON: Final = 2.0
"""Consumers are notified of a delayed event if it is due within this many seconds. Polling finds later ones."""

CLOSE_TIMEOUT: Final = 5.0


class PublishCall(Struct, eq=False):
    """The messages of one publish call. The writer thread opens ``gate`` when it has committed them or failed."""

    queue: str
    messages: Sequence[Message]
    due: float | None
    """When the events are due, or None for now. Like ``deadline``, it is by ``time.monotonic``."""
    deadline: float
    gate: Gate
    taken: bool = False
    """Whether the writer thread has begun a transaction with these messages."""
    given_up: bool = False
    """Whether the caller has stopped waiting. The messages are then dropped, unless their transaction has begun."""
    obstacle: str = ""
    """Why the previous attempt has failed. It explains a timeout during the next one."""
    error: PublishError | None = None

    def fail(self, why: str, cause: Exception | None = None) -> None:
        """Records that the messages were not published."""
        self.error = NotPublished(f"{self._name()} not enqueued: {why}", [message.id for message in self.messages])
        self.error.__cause__ = cause

    def doubt(self, why: str, cause: Exception | None = None) -> None:
        """Records that the messages may or may not have been published."""
        self.error = PublishUnknown(
            f"{self._name()} may or may not be enqueued: {why}; enqueue again with the same event_id",
            [message.id for message in self.messages],
        )
        self.error.__cause__ = cause

    def _name(self) -> str:
        jobs = f"job {self.messages[0].id}" if len(self.messages) == 1 else f"{len(self.messages)} jobs"
        return f"queue {self.queue!r}: {jobs}"


def take(calls: Sequence[PublishCall]) -> list[PublishCall]:
    """Marks the calls as part of a transaction, and returns those whose callers are still waiting."""
    for call in calls:
        call.taken = True  # before reading ``given_up``; the caller does the two in the opposite order
    return [call for call in calls if not call.given_up]


class TablePublisher:
    """Publishes for all threads of the process through one connection, which only ``_thread`` uses. A subclass
    provides that thread. ``_names`` are the subjects of the errors "… was busy" and "… does not answer"."""

    _thread: ServiceThread[Any]
    _names: tuple[str, str]

    def publish(self, queue: str, messages: Sequence[Message], delay: float, timeout: float) -> None:
        for start in range(0, len(messages), PUBLISH_WINDOW):
            now = time.monotonic()
            due = now + delay if delay > 0 else None
            call = PublishCall(queue, messages[start : start + PUBLISH_WINDOW], due, now + timeout, gate())
            try:
                self._thread.put(call)
                in_time = call.gate.wait(timeout + TIMEOUT_GRACE)
            except BaseException:  # raised by a signal handler, as at a time limit
                call.given_up = True
                raise
            if not in_time:
                call.given_up = True
                if not call.taken:
                    busy = f"{self._names[0]} was busy for {round(timeout, 1):g} s: try again later"
                    call.fail(call.obstacle or busy)
                elif not call.gate.wait(_COMMIT_GRACE):
                    call.doubt(f"{self._names[1]} does not answer")
            if call.error is not None:
                call.error.unpublished += tuple(message.id for message in messages[start + PUBLISH_WINDOW :])
                raise call.error

    def close(self) -> None:
        """Disconnects. The next publish connects again."""
        self._thread.close(CLOSE_TIMEOUT)
