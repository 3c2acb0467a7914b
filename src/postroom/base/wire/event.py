"""An event as its handler sees it: the message's metadata, without the payload."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final, Protocol, SupportsFloat
from weakref import WeakValueDictionary

from msgspec import Struct

from postroom.base.system import time_of_day

from . import headers as h
from .message import Headers, Message
from .response import ResponseStruct

MAX_PROGRESS_LENGTH: Final = 100  # characters


class Progress(ResponseStruct, frozen=True):
    """What a job has reported with ``RunningJob.progress``. A number is None if it was not reported.

    Attributes:
        done: How much of the work is done.
        total: How much work there is.
        text: What the job is doing.
        failed: For a flow that waits for parallel steps, how many of those that are ``done`` have failed for good.
    """

    done: float | None = None
    total: float | None = None
    text: str = ""
    failed: int = 0

    @property
    def fraction(self) -> float | None:
        """The completed part, from 0 to 1, or None if it is unknown."""
        if self.done is None or self.total is None or not self.total > 0:
            return None
        return min(1.0, max(0.0, self.done / self.total))


class Event(Struct, frozen=True):
    """The job that is running. Its ``age`` and ``progress`` work like those of ``RunningJob``. In a batch, each job
    has its own progress, and the first one's is shown for the batch.

    Attributes:
        id: The job's id.
        queue: The name of its queue.
        attempt: The number of this attempt, 1 at first.
        headers: The application's own headers, without Postroom's.
        published: When it was enqueued, in seconds since the epoch.
        first_failed: When it first failed, in seconds since the epoch, or None.
    """

    id: str
    queue: str
    attempt: int
    headers: Headers
    published: float
    first_failed: float | None

    @property
    def age(self) -> float:
        """The seconds since the job was enqueued."""
        return time_of_day.now() - self.published

    def progress(
        self, done: SupportsFloat | None = None, total: SupportsFloat | None = None, text: object = ""
    ) -> None:
        """Reports the job's progress to ``postroom running``, the dashboard and ``event_status``, as in
        ``progress(3, 10, "page 3")``.

        It is cheap, so call it as often as you like: the worker gets the latest report up to 20 times a second. In a
        direct call, and in a process that the job has forked, it does nothing. In a batch, each of ``current_events``
        has its own progress, and the first one's is shown for the batch.

        Args:
            done: How much of the work is done.
            total: How much work there is.
            text: What the job is doing. It is cut after 100 characters.
        """
        report = Progress(
            done=None if done is None else float(done),
            total=None if total is None else float(total),
            text=str(text),
        )
        owner = progress_owners.get((self.queue, self.id))
        if owner is None:
            show_progress(self.queue, self.id, report)
        else:
            owner.report(report)

    def done(self) -> None:
        """Says that this job of a batch is done, so that it does not run again if the batch raises, exceeds its time
        limit or kills its process. Any thread may call it, once the job's effect cannot be rolled back.

        It does nothing outside a batch, and with ``once=True``, whose transaction commits all jobs or none.
        """
        for listener in _done_listeners.copy():
            listener(self)


_done_listeners: set[Callable[[Event], None]] = set()


@contextmanager
def listening_to_done(listener: Callable[[Event], None]) -> Iterator[None]:
    """Within the block, calls ``listener`` with each event that any thread says is done."""
    _done_listeners.add(listener)
    try:
        yield
    finally:
        _done_listeners.discard(listener)


class ProgressOwner(Protocol):
    """Gets the reports of an event, and decides which of them to pass to ``show_progress``."""

    def report(self, progress: Progress) -> None: ...


progress_owners: Final[WeakValueDictionary[tuple[str, str], ProgressOwner]] = WeakValueDictionary()
"""The owners of running events, by queue and id."""

_progress_listeners: list[Callable[[str, str, Progress], None]] = []


def show_progress(queue: str, event_id: str, progress: Progress) -> None:
    for listener in _progress_listeners:
        listener(queue, event_id, progress)


def listen_to_progress(listener: Callable[[str, str, Progress], None]) -> None:
    """Calls ``listener`` with the queue, the event's id and the report whenever any thread reports progress."""
    _progress_listeners.append(listener)


def event_of(queue: str, message: Message) -> Event:
    """Returns the metadata that a handler sees for a message."""
    headers = message.headers
    if h.are_usual(headers):
        return Event(message.id, queue, attempt=1, headers={}, published=message.published, first_failed=None)
    return Event(
        id=message.id,
        queue=queue,
        attempt=h.number(headers, h.ATTEMPTS) + 1,
        headers={name: value for name, value in headers.items() if not name.startswith(h.PREFIX)},
        published=message.published,
        first_failed=h.moment(headers, h.FIRST_FAILED),
    )
