"""How commands, checks and the dashboard read queues without changing them."""

from abc import abstractmethod
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress

from msgspec import Struct

from postroom.base.policy.overlap import UnfinishedEvents
from postroom.base.wire import headers as h
from postroom.base.wire.message import Message
from postroom.base.wire.states import EventState
from postroom.errors import BrokerError

from .dead_letters import DeadLetters, SweepAction

MAX_PEEKED = 1000
"""How many ready events ``Broker.browse`` reads on a broker that has to withhold them from consumers meanwhile."""

UNLIMITED = 1 << 62
"""A limit that no count or row number reaches. It still fits into a database's 64-bit integer."""


class MissingQueue(BrokerError):
    """The queue does not exist in the broker. The first publish or worker creates it."""


class Figures(Struct, frozen=True):
    """A snapshot of a queue's metrics. A field is None if the broker cannot measure it.

    ``oldest`` is the age of the oldest ready event, in seconds. ``rate`` is the number of events per second that have
    recently left the queue. ``held_for`` is the seconds for which a ``Retry`` still holds the whole queue.
    ``paused`` is also true while all queues are paused."""

    ready: int
    in_hand: int | None
    delayed: int | None
    dead: int
    consumers: int
    oldest: float | None
    paused: bool
    rate: float | None = None
    held_for: float = 0.0


class InspectedEvent(Struct, frozen=True):
    """An event that ``Broker.browse`` or ``Broker.find`` has read. ``due`` is the seconds until a delayed one is
    due."""

    state: EventState
    message: Message
    due: float = 0.0


def found_ready(message: Message, now: float) -> InspectedEvent:
    """Describes an event that the broker stores among the ready ones. It is delayed if it awaits a retry in place."""
    due = (h.moment(message.headers, h.NOT_BEFORE) or 0.0) - now
    return InspectedEvent(EventState.DELAYED, message, due) if due > 0 else InspectedEvent(EventState.READY, message)


class _StopSweep(Exception):
    """Ends a sweep early."""


class Inspection(DeadLetters):
    """The part of ``Broker`` that lists queues, counts their events and reads them.

    Brokers differ in how much they can show. The four attributes below tell callers what to expect."""

    lists_queues = True
    """Whether ``queues()`` lists every queue without extra settings, such as the URL of a management API."""

    counts_exactly = True
    """Whether ``figures`` counts a queue's delayed events and those in hand, and ``delayed`` is exact."""

    shows_events = True
    """Whether ``find`` and ``browse`` see every event, and reading has no effect on it. Otherwise ``find`` misses
    ready events, ``browse`` misses those in hand, and reading an event counts as delivering it."""

    polls_cheaply = True
    """Whether reading the figures of all queues every few seconds costs the broker next to nothing."""

    @abstractmethod
    def queues(self) -> list[str]:
        """Returns the names of all queues except dead-letter queues, or nothing if the broker cannot list them."""

    def queues_in_use(self, names: Sequence[str]) -> list[str]:
        """Returns the ``names`` that belong to existing queues. It may omit a queue that nobody has published to.

        It is cheap enough for polling, even if the queues do not exist. Raises BrokerError."""
        return sorted(set(names).intersection(self.queues()))

    def has_queue(self, queue: str) -> bool:
        """Returns whether the queue exists. This works even if ``lists_queues`` is false. Raises BrokerError."""
        return queue in self.queues()

    def has_foreign_queue(self, queue: str) -> bool:
        """Returns whether another program has created this queue, and Postroom has not used it yet. Raises
        BrokerError."""
        return False

    @abstractmethod
    def all_figures(self, queues: Sequence[str], age: float = 0.0) -> dict[str, Figures | BrokerError]:
        """Returns the metrics of several queues over one connection, with an error for each queue that has none. They
        may be up to ``age`` seconds old. Raises BrokerError if the broker is unavailable."""

    def all_unfinished(
        self, event_ids: Mapping[str, Sequence[str]], figures: Mapping[str, Figures]
    ) -> dict[str, UnfinishedEvents]:
        """Does what ``unfinished`` does, for several queues. ``event_ids`` has the ids to look for in each queue.
        ``figures`` has the queues' current metrics, so that a broker that needs them does not read them again."""
        return {queue: self.unfinished(queue, ids) for queue, ids in event_ids.items()}

    def consumer_counts(self, queues: Sequence[str]) -> dict[str, int]:
        """Returns the number of consumers of each queue that can be counted. Raises BrokerError."""
        answers = self.all_figures(queues)
        return {queue: figures.consumers for queue, figures in answers.items() if isinstance(figures, Figures)}

    def figures(self, queue: str) -> Figures:
        """Returns the queue's current metrics. Raises BrokerError, and on some brokers MissingQueue."""
        figures = self.all_figures([queue])[queue]
        if isinstance(figures, BrokerError):
            raise figures
        return figures

    @abstractmethod
    def delayed(self, age: float = 0.0) -> int:
        """Returns how many events of all queues are not due yet, including those that ``without_queue`` counts. The
        number may be up to ``age`` seconds old."""

    def backlog_query(self, queues: Sequence[str]) -> str | None:
        """Returns SQL with which an autoscaler counts the ready and running events of these queues, or None if the
        broker is not a database server. Does not connect."""
        return None

    def without_queue(self) -> dict[str, int]:
        """Returns, by queue, how many events became due while their queue did not exist. They move into the queue
        once it exists again and has a consumer. Empty if the broker does not keep such events."""
        return {}

    @abstractmethod
    def find(self, queue: str, event_id: str) -> InspectedEvent | None:
        """Returns an event with its state, or None if it is not here. Without ``shows_events``, it may be slow on a
        long queue. Raises BrokerError."""

    @abstractmethod
    def unfinished(self, queue: str, event_ids: Sequence[str]) -> UnfinishedEvents:
        """Returns which of these events are ready, delayed or in hand. More ids do not cause more requests.

        If ``shows_events`` is false, the broker cannot look up ids, and describes the whole queue instead.
        Raises BrokerError."""

    def ids_between(self, queue: str, first: str, end: str, limit: int) -> list[str]:
        """Returns up to ``limit`` ids of events and dead letters that sort between two texts. This default reads
        the queue, or only its delayed events without ``shows_events``. Raises BrokerError."""
        ids: list[str] = []

        def note(event: InspectedEvent) -> bool:
            if first < event.message.id < end:
                ids.append(event.message.id)
            return len(ids) >= limit

        states = (EventState.READY, EventState.DEAD) if self.shows_events else ()
        with suppress(MissingQueue):
            for state in (EventState.DELAYED, *states):
                self.browse(queue, state, note)
        return ids[:limit]

    def queues_with(self, event_id: str) -> list[str] | None:
        """Returns the queues that have an event or a dead letter with this id, or None if the broker has no index of
        ids. Raises BrokerError."""
        return None

    @abstractmethod
    def peek(self, queue: str, limit: int) -> list[Message]:
        """Returns the first ``limit`` ready events, oldest first, without removing them."""

    @abstractmethod
    def peek_delayed(self, queue: str, limit: int) -> list[tuple[float, Message]]:
        """Returns the next ``limit`` delayed events with the seconds until each is due, without removing them."""

    def browse_by_id(
        self, queue: str, event_id: str, state: EventState, visit: Callable[[InspectedEvent], bool]
    ) -> None:
        """Like ``browse``, but visits only the events with this id. This default reads the whole queue, so a broker
        with an index of ids overrides it."""
        self.browse(queue, state, lambda event: event.message.id == event_id and visit(event))

    def browse_for_children(
        self, queue: str, parent_id: str, state: EventState, visit: Callable[[InspectedEvent], bool]
    ) -> None:
        """Like ``browse``, but may leave out events that the event with this id has not published. It still visits
        some of those, so that ``visit`` can end a long scan."""
        self.browse(queue, state, visit)

    def read_small_queues(
        self, queues: Sequence[str], state: EventState, limit: int
    ) -> dict[str, list[InspectedEvent]]:
        """Returns, by queue, all that ``browse`` would visit. More queues do not cause more requests.

        The caller must browse the queues that are left out. These are all of them if the broker cannot read several
        at once, and otherwise those for which it would have to read over ``limit`` events. Raises BrokerError."""
        return {}

    def browse(self, queue: str, state: EventState, visit: Callable[[InspectedEvent], bool]) -> None:
        """Passes a queue's ready, delayed or dead events to ``visit``, until it returns true.

        The state ``READY`` includes events in hand, if the broker can read them. If ``shows_events`` is false, it
        covers only the first ``MAX_PEEKED`` events without a key. Raises BrokerError."""

        def visit_letter(letter: Message) -> SweepAction:
            if visit(InspectedEvent(state, letter)):
                raise _StopSweep
            return SweepAction.KEEP

        if state is EventState.DEAD:
            with suppress(_StopSweep):
                self.sweep_dead(queue, visit_letter)
        elif state is EventState.DELAYED:
            for due, message in self.peek_delayed(queue, UNLIMITED):
                if visit(InspectedEvent(state, message, due)):
                    break
        else:
            limit = UNLIMITED if self.shows_events else MAX_PEEKED
            for message in self.peek(queue, limit):
                if visit(InspectedEvent(state, message)):
                    break
