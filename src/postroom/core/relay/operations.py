"""A publish or a cancellation, as an ``ApplicationDatabase`` carries it out: in a transaction, or at once.

At once means after what this process has committed to an outbox for the same queue, so that nothing is overtaken.
"""

import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence

from postroom.base.system import time_of_day
from postroom.base.system.windows import refuse_windows
from postroom.base.wire.message import Message
from postroom.base.wire.states import CancelOutcome
from postroom.core.outbox.rows import Transaction, described, described_cancellation, insert, insert_cancellation
from postroom.core.publish.publish import deliver, publish_now, surrounded
from postroom.core.queues.deleted_events import cancel_now
from postroom.core.runtime.database import UncommittedPublish
from postroom.core.runtime.runtime import broker, publish_timeout
from postroom.errors import BrokerError, NotPublished

from . import background_relay


class QueueOperation(ABC):
    """A change to a queue. Outside a transaction, call ``run``. Inside one, call ``join``, and ``write`` before the
    commit. If it has joined but is never written, because it depends on no commit after all, call ``release``."""

    queue: str

    @staticmethod
    def publication(queue: str, messages: Sequence[Message], delay: float) -> QueueOperation:
        """Returns the operation that publishes these messages in order."""
        refuse_windows()  # in a transaction, no broker would refuse it, and no relay would ever publish it
        return _PublishOperation(queue, messages, delay)

    @staticmethod
    def cancellation(queue: str, event_id: str, running: bool) -> QueueOperation:
        """Returns the operation that cancels an event as ``cancel_now`` does."""
        refuse_windows()
        return _CancelOperation(queue, event_id, running=running)

    @abstractmethod
    def describe(self) -> str:
        """Names the operation for a log line or an error."""

    @abstractmethod
    def run(self) -> CancelOutcome | None:
        """Carries the operation out at once, after waiting for the queue's events that this process has committed to
        an outbox. Returns the answer to a cancellation. If those events are not published in time, a publish raises
        NotPublished, and a cancellation BrokerError."""

    @abstractmethod
    def write(self, transaction: Transaction) -> bool:
        """Writes the operation into a transaction. Returns whether it has used the outbox, which must then be relayed
        after the commit. Errors of the database pass through."""

    def join(self, add: Callable[[], None]) -> None:
        """Calls ``add``, which writes or holds the operation, inside the extensions' hooks for it."""
        add()

    def release(self) -> CancelOutcome | None:
        """Carries the operation out at once like ``run``, without the hooks that ``join`` has called already."""
        return self.run()

    def uncommitted(self) -> UncommittedPublish | None:
        """Returns a record of the events that it publishes, or None for a cancellation."""
        return None

    def is_empty(self) -> bool:
        """Returns whether this is a publish of no events."""
        return False


class _PublishOperation(QueueOperation):
    def __init__(self, queue: str, messages: Sequence[Message], delay: float) -> None:
        self.queue = queue
        self._messages = messages
        self._delay = delay

    def describe(self) -> str:
        return described(self.queue, self._messages)

    def run(self) -> None:
        publish_now(self.queue, self._messages, self._delay, self._wait_for_outbox())

    def write(self, transaction: Transaction) -> bool:
        return insert(transaction, self.queue, self._messages, self._delay) < len(self._messages)

    def join(self, add: Callable[[], None]) -> None:
        surrounded(self.queue, self._messages, add)

    def release(self) -> None:
        deliver(self.queue, self._messages, self._delay, self._wait_for_outbox())

    def uncommitted(self) -> UncommittedPublish:
        return UncommittedPublish(self.queue, self._messages)

    def is_empty(self) -> bool:
        return not self._messages

    def _wait_for_outbox(self) -> float:
        """Waits until the queue's events that this process has committed are published, and returns the seconds that
        this has taken. Raises NotPublished after ``publish_timeout``."""
        began = time.monotonic()
        if not background_relay.of_process.settle(self.queue, publish_timeout()):
            raise NotPublished(
                f"the job for queue {self.queue!r} would overtake others that wait in the outbox, and these could "
                f"not be sent within {publish_timeout():g} s; enqueue it in a transaction, and it waits with them",
                [message.id for message in self._messages],
            )
        return time.monotonic() - began


class _CancelOperation(QueueOperation):
    def __init__(self, queue: str, event_id: str, running: bool) -> None:
        self.queue = queue
        self._event_id = event_id
        self._running = running
        self._requested_at = time_of_day.distinct_now()  # A session may hold this while the id is published again.

    def describe(self) -> str:
        return described_cancellation(self.queue, self._event_id)

    def run(self) -> CancelOutcome:
        if not background_relay.of_process.settle(self.queue, publish_timeout()):
            raise BrokerError(
                f"{self.queue}: {self._event_id} cannot be cancelled now, because jobs of this queue still wait in "
                "the outbox: try again, or cancel it in a transaction"
            )
        return cancel_now(
            broker(), self.queue, self._event_id, running=self._running, requested_at=self._requested_at
        )

    def write(self, transaction: Transaction) -> bool:
        return insert_cancellation(
            transaction, self.queue, self._event_id, running=self._running, requested_at=self._requested_at
        )
