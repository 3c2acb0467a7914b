"""A model of a queue with one consumer. It tracks the states that each event may be in."""

from msgspec import Struct

from postroom.base.wire import headers as wire_headers
from postroom.base.wire.message import Headers, Message
from postroom.brokers.interface.dead_letters import SweepAction
from postroom.brokers.session import Delivery

from .site import Site

WAITING = "waiting"  # ready or delayed
IN_HAND = "in hand"
DEAD = "dead"
GONE = "gone"
MAYBE_GONE = "acknowledged just before a crash"

ACK_LATENCY = 0.5
"""Seconds after which an acknowledgement has reached the broker, on a busy machine too."""


class Event(Struct):
    """The expected state of one event.

    ``position`` orders the queue, and is None if the order is uncertain. ``due`` is the earliest time of delivery.
    ``crashes`` and ``unseen_returns`` (see ``Model.unsubscribed``) count from the latest publish.
    """

    headers: Headers
    state: str
    due: float
    delayed: bool
    position: int | None
    crashes: int = 0
    unseen_returns: int = 0
    given_back: bool = False
    acknowledged: float = 0.0


class Model:
    """The events of one queue. ``dead`` has the ids of the dead letters, oldest first."""

    def __init__(self, site: Site) -> None:
        self._site = site
        self._events: dict[str, Event] = {}
        self._last_position = 0
        self.dead: list[str] = []

    def published(self, messages: list[Message], delay: float, now: float) -> None:
        for message in messages:
            self._events[message.id] = Event(
                message.headers,
                WAITING,
                now + delay,
                delayed=delay > 0,
                position=None if delay else self._next_position(),
            )

    def delivered(self, delivery: Delivery, now: float) -> None:
        assert delivery.message.id in self._events, "an event that was never published, or was dropped"
        event = self._events[delivery.message.id]
        if event.state == MAYBE_GONE:
            event.crashes += 1
        assert event.state in (WAITING, MAYBE_GONE), f"delivered while it was {event.state}"
        assert delivery.message.headers == event.headers
        assert now >= event.due - 0.01, "too early"
        if event.state == WAITING:
            assert not self._ahead_of(event), "delivered before an older one"
        if event.crashes:
            assert delivery.returns >= 1, "a return was not counted"
        elif not event.given_back or self._site.capabilities.keeps_positions:
            assert delivery.returns <= event.unseen_returns, "counted without a return"
        event.state, event.delayed = IN_HAND, False

    def acknowledged(self, delivery: Delivery, now: float) -> None:
        event = self._events[delivery.message.id]
        event.state, event.acknowledged = GONE, now

    def rescheduled(self, delivery: Delivery, headers: Headers, delay: float, now: float) -> None:
        self.published([Message(delivery.message.id, b"", headers, 0)], delay, now)

    def buried(self, delivery: Delivery, headers: Headers) -> None:
        self._events[delivery.message.id] = Event(headers, DEAD, 0, delayed=False, position=None)
        self.dead.append(delivery.message.id)

    def given_back(self, deliveries: list[Delivery]) -> None:
        for delivery in deliveries:
            event = self._events[delivery.message.id]
            event.given_back = True
            self._requeue(event)

    def unsubscribed(self, room: int, now: float) -> None:
        """An event that was in flight to the consumer goes back unseen, and RabbitMQ counts that as a return.

        ``room`` is the part of the prefetch that the consumer's deliveries have left unused. An event was in flight
        only if it was due, and if the events ahead of it did not fill that room."""
        if self._site.capabilities.keeps_positions:
            return
        for event in self._in_state(WAITING):
            if event.due <= now and len(self._ahead_of(event)) < room:
                event.unseen_returns += 1

    def crashed(self, now: float) -> None:
        for event in self._in_state(IN_HAND):
            event.crashes += 1
            self._requeue(event)
        for event in self._in_state(GONE):
            if now - event.acknowledged < ACK_LATENCY:
                event.state = MAYBE_GONE

    def closed(self) -> None:
        """Records that the consumer has closed and given back its events."""
        for event in self._in_state(IN_HAND):
            event.given_back = True
            self._requeue(event)

    def peeked(self, ids: list[str], limit: int) -> None:
        assert len(ids) >= min(limit, self.certainly_ready())
        assert len(set(ids)) == len(ids) <= limit
        positions = []
        for event_id in ids:
            event = self._events[event_id]
            assert event.state in (WAITING, MAYBE_GONE), f"peek shows what is {event.state}"
            positions.append(event.position)
        known_positions = [position for position in positions if position is not None]
        assert known_positions == sorted(known_positions), "peek shows them in another order"
        if not self._site.capabilities.shows_events:
            # RabbitMQ peeks by taking events and giving them back, which counts as a return and may reorder them.
            for event in self._in_state(WAITING):
                if event.given_back:
                    event.position = None
            for event_id in ids:
                self._events[event_id].given_back = True

    def purged(self) -> None:
        for event in self._in_state(WAITING):
            event.state, event.acknowledged = GONE, 0.0

    def swept(self, letter: Message, action: SweepAction) -> None:
        assert letter.headers == self._events[letter.id].headers
        if action is SweepAction.KEEP:
            return
        self.dead.remove(letter.id)
        if action is SweepAction.DROP:
            del self._events[letter.id]
        else:
            self.published([Message(letter.id, b"", wire_headers.for_requeue(letter.headers), 0)], 0, 0)

    def waiting(self) -> int:
        return len(self._in_state(WAITING))

    def most_waiting(self) -> int:
        return len(self._in_state(WAITING)) + len(self._in_state(MAYBE_GONE))

    def certainly_ready(self) -> int:
        """Returns the number of waiting events that had no delay, or have been delivered since their delay."""
        return sum(not event.delayed for event in self._in_state(WAITING))

    def assert_none_lost(self) -> None:
        lost_ids = [event_id for event_id, event in self._events.items() if event.state == WAITING]
        assert not lost_ids, f"lost: {lost_ids}"

    def _in_state(self, state: str) -> list[Event]:
        return [event for event in self._events.values() if event.state == state]

    def _ahead_of(self, event: Event) -> list[Event]:
        """Returns the waiting events that are certain to be delivered before this one."""
        if event.position is None:
            return []
        return [
            other
            for other in self._in_state(WAITING)
            if other.position is not None and other.position < event.position
        ]

    def _requeue(self, event: Event) -> None:
        event.state = WAITING
        if not self._site.capabilities.keeps_positions:
            event.position = None

    def _next_position(self) -> int:
        self._last_position += 1
        return self._last_position
