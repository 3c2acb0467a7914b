"""The requests of this process that wait for a reply."""

from typing import TYPE_CHECKING, Final

from postroom.base.wire.reply import Reply
from postroom.errors import NoReply, NotPublished

if TYPE_CHECKING:
    from concurrent.futures import Future  # only requests need it

MAX_PENDING: Final = 10_000


def too_many_requests() -> str:
    """Returns the reason for which ``PendingRequests.add`` refuses a request."""
    return f"{MAX_PENDING:,} requests of this process are already waiting for replies"


class PendingRequests:
    """The futures of up to 10,000 requests, by request id. Thread-safe. A future is removed when it is done or
    cancelled, so only the first reply counts, and a caller that gives up leaks nothing."""

    def __init__(self) -> None:
        self._waiting: dict[str, Future[Reply]] = {}

    def add(self, queue: str, identity: str, reply: Future[Reply]) -> None:
        """Registers the future for a request's reply. Raises NotPublished if too many requests are pending."""
        if len(self._waiting) >= MAX_PENDING:
            raise NotPublished(
                f"the request {identity} was not published to the queue {queue!r}: {too_many_requests()}", [identity]
            )
        self._waiting[identity] = reply
        reply.add_done_callback(lambda _: self._waiting.pop(identity, None))

    def answer(self, identity: str, reply: Reply) -> None:
        """Passes a reply to its request's future. Drops the reply if the request is no longer pending."""
        future = self._waiting.pop(identity, None)
        if future is not None and future.set_running_or_notify_cancel():
            future.set_result(reply)

    def fail(self, identity: str, error: Exception) -> None:
        future = self._waiting.pop(identity, None)
        if future is not None and future.set_running_or_notify_cancel():
            future.set_exception(error)

    def __bool__(self) -> bool:
        return bool(self._waiting)

    def close(self) -> None:
        """Fails all pending requests with NoReply."""
        for identity in list(self._waiting):
            self.fail(identity, NoReply(f"the request {identity} gets no reply: this program closed the broker"))
