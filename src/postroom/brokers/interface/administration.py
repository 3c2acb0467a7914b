"""How commands and ``cancel_event`` change queues and the events that wait in them."""

from abc import ABC, abstractmethod
from collections.abc import Callable
from typing import Protocol
lazy from contextlib import AbstractContextManager

from postroom.base.wire.headers import SUPERSEDES
from postroom.base.wire.message import Message
from postroom.base.wire.states import CancelOutcome
from postroom.errors import BrokerError
lazy from postroom.base.databases.origin import Execute, Store

DeletedCallback = Callable[[list[Message]], bool]
"""Receives events that were deleted, and returns whether it wants further ones. The list may be empty. It must not
block."""


class IncompletePurge(BrokerError):
    """A purge has deleted ``deleted_count`` events, but other waiting events may be left."""

    def __init__(self, queue: str, deleted_count: int, reason: str) -> None:
        super().__init__(f"{queue} is only partly purged, because {reason}")
        self.deleted_count = deleted_count


class MoveCallback(Protocol):
    def __call__(self, messages: list[Message], delay: float, *, dead: bool) -> None:
        """Stores the events that ``Broker.move_out`` passes, and returns when they are durable. They are due in
        ``delay`` seconds, or are dead letters."""


def ignore_deleted(events: list[Message]) -> bool:
    return False


def overtakes(event: Message, requested_at: float | None) -> bool:
    """Returns whether a job was rescheduled after a cancellation was requested, which must then leave it alone."""
    return requested_at is not None and SUPERSEDES in event.headers and event.published > requested_at


class Administration(ABC):
    """The part of ``Broker`` that changes queues and their waiting events."""

    deletes_events = True
    """Whether the broker can delete a single waiting event. Otherwise ``cancel`` records it in the stream
    ``CANCELLED`` for the consumer that receives it to drop it."""

    @abstractmethod
    def cancel(
        self,
        queue: str,
        event_id: str,
        running: bool,
        on_deleted: DeletedCallback = ignore_deleted,
        requested_at: float | None = None,
    ) -> CancelOutcome:
        """Deletes an event that is delayed, ready or prefetched. With ``running``, also stops a running one.
        ``on_deleted`` gets the cancelled event if the broker can read it. Raises BrokerError.

        ``requested_at`` is when the application asked for the cancellation, by default now. A broker that deletes the
        event only on its arrival spares events that were published after that time."""

    def cancel_many(
        self, queue: str, which: Callable[[Message], bool], on_deleted: DeletedCallback = ignore_deleted
    ) -> int:
        """Deletes the delayed and ready events that ``which`` selects in one pass, and returns their number. It may
        leave some or all of them, which the caller then has to ``cancel`` one by one. Raises BrokerError."""
        return 0

    @abstractmethod
    def cancel_delayed(self, queue: str, event_id: str, which: Callable[[Message], bool]) -> int:
        """Deletes those of the delayed events with this id that ``which`` selects, and returns their number. Raises
        BrokerError."""

    @abstractmethod
    def discard_items(self, queue: str, prefix: str) -> None:
        """Discards the items of a parallel step, given by their ``item_prefix``, that are delayed, ready or
        prefetched. They use no rate, and are neither logged nor recorded. It is idempotent. Raises BrokerError."""

    @abstractmethod
    def make_due(self, queue: str, which: Callable[[Message], bool]) -> int:
        """Makes the delayed events that ``which`` selects due now, and returns their number. An interruption neither
        loses nor duplicates an event."""

    def make_due_by_id(self, queue: str, event_id: str) -> int:
        """Like ``make_due``, for the events with this id."""
        return self.make_due(queue, lambda event: event.id == event_id)

    @abstractmethod
    def purge(self, queue: str, on_deleted: DeletedCallback = ignore_deleted) -> int:
        """Deletes the ready and the delayed events, and returns their number. Events that consumers hold are not
        affected. Raises IncompletePurge if delayed events may be left."""

    @abstractmethod
    def delete_queue(self, queue: str) -> bool:
        """Deletes an empty queue with its parts, its pause and its limits' state, and returns whether it is gone. It
        stays if ``figures`` would count an event, a dead letter or a consumer. A later publish creates it again, also
        in a process that has used it before. Raises BrokerError."""

    @abstractmethod
    def set_paused(self, queue: str, paused: bool) -> None:
        """Pauses or resumes a queue. Resuming also ends a hold of the whole queue.

        ``ALL_QUEUES`` has a pause like a queue. It applies to every queue, and leaves their own pauses unchanged."""

    @abstractmethod
    def is_paused(self, queue: str) -> bool:
        """Returns whether this queue, or ``ALL_QUEUES``, has a pause of its own. Raises BrokerError."""

    def pause(self, queue: str) -> None:
        """Stops the consumption of a queue on all machines, until ``resume``. It does not wait for the consumers."""
        self.set_paused(queue, paused=True)

    def resume(self, queue: str) -> None:
        self.set_paused(queue, paused=False)

    store: Store | None = None
    """The broker's tables, if it is a database that may be a copy."""

    def executing(self, *, changes: bool = False) -> AbstractContextManager[Execute]:
        """Returns a context manager for a function that runs the statements of ``store``. With ``changes``, they may
        write, and take any time. Raises BrokerError."""
        raise NotImplementedError

    @abstractmethod
    def move_out(self, queue: str, receive: MoveCallback) -> None:
        """Passes all events of a queue to ``receive`` in batches: the ready ones in order, the delayed ones, then the
        dead letters. Deletes each batch after ``receive`` has returned. Events that consumers hold are not affected.
        Raises BrokerError, and whatever ``receive`` raises."""
