"""How commands and ``cancel_event`` change queues and the events that wait in them."""

from abc import ABC, abstractmethod
from collections.abc import Callable
from typing import TYPE_CHECKING

from postroom.base.wire.message import Message

if TYPE_CHECKING:
    pass

MoveCallback = Callable[[list[Message], float, bool], None]
"""Stores the events that ``Broker.move_out`` passes, and returns when they are durable. The arguments are the
messages, the seconds until they are due, and whether they are dead letters."""


class Administration(ABC):
    deletes_events = True
    """Whether the broker can delete a single waiting event. Otherwise ``cancel`` records it in the stream
    ``CANCELLED`` for the consumer that receives it to drop it, and ``purge`` leaves delayed events."""

    @abstractmethod
    def cancel(self, queue: str, event_id: str, running: bool) -> bool | None:
        """Deletes an event that is delayed, ready or prefetched. With ``running``, also stops a running one.

        Returns False if the event keeps running, has already run, or does not exist. Returns None if the broker
        cannot tell whether the event is in the queue; if it is, it will not run. Also returns None if the consumer
        that holds the event does not answer; it may still cancel the event later. Raises BrokerError."""

    def cancel_many(self, queue: str, which: Callable[[Message], bool]) -> int:
        """Deletes the delayed and ready events that ``which`` selects in one pass, and returns their number. It may
        leave some or all of them, which the caller then has to ``cancel`` one by one. Raises BrokerError."""
        return 0

    @abstractmethod
    def make_due(self, queue: str, which: Callable[[Message], bool]) -> int:
        """Makes the delayed events that ``which`` selects due now, and returns their number. An interruption neither
        loses nor duplicates an event."""

    @abstractmethod
    def purge(self, queue: str) -> int:
        """Deletes the ready events, and the delayed ones if the broker knows their queue. Events that consumers hold
        are not affected. Returns how many were deleted."""

    @abstractmethod
    def set_paused(self, queue: str, paused: bool) -> None:
        """Pauses or resumes a queue."""

    def pause(self, queue: str) -> None:
        """Stops the consumption of a queue on all machines within 2 seconds, until ``resume``."""
        self.set_paused(queue, True)

    def resume(self, queue: str) -> None:
        self.set_paused(queue, False)

    @abstractmethod
    def move_out(self, queue: str, receive: MoveCallback) -> None:
        """Passes all events of a queue to ``receive`` in batches: the ready ones in order, the delayed ones, then the
        dead letters. Deletes each batch after ``receive`` has returned. Events that consumers hold are not affected.
        Raises BrokerError, and whatever ``receive`` raises."""
