"""``TableBroker``: what people and commands do with queues in the tables of a database."""

import math
import time
from abc import abstractmethod
from collections.abc import Callable, Iterator, Sequence
from itertools import groupby
from typing import TYPE_CHECKING, Any, ClassVar

from msgspec import Struct

from postroom.brokers.base import (
    ANSWER_TIMEOUT,
    Broker,
    Cancelling,
    EventState,
    Figures,
    Found,
    MoveCallback,
    SweepAction,
)
from postroom.errors import BrokerError
from postroom.wire.headers import revived
from postroom.wire.message import Headers, Message

from .columns import decoded, message
from .publish import TablePublisher
from .results_thread import ResultsThread

if TYPE_CHECKING:
    from concurrent.futures import Future  # a process that only publishes does not need these

    from postroom.wire.reply import Reply

    from .requests import Replies, Requests

REQUEUED_AT_ONCE = 50
MOVED_AT_ONCE = 500

Stored = tuple[int, Message]
"""A message with its number in the table."""


class Statements(Struct, frozen=True, kw_only=True):
    """SQL for the tables of one kind of database. What stands in brackets are its values. *Message* stands for the
    columns id, body, headers and published."""

    queues: str
    """() The names of all queues."""
    figures: str
    """(list of queues) The name of a queue, a field of ``Figures``, a number to add to it, and the age of the oldest
    of these events or NULL."""
    delayed: str
    """() How many events of all queues are not due yet."""
    waits: str
    """(queue, lanes) Whether an event is ready, or due, in these lanes of a queue that is not paused."""
    peek: str
    """(queue, limit) The messages of the first ready events, and behind them those of delayed events that are due."""
    dead_letter: str
    """(queue, event id) The message of the latest one."""
    find: str
    """(queue, event id) Where each event with this id is: a state of ``Found``, seconds until it is due or NULL, and
    its headers. A dead letter comes last."""
    last_delayed: str
    """() The highest number of a delayed event."""
    next_delayed: str
    """(queue, due, number, highest number, limit) The delayed events after this one, or, if ``due`` is NULL, those
    that are not due yet: when they are due, number, seconds until then, message."""
    last_dead: str
    """() The highest number of a dead letter."""
    next_dead: str
    """(queue, number, highest number, limit) The dead letters after this one: number, message."""
    make_due: str
    """Makes delayed events due. The values of this one and the next are those of ``_change``."""
    delete_delayed: str
    delete_dead: str


class TableBroker(Broker):
    """See ``brokers.base.Broker``. What is not here differs from database to database."""

    statements: ClassVar[Statements]
    results: ResultsThread
    _publisher: TablePublisher

    def __init__(self) -> None:
        self._requests: dict[int, Requests] = {}

    @abstractmethod
    def _rows(self, statement: str, *values: Any) -> list[tuple[Any, ...]]:
        """The rows of a query. Raises BrokerError, as all these methods do."""

    @abstractmethod
    def _change(self, statement: str, rows: Sequence[Stored]) -> int:
        """Changes these rows of a table, and returns how many were still there."""

    @abstractmethod
    def _requeue(self, queue: str, letters: Sequence[tuple[int, Headers]]) -> int:
        """Makes ready events of the dead letters with these numbers, with these headers. Returns how many were still
        there."""

    @abstractmethod
    def _delete_waiting(self, queue: str, event_id: str) -> bool | None:
        """Deletes an event that no consumer has in hand. Returns whether it was there, and None if a consumer has
        it."""

    @abstractmethod
    def _take_ready(self, queue: str) -> Iterator[list[Message]]:
        """Yields all ready events, some hundred at a time, and deletes them when it is asked for the next ones."""

    @abstractmethod
    def _notify(self, queue: str, events: int) -> None:
        """Tells consumers that so many events may have become ready."""

    @abstractmethod
    def _replies(self) -> "Replies":
        """The replies to this process, at an address of their own."""

    def publish(self, queue: str, messages: Sequence[Message], delay: float, timeout: float) -> None:
        """Returns when all messages are committed, or raises NotPublished or PublishUnknown."""
        self._publisher.publish(queue, messages, delay, timeout)

    def request(self, queue: str, message: Message, timeout: float, reply: "Future[Reply]") -> None:
        """Returns when the request is committed, or raises NotPublished or PublishUnknown."""
        from .requests import Requests
        from .watch import own

        requests = own(self._requests, lambda: Requests(self._publisher.publish, self._replies(), self.url))
        requests.request(queue, message, timeout, reply)

    def close(self) -> None:
        """Disconnects. The broker may be used again."""
        for requests in self._requests.values():
            requests.close()
        self._publisher.close()
        self.results.close()

    # Looking.

    def queues(self) -> list[str]:
        """The names of all queues, also of those that nobody has declared but that have events."""
        return [name for (name,) in self._rows(self.statements.queues)]

    def all_figures(self, queues: Sequence[str], age: float = 0.0) -> dict[str, Figures | BrokerError]:
        """All of the same moment. A queue that does not exist is empty. What a dead consumer still has in hand counts
        as ready: the next consumer gets it."""
        counted = "ready", "in_hand", "delayed", "dead", "consumers", "paused"
        found: dict[str, dict[str, Any]] = {queue: dict.fromkeys(counted, 0) | {"oldest": None} for queue in queues}
        for queue, field, number, age in self._rows(self.statements.figures, list(queues)):
            its = found[queue]
            its[field] += int(number)
            if age is not None:
                its["oldest"] = max(age, its["oldest"] or 0.0)
        return {queue: Figures(**its | {"paused": bool(its["paused"])}) for queue, its in found.items()}

    def delayed(self, age: float = 0.0) -> int:
        """How many events of all queues wait for their time."""
        return int(self._rows(self.statements.delayed)[0][0])

    def waits(self, queue: str, lanes: list[str]) -> bool:
        """Whether an event is ready, or due, in these lanes of a queue that is not paused."""
        return bool(self._rows(self.statements.waits, queue, lanes)[0][0])

    def peek(self, queue: str, limit: int) -> list[Message]:
        """The first ready events, and behind them delayed ones that are due."""
        return [message(*row) for row in self._rows(self.statements.peek, queue, max(0, limit))]

    def peek_delayed(self, queue: str, limit: int) -> list[tuple[float, Message]]:
        """The delayed events that are due next."""
        rows = self._rows(self.statements.next_delayed, queue, None, 0, 1 << 62, max(0, limit))
        return [(max(0.0, delay), message(*rest)) for _, _, delay, *rest in rows]

    def dead_letter(self, queue: str, event_id: str) -> Message | None:
        """The latest dead letter with this id."""
        rows = self._rows(self.statements.dead_letter, queue, event_id)
        return message(*rows[0]) if rows else None

    def find(self, queue: str, event_id: str) -> Found | None:
        """If it was published several times, one of those that are not dead."""
        for state, due, headers, *_ in self._rows(self.statements.find, queue, event_id):
            return Found(EventState(state), decoded(headers), max(0.0, due or 0.0))
        return None

    # Changing.

    def cancel(self, queue: str, event_id: str, running: bool) -> bool | None:
        """Deletes the event, or asks the consumer that has it."""
        how = Cancelling.ANY if running else Cancelling.UNSTARTED
        until = time.monotonic() + ANSWER_TIMEOUT
        while (deleted := self._delete_waiting(queue, event_id)) is None:
            answer = self.cancel_in_hand(queue, event_id, how)
            if answer is not None or time.monotonic() > until:
                return bool(answer)
        return deleted

    def make_due(self, queue: str, which: Callable[[Message], bool]) -> int:
        """Asks ``which`` about every delayed event that is there now, the next ones first."""
        total = 0
        for page in self._delayed_pages(queue):
            chosen = [stored for delay, stored in page if delay > 0 and which(stored[1])]
            if chosen:
                due = self._change(self.statements.make_due, chosen)
                self._notify(queue, due)
                total += due
        return total

    def sweep_dead(self, queue: str, judge: Callable[[Message], SweepAction]) -> dict[SweepAction, int]:
        """Asks ``judge`` about every dead letter. If it raises, its page stays and earlier ones are done. A letter
        that another sweep has taken meanwhile counts as kept."""
        met = dict.fromkeys(SweepAction, 0)
        for page in self._dead_pages(queue, REQUEUED_AT_ONCE):
            judged = [(number, letter, judge(letter)) for number, letter in page]
            dropped = [(number, letter) for number, letter, fate in judged if fate is SweepAction.DROP]
            again = [
                (number, revived(letter.headers)) for number, letter, fate in judged if fate is SweepAction.REQUEUE
            ]
            gone = self._change(self.statements.delete_dead, dropped) if dropped else 0
            requeued = self._requeue(queue, again) if again else 0
            if requeued:
                self._notify(queue, requeued)
            met[SweepAction.DROP] += gone
            met[SweepAction.REQUEUE] += requeued
            met[SweepAction.KEEP] += len(page) - gone - requeued
        return met

    def move_out(self, queue: str, receive: MoveCallback) -> None:
        """Hands over the events that wait now. Those that are due in the same second go together."""
        for ready in self._take_ready(queue):
            receive(ready, 0, False)
        for page in self._delayed_pages(queue):
            for delay, group in groupby(page, lambda row: max(0, math.ceil(row[0]))):
                events = [stored for _, stored in group]
                receive([event for _, event in events], delay, False)
                self._change(self.statements.delete_delayed, events)
        for letters in self._dead_pages(queue, MOVED_AT_ONCE):
            receive([letter for _, letter in letters], 0, True)
            self._change(self.statements.delete_dead, letters)

    def _delayed_pages(self, queue: str) -> Iterator[list[tuple[float, Stored]]]:
        """The delayed events that are there now, the next ones first, each with the seconds until it is due."""
        pages = self._pages(
            self.statements.last_delayed, self.statements.next_delayed, queue, (0.0, 0), MOVED_AT_ONCE
        )
        for page in pages:
            yield [(delay, (number, message(*rest))) for _, number, delay, *rest in page]

    def _dead_pages(self, queue: str, limit: int) -> Iterator[list[Stored]]:
        """The dead letters that are there now, oldest first."""
        for page in self._pages(self.statements.last_dead, self.statements.next_dead, queue, (0,), limit):
            yield [(number, message(*rest)) for number, *rest in page]

    def _pages(
        self, last: str, select: str, queue: str, seen: tuple[float, ...], limit: int
    ) -> Iterator[list[tuple[Any, ...]]]:
        """The rows up to ``last``, some at a time. Each row begins with what ``select`` needs to go on after it."""
        ((highest,),) = self._rows(last)
        while rows := self._rows(select, queue, *seen, highest, limit):
            seen = rows[-1][: len(seen)]
            yield rows
