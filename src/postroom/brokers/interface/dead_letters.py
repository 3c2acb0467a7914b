"""What commands and the dashboard do with dead letters."""

import enum
from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Sequence

from postroom.base.wire.message import Message

DEAD_SUFFIX = ".dead"


class SweepAction(enum.Enum):
    """The action that ``Broker.sweep_dead`` takes on a dead letter."""

    KEEP = "keep"
    REQUEUE = "requeue"
    DROP = "drop"


class DeadLetters(ABC):
    """The part of ``Broker`` that reads, requeues and deletes dead letters."""

    @abstractmethod
    def sweep_dead(self, queue: str, judge: Callable[[Message], SweepAction]) -> dict[SweepAction, int]:
        """Calls ``judge`` for every dead letter, oldest first, and takes the action that it returns. Uses bounded
        memory. Returns the number of letters for each action.

        A requeued letter goes to the end of its queue, with the headers of ``headers.for_requeue``. The copy is
        confirmed before the dead letter is deleted."""

    def sweep_dead_by_id(
        self, queue: str, ids: Collection[str], judge: Callable[[Message], SweepAction]
    ) -> dict[SweepAction, int]:
        """Like ``sweep_dead``, for the letters with these ids. A broker with an index reads no others, so the number
        of kept letters may lack them."""
        return self.sweep_dead(queue, lambda letter: judge(letter) if letter.id in ids else SweepAction.KEEP)

    def dead_letter(self, queue: str, event_id: str) -> Message | None:
        """Returns the latest dead letter with this id, or None."""
        latest: list[Message] = []

        def remember(letter: Message) -> SweepAction:
            latest[:] = [letter]
            return SweepAction.KEEP

        self.sweep_dead_by_id(queue, [event_id], remember)
        return latest[0] if latest else None

    def risk_of_sweeping(self, queue: str) -> str | None:
        """Returns why repeated sweeps could delete the queue's dead letters now, or None. Raises BrokerError."""
        return None

    @abstractmethod
    def purge_dead(self, queue: str) -> int:
        """Deletes the queue's dead letters, and returns how many."""

    @abstractmethod
    def add_dead(self, queue: str, letters: Sequence[Message]) -> None:
        """Adds dead letters of another broker, unchanged. Returns when they are on disk. Raises BrokerError."""
