"""Publishes events and administers queues in memory. The module ``session`` delivers the events."""

import asyncio
import contextlib
import math
import threading
import time
from bisect import bisect_right, insort
from collections import defaultdict
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from concurrent.futures import Future
from functools import partial
from itertools import count
from operator import attrgetter, itemgetter
from queue import Empty
from queue import Queue as ThreadQueue
from typing import Any

from postroom.base.finding import Finding
from postroom.base.policy.controls import decode_controls
from postroom.base.policy.overlap import UnfinishedEvents
from postroom.base.wire import headers as h
from postroom.base.wire.message import Message, new_id
from postroom.base.wire.reply import Reply
from postroom.base.wire.reserved_names import ALL_QUEUES, CONTROLS
from postroom.base.wire.states import CancelOutcome, EventState
from postroom.base.wire.stream import Entry, StreamReader, is_stream
from postroom.brokers.base import Broker
from postroom.brokers.interface.administration import DeletedCallback, MoveCallback, ignore_deleted
from postroom.brokers.interface.dead_letters import SweepAction
from postroom.brokers.interface.inspection import Figures, InspectedEvent, found_ready
from postroom.brokers.lines.backlog import apply_line
from postroom.brokers.pending_requests import PendingRequests
from postroom.brokers.polling import PollingReader
from postroom.brokers.questions import ANSWER_TIMEOUT, Answer, AnswerCallback, Question
from postroom.brokers.session import Delivery, Listener
from postroom.brokers.shared_findings import risk
from postroom.brokers.tables.results import InMemory
from postroom.errors import BrokerError, Unsupported

from .controls import MemoryControls
from .events import QueuedEvent, QueuePlace
from .queue import MemoryQueue, copy_message
from .session import MemorySession

STREAM_LENGTH = 100_000
"""The maximum number of entries in a stream."""


_state_by_url: dict[str, dict[str, Any]] = {}


class MemoryBroker(Broker):
    """The thread-safe broker for ``memory://`` or ``memory://NAME``. Instances with one URL share their state.

    The hooks ``on_request(queue, event_id)`` and ``on_publish(queue, messages)`` are called for each request and
    publish."""

    other_processes = False
    controls: MemoryControls

    on_request: Callable[[str, str], None] = staticmethod(lambda queue, event_id: None)
    on_publish: Callable[[str, Sequence[Message]], None] = staticmethod(lambda queue, messages: None)

    def __init__(self, url: str = "memory://") -> None:
        if url in _state_by_url:
            self.__dict__ = _state_by_url[url]
            return
        self.url = url
        self.lock = threading.RLock()  # It guards all attributes below.
        self.sessions: list[MemorySession] = []
        self._queues: defaultdict[str, MemoryQueue] = defaultdict(MemoryQueue)
        self._streams: defaultdict[str, list[Entry]] = defaultdict(list)
        self._numbers = count(1)
        self.pending = PendingRequests()
        self._frozen_at: float | None = None
        self._moved_to = -math.inf  # The latest time that was given to ``move_to``.
        self.ahead = 0.0  # The seconds by which ``advance`` has moved the clock.
        self.results = self._results = InMemory()
        self.controls = MemoryControls(
            self.lock,
            get_line_rows=lambda queue: self._queue_or_empty(queue).lines.rows,
            wake=self.wake,
            clock=lambda: self.clock(),
            closed_until=lambda queue: self.closed_until(queue, self.clock()),
        )
        self.__dict__ = _state_by_url.setdefault(url, self.__dict__)  # Another thread may have been faster.

    def _queue_or_empty(self, name: str) -> MemoryQueue:
        """Returns the queue for reading, without creating it. The caller holds the lock."""
        if name not in self._queues:
            return MemoryQueue()
        return self.queue(name)

    def closed_until(self, name: str, now: float) -> float:
        """Returns when the queue's hold ends. It is infinite while the queue is paused, and 0 while it is open."""
        if self.is_paused(name) or self.is_paused(ALL_QUEUES):
            return math.inf
        if name in self._queues and self._queues[name].held_until > now:
            return self._queues[name].held_until
        return 0.0

    def queue(self, name: str) -> MemoryQueue:
        """Returns the queue, new if necessary, after making its due events ready. The caller holds the lock."""
        queue = self._queues[name]
        while queue.delayed and queue.delayed[0].ready_at <= self.clock():
            event = queue.delayed.pop(0)
            event.renumber(next(self._numbers))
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
            self.put(queue, map(self._convert_deadline, messages), delay)
        for message in messages:
            if h.supersedes(message.headers):
                self._keep_latest(queue, message.id)
        self.on_publish(queue, messages)

    def _keep_latest(self, queue: str, event_id: str) -> None:
        """Deletes the unstarted events with this id, except the one that was published last."""
        with self.lock:
            held = self._held_events(queue)
            events = (*held, *self.queue(queue).ready, *self.queue(queue).delayed)
            latest = max((event.message.published for event in events if event.message.id == event_id), default=0.0)

            def is_superseded(message: Message) -> bool:
                return message.id == event_id and message.published < latest

            self._delete_waiting(queue, is_superseded, ignore_deleted)
        for event in held:
            if is_superseded(event.message):
                self._cancel_superseded(queue, event_id, event.message.published)

    def _convert_deadline(self, message: Message) -> Message:
        """Converts a new event's deadline from the publisher's clock to the broker's, which runs ahead in tests."""
        deadline = h.moment(message.headers, h.DEADLINE)
        if deadline is None:
            return message
        return copy_message(message, message.headers | {h.DEADLINE: deadline + self.ahead})

    def request(self, queue: str, message: Message, timeout: float, reply: Future[Reply]) -> None:
        message.headers[h.REPLY_TO] = self.url
        self.pending.add(queue, message.id, reply)
        self.publish(queue, [message], delay=0, timeout=timeout)
        self.on_request(queue, message.id)

    def put(self, name: str, messages: Iterable[Message], delay: float) -> None:
        """Adds copies of the messages to the queue or stream ``name``, without calling the hook ``on_publish``. In a
        queue they are due in ``delay`` seconds, and the sessions are woken."""
        with self.lock:
            if is_stream(name):
                entries = self._streams[name]
                entries += [Entry(next(self._numbers), copy_message(message)) for message in messages]
                del entries[:-STREAM_LENGTH]
                return
            queue = self.queue(name)
            now = self.clock()
            for message in map(copy_message, messages):
                place = QueuePlace(is_ordinary=not h.urgent(message.headers), number=next(self._numbers))
                if delay > 0:
                    insort(queue.delayed, QueuedEvent(place, message, now + delay), key=attrgetter("ready_at"))
                else:
                    queue.push(QueuedEvent(place, message, now))
        self.wake()

    # Consuming.

    def session(self, loop: asyncio.AbstractEventLoop, listener: Listener, name: str) -> MemorySession:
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
                self.put(stream, [Message(new_id(), b"null", {}, self.clock())], delay=0)
            return self._streams[stream][-1]

    def reader(self, stream: str, start: int | None = None, age: float = 0.0) -> StreamReader:
        if start is None:
            with self.lock:
                since = self.clock() - age
                offsets = (entry.offset for entry in self._streams[stream] if entry.message.published >= since)
                start = next(offsets, next(self._numbers))
        return PollingReader(partial(self._read_entries_after, stream), start - 1)

    def delete_stream(self, stream: str) -> None:
        with self.lock:
            self._streams.pop(stream, None)

    def _read_entries_after(self, stream: str, offset: int, limit: int) -> list[Entry]:
        with self.lock:
            entries = self._streams[stream]
            start = bisect_right(entries, offset, key=attrgetter("offset"))
            return entries[start : start + limit]

    # Administration.

    def queues(self) -> list[str]:
        with self.lock:
            return sorted(self._queues.keys() - {ALL_QUEUES})

    def all_figures(self, queues: Sequence[str], age: float = 0.0) -> dict[str, Figures | BrokerError]:
        return {queue: self._figures(queue) for queue in queues}

    def _figures(self, queue: str) -> Figures:
        with self.lock:
            memory_queue = self.queue(queue)
            now = self.clock()
            ages = []
            for event in memory_queue.ready:
                not_before = h.moment(event.message.headers, h.NOT_BEFORE) or 0.0
                if not_before <= now:  # Otherwise the event awaits a retry in its line, and counts as delayed.
                    ages.append(now - max(event.ready_at, not_before))
            return Figures(
                ready=len(ages),
                in_hand=sum(len(session.held[queue]) for session in self.sessions),
                delayed=len(memory_queue.delayed) + len(memory_queue.ready) - len(ages),
                dead=len(memory_queue.dead),
                consumers=len([session for session in self.sessions if session.is_subscribed(queue)]),
                oldest=max(ages, default=None),
                paused=memory_queue.paused or self.is_paused(ALL_QUEUES),
                held_for=max(0.0, memory_queue.held_until - self.clock()),
            )

    def ask(self, question: Question, seconds: float, take: AnswerCallback) -> None:
        with self.lock:
            # An inline consumer cannot answer its own handler, which has its thread.
            futures = [session.ask(question) for session in self.sessions if session.thread != threading.get_ident()]
        finished_futures: ThreadQueue[Future[Answer]] = ThreadQueue()  # A silent consumer must not delay the others.
        for future in futures:
            future.add_done_callback(finished_futures.put)
        deadline = time.monotonic() + seconds
        with contextlib.suppress(Empty):
            for _ in futures:
                future = finished_futures.get(timeout=max(0.0, deadline - time.monotonic()))
                if take(str(futures.index(future)), future.result()):
                    return

    def unfinished(self, queue: str, event_ids: Sequence[str]) -> UnfinishedEvents:
        with self.lock:
            memory_queue = self.queue(queue)
            events = (*self._held_events(queue), *memory_queue.ready, *memory_queue.delayed)
            unfinished_ids = frozenset(event.message.id for event in events)
        return UnfinishedEvents(unfinished_ids.intersection(event_ids))

    def find(self, queue: str, event_id: str) -> InspectedEvent | None:
        with self.lock:
            memory_queue = self.queue(queue)
            for event in self._held_events(queue):
                if event.message.id == event_id:
                    return InspectedEvent(EventState.IN_HAND, copy_message(event.message))
            for event in (*memory_queue.ready, *memory_queue.delayed):
                if event.message.id == event_id:
                    return self._inspect_waiting(memory_queue, event)
            for letter in reversed(memory_queue.dead):
                if letter.id == event_id:
                    return InspectedEvent(EventState.DEAD, copy_message(letter))
            return None

    def _held_events(self, queue: str) -> list[QueuedEvent]:
        """Returns the queue's events that any session holds. The caller holds the lock."""
        events: list[QueuedEvent] = []
        for session in self.sessions:
            events.extend(session.held[queue].values())
        return events

    def _inspect_waiting(self, queue: MemoryQueue, event: QueuedEvent) -> InspectedEvent:
        message = copy_message(event.message)
        delay = event.ready_at - self.clock()
        if delay > 0:
            return InspectedEvent(EventState.DELAYED, message, delay)
        return apply_line(found_ready(message, self.clock()), queue.lines.state, self.clock())

    def cancel(
        self,
        queue: str,
        event_id: str,
        running: bool,
        on_deleted: DeletedCallback = ignore_deleted,
        requested_at: float | None = None,
    ) -> CancelOutcome:
        with self.lock:
            event = self.find(queue, event_id)
            if self._delete_waiting(queue, lambda message: message.id == event_id, on_deleted):
                return CancelOutcome.CANCELLED
        deadline = time.monotonic() + ANSWER_TIMEOUT
        outcome = self._cancel_held(
            queue, event_id, running=running, delete=lambda: self._delete_held(queue, event_id)
        )
        if outcome is CancelOutcome.CANCELLED and event is not None:
            on_deleted([event.message])
        if outcome is not CancelOutcome.UNCONFIRMED:
            return outcome
        was_held = event is not None and event.state is EventState.IN_HAND
        if was_held and time.monotonic() >= deadline:  # Its consumer has not answered.
            return CancelOutcome.UNCONFIRMED
        return CancelOutcome.TOO_LATE

    def cancel_delayed(self, queue: str, event_id: str, which: Callable[[Message], bool]) -> int:
        with self.lock:
            delayed = self.queue(queue).delayed
            count = len(delayed)
            delayed[:] = [event for event in delayed if event.message.id != event_id or not which(event.message)]
            return count - len(delayed)

    def discard_items(self, queue: str, prefix: str) -> None:
        self._discard_held_items(queue, prefix)
        if self.deletes_events:
            self._delete_waiting(queue, lambda message: message.id.startswith(prefix), ignore_deleted)

    def _delete_waiting(self, queue: str, which: Callable[[Message], bool], on_deleted: DeletedCallback) -> int:
        with self.lock:
            memory_queue = self.queue(queue)
            deleted_messages = [
                event.message for event in (*memory_queue.ready, *memory_queue.delayed) if which(event.message)
            ]
            for events in (memory_queue.ready, memory_queue.delayed):
                events[:] = [event for event in events if not which(event.message)]
            if any(h.NOT_BEFORE in message.headers for message in deleted_messages):
                memory_queue.lines.check_retries()  # A key must not wait for a retry that has been deleted.
                self.wake()
        on_deleted(deleted_messages)
        return len(deleted_messages)

    def _delete_held(self, queue: str, event_id: str) -> None:
        with self.lock:
            ready = self.queue(queue).ready  # The event's consumer may have died since it answered.
            ready[:] = [event for event in ready if event.message.id != event_id]
            for session in self.sessions:
                tags = [tag for tag, event in session.held[queue].items() if event.message.id == event_id]
                for tag in tags:
                    session.delete(queue, tag)
            self.wake()

    def delayed(self, age: float = 0.0) -> int:
        with self.lock:
            return sum(len(self.queue(name).delayed) for name in self._queues)

    def browse(self, queue: str, state: EventState, visit: Callable[[InspectedEvent], bool]) -> None:
        with self.lock:
            held_messages = [copy_message(event.message) for event in self._held_events(queue)]
        if state is EventState.READY:
            for message in held_messages:
                if visit(InspectedEvent(EventState.IN_HAND, message)):
                    return
        super().browse(queue, state, visit)

    def peek(self, queue: str, limit: int) -> list[Message]:
        with self.lock:
            return [copy_message(event.message) for event in self.queue(queue).ready[:limit]]

    def peek_delayed(self, queue: str, limit: int) -> list[tuple[float, Message]]:
        with self.lock:
            delayed = [(event.ready_at - self.clock(), event) for event in self.queue(queue).delayed[:limit]]
            earliest_events = sorted(delayed + self._find_retries_in_place(queue), key=itemgetter(0))[:limit]
            return [(due, copy_message(event.message)) for due, event in earliest_events]

    def _find_retries_in_place(self, queue: str) -> list[tuple[float, QueuedEvent]]:
        """Returns the events that await a retry in their lines, each after the seconds until it is due."""
        retries = []
        for event in self.queue(queue).ready:
            delay = found_ready(event.message, self.clock()).due
            if delay:
                retries.append((delay, event))
        return retries

    def make_due(self, queue: str, which: Callable[[Message], bool]) -> int:
        with self.lock:
            delayed = self.queue(queue).delayed
            due_events = [event for event in delayed if which(copy_message(event.message))]
            for event in due_events:
                event.ready_at = self.clock()
            delayed.sort(key=attrgetter("ready_at"))
            due_retries = [
                event for _, event in self._find_retries_in_place(queue) if which(copy_message(event.message))
            ]
            for event in due_retries:
                event.message.headers[h.NOT_BEFORE] = 0
            if due_retries:
                self.queue(queue).lines.check_retries()
        self.wake()
        return len(due_events) + len(due_retries)

    def purge(self, queue: str, on_deleted: DeletedCallback = ignore_deleted) -> int:
        with self.lock:
            self.queue(queue).lines.clear()
        return self._delete_waiting(queue, lambda message: True, on_deleted)

    def purge_dead(self, queue: str) -> int:
        with self.lock:
            memory_queue = self.queue(queue)
            letter_count = len(memory_queue.dead)
            memory_queue.dead = []
            return letter_count

    def delete_queue(self, queue: str) -> bool:
        with self.lock:
            figures = self._figures(queue)
            if figures.ready or figures.in_hand or figures.delayed or figures.dead or figures.consumers:
                return False
            del self._queues[queue]
            self.controls.by_queue.pop(queue, None)
            return True

    def set_paused(self, queue: str, paused: bool) -> None:
        with self.lock:
            self.queue(queue).paused = paused
            if not paused:
                self.queue(queue).held_until = 0.0
        self.wake()

    def is_paused(self, queue: str) -> bool:
        with self.lock:
            return queue in self._queues and self._queues[queue].paused

    def sweep_dead(self, queue: str, judge: Callable[[Message], SweepAction]) -> dict[SweepAction, int]:
        counts = dict.fromkeys(SweepAction, 0)
        with self.lock:
            letters = list(self.queue(queue).dead)
        for letter in letters:
            action = judge(copy_message(letter))  # It runs without the lock, because it may be slow.
            with self.lock:
                dead = self.queue(queue).dead
                if letter not in dead:
                    continue  # Another thread has purged or swept the letter meanwhile.
                counts[action] += 1
                if action is not SweepAction.KEEP:
                    dead.remove(letter)
                if action is SweepAction.REQUEUE:
                    self.put(queue, [copy_message(letter, h.for_requeue(letter.headers))], delay=0)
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
            "set the broker to sqlite:///postroom.db or amqp://…, except in tests",
        )

    def close(self) -> None:
        """Does nothing: the queues stay for other instances with this URL. ``reset`` empties them."""

    # For tests.

    def clock(self) -> float:
        """Returns the broker's time, in seconds since the epoch."""
        return self._now() + self.ahead

    def _now(self) -> float:
        """Returns the time of the process, or that of ``move_to`` until the process has caught up with it."""
        return max(time.time() if self._frozen_at is None else self._frozen_at, self._moved_to)

    def move_to(self, moment: float) -> None:
        """Sets the clock forward to ``moment``, which the publishers' ``time_of_day`` has reached too."""
        with self.lock:
            self._moved_to = moment
            self.ahead = 0.0
        self.wake()

    def advance(self, seconds: float) -> None:
        """Moves the clock forward, so that events that were due within ``seconds`` are due now."""
        with self.lock:
            self.ahead += seconds
        self.wake()

    @contextlib.contextmanager
    def frozen(self) -> Iterator[None]:
        """Stops the clock inside the block. Only ``advance`` and ``move_to`` move it then."""
        previous = self._frozen_at
        self._frozen_at = self._now()
        try:
            yield
        finally:
            self._frozen_at = previous

    def double(self, delivery: Delivery) -> Delivery:
        """Returns a duplicate of a delivery, held by the same session. This simulates a publisher that publishes
        again after a lost confirmation."""
        with self.lock:
            session = next(session for session in self.sessions if delivery.tag in session.held[delivery.queue])
            place = QueuePlace(is_ordinary=True, number=next(self._numbers))
            event = QueuedEvent(place, copy_message(delivery.message), self.clock())
            session.duplicates.add(event)
            return session.hand_out(delivery.queue, event)

    def reset(self) -> None:
        """Deletes all queues, streams, results and pauses, and resets the clock."""
        with self.lock:
            self._queues.clear()
            self._streams.clear()
            self.controls.by_queue.clear()
            for session in self.sessions:
                session.held.clear()
                session.keyed.clear()
            self.results = self._results  # A test may have replaced it.
            self.results("DELETE FROM results", (), True)
            self._frozen_at = None
            self._moved_to = -math.inf
            self.ahead = 0.0
        self.wake()
