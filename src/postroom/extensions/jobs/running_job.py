"""``current_job``: what a job knows about itself while it runs."""

from typing import Protocol, SupportsFloat

from postroom.base.wire.message import Headers
from postroom.extend import current_event


class RunningJob(Protocol):
    """The job that is running, as ``current_job`` returns it."""

    @property
    def id(self) -> str:
        """The id that ``enqueue`` has returned. It is the same in every attempt."""

    @property
    def queue(self) -> str:
        """The name of the job's queue."""

    @property
    def attempt(self) -> int:
        """The number of this attempt, 1 at first."""

    @property
    def headers(self) -> Headers:
        """The headers with which the job was enqueued, without Postroom's own."""

    @property
    def published(self) -> float:
        """When the job was enqueued, in seconds since the epoch."""

    @property
    def first_failed(self) -> float | None:
        """When the job first failed, in seconds since the epoch, or None."""

    @property
    def age(self) -> float:
        """The seconds since the job was enqueued."""

    def progress(
        self, done: SupportsFloat | None = None, total: SupportsFloat | None = None, text: object = ""
    ) -> None:
        """Reports the job's progress to its status, ``postroom running`` and the dashboard, as in
        ``progress(3, 10, "page 3")``.

        It is cheap, so call it as often as you like: the worker gets the latest report up to 20 times a second. In a
        direct call, and in a process that the job has forked, it does nothing.

        Args:
            done: How much of the work is done.
            total: How much work there is.
            text: What the job is doing. It is cut after 100 characters.
        """


def current_job() -> RunningJob:
    """Returns the ``RunningJob`` of this thread or task. Each job begins with a fresh context (``ContextVar``).

    A job that is called directly, as in a unit test, gets a new id and is in its first attempt.

    Raises:
        LookupError: No job is running here, or a batch of several is.
    """
    try:
        return current_event()
    except LookupError:
        raise LookupError("no single job is running here: call current_job() inside a job or a flow") from None
