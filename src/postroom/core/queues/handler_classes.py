"""The base classes of handlers. A plain or async function can be a handler too."""

from abc import ABC, abstractmethod
from collections.abc import Awaitable
from typing import TYPE_CHECKING, Any


def _worker_num(threaded: bool = False, disable_timeout: bool = False, worker_num: int | None = None) -> int | None:
    """Accepts the arguments of Zulip's worker classes, and returns ``worker_num``, the only one that has an
    effect."""
    return worker_num


class _HandlerClass[P]:
    """The base of handler classes. Each executor creates one instance.

    If ``consume`` or ``consume_batch`` is async, ``start`` and ``stop`` may be too, and all run on the event loop."""

    if TYPE_CHECKING:
        queue_name: str  # ``assign_queue`` sets it

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        """Accepts the arguments of Zulip's base class: ``threaded``, ``disable_timeout`` and ``worker_num``. If a
        later base class of the handler has an ``__init__``, that gets the arguments instead."""
        if super(_HandlerClass, type(self)).__init__ is not object.__init__:
            super().__init__(*args, **kwargs)
        elif (number := _worker_num(*args, **kwargs)) is not None:  # None would hide the value of --worker_num
            vars(self)["worker_num"] = number

    def start(self) -> Awaitable[None] | None:
        """Opens resources that all jobs use, such as a connection. Runs once, before the first job, on a thread that
        runs jobs."""
        return None

    def stop(self) -> Awaitable[None] | None:
        """Closes what ``start`` has opened. Called when the process stops normally, but not when it is killed."""
        return None


class Worker[P](_HandlerClass[P], ABC):
    """Runs one job at a time. Subclass ``Worker[Invite]``, where ``Invite`` is the payload's type, and write
    ``consume``.

    Each process creates one instance. With ``concurrency``, several threads call ``consume`` at once, so give each
    thread its own connection. If ``consume`` is async, ``start`` and ``stop`` may be too, and all three run on the
    event loop.

    Attributes:
        queue_name: The name of its queue.
    """

    @abstractmethod
    def consume(self, event: P) -> object:
        """Runs one job, which has succeeded when this returns. An exception is a failed attempt, except ``Retry``,
        ``Bury`` and ``Drop``, which decide what happens next. For a request, the result or the exception is the
        reply.

        Args:
            event: The payload.
        """


class BatchWorker[P](_HandlerClass[P], ABC):
    """Runs many jobs at once. It has the ``start``, ``stop`` and ``queue_name`` of a ``Worker``."""

    @abstractmethod
    def consume_batch(self, events: list[P]) -> Awaitable[None] | None:
        """Runs a batch of jobs, which have all succeeded when this returns. After an exception the batch is split in
        half and run again, until the failing jobs are isolated. So use a transaction, make this idempotent, or call
        ``Event.done`` for each of ``current_events`` that must not run again.

        Args:
            events: The payloads.
        """
