"""What a process that publishes needs of a broker."""

from abc import ABC, abstractmethod
from collections.abc import Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import TYPE_CHECKING

from postroom.base.wire.message import Message
from postroom.base.wire.reply import Reply
from postroom.brokers.transactions import Transactions
from postroom.errors import BrokerError

if TYPE_CHECKING:
    from concurrent.futures import Future


PUBLISH_WINDOW = 1000
"""The maximum number of messages of one publish that are sent and confirmed together."""


class ValueRefused(BrokerError):
    """The broker works, but cannot store this particular value."""


class Publishing(ABC):
    """The part of ``Broker`` that creates queues, and publishes events and requests."""

    transactions: Transactions | None = None
    """Set if the broker is in a database that the application's transactions can write to."""

    @abstractmethod
    def declare(self, queue: str, keys: bool = False) -> None:
        """Creates the queue and its dead-letter queue if they do not exist. With ``keys``, also creates whatever
        events with keys need. Raises BrokerError."""

    @abstractmethod
    def publish(self, queue: str, messages: Sequence[Message], delay: float, timeout: float) -> None:
        """Publishes messages in order, and returns when all are on disk. Creates the queue if it does not exist. They
        are due in ``delay`` seconds. ``timeout`` applies to each ``PUBLISH_WINDOW`` of messages.

        If a message ``supersedes``, only the latest published of the unstarted events with its id is kept, in
        whatever order concurrent calls arrive.

        Stops at the first window that fails. Raises NotPublished, or PublishUnknown if the outcome of any message is
        unknown. The error lists the unpublished messages."""

    def publishing_together(self) -> AbstractContextManager[None]:
        """Surrounds many calls of ``publish``, so that they can share work, which is then done at the end of the
        block. Raises BrokerError there, although the messages are published."""
        return nullcontext()

    @abstractmethod
    def request(self, queue: str, message: Message, timeout: float, reply: Future[Reply]) -> None:
        """Publishes a request within ``timeout`` seconds, with the reply address in its headers.

        The future ``reply`` gets the first reply, or NoReply if none can arrive any more. NotPublished and
        PublishUnknown are either raised here or set on the future. Cancel the future to stop waiting."""
