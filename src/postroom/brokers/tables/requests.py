"""Requests and replies. A request is published like any event. Its reply is stored as a row until the caller has read
it or it expires."""

import logging
from collections.abc import Callable, Collection, Sequence
from typing import TYPE_CHECKING, Final, Protocol

from postroom.base.system import process_hooks
from postroom.base.wire import headers as h
from postroom.base.wire.message import Message
from postroom.base.wire.reply import Reply
from postroom.brokers.pending_requests import PendingRequests
from postroom.errors import BrokerError

from .error_backoff import ErrorBackoff
from .watch import DatabaseWatcher, NotificationSource

if TYPE_CHECKING:
    from concurrent.futures import Future

POLL_INTERVAL: Final = 0.5
"""Seconds between polls for replies, in case a notification is lost."""


class Replies(NotificationSource, Protocol):
    """Reads the replies that are addressed to one process."""

    address: str
    """The value that workers write into the column ``caller`` to reach this process."""

    def fetch(self) -> Sequence[tuple[str, Reply]]:
        """Deletes some replies and returns them, each with the id of its request. Empty if there are none. Raises
        BrokerError."""


class TableRequests(DatabaseWatcher[Replies, None]):
    """Publishes requests with the broker's ``publish``, and collects their replies. ``database`` is for logs."""

    def __init__(
        self, publish: Callable[[str, Sequence[Message], float, float], None], replies: Replies, database: str
    ) -> None:
        super().__init__("postroom-replies", replies)
        self._publish = publish
        self._database = database
        self._pending = PendingRequests()
        self._trouble = ErrorBackoff(logging.getLogger("postroom"))
        process_hooks.disconnect_at_exit(self, TableRequests.close)

    def request(self, queue: str, message: Message, timeout: float, reply: Future[Reply]) -> None:
        self._pending.add(queue, message.id, reply)
        message.headers[h.REPLY_TO] = self._channel.address
        self.add(None)
        self._publish(queue, [message], 0, timeout)

    def _look(self, new: list[None], heard: Collection[str]) -> float | None:
        if not self._pending:
            return None
        try:
            while replies := self._channel.fetch():
                for identity, reply in replies:
                    self._pending.answer(identity, reply)
        except BrokerError as error:
            return self._trouble.failed(f"replies cannot be read: {error}")
        self._trouble.over(self._database)
        return POLL_INTERVAL

    def _rest(self) -> None:
        super()._rest()
        if self._closing:
            self._pending.close()
