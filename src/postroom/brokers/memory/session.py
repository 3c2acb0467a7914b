"""A consumer's session with the in-memory broker."""

import asyncio
import math
import threading
from collections import defaultdict
from collections.abc import Coroutine, Iterable, Sequence
from concurrent.futures import Future
from functools import partial
from itertools import count
from typing import Any, Protocol

from msgspec import Struct

from postroom.base.policy.report import KeyBacklog
from postroom.base.policy.urgent import urgent_quota
from postroom.base.wire import headers as h
from postroom.base.wire.message import Headers, Message
from postroom.base.wire.reply import Reply
from postroom.brokers.lines.rows import HEAD
from postroom.brokers.lines.store import RoundStart
from postroom.brokers.lines.subscription import KeyedSubscription
from postroom.brokers.pending_requests import PendingRequests
from postroom.brokers.questions import Answer, Question
from postroom.brokers.session import Delivery, HoldingSession, KeyDemand, Listener

from .controls import MemoryControls
from .events import QueuedEvent, count_urgent
from .lines import MemoryLines, QueueView
from .queue import MemoryQueue, copy_message

MIN_TIMER_DELAY = 0.001


class SharedState(Protocol):
    """The part of ``MemoryBroker`` that its sessions use."""

    lock: threading.RLock
    sessions: list[MemorySession]
    pending: PendingRequests
    controls: MemoryControls

    def closed_until(self, name: str, now: float) -> float: ...

    def clock(self) -> float: ...
    def next_number(self) -> int: ...
    def queue(self, name: str) -> MemoryQueue: ...
    def put(self, name: str, messages: Iterable[Message], delay: float) -> None: ...
    def wake(self) -> None: ...


class MemorySubscription(Struct):
    """A session's subscription to a queue.

    Attributes:
        prefetch: How many events the session may hold.
        keys: The session's rules and slots, if it consumes the queue through its lines.
        beyond: How many urgent events it may hold even if the prefetch is used up.
        contested_slots: How many slots have been free while urgent events were ready. It decides when ordinary
            events have their turn.
        closed_until: The end of the queue's pause or hold, as it was last reported to the listener.
    """

    prefetch: int = 0
    keys: KeyDemand | None = None
    beyond: int = 0
    contested_slots: int = 0
    closed_until: float = 0.0


class MemorySession(HoldingSession):
    """A consumer's session with a ``MemoryBroker``.

    Attributes:
        held: The events that the session holds, by queue and delivery tag.
        thread: The id of the thread that runs its event loop.
        number: The session's id in the lines.
        keyed: The subscriptions to the queues that have lines.
        duplicates: The held events that ``MemoryBroker.double`` has made. The lines do not know them.
    """

    _tags = count(1)  # All sessions share it, so that a late settlement never matches another delivery.

    def __init__(self, broker: SharedState, loop: asyncio.AbstractEventLoop, listener: Listener) -> None:
        self.held: defaultdict[str, dict[int, QueuedEvent]] = defaultdict(dict)
        self.thread: int | None = None
        self.number = 0
        self.keyed: dict[str, KeyedSubscription] = {}
        self.duplicates: set[QueuedEvent] = set()
        self._broker = broker
        self._loop = loop
        self._listener = listener
        self._subscriptions: dict[str, MemorySubscription] = {}
        self._is_poll_scheduled = False
        self._timer: asyncio.TimerHandle | None = None

    async def open(self) -> None:
        self.resume()

    def resume(self) -> None:
        """Joins the broker, for the first time or after ``suspend``."""
        self.thread = threading.get_ident()
        with self._broker.lock:
            self.number = self._broker.next_number()
            self._broker.sessions.append(self)
        self.wake()

    def subscribe(self, queue: str, prefetch: int, keys: KeyDemand | None = None, beyond: int = 0) -> None:
        with self._broker.lock:
            subscription = self._subscriptions.setdefault(queue, MemorySubscription())
            subscription.prefetch = prefetch
            subscription.keys = keys
            subscription.beyond = beyond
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
                self._broker.wake()  # Other events may have waited for these.

    async def reschedule(self, delivery: Delivery, headers: Headers, delay: float) -> bool:
        queue = delivery.queue
        with self._broker.lock:
            event = self.held[queue].get(delivery.tag)
            keyed = self.keyed.get(queue)
            if event is None:
                return False
            if keyed is not None and keyed.demand.rules.retries_in_place(headers):
                event.message = copy_message(event.message, headers)
                event.returns = 0
                keyed.on_retried(event.number, delay)
                self._make_ready(queue, delivery.tag)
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
        return asyncio.sleep(0, result=event is not None)

    def give_back(self, deliveries: Sequence[Delivery]) -> None:
        with self._broker.lock:
            for delivery in deliveries:
                if delivery.tag in self.held[delivery.queue]:
                    self._make_ready(delivery.queue, delivery.tag)
            self._broker.wake()

    def hold(self, delivery: Delivery, seconds: float, *, whole_queue: bool = False) -> None:
        with self._broker.lock:
            if whole_queue or not self._hold_key(delivery, seconds):
                queue = self._broker.queue(delivery.queue)
                queue.held_until = max(queue.held_until, self._broker.clock() + seconds)
            self._broker.wake()

    def _hold_key(self, delivery: Delivery, seconds: float) -> bool:
        """Closes the line of an event's key. Returns False if the event has no such line."""
        keyed = self.keyed.get(delivery.queue)
        if keyed is None:
            return False
        line = keyed.demand.rules.held_line(delivery.message.headers)
        if not line:
            return False
        keyed.hold(line, seconds)
        self.wake()  # This session wakes first, so that it stores the hold before another one runs a round.
        return True

    def delete(self, queue: str, tag: int) -> QueuedEvent | None:
        """Removes and returns an event if this session holds it. The caller holds the lock."""
        event = self.held[queue].pop(tag, None)
        if event is not None and queue in self.keyed:
            self.keyed[queue].on_deleted([event.number])
        return event

    def _make_ready(self, queue: str, tag: int) -> None:
        """Makes a held event ready again. The caller holds the lock."""
        event = self.held[queue].pop(tag)
        if event in self.duplicates:  # With a new number, it is filed like a new event.
            self.duplicates.remove(event)
            event.renumber(self._broker.next_number())
        elif queue in self.keyed:
            self.keyed[queue].on_returned([event.number])
        self._broker.queue(queue).push(event)

    # Status

    def key_backlog(self, queue: str) -> KeyBacklog | None:
        if queue not in self.keyed:
            return None
        return self.keyed[queue].last_round.backlog

    def queues_with_key_backlog(self) -> list[str]:
        return [queue for queue, keyed in self.keyed.items() if keyed.last_round.backlog.waiting]

    async def owed(self, queue: str) -> int:
        return 0  # Deliveries never stall: they arrive in the loop's next iteration.

    async def shared(self, queue: str) -> bool:
        with self._broker.lock:
            return any(session.is_subscribed(queue) for session in self._broker.sessions if session is not self)

    def is_subscribed(self, queue: str) -> bool:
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
            except RuntimeError:  # The loop was closed before the session, which is like the death of its process.
                self.crash()
            else:
                self._is_poll_scheduled = True

    def _poll(self) -> None:
        """Tells the listener of pauses and holds that have changed, and delivers the events that may start."""
        with self._broker.lock:
            self._is_poll_scheduled = False
            if self not in self._broker.sessions:
                return
            queues = {name: self._broker.queue(name) for name in self._subscriptions}
            now = self._broker.clock()
            changed_closures = {}
            for name, subscription in self._subscriptions.items():
                closed_until = self._broker.closed_until(name, now)
                if closed_until != subscription.closed_until:
                    subscription.closed_until = closed_until
                    changed_closures[name] = closed_until
            deliveries = self._take_from_lines()
            for name, subscription in self._subscriptions.items():
                if not subscription.closed_until and subscription.keys is None:
                    deliveries += self._take(name, queues[name])
            self._set_timer(queues.values())
        for name, closed_until in changed_closures.items():
            if not closed_until:
                self._listener.on_resume(name)
            elif closed_until == math.inf:
                self._listener.on_pause(name)
            else:
                self._listener.on_hold(name, closed_until - now)
        if deliveries:
            self._listener.on_deliveries(deliveries)

    def _set_timer(self, queues: Iterable[MemoryQueue]) -> None:
        """Wakes the session when the next delayed event is due, a hold ends, or a line opens."""
        times = [queue.delayed[0].ready_at for queue in queues if queue.delayed]
        times += [keyed.last_round.timer for keyed in self.keyed.values()]
        for subscription in self._subscriptions.values():
            if subscription.closed_until:
                times.append(subscription.closed_until)
        wake_at = min(times, default=math.inf)
        if self._timer is not None:
            self._timer.cancel()
        if wake_at < math.inf:
            delay = max(MIN_TIMER_DELAY, wake_at - self._broker.clock())
            self._timer = self._loop.call_later(delay, self.wake)

    def _take_from_lines(self) -> list[Delivery]:
        """Runs a round for each queue with lines, and returns the deliveries."""
        for name, subscription in self._subscriptions.items():
            if subscription.keys is not None and name not in self.keyed:
                store = MemoryLines(
                    holder=self.number,
                    make_view=partial(self._make_view, name),
                    hand_out=partial(self.hand_out, name),
                    wake=self._broker.wake,
                )
                self.keyed[name] = KeyedSubscription(
                    store, subscription.prefetch, subscription.keys, partial(self._recall, name)
                )
        deliveries = []
        for name, keyed in self.keyed.items():
            subscription = self._subscriptions.get(name, MemorySubscription())
            keyed.change(subscription.prefetch, subscription.keys or keyed.demand)
            keyed.on_arrived()
            deliveries += keyed.run()
            if keyed.last_round.has_more:
                self.wake()
        return deliveries

    def _recall(self, queue: str, deliveries: set[Delivery]) -> None:
        self._loop.call_soon_threadsafe(self._listener.on_recall, queue, deliveries.__contains__)

    def _make_view(self, name: str) -> QueueView:
        queue = self._broker.queue(name)
        held_events = {}
        subscribers = set()
        has_foreign = False
        for session in self._broker.sessions:
            events = session.held[name].values()
            held_events[session.number] = [event for event in events if event not in session.duplicates]
            if not session.is_subscribed(name):
                continue
            if session._subscriptions[name].keys is None:
                has_foreign = True
            else:
                subscribers.add(session.number)
        now = self._broker.clock()
        controls = self._broker.controls.by_queue[name]
        start = RoundStart(
            now=now,
            version=queue.lines.version,
            head=queue.lines.state(HEAD),
            subscribers=frozenset(subscribers),
            is_paused=bool(self._broker.closed_until(name, now)),
            has_foreign=has_foreign,
            holders=frozenset(holder for holder, events in held_events.items() if events) - subscribers,
            controls_version=controls.version,
        )
        return QueueView(start, queue.lines, queue.ready, held_events, controls)

    def _take(self, name: str, queue: MemoryQueue) -> list[Delivery]:
        """Moves ready events from the queue to this session, up to its prefetch and with urgent ones first, and
        returns their deliveries."""
        if not queue.ready:
            return []
        subscription = self._subscriptions[name]
        held_events = self.held[name].values()
        room = max(0, subscription.prefetch - len(held_events))
        urgent_count = count_urgent(queue.ready)
        if not room:
            held_urgent_events = [event for event in held_events if h.urgent(event.message.headers)]
            max_urgent = subscription.beyond - len(held_urgent_events)
        elif urgent_count:
            # Urgent events get their share of the room, and also what the ordinary ones cannot fill.
            ordinary_count = len(queue.ready) - urgent_count
            max_urgent = max(urgent_quota(subscription.contested_slots, room), room - ordinary_count)
            subscription.contested_slots += room
        else:
            max_urgent = 0
        taken_events: list[QueuedEvent] = []
        remaining_events = []
        running_keys = self._running_keys(name)
        for index, event in enumerate(queue.ready):
            if index < urgent_count:
                has_room = index < max_urgent
            else:
                has_room = len(taken_events) < room
            if has_room and h.key(event.message.headers) not in running_keys:
                taken_events.append(event)
            else:
                remaining_events.append(event)
        queue.ready = remaining_events
        return [self.hand_out(name, event) for event in taken_events]

    def _running_keys(self, name: str) -> set[str]:
        """Returns the ordering keys of the events that sessions have taken from the queue's lines."""
        keys = []
        for session in self._broker.sessions:
            if name in session.keyed:
                keys += [h.key(event.message.headers) for event in session.held[name].values()]
        return {key for key in keys if key is not None}

    def hand_out(self, queue: str, event: QueuedEvent) -> Delivery:
        """Makes this session the holder of an event, and returns the delivery."""
        tag = next(self._tags)
        self.held[queue][tag] = event
        return Delivery(queue, copy_message(event.message), event.returns, tag)

    # Closing

    async def close(self) -> None:
        self.suspend()
        self._subscriptions.clear()

    def suspend(self) -> None:
        """Leaves the broker, but remembers the subscriptions, which ``resume`` puts in force again."""
        with self._broker.lock:
            subscriptions = self._subscriptions
            self._subscriptions = {}
            if self in self._broker.sessions:
                self._take_from_lines()  # This last round takes nothing, but stores the delays of retries.
        self._leave(has_crashed=False)
        self._subscriptions = subscriptions

    def crash(self) -> None:
        """Simulates SIGKILL: the held events are requeued with one more return, and the listener gets no calls."""
        self._leave(has_crashed=True)

    def _leave(self, *, has_crashed: bool) -> None:
        """Removes the session from the broker, and makes its events ready again."""
        with self._broker.lock:
            if self in self._broker.sessions:
                self._broker.sessions.remove(self)
            self._subscriptions.clear()
            for queue, events in self.held.items():
                for tag, event in list(events.items()):
                    if has_crashed:
                        event.returns += 1
                    self._make_ready(queue, tag)
            self.held.clear()
            self.keyed = {}
        self._broker.wake()
