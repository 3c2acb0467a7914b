"""An in-memory broker for tests. Its queues behave like the durable ones, but end with the process."""

import asyncio
import contextlib
import math
import threading
import time
from bisect import bisect_left, bisect_right, insort
from collections import defaultdict
from collections.abc import Callable, Coroutine, Generator, Iterable, Iterator, Sequence
from concurrent.futures import Future
from functools import partial
from itertools import count
from operator import attrgetter, itemgetter
from queue import Empty
from queue import Queue as ThreadQueue
from typing import Any

from msgspec import Struct

from postroom.base.finding import Finding
from postroom.base.policy.controls import decode_controls
from postroom.base.policy.overlap import Unfinished
from postroom.base.policy.report import KeyBacklog
from postroom.base.policy.urgent import most_urgent
from postroom.base.wire import headers as h
from postroom.base.wire.message import Headers, Message, new_id
from postroom.base.wire.reply import Reply
from postroom.base.wire.reserved_names import CONTROLS
from postroom.base.wire.states import CancelOutcome, EventState
from postroom.base.wire.stream import Entry, StreamReader, is_stream
from postroom.errors import BrokerError, Unsupported

from .base import Broker
from .finding import risk
from .interface.administration import DeletedCallback, MoveCallback, ignore_deleted
from .interface.dead_letters import SweepAction
from .interface.inspection import Browsed, Figures, found_ready
from .lines.backlog import with_debounce
from .lines.subscription import KeyedSubscription
from .memory_controls import MemoryControls
from .memory_lines import MemoryLines, QueuedEvent, QueueView, StoredLines
from .pending import Pending
from .polling import PollingReader
from .questions import ANSWER_TIMEOUT, Answer, AnswerCallback, Question
from .session import Delivery, KeyDemand, Listener, Session
from .tables.results import InMemory

STREAM_LENGTH = 100_000
"""The maximum number of entries in a stream."""


class Queue:
    """The events of one queue: ``ready`` is sorted by place, ``delayed`` by due time, and ``dead`` by burial."""

    def __init__(self) -> None:
        self.ready: list[QueuedEvent] = []
        self.delayed: list[QueuedEvent] = []
        self.dead: list[Message] = []
        self.paused = False
        self.held_until = 0.0
        self.lines = StoredLines()

    def closed_until(self, now: float) -> float:
        """Returns when the queue's hold ends. It is infinite while the queue is paused, and 0 while it is open."""
        if self.paused:
            return math.inf
        return self.held_until if self.held_until > now else 0.0

    def push(self, event: QueuedEvent) -> None:
        """Inserts an event among the ready ones, at its place."""
        insort(self.ready, event, key=attrgetter("place"))


_shared: dict[str, dict[str, Any]] = {}


class MemoryBroker(Broker):
    """The thread-safe broker for ``memory://`` or ``memory://NAME``. Instances with one URL share their state.

    The hooks ``asked(queue, event_id)`` and ``published(queue, messages)`` are called for each request and
    publish."""

    other_processes = False
    controls: MemoryControls

    asked: Callable[[str, str], None] = staticmethod(lambda queue, event_id: None)
    published: Callable[[str, Sequence[Message]], None] = staticmethod(lambda queue, messages: None)

    def __init__(self, url: str = "memory://") -> None:
        if url in _shared:
            self.__dict__ = _shared[url]
            return
        self.url = url
        self.lock = threading.RLock()  # guards all attributes below
        self.sessions: list[MemorySession] = []
        self._queues: defaultdict[str, Queue] = defaultdict(Queue)
        self._streams: defaultdict[str, list[Entry]] = defaultdict(list)
        self._numbers = count(1)
        self.pending = Pending()
        self._now: Callable[[], float] = time.time
        self.ahead = 0.0  # seconds by which ``clock`` is ahead of ``_now``
        self.results = self._results = InMemory()
        self.controls = MemoryControls(
            self.lock,
            lambda queue: self.queue(queue).lines.rows,
            self.wake,
            clock=lambda: self.clock(),
            closed_until=lambda queue: self.queue(queue).closed_until(self.clock()),
        )
        self.__dict__ = _shared.setdefault(url, self.__dict__)

    def queue(self, name: str) -> Queue:
        """Returns the queue, new if necessary, after making its due events ready. The caller holds the lock."""
        queue = self._queues[name]
        while queue.delayed and queue.delayed[0].since <= self.clock():
            event = queue.delayed.pop(0)
            event.place = event.place[0], next(self._numbers)
            queue.push(event)
        return queue

    # Publishing.

    def next_number(self) -> int:
        return next(self._numbers)

    def declare(self, queue: str, keys: bool = False) -> None:
        with self.lock:
            self.queue(queue)

    def publish(self, queue: str, messages: Sequence[Message], delay: float, timeout: float) -> None:
        if queue == CONTROLS:
            self.controls.change(decode_controls(messages))
        else:
            self.put(queue, map(self._on_own_clock, messages), delay)
        self.published(queue, messages)

    def _on_own_clock(self, message: Message) -> Message:
        """Converts a new event's deadline from the publisher's clock to the broker's, which runs ahead in tests."""
        deadline = h.moment(message.headers, h.DEADLINE)
        if deadline is None:
            return message
        return copied(message, message.headers | {h.DEADLINE: deadline + self.ahead})

    def request(self, queue: str, message: Message, timeout: float, reply: "Future[Reply]") -> None:
        message.headers[h.REPLY_TO] = self.url
        self.pending.add(queue, message.id, reply)
        self.publish(queue, [message], 0, timeout)
        self.asked(queue, message.id)

    def put(self, name: str, messages: Iterable[Message], delay: float) -> None:
        """Adds copies of the messages to the queue or stream ``name``, without calling the hook ``published``. In a
        queue they are due in ``delay`` seconds, and the sessions are woken."""
        with self.lock:
            if is_stream(name):
                entries = self._streams[name]
                entries += [Entry(next(self._numbers), copied(message)) for message in messages]
                del entries[:-STREAM_LENGTH]
                return
            queue, now = self.queue(name), self.clock()
            for message in map(copied, messages):
                place = not h.urgent(message.headers), next(self._numbers)
                if delay > 0:
                    insort(queue.delayed, QueuedEvent(place, message, now + delay), key=attrgetter("since"))
                else:
                    queue.push(QueuedEvent(place, message, now))
        self.wake()

    # Consuming.

    def session(self, loop: asyncio.AbstractEventLoop, listener: Listener, name: str) -> "MemorySession":
        return MemorySession(self, loop, listener)

    def wake(self) -> None:
        """Makes all sessions check for events and changes soon."""
        with self.lock:
            for session in list(self.sessions):
                session.wake()

    # Streams.

    def newest(self, stream: str) -> Entry:
        with self.lock:
            if not self._streams[stream]:
                self.put(stream, [Message(new_id(), b"null", {}, self.clock())], 0)
            return self._streams[stream][-1]

    def reader(self, stream: str, start: int | None = None, age: float = 0.0) -> StreamReader:
        if start is None:
            with self.lock:
                since = self.clock() - age
                entries = (entry.offset for entry in self._streams[stream] if entry.message.published >= since)
                start = next(entries, next(self._numbers))
        return PollingReader(partial(self._beyond, stream), start - 1)

    def delete_stream(self, stream: str) -> None:
        with self.lock:
            self._streams.pop(stream, None)

    def _beyond(self, stream: str, offset: int, limit: int) -> list[Entry]:
        with self.lock:
            entries = self._streams[stream]
            start = bisect_right(entries, offset, key=attrgetter("offset"))
            return entries[start : start + limit]

    # Administration.

    def queues(self) -> list[str]:
        with self.lock:
            return sorted(self._queues)

    def all_figures(self, queues: Sequence[str], age: float = 0.0) -> dict[str, Figures | BrokerError]:
        return {queue: self._figures(queue) for queue in queues}

    def _figures(self, queue: str) -> Figures:
        with self.lock:
            state = self.queue(queue)
            now = self.clock()
            dues = ((event, h.moment(event.message.headers, h.NOT_BEFORE) or 0.0) for event in state.ready)
            ages = [now - max(event.since, due) for event, due in dues if due <= now]
            return Figures(
                ready=len(ages),
                in_hand=sum(len(session.held[queue]) for session in self.sessions),
                delayed=len(state.delayed) + len(state.ready) - len(ages),
                dead=len(state.dead),
                consumers=sum(session.takes(queue) for session in self.sessions),
                oldest=max(ages, default=None),
                paused=state.paused,
                held_for=max(0.0, state.held_until - self.clock()),
            )

    def ask(self, question: Question, seconds: float, take: AnswerCallback) -> None:
        with self.lock:
            # An inline consumer cannot answer its own handler, which has its thread.
            asked = [each.ask(question) for each in self.sessions if each.thread != threading.get_ident()]
        answered: ThreadQueue[Future[Answer]] = ThreadQueue()  # a silent consumer must not delay the others
        for answer in asked:
            answer.add_done_callback(answered.put)
        until = time.monotonic() + seconds
        with contextlib.suppress(Empty):
            for _ in asked:
                answer = answered.get(timeout=max(0.0, until - time.monotonic()))
                if take(str(asked.index(answer)), answer.result()):
                    return

    def unfinished(self, queue: str, event_ids: Sequence[str]) -> Unfinished:
        with self.lock:
            state = self.queue(queue)
            held = [event for session in self.sessions for event in session.held[queue].values()]
            present = frozenset(event.message.id for event in (*held, *state.ready, *state.delayed))
        return Unfinished(present.intersection(event_ids))

    def find(self, queue: str, event_id: str) -> Browsed | None:
        with self.lock:
            state = self.queue(queue)
            held = [event for session in self.sessions for event in session.held[queue].values()]
            for event in (*held, *state.ready, *state.delayed):
                if event.message.id != event_id:
                    continue
                if any(event is other for other in held):
                    return Browsed(EventState.IN_HAND, copied(event.message))
                due = max(0.0, event.since - self.clock())
                message = copied(event.message)
                if due:
                    return Browsed(EventState.DELAYED, message, due)
                return with_debounce(found_ready(message, self.clock()), state.lines.state, self.clock())
            letters = (letter for letter in reversed(state.dead) if letter.id == event_id)
            return next((Browsed(EventState.DEAD, copied(letter)) for letter in letters), None)

    def cancel(
        self, queue: str, event_id: str, running: bool, on_deleted: DeletedCallback = ignore_deleted
    ) -> CancelOutcome:
        with self.lock:
            found = self.find(queue, event_id)
            if self._delete_waiting(queue, lambda message: message.id == event_id, on_deleted):
                return CancelOutcome.CANCELLED
        deadline = time.monotonic() + ANSWER_TIMEOUT
        outcome = self._cancel_held(queue, event_id, running, lambda: self._delete_held(queue, event_id))
        if outcome is CancelOutcome.CANCELLED and found is not None:
            on_deleted([found.message])
        is_silent = found is not None and found.state is EventState.IN_HAND and time.monotonic() >= deadline
        return CancelOutcome.TOO_LATE if outcome is CancelOutcome.UNCONFIRMED and not is_silent else outcome

    def _delete_waiting(self, queue: str, which: Callable[[Message], bool], on_deleted: DeletedCallback) -> int:
        with self.lock:
            state = self.queue(queue)
            deleted = [event.message for event in (*state.ready, *state.delayed) if which(event.message)]
            for events in (state.ready, state.delayed):
                events[:] = [event for event in events if not which(event.message)]
            if any(h.NOT_BEFORE in message.headers for message in deleted):  # its key must not wait for the retry
                state.lines.check_retries()
                self.wake()
        on_deleted(deleted)
        return len(deleted)

    def _delete_held(self, queue: str, event_id: str) -> None:
        with self.lock:
            ready = self.queue(queue).ready  # its consumer may have died since it answered
            ready[:] = [event for event in ready if event.message.id != event_id]
            for session in self.sessions:
                for tag in [tag for tag, event in session.held[queue].items() if event.message.id == event_id]:
                    session.delete(queue, tag)
            self.wake()

    def delayed(self, age: float = 0.0) -> int:
        with self.lock:
            return sum(len(self.queue(name).delayed) for name in self._queues)

    def browse(self, queue: str, state: EventState, visit: Callable[[Browsed], bool]) -> None:
        with self.lock:
            held = [copied(event.message) for session in self.sessions for event in session.held[queue].values()]
        if state is not EventState.READY or not any(visit(Browsed(EventState.IN_HAND, event)) for event in held):
            super().browse(queue, state, visit)

    def peek(self, queue: str, limit: int) -> list[Message]:
        with self.lock:
            return [copied(event.message) for event in self.queue(queue).ready[:limit]]

    def peek_delayed(self, queue: str, limit: int) -> list[tuple[float, Message]]:
        with self.lock:
            delayed = [(event.since - self.clock(), event) for event in self.queue(queue).delayed[:limit]]
            first = sorted(delayed + self._retrying_in_place(queue), key=itemgetter(0))[:limit]
            return [(due, copied(event.message)) for due, event in first]

    def _retrying_in_place(self, queue: str) -> list[tuple[float, QueuedEvent]]:
        dues = ((found_ready(event.message, self.clock()).due, event) for event in self.queue(queue).ready)
        return [(due, event) for due, event in dues if due]

    def make_due(self, queue: str, which: Callable[[Message], bool]) -> int:
        with self.lock:
            delayed = self.queue(queue).delayed
            chosen = [event for event in delayed if which(copied(event.message))]
            for event in chosen:
                event.since = self.clock()
            delayed.sort(key=attrgetter("since"))
            in_place = [event for _, event in self._retrying_in_place(queue) if which(copied(event.message))]
            for event in in_place:
                event.message.headers[h.NOT_BEFORE] = 0
            if in_place:
                self.queue(queue).lines.check_retries()
        self.wake()
        return len(chosen) + len(in_place)

    def purge(self, queue: str, on_deleted: DeletedCallback = ignore_deleted) -> int:
        with self.lock:
            self.queue(queue).lines.clear()
        return self._delete_waiting(queue, lambda message: True, on_deleted)

    def purge_dead(self, queue: str) -> int:
        with self.lock:
            state = self.queue(queue)
            purged, state.dead = len(state.dead), []
            return purged

    def delete_queue(self, queue: str) -> bool:
        with self.lock:
            figures = self._figures(queue)
            if figures.ready or figures.in_hand or figures.delayed or figures.dead or figures.consumers:
                return False
            del self._queues[queue]
            self.controls.stored.pop(queue, None)
            return True

    def set_paused(self, queue: str, paused: bool) -> None:
        with self.lock:
            self.queue(queue).paused = paused
            if not paused:
                self.queue(queue).held_until = 0.0
        self.wake()

    def sweep_dead(self, queue: str, judge: Callable[[Message], SweepAction]) -> dict[SweepAction, int]:
        counts = dict.fromkeys(SweepAction, 0)
        with self.lock:
            letters = list(self.queue(queue).dead)
        for letter in letters:
            action = judge(copied(letter))  # without the lock: it may take its time, or use this broker
            with self.lock:
                dead = self.queue(queue).dead
                if letter not in dead:
                    continue  # purged or swept by another thread meanwhile
                counts[action] += 1
                if action is not SweepAction.KEEP:
                    dead.remove(letter)
                if action is SweepAction.REQUEUE:
                    self.put(queue, [copied(letter, h.revived(letter.headers))], 0)
        return counts

    def move_out(self, queue: str, receive: MoveCallback) -> None:
        raise Unsupported(f"{self.url} lives inside one process, so nothing can be moved out of it")

    def add_dead(self, queue: str, letters: Sequence[Message]) -> None:
        raise Unsupported(f"{self.url} lives inside one process, so nothing can be moved into it")

    def diagnose(self, declared: Sequence[str] = ()) -> Generator[Finding, None, bool]:
        for _, finding in self.risks():
            yield finding
        return False

    def risks(self) -> Iterator[tuple[str, Finding]]:
        yield risk(
            "postroom.W005",
            f"{self.url} lives inside one process: nothing is kept, and no other process sees it",
            "set the broker to sqlite:///postroom.db or amqp://…, but for tests",
        )

    def close(self) -> None:
        """Does nothing: the queues stay for other instances with this URL. ``reset`` empties them."""

    # For tests.

    def clock(self) -> float:
        """Returns the broker's time, in seconds since the epoch."""
        return self._now() + self.ahead

    def advance(self, seconds: float) -> None:
        """Moves the clock forward, so that events that were due within ``seconds`` are due now."""
        with self.lock:
            self.ahead += seconds
        self.wake()

    @contextlib.contextmanager
    def frozen(self) -> Iterator[None]:
        """Stops the clock inside the block. Only ``advance`` moves it then."""
        before, now = self._now, self._now()
        self._now = lambda: now
        try:
            yield
        finally:
            self._now = before

    def double(self, delivery: Delivery) -> Delivery:
        """Returns a duplicate of a delivery, held by the same session. This simulates a publisher that publishes
        again after a lost confirmation."""
        with self.lock:
            session = next(each for each in self.sessions if delivery.tag in each.held[delivery.queue])
            event = QueuedEvent((True, next(self._numbers)), copied(delivery.message), self.clock())
            session.doubles.add(event)
            return session.hand_out(delivery.queue, event)

    def reset(self) -> None:
        """Deletes all queues, streams, results and pauses, and resets the clock."""
        with self.lock:
            self._queues.clear()
            self._streams.clear()
            self.controls.stored.clear()
            for session in self.sessions:
                session.held.clear()
                session.keyed.clear()
            self.results = self._results  # a test may have replaced it
            self.results("DELETE FROM results", (), True)
            self._now, self.ahead = time.time, 0.0
        self.wake()


def copied(message: Message, headers: Headers | None = None) -> Message:
    """Returns a copy of the message, with other headers if they are given."""
    return Message(message.id, message.body, dict(message.headers if headers is None else headers), message.published)


class Subscription(Struct):
    """A session's subscription to a queue. ``taken`` counts the slots that were free while urgent events were ready.
    ``closed_until`` is the queue's state that was last reported to the listener."""

    prefetch: int = 0
    keys: KeyDemand | None = None
    beyond: int = 0
    taken: int = 0
    closed_until: float = 0.0


class MemorySession(Session):
    """A consumer's session with a ``MemoryBroker``. ``held`` has its events, by queue and delivery tag, and
    ``thread`` runs its loop. ``number`` names it in the lines, which know nothing of its ``doubles``."""

    stores_holds = True
    _tags = count(1)  # of all sessions, so that settling an event late finds nothing

    def __init__(self, broker: MemoryBroker, loop: asyncio.AbstractEventLoop, listener: Listener) -> None:
        self.held: defaultdict[str, dict[int, QueuedEvent]] = defaultdict(dict)
        self.thread: int | None = None
        self.number = 0
        self.keyed: dict[str, KeyedSubscription] = {}
        self.doubles: set[QueuedEvent] = set()
        self._broker = broker
        self._loop = loop
        self._listener = listener
        self._subscriptions: dict[str, Subscription] = {}
        self._woken = False
        self._timer: asyncio.TimerHandle | None = None

    async def open(self) -> None:
        self.thread = threading.get_ident()
        with self._broker.lock:
            self.number = self._broker.next_number()
            self._broker.sessions.append(self)
        self.wake()

    def subscribe(self, queue: str, prefetch: int, keys: KeyDemand | None = None, beyond: int = 0) -> None:
        with self._broker.lock:
            state = self._subscriptions.setdefault(queue, Subscription())
            state.prefetch, state.keys, state.beyond = prefetch, keys, beyond
        self.wake()

    def unsubscribe(self, queue: str) -> None:
        with self._broker.lock:
            self._subscriptions.pop(queue, None)
        self._broker.wake()

    # Settling

    def ack(self, deliveries: Sequence[Delivery]) -> None:
        with self._broker.lock:
            for delivery in deliveries:
                self.delete(delivery.queue, delivery.tag)
            queues = {delivery.queue for delivery in deliveries}
            if any(queue in self.keyed or self._broker.queue(queue).ready for queue in queues):
                self._broker.wake()  # some events may have waited for these

    async def reschedule(self, delivery: Delivery, headers: Headers, delay: float) -> bool:
        queue = delivery.queue
        with self._broker.lock:
            event, keyed = self.held[queue].get(delivery.tag), self.keyed.get(queue)
            if event is None:
                return False
            if keyed is not None and keyed.demand.rules.retries_in_place(headers):
                event.message, event.returns = copied(event.message, headers), 0
                keyed.retried(event.number, delay)
                self._return(queue, delivery.tag)
                self._broker.wake()
            else:
                self.delete(queue, delivery.tag)
                self._broker.put(queue, [copied(event.message, headers)], delay)
        return True

    async def bury(self, delivery: Delivery, headers: Headers) -> bool:
        with self._broker.lock:
            event = self.delete(delivery.queue, delivery.tag)
            if event is not None:
                self._broker.queue(delivery.queue).dead.append(copied(event.message, headers))
        self._broker.wake()
        return event is not None

    async def reply(self, delivery: Delivery, reply: Reply) -> None:
        self._broker.pending.answer(delivery.message.id, reply)

    def note(self, delivery: Delivery, headers: Headers) -> Coroutine[Any, Any, bool]:
        with self._broker.lock:
            event = self.held[delivery.queue].get(delivery.tag)
            if event is not None:
                event.message = copied(event.message, headers)
        return asyncio.sleep(0, event is not None)

    def give_back(self, deliveries: Sequence[Delivery]) -> None:
        with self._broker.lock:
            for delivery in deliveries:
                if delivery.tag in self.held[delivery.queue]:
                    self._return(delivery.queue, delivery.tag)
            self._broker.wake()

    def hold(self, delivery: Delivery, seconds: float, *, whole_queue: bool = False) -> None:
        with self._broker.lock:
            keyed = None if whole_queue else self.keyed.get(delivery.queue)
            if keyed is not None and (line := keyed.demand.rules.held_line(delivery.message.headers)):
                keyed.hold(line, seconds)
                self.wake()  # first, so that its round stores the hold before another session has one
            else:
                queue = self._broker.queue(delivery.queue)
                queue.held_until = max(queue.held_until, self._broker.clock() + seconds)
            self._broker.wake()

    def delete(self, queue: str, tag: int) -> QueuedEvent | None:
        """Removes and returns an event if this session holds it. The caller holds the lock."""
        event = self.held[queue].pop(tag, None)
        if event is not None and queue in self.keyed:
            self.keyed[queue].deleted([event.number])
        return event

    def _return(self, queue: str, tag: int) -> None:
        """Makes a held event ready again. The caller holds the lock."""
        event = self.held[queue].pop(tag)
        if event in self.doubles:  # with a new number it is filed like a new event
            self.doubles.remove(event)
            event.place = event.place[0], self._broker.next_number()
        elif queue in self.keyed:
            self.keyed[queue].returned([event.number])
        self._broker.queue(queue).push(event)

    # Status

    def key_backlog(self, queue: str) -> KeyBacklog | None:
        return self.keyed[queue].backlog if queue in self.keyed else None

    def queues_with_key_backlog(self) -> list[str]:
        return [queue for queue, keyed in self.keyed.items() if keyed.backlog.waiting]

    async def owed(self, queue: str) -> int:
        return 0  # deliveries never stall: they arrive in the loop's next iteration

    async def shared(self, queue: str) -> bool:
        return self._broker.figures(queue).consumers > int(self.takes(queue))

    def takes(self, queue: str) -> bool:
        return queue in self._subscriptions

    def ask(self, question: Question) -> Future[Answer]:
        """Returns a future for the listener's answer, which is computed on the listener's loop. Thread-safe."""
        answer: Future[Answer] = Future()
        self._loop.call_soon_threadsafe(lambda: answer.set_result(self._listener.on_question(question)))
        return answer

    # Receiving

    def resubscribe(self, queue: str) -> None:
        self.wake()

    def wake(self) -> None:
        """Makes the session check for events and changes soon. Thread-safe."""
        with self._broker.lock:
            if self._woken or self not in self._broker.sessions:
                return
            try:
                self._loop.call_soon_threadsafe(self._poll)
            except RuntimeError:  # the loop was closed and the session was not: in effect its process is gone
                self.crash()
            else:
                self._woken = True

    def _poll(self) -> None:
        with self._broker.lock:
            self._woken = False
            if self not in self._broker.sessions:
                return
            queues = {name: self._broker.queue(name) for name in self._subscriptions}
            now = self._broker.clock()
            closed = {name: queue.closed_until(now) for name, queue in queues.items()}
            changed = [name for name, state in self._subscriptions.items() if state.closed_until != closed[name]]
            for name in changed:
                self._subscriptions[name].closed_until = closed[name]
            taken = self._take_from_lines()
            for name, queue in queues.items():
                if not closed[name] and self._subscriptions[name].keys is None:
                    taken += self._take(name, queue)
            delays = [queue.delayed[0].since for queue in queues.values() if queue.delayed]
            delays += filter(None, closed.values())
            due = min([*delays, *(keyed.timer for keyed in self.keyed.values())], default=math.inf)
            if self._timer is not None:
                self._timer.cancel()
            if due < math.inf:
                self._timer = self._loop.call_later(max(0.001, due - self._broker.clock()), self.wake)
        for name in changed:
            if not closed[name]:
                self._listener.on_resume(name)
            elif closed[name] == math.inf:
                self._listener.on_pause(name)
            else:
                self._listener.on_hold(name, closed[name] - now)
        if taken:
            self._listener.on_deliveries(taken)

    def _take_from_lines(self) -> list[Delivery]:
        """Runs a round for each queue with lines, and returns the deliveries."""
        for name, state in self._subscriptions.items():
            if state.keys is not None and name not in self.keyed:
                store = MemoryLines(
                    self.number, partial(self._view, name), partial(self.hand_out, name), self._broker.wake
                )
                self.keyed[name] = KeyedSubscription(store, state.prefetch, state.keys, partial(self._recall, name))
        taken = []
        for name, keyed in self.keyed.items():
            state = self._subscriptions.get(name, Subscription())
            keyed.change(state.prefetch, state.keys or keyed.demand)
            keyed.arrived()
            taken += keyed.run()
            if keyed.has_more:
                self.wake()
        return taken

    def _recall(self, queue: str, deliveries: set[Delivery]) -> None:
        self._loop.call_soon_threadsafe(self._listener.on_recall, queue, deliveries.__contains__)

    def _view(self, name: str) -> QueueView:
        sessions, queue = self._broker.sessions, self._broker.queue(name)
        demands = {session.number: session._subscriptions[name].keys for session in sessions if session.takes(name)}
        subscribers = frozenset(number for number, demand in demands.items() if demand is not None)
        held = {
            session.number: [event for event in session.held[name].values() if event not in session.doubles]
            for session in sessions
        }
        has_foreign = len(subscribers) < len(demands)
        now = self._broker.clock()
        is_closed = bool(queue.closed_until(now))
        return QueueView(
            now,
            queue.lines,
            queue.ready,
            held,
            subscribers,
            has_foreign,
            is_closed,
            self._broker.controls.stored[name],
        )

    def _take(self, name: str, queue: Queue) -> list[Delivery]:
        """Moves ready events from the queue to this session, up to its prefetch and with urgent ones first, and
        returns their deliveries."""
        if not queue.ready:
            return []
        state, held = self._subscriptions[name], self.held[name]
        room = max(0, state.prefetch - len(held))
        urgent = bisect_left(queue.ready, (True,), key=attrgetter("place"))  # the number of ready urgent events
        if not room:
            most = state.beyond - sum(h.urgent(event.message.headers) for event in held.values())
        elif urgent:
            most = max(most_urgent(state.taken, room), room - (len(queue.ready) - urgent))
            state.taken += room
        else:
            most = 0
        taken: list[QueuedEvent] = []
        left: list[QueuedEvent] = []
        running_keys = self._running_keys(name)
        for number, event in enumerate(queue.ready):
            wanted = number < most if number < urgent else len(taken) < room
            may_start = wanted and h.key(event.message.headers) not in running_keys
            (taken if may_start else left).append(event)
        queue.ready = left
        return [self.hand_out(name, event) for event in taken]

    def _running_keys(self, name: str) -> set[str]:
        """Returns the ordering keys of the events that sessions have taken from the queue's lines."""
        sessions = (session for session in self._broker.sessions if name in session.keyed)
        keys = (h.key(event.message.headers) for session in sessions for event in session.held[name].values())
        return {key for key in keys if key is not None}

    def hand_out(self, queue: str, event: QueuedEvent) -> Delivery:
        """Makes this session the holder of an event, and returns the delivery."""
        tag = next(self._tags)
        self.held[queue][tag] = event
        return Delivery(queue, copied(event.message), event.returns, tag)

    # Closing

    async def close(self) -> None:
        with self._broker.lock:
            self._subscriptions.clear()
            if self in self._broker.sessions:
                self._take_from_lines()  # it takes none, and stores the delays of retries
        self._leave(counted=False)

    def crash(self) -> None:
        """Simulates SIGKILL: the held events are requeued with one more return, and the listener gets no calls."""
        self._leave(counted=True)

    def _leave(self, counted: bool) -> None:
        with self._broker.lock:
            if self in self._broker.sessions:
                self._broker.sessions.remove(self)
            self._subscriptions.clear()
            for queue, events in self.held.items():
                for tag, event in list(events.items()):
                    event.returns += counted
                    self._return(queue, tag)
            self.held.clear()
            self.keyed = {}
        self._broker.wake()
