"""``TableBroker``: the administration of queues that are stored in database tables."""

import math
import re
import time
from abc import abstractmethod
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from functools import partial
from itertools import chain, groupby
from operator import itemgetter
from typing import TYPE_CHECKING, Any, ClassVar

from msgspec import Struct

from postroom.base.databases.results_thread import ResultsThread
from postroom.base.policy.controls import decode_controls
from postroom.base.policy.overlap import UnfinishedEvents
from postroom.base.wire.headers import KEY, NOT_BEFORE, for_requeue
from postroom.base.wire.message import Headers, Message, may_be_id
from postroom.base.wire.reply import Reply
from postroom.base.wire.reserved_names import CONTROLS
from postroom.base.wire.states import CancelOutcome, EventState
from postroom.brokers.base import Broker
from postroom.brokers.interface.administration import DeletedCallback, MoveCallback, ignore_deleted, overtakes
from postroom.brokers.interface.dead_letters import SweepAction
from postroom.brokers.interface.inspection import UNLIMITED, Figures, InspectedEvent, found_ready
from postroom.brokers.lines.backlog import apply_line
from postroom.brokers.questions import ANSWER_TIMEOUT
from postroom.errors import BrokerError, PublishUnknown

from .columns import message
from .controls import TableControls
from .publish import TablePublisher
lazy from .requests import TableRequests
lazy from .watch import own

if TYPE_CHECKING:
    from concurrent.futures import Future  # a process that only publishes does not need these

    from .requests import Replies

REQUEUE_BATCH_SIZE = 50
MOVE_BATCH_SIZE = 500
DISCARD_BATCH_SIZE = 5000
EXACT = 10_000
"""Counts up to this number are exact, and larger ones may be estimates."""

SAMPLE_INTERVAL = 97
"""A filtered page also has the rows whose numbers are multiples of this, which limits how far one statement reads. It
is a prime, because queues may get their numbers in turns."""

Stored = tuple[int, Message]
"""A message with its row's number."""


class Statements(Struct, frozen=True, kw_only=True):
    """The SQL for one kind of database. Each description gives the parameters in parentheses, and then the result.
    *Message* stands for the columns id, body, headers and published. A *filter* is a text that the column headers
    must contain, except as ``SAMPLE_INTERVAL`` says. The empty one selects all rows."""

    queues: str
    """() The names of all queues."""
    figures: str
    """(list of queues) Rows of: a queue's name, a field of ``Figures``, a number to add to that field, and the age of
    the oldest counted event or NULL. The field ``timed`` marks a queue that has events with ``NOT_BEFORE``."""
    timed_figures: str
    """The same for such queues. It costs more, and counts these events as delayed until they are due."""
    consumers: str
    """(queue) How many live sessions subscribe to the queue."""
    delayed: str
    """() How many events of all queues are not due yet."""
    waits: str
    """(queue, lanes) Whether an event is ready, or due, in these lanes of a queue that is not paused or held."""
    peek: str
    """(queue, limit) The messages of the first ready events, followed by those of delayed events that are due."""
    dead_letter: str
    """(queue, event id) The message of the latest dead letter with this id."""
    find: str
    """(queue, event id) For each event with this id: its ``EventState``, the seconds until it is due or NULL, and
    its message. A dead letter comes last."""
    with_id: str
    """(queue, event id) Like ``find``, but for all such events and no dead letters. Each row ends with the event's
    number, and whether it is stored among the delayed ones."""
    dead_with_id: str
    """(queue, event id) The dead letters with this id, oldest first: number, message."""
    unfinished: str
    """(queue, list of event ids) Those of the ids that an event has. Dead letters do not count."""
    ids_between: str
    """(queue, first id, end id, limit) The ids in this range of events and dead letters."""
    queues_with_id: str
    """(event id) The names of the queues that have an event or a dead letter with this id."""
    last_ready: str
    """(queue) The highest number of an event that is ready or in hand."""
    next_ready: str
    """(queue, number, highest number, limit, filter) A page of the events after this number that are ready or in
    hand. Each row has: number, whether it is in hand, message."""
    last_delayed: str
    """() The highest number of a delayed event."""
    next_delayed: str
    """(queue, due, number, highest number, limit, filter) A page of delayed events after the cursor (due, number),
    or of those not yet due if ``due`` is NULL. Each row has: due time, number, seconds until due, message."""
    in_place: str
    """(queue, limit) The next events that wait in their lines until they are due: number, message."""
    last_dead: str
    """() The highest number of a dead letter."""
    next_dead: str
    """(queue, number, highest number, limit, filter) A page of dead letters after this number: number, message."""
    make_due: str
    """Makes delayed events due. ``_change`` supplies the parameters of this statement and the next two."""
    delete_delayed: str
    delete_dead: str
    set_headers: str
    """Stores the headers of a ready event. ``_change_headers`` supplies the parameters of this one and the next."""
    append_again: str
    """Also moves the event atomically to the end of its queue."""


class TableBroker(Broker):
    """The base class of the SQLite and PostgreSQL brokers. Its abstract methods raise BrokerError."""

    statements: ClassVar[Statements]
    results: ResultsThread
    controls: TableControls
    _publisher: TablePublisher

    def __init__(self) -> None:
        self._requests: dict[int, TableRequests] = {}

    @abstractmethod
    def _rows(self, statement: str, *values: Any) -> list[tuple[Any, ...]]:
        """Runs a query and returns its rows."""

    def _rows_by_queue(self, statement: str, queues: Sequence[str], *values: Any) -> dict[str, list[tuple[Any, ...]]]:
        """Runs a query for each queue, which is its first parameter. A broker with a server sends one statement."""
        return {queue: self._rows(statement, queue, *values) for queue in queues}

    @abstractmethod
    def _change(self, statement: str, rows: Sequence[Stored]) -> int:
        """Runs a statement on these rows, and returns how many of them still existed."""

    @abstractmethod
    def _requeue(self, queue: str, letters: Sequence[tuple[int, Headers]]) -> int:
        """Requeues dead letters, each given by its number and new headers. Returns how many still existed."""

    @abstractmethod
    def _delete_waiting(self, queue: str, event_id: str) -> CancelOutcome:
        """Deletes an event unless a consumer holds it, in which case the outcome is ``UNCONFIRMED``."""

    @abstractmethod
    def _delete_even_if_held(self, queue: str, event_id: str) -> None:
        """Deletes an event that is ready or that a consumer holds."""

    @abstractmethod
    def _delete_unheld(self, queue: str, events: Sequence[Stored], delayed: bool) -> list[Message]:
        """Deletes those of these delayed or ready events that no consumer holds, and returns them."""

    @abstractmethod
    def _delete_unheld_items(self, queue: str, prefix: str) -> None:
        """Deletes the delayed and ready events with this ``item_prefix`` that no consumer holds."""

    @abstractmethod
    def _change_headers(self, statement: str, queue: str, events: Sequence[Stored]) -> int:
        """Runs a statement that stores the headers of these ready events, and returns how many still existed."""

    @abstractmethod
    def _take_ready(self, queue: str) -> Iterator[list[Message]]:
        """Yields all ready events in batches. Deletes each batch when the next one is requested."""

    @abstractmethod
    def _notify(self, queue: str, events: int) -> None:
        """Notifies consumers that this many events may have become ready."""

    @abstractmethod
    def _replies(self) -> Replies:
        """Returns a reader of this process's replies, with a new address."""

    def publish(self, queue: str, messages: Sequence[Message], delay: float, timeout: float) -> None:
        if queue != CONTROLS:
            self._publisher.publish(queue, messages, delay, timeout)
            return
        controls = decode_controls(messages)
        try:
            self.controls.change(controls)
        except BrokerError as error:
            text = f"the limits of queue {controls[0].queue!r} may or may not be changed: {error}; set them again"
            raise PublishUnknown(text, [change.id for change in messages]) from error

    def request(self, queue: str, message: Message, timeout: float, reply: Future[Reply]) -> None:
        requests = own(self._requests, lambda: TableRequests(self._publisher.publish, self._replies(), self.url))
        requests.request(queue, message, timeout, reply)

    def close(self) -> None:
        for requests in self._requests.values():
            requests.close()
        self._publisher.close()
        self.results.close()

    # Inspection.

    def queues(self) -> list[str]:
        """Returns the names of all queues, including undeclared ones that have events."""
        return [name for (name,) in self._rows(self.statements.queues)]

    def all_figures(self, queues: Sequence[str], age: float = 0.0) -> dict[str, Figures | BrokerError]:
        """Returns each queue's metrics from one snapshot. A missing queue counts as empty. Events that a dead
        consumer still holds count as ready, because the next consumer gets them."""
        counters = "ready", "in_hand", "delayed", "dead", "consumers", "paused", "held_for"
        fields_by_queue: dict[str, dict[str, Any]] = {
            queue: dict.fromkeys(counters, 0) | {"oldest": None} for queue in queues
        }
        rows = self._rows(self.statements.figures, list(queues))
        timed_queues = {queue for queue, field, _, _ in rows if field == "timed"}
        if timed_queues:
            rows = [row for row in rows if row[0] not in timed_queues]
            rows += self._rows(self.statements.timed_figures, sorted(timed_queues))
        for queue, field, number, age in rows:
            fields = fields_by_queue[queue]
            fields[field] += int(number)
            if age is not None:
                fields["oldest"] = max(age, fields["oldest"] or 0.0)
        return {
            queue: Figures(**fields | {"paused": bool(fields["paused"])}) for queue, fields in fields_by_queue.items()
        }

    def delayed(self, age: float = 0.0) -> int:
        return int(self._rows(self.statements.delayed)[0][0])

    def count_consumers(self, queues: list[str]) -> dict[str, int]:
        """Returns ``figures(queue).consumers`` for those of the queues that have any, without the cost of counting
        the events."""
        return dict(self._rows(self.statements.consumers, queues))

    def waits(self, queue: str, lanes: list[str]) -> bool:
        """Returns whether an event is ready or due in these lanes, and the queue is not paused or held."""
        return bool(self._rows(self.statements.waits, queue, lanes)[0][0])

    def peek(self, queue: str, limit: int) -> list[Message]:
        """Returns the first ready events, followed by delayed ones that are due."""
        return [message(*row) for row in self._rows(self.statements.peek, queue, max(0, limit))]

    def peek_delayed(self, queue: str, limit: int) -> list[tuple[float, Message]]:
        rows = self._rows(self.statements.next_delayed, queue, None, 0, UNLIMITED, max(0, limit), "")
        delayed = [(max(0.0, delay), message(*rest)) for _, _, delay, *rest in rows]
        in_place = [(due, event) for due, (_, event) in self._retrying_in_place(queue, max(0, limit))]
        return sorted(delayed + in_place, key=itemgetter(0))[: max(0, limit)]

    def _retrying_in_place(self, queue: str, limit: int = UNLIMITED) -> list[tuple[float, Stored]]:
        """Returns the events that await a retry in their lines, each with the seconds until it is due."""
        events = [(number, message(*rest)) for number, *rest in self._rows(self.statements.in_place, queue, limit)]
        dues = ((found_ready(stored[1], time.time()).due, stored) for stored in events)
        return [(due, stored) for due, stored in dues if due]

    def browse(self, queue: str, state: EventState, visit: Callable[[InspectedEvent], bool]) -> None:
        """Reads page by page, and locks nothing. The ready events include those that are due or in hand."""
        for event in self._browsed(queue, state, in_headers=""):
            if visit(event):
                break

    def browse_for_children(
        self, queue: str, parent_id: str, state: EventState, visit: Callable[[InspectedEvent], bool]
    ) -> None:
        never_escaped = max(re.findall(r"[\w-]+", parent_id, re.ASCII), key=len, default="")
        for event in self._browsed(queue, state, in_headers=never_escaped):
            if visit(event):
                break

    def _browsed(self, queue: str, state: EventState, in_headers: str) -> Iterator[InspectedEvent]:
        if state is EventState.DEAD:
            for _, letter in chain.from_iterable(self._dead_pages(queue, MOVE_BATCH_SIZE, in_headers)):
                yield InspectedEvent(state, letter)
            return
        for delay, (_, event) in chain.from_iterable(self._delayed_pages(queue, in_headers)):
            if (delay > 0) == (state is EventState.DELAYED):
                yield InspectedEvent(state, event, max(0.0, delay))
            elif delay > 0:
                break
        in_place = self._retrying_in_place(queue)
        if state is EventState.DELAYED:
            yield from (InspectedEvent(state, event, due) for due, (_, event) in in_place)
        elif state is EventState.READY:
            delayed = {number for _, (number, _) in in_place}
            yield from _ready_events(chain.from_iterable(self._ready_pages(queue, in_headers)), delayed)

    def read_small_queues(
        self, queues: Sequence[str], state: EventState, limit: int
    ) -> dict[str, list[InspectedEvent]]:
        def read(statement: str, *bounds: float | None) -> dict[str, list[tuple[Any, ...]]]:
            return self._rows_by_queue(statement, queues, *bounds, limit + 1, "")

        events: dict[str, list[InspectedEvent]] = {queue: [] for queue in queues}
        if state is EventState.DEAD:
            for queue, rows in read(self.statements.next_dead, 0, UNLIMITED).items():
                events[queue] += [InspectedEvent(state, message(*rest)) for _, *rest in rows]
        elif state is EventState.DELAYED:
            for queue, rows in read(self.statements.next_delayed, None, 0, UNLIMITED).items():
                events[queue] += [InspectedEvent(state, message(*rest), max(0.0, due)) for _, _, due, *rest in rows]
            for queue, rows in self._rows_by_queue(self.statements.in_place, queues, limit + 1).items():
                retries = [found_ready(message(*rest), time.time()) for _, *rest in rows]
                events[queue] += [InspectedEvent(state, retry.message, retry.due) for retry in retries]
        else:
            for queue, rows in read(self.statements.next_delayed, 0.0, 0, UNLIMITED).items():
                events[queue] += [InspectedEvent(state, message(*rest)) for _, _, due, *rest in rows if due <= 0]
            in_place = self._rows_by_queue(self.statements.in_place, queues, limit + 1)
            for queue, rows in read(self.statements.next_ready, -UNLIMITED, UNLIMITED).items():
                events[queue] += _ready_events(rows, delayed={number for number, *_ in in_place[queue]})
                if len(rows) > limit:
                    del events[queue]
        return {queue: queue_events for queue, queue_events in events.items() if len(queue_events) <= limit}

    def dead_letter(self, queue: str, event_id: str) -> Message | None:
        rows = self._rows(self.statements.dead_letter, queue, event_id)
        return message(*rows[0]) if rows else None

    def find(self, queue: str, event_id: str) -> InspectedEvent | None:
        """Returns an event with its state. If several events have the id, prefers one that is not dead."""
        rows = self._rows(self.statements.find, queue, event_id)
        if not rows:
            return None
        return apply_line(_event_from_row(rows[0]), partial(self.controls.line_row, queue), time.time())

    def unfinished(self, queue: str, event_ids: Sequence[str]) -> UnfinishedEvents:
        rows = self._rows(self.statements.unfinished, queue, list(event_ids))
        return UnfinishedEvents(frozenset(event_id for (event_id,) in rows))

    def ids_between(self, queue: str, first: str, end: str, limit: int) -> list[str]:
        return [event_id for (event_id,) in self._rows(self.statements.ids_between, queue, first, end, limit)]

    def queues_with(self, event_id: str) -> list[str]:
        return [name for (name,) in self._rows(self.statements.queues_with_id, event_id)]

    def browse_by_id(
        self, queue: str, event_id: str, state: EventState, visit: Callable[[InspectedEvent], bool]
    ) -> None:
        if not may_be_id(queue, event_id):
            return
        if state is EventState.DEAD:
            events = [InspectedEvent(state, letter) for _, letter in self._dead_with_id(queue, event_id)]
        else:
            events = [_event_from_row(row) for row in self._rows(self.statements.with_id, queue, event_id)]
        states = (state, EventState.IN_HAND) if state is EventState.READY else (state,)
        for event in events:
            if event.state in states and visit(event):
                break

    def _dead_with_id(self, queue: str, event_id: str) -> list[Stored]:
        rows = self._rows(self.statements.dead_with_id, queue, event_id)
        return [(number, message(*rest)) for number, *rest in rows]

    # Changes.

    def cancel(
        self,
        queue: str,
        event_id: str,
        running: bool,
        on_deleted: DeletedCallback = ignore_deleted,
        requested_at: float | None = None,
    ) -> CancelOutcome:
        """Deletes the event if it is waiting, and otherwise asks the consumer that holds it to cancel it."""
        needs_events = requested_at is not None or on_deleted is not ignore_deleted
        rows = self._rows(self.statements.with_id, queue, event_id) if needs_events else []
        events = [_event_from_row(row).message for *row, _, _ in rows]
        if any(overtakes(event, requested_at) for event in events):
            return CancelOutcome.TOO_LATE
        deadline = time.monotonic() + ANSWER_TIMEOUT
        while (outcome := self._delete_waiting(queue, event_id)) is CancelOutcome.UNCONFIRMED:
            outcome = self._cancel_held(
                queue, event_id, running=running, delete=lambda: self._delete_even_if_held(queue, event_id)
            )
            if outcome is not CancelOutcome.UNCONFIRMED or time.monotonic() > deadline:
                break
        if outcome is CancelOutcome.CANCELLED and events:
            on_deleted(events)
        return outcome

    def cancel_many(
        self, queue: str, which: Callable[[Message], bool], on_deleted: DeletedCallback = ignore_deleted
    ) -> int:
        def delete(page: Iterable[Stored], delayed: bool) -> int:
            chosen = [(number, event) for number, event in page if which(event)]
            deleted = self._delete_unheld(queue, chosen, delayed=delayed) if chosen else []
            on_deleted(deleted)
            return len(deleted)

        total = 0
        for page in self._delayed_pages(queue):
            total += delete((stored for _, stored in page), delayed=True)
        for rows in self._ready_pages(queue):
            total += delete(((number, message(*rest)) for number, held, *rest in rows if not held), delayed=False)
        return total

    def cancel_delayed(self, queue: str, event_id: str, which: Callable[[Message], bool]) -> int:
        total = 0
        for *row, number, is_stored_as_delayed in self._rows(self.statements.with_id, queue, event_id):
            event = _event_from_row(row)
            if event.state is EventState.DELAYED and which(event.message):
                total += len(self._delete_unheld(queue, [(number, event.message)], delayed=is_stored_as_delayed))
        return total

    def discard_items(self, queue: str, prefix: str) -> None:
        self._discard_held_items(queue, prefix)  # This comes first, because consumers keep claiming meanwhile.
        self._delete_unheld_items(queue, prefix)

    def make_due(self, queue: str, which: Callable[[Message], bool]) -> int:
        total = 0
        for page in self._delayed_pages(queue):
            total += self._end_delays(queue, [stored for delay, stored in page if delay > 0 and which(stored[1])])
        in_place = [(number, event) for _, (number, event) in self._retrying_in_place(queue) if which(event)]
        return total + self._end_delays_in_place(queue, in_place)

    def make_due_by_id(self, queue: str, event_id: str) -> int:
        if not may_be_id(queue, event_id):
            return 0
        delayed: list[Stored] = []
        in_place: list[Stored] = []
        for *row, number, is_stored_as_delayed in self._rows(self.statements.with_id, queue, event_id):
            event = _event_from_row(row)
            if event.state is EventState.DELAYED:
                (delayed if is_stored_as_delayed else in_place).append((number, event.message))
        return self._end_delays(queue, delayed) + self._end_delays_in_place(queue, in_place)

    def _end_delays(self, queue: str, events: Sequence[Stored]) -> int:
        if not events:
            return 0
        due = self._change(self.statements.make_due, events)
        self._notify(queue, due)
        return due

    def _end_delays_in_place(self, queue: str, events: Sequence[Stored]) -> int:
        """An ordered event keeps its position, and its line sees the change at its next check. The line of a unique
        event hardly checks, so that event arrives again."""
        if not events:
            return 0
        for _, event in events:
            event.headers[NOT_BEFORE] = 0
        ordered = [(number, event) for number, event in events if KEY in event.headers]
        unique = [(number, event) for number, event in events if KEY not in event.headers]
        appended = self._change_headers(self.statements.append_again, queue, unique)
        self._notify(queue, appended)
        return appended + self._change_headers(self.statements.set_headers, queue, ordered)

    def sweep_dead(self, queue: str, judge: Callable[[Message], SweepAction]) -> dict[SweepAction, int]:
        """If ``judge`` raises, its page is unchanged and earlier pages stay done. A letter that a concurrent sweep
        has removed counts as kept."""
        return self._sweep(queue, self._dead_pages(queue, REQUEUE_BATCH_SIZE), judge)

    def sweep_dead_by_id(
        self, queue: str, ids: Collection[str], judge: Callable[[Message], SweepAction]
    ) -> dict[SweepAction, int]:
        letters = [letter for id in set(ids) if may_be_id(queue, id) for letter in self._dead_with_id(queue, id)]
        letters.sort(key=itemgetter(0))
        starts = range(0, len(letters), REQUEUE_BATCH_SIZE)
        return self._sweep(queue, (letters[start : start + REQUEUE_BATCH_SIZE] for start in starts), judge)

    def _sweep(
        self, queue: str, pages: Iterable[list[Stored]], judge: Callable[[Message], SweepAction]
    ) -> dict[SweepAction, int]:
        counts = dict.fromkeys(SweepAction, 0)
        for page in pages:
            judged = [(number, letter, judge(letter)) for number, letter in page]
            to_drop = [(number, letter) for number, letter, action in judged if action is SweepAction.DROP]
            to_requeue = [
                (number, for_requeue(letter.headers))
                for number, letter, action in judged
                if action is SweepAction.REQUEUE
            ]
            dropped = self._change(self.statements.delete_dead, to_drop) if to_drop else 0
            requeued = self._requeue(queue, to_requeue) if to_requeue else 0
            if requeued:
                self._notify(queue, requeued)
            counts[SweepAction.DROP] += dropped
            counts[SweepAction.REQUEUE] += requeued
            counts[SweepAction.KEEP] += len(page) - dropped - requeued
        return counts

    def move_out(self, queue: str, receive: MoveCallback) -> None:
        """Delayed events that are due in the same second share a batch."""
        for ready in self._take_ready(queue):
            receive(ready, 0, dead=False)
        for page in self._delayed_pages(queue):
            for delay, group in groupby(page, lambda row: max(0, math.ceil(row[0]))):
                events = [stored for _, stored in group]
                receive([event for _, event in events], delay, dead=False)
                self._change(self.statements.delete_delayed, events)
        for letters in self._dead_pages(queue, MOVE_BATCH_SIZE):
            receive([letter for _, letter in letters], 0, dead=True)
            self._change(self.statements.delete_dead, letters)

    def _ready_pages(self, queue: str, in_headers: str = "") -> Iterator[list[tuple[Any, ...]]]:
        """Yields pages of the rows of ``Statements.next_ready``."""
        ((last,),) = self._rows(self.statements.last_ready, queue)
        cursor = -UNLIMITED
        while rows := self._rows(self.statements.next_ready, queue, cursor, last, MOVE_BATCH_SIZE, in_headers):
            cursor = rows[-1][0]
            yield rows

    def _delayed_pages(self, queue: str, in_headers: str = "") -> Iterator[list[tuple[float, Stored]]]:
        """Yields pages of the current delayed events in order of due time, each with the seconds until it is due."""
        pages = self._pages(
            self.statements.last_delayed, self.statements.next_delayed, queue, (0.0, 0), MOVE_BATCH_SIZE, in_headers
        )
        for page in pages:
            yield [(delay, (number, message(*rest))) for _, number, delay, *rest in page]

    def _dead_pages(self, queue: str, limit: int, in_headers: str = "") -> Iterator[list[Stored]]:
        for page in self._pages(self.statements.last_dead, self.statements.next_dead, queue, (0,), limit, in_headers):
            yield [(number, message(*rest)) for number, *rest in page]

    def _pages(
        self, last: str, select: str, queue: str, cursor: tuple[float, ...], limit: int, *filters: str
    ) -> Iterator[list[tuple[Any, ...]]]:
        """Yields pages of ``select`` by keyset pagination, up to the number that the query ``last`` returns. The
        first page begins after ``cursor``, and each row begins with its own cursor."""
        ((highest,),) = self._rows(last)
        while rows := self._rows(select, queue, *cursor, highest, limit, *filters):
            cursor = rows[-1][: len(cursor)]
            yield rows


def _ready_events(rows: Iterable[Sequence[Any]], delayed: Collection[int]) -> Iterator[InspectedEvent]:
    """Yields the events in rows of ``Statements.next_ready``, except those whose numbers are in ``delayed``."""
    for number, held, *rest in rows:
        if number not in delayed:
            yield InspectedEvent(EventState.IN_HAND if held else EventState.READY, message(*rest))


def _event_from_row(row: Sequence[Any]) -> InspectedEvent:
    """Returns the event in a row of ``Statements.find``."""
    state, due, *columns = row[:6]
    if state == EventState.READY:
        return found_ready(message(*columns), time.time())
    return InspectedEvent(EventState(state), message(*columns), max(0.0, due or 0.0))
