"""The contract that every broker implements. Read this to write a new broker.

A ``Broker`` publishes events and manages queues. It is synchronous, thread-safe and fork-safe. A subclass only has to
implement the abstract methods. The rest of the contract is in ``session`` (delivery to a consumer), ``stream``,
``questions`` and, for a broker in the application's database, ``transactions``.

Add a new broker to ``connect``, to the import rules in ``pyproject.toml``, and, as a ``Site``, to
``tests/brokers/conformance/site.py``. A broker that stores events in database tables can build on ``tables``."""

import enum
from abc import ABC, abstractmethod
from collections.abc import Callable, Generator, Iterator, Mapping, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Any, TypeVar

from msgspec import Struct

from postroom.base.policy.report import InHand, WorkerReport, complete
from postroom.base.wire.message import Headers, Message
from postroom.base.wire.reply import Reply
from postroom.base.wire.stream import Entry, StreamReader
from postroom.errors import BrokerError

from .questions import ANSWER_TIMEOUT, Answer, AnswerCallback, Cancel, Cancelling, Question, StatusQuestion
from .segments import SegmentTables
from .session import Listener, Session
from .transactions import Transactions

if TYPE_CHECKING:
    import asyncio  # a process that only publishes does not need these
    from concurrent.futures import Future
    from pathlib import Path

    from postroom.base.finding import Finding
    from postroom.base.problem import Problem

A = TypeVar("A")

DEAD_SUFFIX = ".dead"

MAX_PEEKED = 1000
"""How many ready events ``Broker.browse`` reads on a broker that has to withhold them from consumers meanwhile."""

PUBLISH_WINDOW = 1000
"""The maximum number of messages of one publish that are sent and confirmed together."""


class MissingQueue(BrokerError):
    """The queue does not exist in the broker. The first publish or worker creates it."""


class Refused(BrokerError):
    """The broker works, but cannot store this particular value."""


class Figures(Struct, frozen=True):
    """A snapshot of a queue's metrics. A field is None if the broker cannot measure it.

    ``oldest`` is the age of the oldest ready event, in seconds. ``rate`` is the number of events per second that have
    recently left the queue."""

    ready: int
    in_hand: int | None
    delayed: int | None
    dead: int
    consumers: int
    oldest: float | None
    paused: bool
    rate: float | None = None


class EventState(enum.StrEnum):
    """The state of an event in the broker. An event that is acknowledged, cancelled or purged is deleted. ::

    publish with a delay ──► DELAYED ◄── retry with a backoff ──┐
                                │ due                           │
                                ▼       deliver                 │
    publish ────────────────► READY ─────────────────────► IN_HAND ── acknowledge ──► (deleted)
                               ▲ ▲                           │ │
                               │ └── give back, or crash ────┘ │ bury
                               └──── requeue ───── DEAD ◄──────┘
    """

    DELAYED = "delayed"
    READY = "ready"
    IN_HAND = "in hand"
    DEAD = "dead"


class Found(Struct, frozen=True):
    """The result of ``Broker.find``. Only a delayed event has ``due``, the seconds until it is due, and ``body``."""

    state: EventState
    headers: Headers
    due: float = 0.0
    body: bytes = b""


class Browsed(Struct, frozen=True):
    """An event that ``Broker.browse`` has read. ``due`` is the seconds until a delayed one is due."""

    state: EventState
    message: Message
    due: float = 0.0


class _Enough(Exception):
    """Ends a sweep early."""


class SweepAction(enum.Enum):
    """The action that ``Broker.sweep_dead`` takes on a dead letter."""

    KEEP = "keep"
    REQUEUE = "requeue"
    DROP = "drop"


MoveCallback = Callable[[list[Message], float, bool], None]
"""Stores the events that ``Broker.move_out`` passes, and returns when they are durable. The arguments are the
messages, the seconds until they are due, and whether they are dead letters."""


ResultsTable = Callable[[str, Sequence[Any], bool], Any]
"""Runs a statement with ``%s`` placeholders on the table ``results`` (see ``tables/results.py``). If the last
argument is true, the statement changes rows: the call returns their number once the change is on disk. Otherwise it
returns the rows found. Raises BrokerError."""


class Broker(ABC):
    """Publishes events and manages queues."""

    url: str
    """The broker's URL with the password masked, for logs."""

    other_processes = True
    """Whether other processes see the queues, and events outlive this process."""

    keeps_positions = True
    """Whether a returned event keeps its position, and only a crash increases its count of returns. Otherwise
    ``give_back`` and ``peek`` may increase it too, and ``reschedule`` and ``bury`` are not atomic: a crash can leave
    both the event and its copy."""

    knows_consumers = True
    """Whether the broker knows each consumer, also one that is stopping, and so can tell when all have answered."""

    lists_queues = True
    """Whether ``queues`` is complete without further settings."""

    counts_exactly = True
    """Whether ``figures`` counts a queue's delayed events and those in hand, and ``delayed`` is exact."""

    shows_events = True
    """Whether ``find`` and ``browse`` see every event, and reading has no effect on it. Otherwise ``find`` misses
    ready events, ``browse`` misses those in hand, and reading an event counts as delivering it."""

    polls_cheaply = True
    """Whether reading the figures of all queues every few seconds costs the broker next to nothing."""

    deletes_events = True
    """Whether the broker can delete a single waiting event. Otherwise ``cancel`` records it in the stream
    ``CANCELLED`` for the consumer that receives it to drop it, and ``purge`` leaves delayed events."""

    file: "Path | None" = None
    """The file that stores the queues, if there is one."""

    transactions: Transactions | None = None
    """Set if the broker is in a database that the application's transactions can write to."""

    results: ResultsTable | None = None
    """Set if the broker can store results. Otherwise they are stored in the application's database."""

    @abstractmethod
    def declare(self, queue: str, keys: bool = False) -> None:
        """Creates the queue and its dead-letter queue if they do not exist. With ``keys``, also creates whatever
        events with keys need. Raises BrokerError."""

    @abstractmethod
    def publish(self, queue: str, messages: Sequence[Message], delay: float, timeout: float) -> None:
        """Publishes messages in order, and returns when all are on disk. Creates the queue if it does not exist. They
        are due in ``delay`` seconds. ``timeout`` applies to each ``PUBLISH_WINDOW`` of messages.

        Stops at the first window that fails. Raises NotPublished, or PublishUnknown if the outcome of any message is
        unknown. The error lists the unpublished messages."""

    @abstractmethod
    def request(self, queue: str, message: Message, timeout: float, reply: "Future[Reply]") -> None:
        """Publishes a request within ``timeout`` seconds, with the reply address in its headers.

        The future ``reply`` gets the first reply, or NoReply if none can arrive any more. NotPublished and
        PublishUnknown are either raised here or set on the future. Cancel the future to stop waiting."""

    @abstractmethod
    def session(self, loop: "asyncio.AbstractEventLoop", listener: Listener, name: str) -> Session:
        """Returns an unopened session for one consumer. ``name`` appears in logs and in the broker's own tools."""

    @abstractmethod
    def newest(self, stream: str) -> Entry:
        """Returns the newest entry of a stream, or one shortly before it. Creates the stream if it does not exist,
        and adds an entry if it is empty. Raises BrokerError."""

    @abstractmethod
    def reader(self, stream: str, start: int | None = None, age: float = 0.0) -> StreamReader:
        """Returns a reader that begins at the offset ``start``, or else with the entries of the last ``age`` seconds.
        If those entries are deleted, it begins with the oldest one."""

    def history_tables(self) -> SegmentTables | None:
        """Returns the tables for the history of attempts. Without them, the history is kept in a stream."""
        return None

    @abstractmethod
    def queues(self) -> list[str]:
        """Returns the names of all queues except dead-letter queues, or nothing if the broker cannot list them."""

    @abstractmethod
    def all_figures(self, queues: Sequence[str], age: float = 0.0) -> dict[str, Figures | BrokerError]:
        """Returns the metrics of several queues over one connection, with an error for each queue that has none. They
        may be up to ``age`` seconds old. Raises BrokerError if the broker is unavailable."""

    def figures(self, queue: str) -> Figures:
        """Returns the queue's current metrics. Raises BrokerError, and on some brokers MissingQueue."""
        figures = self.all_figures([queue])[queue]
        if isinstance(figures, BrokerError):
            raise figures
        return figures

    @abstractmethod
    def ask(self, question: Question, seconds: float, take: AnswerCallback) -> None:
        """Sends a question to all consumers that may know the answer, and passes their answers to ``take``. A
        consumer may answer twice. Returns when ``take`` returns true, when all have answered (if the broker can
        tell), or after ``seconds``. Raises BrokerError."""

    def reports(self, expected: Mapping[str, int], seconds: float, everyone: bool = False) -> list[WorkerReport]:
        """Returns the workers' state from the consumers of some queues, within ``seconds``. Raises BrokerError.

        ``expected`` maps each queue to its number of consumers, which lacks those that are stopping. A broker that
        ``knows_consumers`` waits for these too. Another returns when the expected number has answered, or,
        with ``everyone``, waits for the whole time."""
        everyone = everyone or self.knows_consumers
        found: dict[tuple[str, str, str], WorkerReport] = {}

        def take(consumer: str, answer: Answer) -> bool:
            for report in answer if isinstance(answer, list) else ():
                if report.queue in expected:
                    found[consumer, report.consumer, report.queue] = report
            return not everyone and complete(list(found.values()), expected)

        if expected:
            self.ask(list(expected), seconds, take)
        return list(found.values())

    @abstractmethod
    def find(self, queue: str, event_id: str) -> Found | None:
        """Returns an event's state, or None if it is not here. May be slow on a long queue. Raises BrokerError."""

    def look_in_hand(self, queue: str, event_id: str) -> InHand | None:
        """Returns an event's progress from the consumer that holds it, or None if no consumer reports it within
        ``ANSWER_TIMEOUT``. Raises BrokerError."""
        return self._first_answer(StatusQuestion(queue, event_id), InHand)

    @abstractmethod
    def cancel(self, queue: str, event_id: str, running: bool) -> bool | None:
        """Deletes an event that is delayed, ready or prefetched. With ``running``, also stops a running one.

        Returns False if the event keeps running, has already run, or does not exist. Returns None if the broker
        cannot tell whether the event is in the queue; if it is, it will not run. Raises BrokerError."""

    def cancel_many(self, queue: str, which: Callable[[Message], bool]) -> int:
        """Deletes the delayed and ready events that ``which`` selects in one pass, and returns their number. It may
        leave some or all of them, which the caller then has to ``cancel`` one by one. Raises BrokerError."""
        return 0

    def cancel_in_hand(self, queue: str, event_id: str, how: Cancelling = Cancelling.ANY) -> bool | None:
        """Asks the consumer that holds an event to cancel it. Returns whether it did, or None if no consumer reports
        the event within ``ANSWER_TIMEOUT``. Raises BrokerError."""
        return self._first_answer(Cancel(queue, event_id, how), bool)

    def _cancel_held(self, queue: str, event_id: str, running: bool, delete: Callable[[], object]) -> bool | None:
        """Like ``cancel_in_hand``, for a broker that can ``delete`` an event that a consumer holds. The consumer
        answers before its acknowledgement is stored, so the event would otherwise run if the consumer were lost."""
        answer = self.cancel_in_hand(queue, event_id, Cancelling.UNSTARTED)
        if answer:
            delete()
        elif answer is False and running:  # a running event stays in the broker, where it holds its key and its limit
            return self.cancel_in_hand(queue, event_id, Cancelling.ANY)
        return answer

    def _first_answer(self, question: Question, kind: type[A]) -> A | None:
        answers: list[A] = []

        def take(consumer: str, answer: Answer) -> bool:
            if isinstance(answer, kind):
                answers.append(answer)
            return bool(answers)

        self.ask(question, ANSWER_TIMEOUT, take)
        return answers[0] if answers else None

    @abstractmethod
    def delayed(self, age: float = 0.0) -> int:
        """Returns how many events of all queues are not due yet, including those that ``without_queue`` counts. The
        number may be up to ``age`` seconds old."""

    def backlog_query(self, queues: Sequence[str]) -> str | None:
        """Returns SQL with which an autoscaler counts the ready and running events of these queues, or None if the
        broker is no database server. Does not connect."""
        return None

    def without_queue(self) -> dict[str, int]:
        """Returns, by queue, how many events became due while their queue did not exist. They move into the queue
        once it exists again and has a consumer. Empty if the broker does not keep such events."""
        return {}

    @abstractmethod
    def peek(self, queue: str, limit: int) -> list[Message]:
        """Returns the first ``limit`` ready events, oldest first, without removing them."""

    @abstractmethod
    def peek_delayed(self, queue: str, limit: int) -> list[tuple[float, Message]]:
        """Returns the next ``limit`` delayed events with the seconds until each is due, without removing them."""

    def browse(self, queue: str, state: EventState, visit: Callable[[Browsed], bool]) -> None:
        """Passes a queue's ready, delayed or dead events to ``visit``, until it returns true. The ready ones include
        those in hand, if the broker can read them. Without ``shows_events``, they are only the first ``MAX_PEEKED``
        that have no key. Raises BrokerError."""

        def judge(letter: Message) -> SweepAction:
            if visit(Browsed(state, letter)):
                raise _Enough
            return SweepAction.KEEP

        if state is EventState.DEAD:
            with suppress(_Enough):
                self.sweep_dead(queue, judge)
        elif state is EventState.DELAYED:
            any(visit(Browsed(state, each, due)) for due, each in self.peek_delayed(queue, 1 << 62))
        else:
            any(
                visit(Browsed(state, each)) for each in self.peek(queue, 1 << 62 if self.shows_events else MAX_PEEKED)
            )

    @abstractmethod
    def make_due(self, queue: str, which: Callable[[Message], bool]) -> int:
        """Makes the delayed events that ``which`` selects due now, and returns their number. An interruption neither
        loses nor duplicates an event."""

    @abstractmethod
    def purge(self, queue: str) -> int:
        """Deletes the ready events, and the delayed ones if the broker knows their queue. Events that consumers hold
        are not affected. Returns how many were deleted."""

    @abstractmethod
    def purge_dead(self, queue: str) -> int:
        """Deletes the queue's dead letters, and returns how many."""

    @abstractmethod
    def set_paused(self, queue: str, paused: bool) -> None:
        """Pauses or resumes a queue."""

    def pause(self, queue: str) -> None:
        """Stops the consumption of a queue on all machines within 2 seconds, until ``resume``."""
        self.set_paused(queue, True)

    def resume(self, queue: str) -> None:
        self.set_paused(queue, False)

    def dead_letter(self, queue: str, event_id: str) -> Message | None:
        """Returns the latest dead letter with this id, or None."""
        found: list[Message] = []

        def look(letter: Message) -> SweepAction:
            if letter.id == event_id:
                found[:] = [letter]
            return SweepAction.KEEP

        self.sweep_dead(queue, look)
        return found[0] if found else None

    @abstractmethod
    def sweep_dead(self, queue: str, judge: Callable[[Message], SweepAction]) -> dict[SweepAction, int]:
        """Calls ``judge`` for every dead letter, oldest first, and takes the action that it returns. Uses bounded
        memory. Returns the number of letters for each action.

        A requeued letter goes to the end of its queue, with the headers of ``headers.revived``. The copy is confirmed
        before the dead letter is deleted."""

    def risk_of_sweeping(self, queue: str) -> str | None:
        """Returns why repeated sweeps could delete the queue's dead letters now, or None. Raises BrokerError."""
        return None

    @abstractmethod
    def move_out(self, queue: str, receive: MoveCallback) -> None:
        """Passes all events of a queue to ``receive`` in batches: the ready ones in order, the delayed ones, then the
        dead letters. Deletes each batch after ``receive`` has returned. Events that consumers hold are not affected.
        Raises BrokerError, and whatever ``receive`` raises."""

    @abstractmethod
    def add_dead(self, queue: str, letters: Sequence[Message]) -> None:
        """Adds dead letters of another broker, unchanged. Returns when they are on disk. Raises BrokerError."""

    @abstractmethod
    def diagnose(self, declared: Sequence[str] = ()) -> "Generator[Finding, None, bool]":
        """Yields the findings of ``postroom doctor`` about the broker, and returns whether the doctor can go on to
        check the queues. ``declared`` lists the application's queues. Changes nothing, and raises no
        PostroomError."""

    def hazards(self) -> "list[Problem]":
        """Returns what endangers the broker now, such as a full disk. It is called every few seconds, and changes
        no event. Raises BrokerError if the broker is unavailable."""
        return []

    def risks(self) -> "Iterator[tuple[str, Finding]]":
        """Yields the settings in the URL that are unsafe in production, each with the id of its system check
        (docs/reference/checks.md)."""
        return iter(())

    @abstractmethod
    def close(self) -> None:
        """Disconnects. The next use connects again."""
