"""How all threads of a process hand what they publish to the one thread that writes it, and wait."""

import time
from collections.abc import Sequence
from typing import Any, Final

from msgspec import Struct

from postroom.brokers.base import PUBLISH_WINDOW
from postroom.errors import NotPublished, PublishError, PublishUnknown
from postroom.threads import Gate, ServiceThread, gate
from postroom.wire.message import Message

LEEWAY: Final = 0.1
"""Seconds beyond its time that a publish waits to be told what kept it."""

SHARED: Final = 500
"""How many calls share one transaction at most, so that it stays short."""

SOON: Final = 2.0
"""Seconds. Consumers look by themselves in time for what is due later."""

CLOSING: Final = 5.0
"""Seconds that ``close`` may take."""


class Call(Struct, eq=False):
    """What a thread publishes at once. The thread that writes it opens ``gate`` when it is done."""

    queue: str
    messages: Sequence[Message]
    due: float | None
    """By ``time.monotonic``, as ``deadline`` is."""
    deadline: float
    gate: Gate
    taken: bool = False
    """A transaction with it has begun."""
    given_up: bool = False
    """The caller has stopped waiting. Do not publish this unless its transaction has begun."""
    error: PublishError | None = None

    def fail(self, why: str, cause: Exception | None = None) -> None:
        """It is not published."""
        self.error = NotPublished(f"{self._name()} not published: {why}", [each.id for each in self.messages])
        self.error.__cause__ = cause

    def doubt(self, why: str, cause: Exception | None = None) -> None:
        """Nobody knows whether it is published."""
        self.error = PublishUnknown(
            f"{self._name()} may or may not be published: {why}; publish again with the same event_id",
            [each.id for each in self.messages],
        )
        self.error.__cause__ = cause

    def _name(self) -> str:
        events = f"event {self.messages[0].id}" if len(self.messages) == 1 else f"{len(self.messages)} events"
        return f"queue {self.queue!r}: {events}"


def take(calls: Sequence[Call]) -> list[Call]:
    """Those whose threads still wait. From now on they are part of a transaction."""
    for call in calls:
        call.taken = True  # before the look at ``given_up``; the other thread sets that before it looks at this
    return [call for call in calls if not call.given_up]


class TablePublisher:
    """Publishes from all threads of the process through one connection. Only ``_thread`` uses it: each broker writes
    what that does with a ``Call``. ``_names``: for messages, what may be busy, and what may not answer."""

    _thread: ServiceThread[Any]
    _names: tuple[str, str]

    def publish(self, queue: str, messages: Sequence[Message], delay: float, timeout: float) -> None:
        """As ``Broker.publish``."""
        for start in range(0, len(messages), PUBLISH_WINDOW):
            now = time.monotonic()
            due = now + delay if delay > 0 else None
            call = Call(queue, messages[start : start + PUBLISH_WINDOW], due, now + timeout, gate())
            try:
                self._thread.put(call)
                in_time = call.gate.wait(timeout + LEEWAY)
            except BaseException:  # from outside, such as a time limit's
                call.given_up = True
                raise
            if not in_time:
                call.given_up = True
                if not call.taken:
                    call.fail(f"{self._names[0]} was busy for {round(timeout, 1):g} s: try again later")
                elif not call.gate.wait(1.0):
                    call.doubt(f"{self._names[1]} does not answer")
            if call.error is not None:
                call.error.unpublished += tuple(message.id for message in messages[start + PUBLISH_WINDOW :])
                raise call.error

    def close(self) -> None:
        """Disconnects. The next publish connects again."""
        self._thread.close(CLOSING)
