"""The events that a consumer has: those that wait, those that run, and those that it settles.

An event waits until an executor is free for it, runs, and is settled. Apart from that it has a delivery, by which the
broker knows it. If a connection is lost, the broker takes the deliveries back and hands out the events again:

- An event that was waiting is forgotten, and arrives as if it were new.
- An event that runs goes on. Its record gets the new delivery, and its outcome settles that one.
- An event that was settled meanwhile, or whose acknowledgement may have been lost, is settled as soon as it arrives.
  It does not run again.

If the broker's database has crashed or failed over meanwhile, the workers' own writes may be gone. Then no outcome of
an earlier run counts, and each event that arrives runs again.
"""

import enum
import math
from collections import OrderedDict, deque
from collections.abc import Iterable
from typing import Final

from msgspec import Struct

from postroom.brokers.base import Delivery
from postroom.policy.unique import UniqueKey
from postroom.policy.verdict import Ack, Verdict
from postroom.wire import headers as h
from postroom.wire.event import Progress

MOST_REMEMBERED: Final = 10_000

Key = tuple[str, str, int, str]
Mark = tuple[str, str, int, str, float]


class State(enum.Enum):
    """What happens to an event that the broker has delivered."""

    WAITING = "waiting"  # for an executor, or behind an event of the same key
    RUNNING = "running"  # an executor has it
    SETTLED = "settled"  # its verdict is known, and is being carried out, or will be at the event's next delivery


class Cancelled(Struct, frozen=True, gc=False):
    """Somebody has cancelled an event, ``at`` this time, in monotonic seconds. ``bury``: it becomes a dead letter."""

    at: float
    bury: bool


class InFlightEvent(Struct, eq=False, gc=False):
    """One event. ``held``: the broker has not taken ``delivery`` back. ``verdict``: what becomes of the event, once
    that is known. ``cancelled``: while an executor had it. ``unique``: its key in a queue with ``unique_by``.
    ``progress``: what its worker has reported. ``void``: its run began before the database was rewound, so the
    outcome does not count. ``stop_at``: when its executor is killed unless the broker has delivered the event again,
    because another consumer is about to get its key."""

    delivery: Delivery
    state: State = State.WAITING
    held: bool = True
    verdict: Verdict | None = None
    cancelled: Cancelled | None = None
    unique: UniqueKey | None = None
    progress: Progress | None = None
    void: bool = False
    stop_at: float = math.inf


class InFlight:
    """The records of all events in flight. It also remembers the latest 10,000 events whose delivery was taken back.
    If there are more, the oldest are forgotten, and may run twice."""

    def __init__(self) -> None:
        self._events: set[InFlightEvent] = set()
        self._taken_back: OrderedDict[Mark, InFlightEvent] = OrderedDict()
        self._acknowledged: deque[Mark] = deque(maxlen=MOST_REMEMBERED)  # the broker may not know it yet
        self._in_doubt: set[Mark] = set()  # acknowledged before a connection was lost; the broker may not know it
        self._returns: OrderedDict[Key, int] = OrderedDict()
        self.rewound = False
        """Whether any event has ever been void."""

    def arrived(self, delivery: Delivery) -> InFlightEvent:
        """Returns the record of a delivered event: a new one, or its old one if it was taken back."""
        if (delivery.returns or self.rewound) and self._taken_back:
            known = self._taken_back.get(_mark(delivery))
            if known is not None and (delivery.returns or known.void):  # a rewound database has counted no return
                del self._taken_back[_mark(delivery)]
                known.delivery, known.held, known.stop_at = delivery, True, math.inf
                self._events.add(known)
                return known
        if delivery.returns and self._in_doubt and (mark := _mark(delivery)) in self._in_doubt:
            self._in_doubt.discard(mark)
            return InFlightEvent(delivery, State.SETTLED, verdict=Ack())
        event = InFlightEvent(delivery)
        self._events.add(event)
        return event

    def find(self, queue: str, event_id: str) -> list[InFlightEvent]:
        """The events with this id: several if it was published several times."""
        its = (queue, event_id)
        return [event for event in self._events if (event.delivery.queue, event.delivery.message.id) == its]

    def left(self, events: Iterable[InFlightEvent]) -> None:
        """These events are settled, or back in their queues."""
        self._events.difference_update(events)

    def acknowledged(self, deliveries: list[Delivery]) -> None:
        """These events are consumed. Their acknowledgement is on its way."""
        self._acknowledged.extend(map(_mark, deliveries))

    def take_back(self, queue: str | None = None) -> None:
        """The connection is lost, or one queue's channel. The broker will hand out the events again."""
        if len(self._in_doubt) > MOST_REMEMBERED:
            self._in_doubt.clear()
        self._in_doubt.update(self._acknowledged)
        for event in [each for each in self._events if each.held and queue in (None, each.delivery.queue)]:
            event.held = False
            self.returned(event.delivery)
            if event.state is State.WAITING:
                self._events.discard(event)
            else:
                self.remember(event)

    def running(self) -> list[InFlightEvent]:
        """The events that executors have."""
        return [event for event in self._events if event.state is State.RUNNING]

    def rewind(self) -> None:
        """Forgets all outcomes, and marks the runs that are under way as void. Called while no delivery is held."""
        self._acknowledged.clear()
        self._in_doubt.clear()
        self.rewound = True
        for event in (*self._events, *self._taken_back.values()):
            event.void = True
        running = {key: event for key, event in self._taken_back.items() if event.state is State.RUNNING}
        self._taken_back = OrderedDict(running)

    def remember(self, event: InFlightEvent) -> None:
        """The event will arrive again, and keeps this record."""
        if event.state is State.SETTLED:
            if event.void:
                self.forget(event)
                return
            self._events.discard(event)
        self._taken_back[_mark(event.delivery)] = event
        if len(self._taken_back) > MOST_REMEMBERED:
            self._taken_back.popitem(last=False)

    def forget(self, event: InFlightEvent) -> None:
        """The event has left its queue. Or it was taken back and does not run any more: then it arrives as if it were
        new."""
        self._events.discard(event)
        if not event.held:
            self._taken_back.pop(_mark(event.delivery), None)

    def returned(self, delivery: Delivery) -> None:
        """This consumer gave the event back, or lost it with its connection."""
        key = _key(delivery)
        self._returns[key] = self._returns.pop(key, 0) + 1
        if len(self._returns) > MOST_REMEMBERED:
            self._returns.popitem(last=False)

    def returns_by_others(self, delivery: Delivery) -> int:
        """How often the event came back because of another consumer."""
        if delivery.returns == 0:
            return 0
        return max(0, delivery.returns - self._returns.get(_key(delivery), 0))


def _mark(delivery: Delivery) -> Mark:
    """Tells an event from its retry, and from another one that was published with the same id."""
    message = delivery.message
    if not message.headers:
        return delivery.queue, message.id, 0, "", message.published
    return *_key(delivery), message.published


def _key(delivery: Delivery) -> Key:
    """Stays the same if an event is handed out again, and differs for its retry, and for another event that runs the
    same flow."""
    headers = delivery.message.headers
    return delivery.queue, delivery.message.id, h.number(headers, h.GENERATION), h.text(headers, h.RUNNER)
