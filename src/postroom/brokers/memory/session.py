"""A consumer's session with the in-memory broker."""

import asyncio
import math
import threading
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Coroutine, Iterable, Sequence
from concurrent.futures import Future
from functools import partial
from itertools import count
from operator import attrgetter
from typing import Any, Protocol

from msgspec import Struct

from postroom.base.policy.report import KeyBacklog
from postroom.base.policy.urgent import urgent_quota
from postroom.base.wire import headers as h
from postroom.base.wire.message import Headers, Message
from postroom.base.wire.reply import Reply
from postroom.brokers.interface.inspection import Figures
from postroom.brokers.lines.subscription import KeyedSubscription
from postroom.brokers.pending_requests import PendingRequests
from postroom.brokers.questions import Answer, Question
from postroom.brokers.session import Delivery, HoldingSession, KeyDemand, Listener

from .controls import MemoryControls
from .lines import MemoryLines, QueuedEvent, QueueView
from .queue import MemoryQueue, copy_message


class SharedState(Protocol):
    """What sessions use of their ``MemoryBroker``."""

    lock: "threading.RLock"
    sessions: "list[MemorySession]"
    pending: PendingRequests
    controls: MemoryControls

    def clock(self) -> float: ...
    def next_number(self) -> int: ...
    def queue(self, name: str) -> MemoryQueue: ...
    def figures(self, queue: str) -> Figures: ...
    def put(self, name: str, messages: Iterable[Message], delay: float) -> None: ...
    def wake(self) -> None: ...


class MemorySubscription(Struct):
    """A session's subscription to a queue. ``taken`` counts the slots that were free while urgent events were ready.
    ``closed_until`` is the queue's state that was last reported to the listener."""

    prefetch: int = 0
    keys: KeyDemand | None = None
    beyond: int = 0
    taken: int = 0
    closed_until: float = 0.0


class MemorySession(HoldingSession):
    """A consumer's session with a ``MemoryBroker``. ``held`` has its events, by queue and delivery tag, and
    ``thread`` runs its loop. ``number`` names it in the lines, which know nothing of its ``doubles``."""

    _tags = count(1)  # of all sessions, so that settling an event late finds nothing

    def __init__(self, broker: SharedState, loop: asyncio.AbstractEventLoop, listener: Listener) -> None:
        self.held: defaultdict[str, dict[int, QueuedEvent]] = defaultdict(dict)
        self.thread: int | None = None
        self.number = 0
        self.keyed: dict[str, KeyedSubscription] = {}
        self.doubles: set[QueuedEvent] = set()
        self._broker = broker
        self._loop = loop
        self._listener = listener
        self._subscriptions: dict[str, MemorySubscription] = {}
        self._is_poll_scheduled = False
        self._timer: asyncio.TimerHandle | None = None

    async def open(self) -> None:
        self.thread = threading.get_ident()
        with self._broker.lock:
            self.number = self._broker.next_number()
            self._broker.sessions.append(self)
        self.wake()

    def subscribe(self, queue: str, prefetch: int, keys: KeyDemand | None = None, beyond: int = 0) -> None:
        with self._broker.lock:
            state = self._subscriptions.setdefault(queue, MemorySubscription())
            state.prefetch, state.keys, state.beyond = prefetch, keys, beyond
            if keys is None:
                self.keyed.pop(queue, None)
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
                event.message, event.returns = copy_message(event.message, headers), 0
                keyed.on_retried(event.number, delay)
                self._return(queue, delivery.tag)
                self._broker.wake()
            else:
                self.delete(queue, delivery.tag)
                self._broker.put(queue, [copy_message(event.message, headers)], delay)
        return True

    async def bury(self, delivery: Delivery, headers: Headers) -> bool:
        with self._broker.lock:
            event = self.delete(delivery.queue, delivery.tag)
            if event is not None:
                self._broker.queue(delivery.queue).dead.append(copy_message(event.message, headers))
        self._broker.wake()
        return event is not None

    async def reply(self, delivery: Delivery, reply: Reply) -> None:
        self._broker.pending.answer(delivery.message.id, reply)

    def note(self, delivery: Delivery, headers: Headers) -> Coroutine[Any, Any, bool]:
        with self._broker.lock:
            event = self.held[delivery.queue].get(delivery.tag)
            if event is not None:
                event.message = copy_message(event.message, headers)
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
            self.keyed[queue].on_deleted([event.number])
        return event

    def _return(self, queue: str, tag: int) -> None:
        """Makes a held event ready again. The caller holds the lock."""
        event = self.held[queue].pop(tag)
        if event in self.doubles:  # with a new number it is filed like a new event
            self.doubles.remove(event)
            event.place = event.place[0], self._broker.next_number()
        elif queue in self.keyed:
            self.keyed[queue].on_returned([event.number])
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
            if self._is_poll_scheduled or self not in self._broker.sessions:
                return
            try:
                self._loop.call_soon_threadsafe(self._poll)
            except RuntimeError:  # the loop was closed and the session was not: in effect its process is gone
                self.crash()
            else:
                self._is_poll_scheduled = True

    def _poll(self) -> None:
        with self._broker.lock:
            self._is_poll_scheduled = False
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
            delays = [queue.delayed[0].ready_at for queue in queues.values() if queue.delayed]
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
            state = self._subscriptions.get(name, MemorySubscription())
            keyed.change(state.prefetch, state.keys or keyed.demand)
            keyed.on_arrived()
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

    def _take(self, name: str, queue: MemoryQueue) -> list[Delivery]:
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
            most = max(urgent_quota(state.taken, room), room - (len(queue.ready) - urgent))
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
        return Delivery(queue, copy_message(event.message), event.returns, tag)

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
