"""What a broker must do. Read this to write a new one.

A ``Broker`` publishes events and manages queues. It is synchronous, and works in every thread and after a fork. A new
one writes the abstract methods, and the others follow from them. A ``Session`` delivers events to one consumer and
settles them. It runs on the consumer's asyncio loop, and calls the consumer's ``Listener``.

Add a new broker to ``connect`` and to the import rules in ``pyproject.toml``, and its ``Site`` to
``tests/brokers/conformance/site.py``, which tests it. If it keeps events in the tables of a database, ``tables`` has
much of it already.
"""

import enum
from abc import ABC, abstractmethod
from collections.abc import Callable, Generator, Hashable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any, ClassVar, Protocol, TypeVar

from msgspec import Struct

from postroom.errors import BrokerError
from postroom.policy.report import InHand, WorkerReport, complete
from postroom.wire.message import Headers, Message
from postroom.wire.reply import Reply

if TYPE_CHECKING:
    import asyncio  # a process that only publishes does not need these
    from concurrent.futures import Future
    from pathlib import Path

    from .finding import Finding

A = TypeVar("A")

DEAD_SUFFIX = ".dead"

STREAM_SUFFIX = ".stream"
"""Names of streams end like this. What is published to one is appended, and any number of readers read it."""

RECENT_SUFFIX = ".recent" + STREAM_SUFFIX
"""Streams whose names end like this may have only a tenth of the usual size."""

STREAM_RETENTION = 7 * 86400.0
"""Seconds for which a stream keeps its entries. If it becomes too large, the oldest go earlier."""

MAX_STREAM_SIZE = 1_000_000_000
"""That a stream usually may have. RabbitMQ has a limit of its own."""

CANCELLED = "cancelled" + STREAM_SUFFIX
"""Names the events that were cancelled while they waited, if the broker cannot delete them."""

ANSWER_TIMEOUT = 2.0
"""Seconds that a consumer may take to answer a question about one event."""

PUBLISH_WINDOW = 1000
"""Messages of one publish that are sent and confirmed together."""


class MissingQueue(BrokerError):
    """The queue does not exist in the broker. The first publish or worker creates it."""


class Refused(BrokerError):
    """The broker works, but cannot store this particular value."""


class Entry(Struct, frozen=True):
    """A message in a stream. Each entry has a higher offset than the one before, but not always by 1."""

    offset: int
    message: Message


class StreamChanged(BrokerError):
    """Entries may be missing after the last one that was read: the stream was shortened, or replaced."""


class StreamReader(Protocol):
    """Reads a stream, on one asyncio loop."""

    @property
    def lost_since(self) -> float | None:
        """When the connection to the broker was lost, by ``time.monotonic``; None while it works."""

    async def read(self) -> list[Entry]:
        """Waits for the next entries and returns them, oldest first. Reconnects by itself. Raises StreamChanged, and
        BrokerError for a permanent mistake, such as a wrong password."""

    async def close(self) -> None:
        """Disconnects."""


class Delivery(Struct, eq=False):
    """An event that a consumer has received. It is valid until it is settled or the connection is lost.

    ``returns``: how often the event was delivered before and came back without an outcome, if the broker counts that.
    ``tag`` is for the broker only. ``named``: the event has an id. Otherwise another program left it out, and
    ``message.id`` is different at each delivery.
    """

    queue: str
    message: Message
    returns: int
    tag: Any
    named: bool = True


class InHandLimit(Struct, frozen=True):
    """The broker takes an event back if the consumer holds it for more than ``seconds``. ``advice`` tells users what
    to do about it."""

    seconds: float
    advice: str


class Figures(Struct, frozen=True):
    """The numbers of a queue at one moment. None: this broker does not know the number.

    ``oldest``: the age of the oldest ready event, in seconds. ``rate``: how many events per second have left the
    queue recently."""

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
    """The result of ``Broker.find``. ``due`` is the seconds until a delayed event is due."""

    state: EventState
    headers: Headers
    due: float = 0.0


class SweepAction(enum.Enum):
    """What ``Broker.sweep_dead`` does with a dead letter."""

    KEEP = "keep"
    REQUEUE = "requeue"
    DROP = "drop"


def is_stream(name: str) -> bool:
    """Whether this names a stream. Otherwise it names a queue."""
    return name.endswith(STREAM_SUFFIX)


def max_stream_size(stream: str) -> int:
    """How large this stream may become."""
    return MAX_STREAM_SIZE // 10 if stream.endswith(RECENT_SUFFIX) else MAX_STREAM_SIZE


MoveCallback = Callable[[list[Message], float, bool], None]
"""Stores events that leave a broker, and returns when they are safe. Its arguments: the messages, the seconds until
they are due, and whether they are dead letters."""


class Cancelling(enum.StrEnum):
    """What a consumer does with an event that somebody cancels."""

    UNSTARTED = "unstarted"
    """Deletes it, unless it has started."""
    ANY = "any"
    """Deletes it, also if it is running."""
    BURY = "bury"
    """Makes it a dead letter, also if it is running."""


class Cancel(Struct, frozen=True):
    """Asks consumers to cancel an event. ``how`` is a ``Cancelling``, or a value that only a newer version knows."""

    queue: str
    event: str
    how: str


class StatusQuestion(Struct, frozen=True):
    """Asks consumers for the progress of an event, which keeps running."""

    queue: str
    event: str
    how: ClassVar[str] = "look"  # it is sent with the fields of a ``Cancel``, which older versions expect


def event_question(queue: str, event: str, how: str) -> Cancel | StatusQuestion:
    """Returns the question that was sent or stored with these fields."""
    return StatusQuestion(queue, event) if how == StatusQuestion.how else Cancel(queue, event, how)


Question = Cancel | StatusQuestion | list[str]
"""A list asks for the state of the workers of these queues, or of all queues if it is empty."""

Answer = list[WorkerReport] | bool | InHand | None
"""The state of the workers; or whether the event is cancelled, or how far it is, and None if this consumer does not
have it."""

AnswerCallback = Callable[[str, Answer], bool]
"""Gets the answers to a question, each with a name that this consumer alone has. Returns true if it needs no more."""


class Listener(Protocol):
    """What a session calls, on its loop."""

    def delivered(self, deliveries: list[Delivery]) -> None:
        """New events have arrived, oldest first within each queue."""

    def lost(self, why: str) -> None:
        """The connection is lost, and with it all deliveries: the broker will deliver the events again. The session
        reconnects, however long it takes, and subscribes again."""

    def rewound(self) -> None:
        """The broker's database has crashed, failed over or been restored while the connection was lost. It may be
        the application's database too, so what workers have committed may be gone. No run that began before this call
        proves that its event is done. Called before ``regained``."""

    def regained(self) -> None:
        """The session is connected again, with all subscriptions. Not called for the first connection."""

    def kept(self, exclusive_until: float) -> None:
        """The session has reconnected in time to keep its events, and will deliver them again. This extends the
        ``Session.exclusive_until`` of the loss."""

    def voided(self, queue: str, why: str, outlasted: bool) -> None:
        """The broker took back all events of this queue, and will deliver them again if the queue still exists.
        ``outlasted``: the reason is an event that the consumer held for too long. The session subscribes again by
        itself. Other queues are not affected."""

    def paused(self, queue: str) -> None:
        """The queue is paused, so no more events arrive. Give back those that have not started."""

    def recalled(self, queue: str, which: Callable[[Delivery], bool]) -> None:
        """Other consumers take over some keys of an ordered queue. ``which`` selects the deliveries with these keys.
        Give them back unless they have started; the session waits for those."""

    def resumed(self, queue: str) -> None:
        """The pause has ended. Events arrive again by themselves."""

    def asked(self, question: Question) -> Answer:
        """Somebody has called ``Broker.ask``. Returns this consumer's answer, and cancels the event if it can."""


class Session(ABC):
    """A consumer's subscriptions and the events that it holds. Settling a lost delivery does nothing."""

    @abstractmethod
    async def open(self) -> None:
        """Connects, and tries until it succeeds, with back-off and jitter. Raises BrokerError for a permanent
        mistake, such as a wrong password or address."""

    @abstractmethod
    def subscribe(
        self, queue: str, prefetch: int, ordered: bool = False, limited: bool = False, beyond: int = 0
    ) -> None:
        """Receives events of ``queue``, about ``prefetch`` unsettled ones at most. Creates the queue if it does not
        exist. Call it again to change the limit.

        Urgent events come first, as ``policy.urgent`` says. ``beyond``: how many of them may come beyond the
        ``prefetch``. 0 if events that the listener holds have all started, so that none could be overtaken.

        ``ordered``: also events with a key, in the order of their publishing within each key. While this session
        holds an event of a key, no other session gets a later one. If several events of a key arrive together, the
        listener must run them one at a time. If it gives events of a key back, they must be the latest ones.

        ``limited``: the listener counts the events of each limit key. So while this session holds one of them, no
        other session gets any."""

    @abstractmethod
    def unsubscribe(self, queue: str) -> None:
        """Receives no more events of ``queue``. Those that it holds stay with it."""

    @abstractmethod
    def ack(self, deliveries: Sequence[Delivery]) -> None:
        """Deletes finished events from their queue. Returns at once. Acknowledgements are collected for some
        milliseconds and sent together."""

    @abstractmethod
    async def reschedule(self, delivery: Delivery, headers: Headers, delay: float) -> bool:
        """Replaces the event by a copy with these headers, due in ``delay`` seconds; with 0 it goes to the end of the
        queue. The copy is confirmed before the original is deleted. False if the connection was lost: then the
        original is delivered again, and perhaps the copy too. Raises Refused; then the event is still in hand."""

    @abstractmethod
    async def bury(self, delivery: Delivery, headers: Headers) -> bool:
        """Moves the event to the queue's dead letters, with these headers. Otherwise as ``reschedule``."""

    @abstractmethod
    async def reply(self, delivery: Delivery, reply: Reply) -> None:
        """Sends the reply to a request, also if the delivery was lost meanwhile. Returns when it is sent, so that it
        arrives before the acknowledgement. It is not confirmed: if it cannot be sent, that is logged, and the
        caller's deadline ends its wait."""

    async def note(self, delivery: Delivery, headers: Headers) -> bool:
        """Changes the headers of an event without moving it. If it is delivered again, it has them. False if this
        broker cannot do that, or if the connection was lost. Every broker must keep the header ``SUSPECT`` of an
        event without a key, or an event that kills its consumer is never buried."""
        return False

    @abstractmethod
    def give_back(self, deliveries: Sequence[Delivery]) -> None:
        """Returns events that have not started to their places in the queue. If the broker allows it, this does not
        count as a return. Does not wait for the broker."""

    @property
    def in_hand_limit(self) -> InHandLimit | None:
        """How long a consumer may hold an event, if the broker has such a limit. Known when the session is open."""
        return None

    @property
    def exclusive_until(self) -> float:
        """During ``Listener.lost``: until when, by ``time.monotonic``, no other consumer gets the events of ordered
        and limited queues that this session held. In the past if the broker hands them on at once."""
        return 0.0

    @abstractmethod
    async def owed(self, queue: str) -> int:
        """How many ready events of ``queue`` should be arriving here now. 0 if there is a good reason that none
        arrives: the session is not subscribed, the queue is paused, the prefetch is reached, other consumers get
        them, or the connection is lost. Raises BrokerError."""

    @abstractmethod
    async def shared(self, queue: str) -> bool:
        """Whether the queue has other consumers too. Raises BrokerError."""

    @abstractmethod
    def resubscribe(self, queue: str) -> None:
        """Ends the subscription and starts a new one. Its deliveries may be lost."""

    @abstractmethod
    async def close(self) -> None:
        """Sends what waits, gives back the events that it holds, and disconnects, all within 5 seconds."""


Execute = Callable[[str, Sequence[Any]], int]
"""Runs a statement, whose parameters are written ``%s``. Returns how many rows it has found or written."""


class ConnectionTarget(Struct, frozen=True):
    """Where a connection of the user's leads. If its driver does not tell, only ``pool`` is set: it is equal for
    connections to the same place."""

    host: str = ""
    port: int = 0
    database: str = ""
    user: str = ""
    pool: Hashable = None


class Transactions(Protocol):
    """Publishes in transactions of the user's, on connections of the user's that lead to the broker's database."""

    def insert(
        self, place: ConnectionTarget, execute: Execute, queue: str, messages: Sequence[Message], delay: float
    ) -> Callable[[], None] | None:
        """Inserts the messages by ``execute``, as part of the transaction that is open there.

        Returns what wakes the consumers. Call it after the commit, if you can: it returns at once. None if the
        messages belong in the outbox: this is another database, or its role may not write the broker's tables."""

    def cancel(self, place: ConnectionTarget, execute: Execute, queue: str, event_id: str, running: bool) -> bool:
        """Has the commit of that transaction cancel the event. False if the request belongs in the outbox."""

    def reaches(self, place: ConnectionTarget, execute: Execute) -> bool:
        """Whether ``insert`` would write to the broker on this connection."""

    def is_at(self, place: ConnectionTarget) -> bool:
        """Whether the broker's URL names this place. Asks no server."""


ResultsTable = Callable[[str, Sequence[Any], bool], Any]
"""Runs a statement on the table ``results``, which ``tables/results.py`` describes. Parameters are written ``%s``.
The last argument says whether it changes rows. Then it returns how many, and otherwise the rows that it has found.

A change is on disk when the call returns. Raises BrokerError."""


class Broker(ABC):
    """Publishes events and manages queues."""

    url: str
    """With the password masked, for logs."""

    other_processes = True
    """Other processes see its queues, and its events outlive the process."""

    sees_inside = True
    """It can look at single events in its queues, and delete them. Otherwise ``queues`` and ``figures`` do not know
    all, ``find`` finds no event that waits in its queue, and ``purge`` leaves delayed events. If an event waits,
    ``cancel`` notes it in the stream ``CANCELLED``, and the consumer that gets it deletes it.

    Events then return in the order in which consumers return them, not to their places. Those that ``give_back`` or
    ``peek`` returns may count as returned. ``reschedule`` and ``bury`` are two steps: a crash can leave both the
    event and its copy."""

    file: "Path | None" = None
    """The file with all queues."""

    transactions: Transactions | None = None
    """Set if the broker is in a database that users' transactions may reach."""

    results: ResultsTable | None = None
    """Set if the broker can keep results. Otherwise the application's database has them."""

    @abstractmethod
    def declare(self, queue: str, keys: bool = False) -> None:
        """Creates the queue, with its dead letters, if it does not exist. ``keys``: with what events with keys need.
        Raises BrokerError."""

    @abstractmethod
    def publish(self, queue: str, messages: Sequence[Message], delay: float, timeout: float) -> None:
        """Publishes messages in order, and returns when all are safe on disk. Creates the queue if it does not exist.
        ``delay``: seconds until they are due. ``timeout``: seconds for each ``PUBLISH_WINDOW`` of messages.

        Raises NotPublished, or PublishUnknown if for any message it is unknown. The error lists the messages that are
        not published. After a window that failed, no further one is sent."""

    @abstractmethod
    def request(self, queue: str, message: Message, timeout: float, reply: "Future[Reply]") -> None:
        """Publishes a request within ``timeout`` seconds, with the address for the reply in its headers.

        ``reply`` gets the first reply; further ones are ignored. It may also get NotPublished or PublishUnknown,
        unless they are raised here, or NoReply if no reply can come any more. Cancel it to stop waiting."""

    @abstractmethod
    def session(self, loop: "asyncio.AbstractEventLoop", listener: Listener, name: str) -> Session:
        """A new session for one consumer. Open it next. ``name`` appears in logs and in the broker's own tools."""

    @abstractmethod
    def newest(self, stream: str) -> Entry:
        """The newest entry of a stream, or one shortly before it. Creates the stream if it does not exist, and adds
        an entry if it is empty. Raises BrokerError."""

    @abstractmethod
    def reader(self, stream: str, start: int | None = None, age: float = 0.0) -> StreamReader:
        """Reads a stream from the offset ``start``, or, without it, from the entries of the last ``age`` seconds. If
        these are deleted, it starts with the oldest entry."""

    @abstractmethod
    def queues(self) -> list[str]:
        """The names of all queues, without those for dead letters. Empty if the broker does not know them."""

    @abstractmethod
    def all_figures(self, queues: Sequence[str], age: float = 0.0) -> dict[str, Figures | BrokerError]:
        """``figures`` of many queues, with one connection. For a queue without numbers, the error says why. ``age``:
        seconds that the numbers may be old, if that saves the broker work. Raises BrokerError if the broker cannot be
        reached."""

    def figures(self, queue: str) -> Figures:
        """The queue's numbers now. Raises BrokerError, and on some brokers MissingQueue."""
        figures = self.all_figures([queue])[queue]
        if isinstance(figures, BrokerError):
            raise figures
        return figures

    @abstractmethod
    def ask(self, question: Question, seconds: float, take: AnswerCallback) -> None:
        """Asks all consumers that may know the answer, on all machines, and passes their answers to ``take``. A
        consumer may answer twice. Returns when ``take`` needs no more, when all have answered (if the broker can
        tell), or after ``seconds``. Raises BrokerError."""

    def reports(self, expected: Mapping[str, int], seconds: float) -> list[WorkerReport]:
        """Asks the consumers of these queues for the state of their workers. ``expected``: how many consumers each
        queue has; if it is empty, asks nobody. Returns when that many have answered, or after ``seconds``. Raises
        BrokerError."""
        found: dict[tuple[str, str, str], WorkerReport] = {}

        def take(consumer: str, answer: Answer) -> bool:
            for report in answer if isinstance(answer, list) else ():
                if report.queue in expected:
                    found[consumer, report.consumer, report.queue] = report
            return complete(list(found.values()), expected)

        if expected:
            self.ask(list(expected), seconds, take)
        return list(found.values())

    @abstractmethod
    def find(self, queue: str, event_id: str) -> Found | None:
        """Where this event is; None if it is not there. It may take long if very many events wait. Raises
        BrokerError."""

    def look_in_hand(self, queue: str, event_id: str) -> InHand | None:
        """Asks the consumer that has this event how far it is. None if none has it, or none answers within
        ``ANSWER_TIMEOUT``. Raises BrokerError."""
        return self._first_answer(StatusQuestion(queue, event_id), InHand)

    @abstractmethod
    def cancel(self, queue: str, event_id: str, running: bool) -> bool | None:
        """Deletes an event that is delayed, waits in its queue, or waits in a consumer. ``running``: also ends one
        that is running. False if it runs on, has run, or there is none. None if this broker cannot tell whether it
        waits in the queue: if it does, it will not run. Raises BrokerError."""

    def cancel_in_hand(self, queue: str, event_id: str, how: Cancelling) -> bool | None:
        """Asks the consumer that holds this event to cancel it, and returns its answer. None if none has it, or none
        answers within ``ANSWER_TIMEOUT``. Raises BrokerError."""
        return self._first_answer(Cancel(queue, event_id, how), bool)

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
        """How many events of all queues are not due yet, or wait ``without_queue``. ``age``: as for
        ``all_figures``."""

    def without_queue(self) -> dict[str, int]:
        """How many events were due when their queue did not exist, by its name. They get into it when it exists again
        and has a consumer. Empty if the broker keeps no events of missing queues."""
        return {}

    @abstractmethod
    def peek(self, queue: str, limit: int) -> list[Message]:
        """The first ``limit`` ready events, oldest first. They stay in the queue."""

    @abstractmethod
    def peek_delayed(self, queue: str, limit: int) -> list[tuple[float, Message]]:
        """The ``limit`` delayed events that are due next, each with the seconds until then. They stay where they
        are."""

    @abstractmethod
    def make_due(self, queue: str, which: Callable[[Message], bool]) -> int:
        """Makes delayed events due now: those for which ``which`` returns true. Returns how many. If this is
        interrupted, each event is still there once."""

    @abstractmethod
    def purge(self, queue: str) -> int:
        """Deletes the ready events, and the delayed ones if the broker knows their queue. Consumers keep those that
        they hold. Returns how many were deleted."""

    @abstractmethod
    def purge_dead(self, queue: str) -> int:
        """Deletes the queue's dead letters, and returns how many."""

    @abstractmethod
    def set_paused(self, queue: str, paused: bool) -> None:
        """As ``pause`` or ``resume``."""

    def pause(self, queue: str) -> None:
        """Stops the consumption of a queue on all machines within 2 seconds, until ``resume``."""
        self.set_paused(queue, True)

    def resume(self, queue: str) -> None:
        """Ends a pause."""
        self.set_paused(queue, False)

    def dead_letter(self, queue: str, event_id: str) -> Message | None:
        """The dead letter with this id, the latest if there are copies. None if there is none."""
        found: list[Message] = []

        def look(letter: Message) -> SweepAction:
            if letter.id == event_id:
                found[:] = [letter]
            return SweepAction.KEEP

        self.sweep_dead(queue, look)
        return found[0] if found else None

    @abstractmethod
    def sweep_dead(self, queue: str, judge: Callable[[Message], SweepAction]) -> dict[SweepAction, int]:
        """Calls ``judge`` for every dead letter, oldest first, and does what it says. Needs little memory, however
        many there are. Returns how many letters had each fate.

        A requeued letter goes to the end of its queue, with the headers of ``headers.revived``. It is confirmed there
        before it is deleted here."""

    @abstractmethod
    def move_out(self, queue: str, receive: MoveCallback) -> None:
        """Passes all events of a queue to ``receive``, in lists: the ready ones in order, the delayed ones, the dead
        letters. Deletes a list when ``receive`` has returned. Consumers keep those that they hold. Raises
        BrokerError, and what ``receive`` raises."""

    @abstractmethod
    def add_dead(self, queue: str, letters: Sequence[Message]) -> None:
        """Adds dead letters of another broker, unchanged. Returns when they are on disk. Raises BrokerError."""

    @abstractmethod
    def diagnose(self, declared: Sequence[str] = ()) -> "Generator[Finding, None, bool]":
        """What ``postroom doctor`` says about the broker, before it looks at the queues. ``declared``: those that the
        application declares. Changes nothing, and raises no PostroomError. Returns whether the doctor can go on to
        the queues."""

    def risks(self) -> "Iterator[tuple[str, Finding]]":
        """What the URL shows that is not safe in production, each with the id of its system check
        (docs/reference/checks.md)."""
        return iter(())

    @abstractmethod
    def close(self) -> None:
        """Disconnects. The next use connects again."""
