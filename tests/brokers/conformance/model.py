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
MAYBE = "gone, or back with a crash that its acknowledgement had not outrun"

UNDERWAY = 0.5
"""Seconds after which an acknowledgement has reached the broker, on a busy machine too."""


class Event(Struct):
    """``place`` orders the queue, None where the order is not certain; ``due`` is not before that time;
    ``crashes`` counts since its latest publish, and so does ``unseen_returns`` (see ``Model.unsubscribed``)."""

    headers: Headers
    state: str
    due: float
    delayed: bool
    place: int | None
    crashes: int = 0
    unseen_returns: int = 0
    given_back: bool = False
    acknowledged: float = 0.0


class Model:
    """The events of one queue. ``dead`` has the ids of the dead letters, oldest first."""

    def __init__(self, site: Site) -> None:
        self._site = site
        self._events: dict[str, Event] = {}
        self._place = 0
        self.dead: list[str] = []

    def published(self, messages: list[Message], delay: float, now: float) -> None:
        for message in messages:
            self._events[message.id] = Event(
                message.headers, WAITING, now + delay, delayed=delay > 0, place=None if delay else self._next()
            )

    def delivered(self, delivery: Delivery, now: float) -> None:
        assert delivery.message.id in self._events, "an event that was never published, or was dropped"
        event = self._events[delivery.message.id]
        if event.state == MAYBE:
            event.crashes += 1
        assert event.state in (WAITING, MAYBE), f"delivered while it was {event.state}"
        assert delivery.message.headers == event.headers
        assert now >= event.due - 0.01, "too early"
        if event.state == WAITING:
            assert not self._ahead_of(event), "delivered before an older one"
        if event.crashes:
            assert delivery.returns >= 1, "a return was not counted"
        elif not event.given_back or self._site.can.keeps_positions:
            assert delivery.returns <= event.unseen_returns, "counted without a return"
        event.state, event.delayed = IN_HAND, False

    def acknowledged(self, delivery: Delivery, now: float) -> None:
        event = self._events[delivery.message.id]
        event.state, event.acknowledged = GONE, now

    def rescheduled(self, delivery: Delivery, headers: Headers, delay: float, now: float) -> None:
        self.published([Message(delivery.message.id, b"", headers, 0)], delay, now)

    def buried(self, delivery: Delivery, headers: Headers) -> None:
        self._events[delivery.message.id] = Event(headers, DEAD, 0, delayed=False, place=None)
        self.dead.append(delivery.message.id)

    def given_back(self, deliveries: list[Delivery]) -> None:
        for delivery in deliveries:
            event = self._events[delivery.message.id]
            event.given_back = True
            self._returned(event)

    def unsubscribed(self, room: int, now: float) -> None:
        """An event that was in flight to the consumer goes back unseen, and RabbitMQ counts that as a return.

        ``room`` is the part of the prefetch that the consumer's deliveries have left unused. An event was in flight
        only if it was due, and if the events ahead of it did not fill that room."""
        if self._site.can.keeps_positions:
            return
        for event in self._of(WAITING):
            if event.due <= now and len(self._ahead_of(event)) < room:
                event.unseen_returns += 1

    def crashed(self, now: float) -> None:
        for event in self._of(IN_HAND):
            event.crashes += 1
            self._returned(event)
        for event in self._of(GONE):
            if now - event.acknowledged < UNDERWAY:
                event.state = MAYBE

    def closed(self) -> None:
        """The consumer has given back what it held."""
        for event in self._of(IN_HAND):
            event.given_back = True
            self._returned(event)

    def peeked(self, ids: list[str], limit: int) -> None:
        assert len(ids) >= min(limit, self.certainly_ready())
        assert len(set(ids)) == len(ids) <= limit
        places = []
        for id in ids:
            event = self._events[id]
            assert event.state in (WAITING, MAYBE), f"peek shows what is {event.state}"
            places.append(event.place)
        certain = [place for place in places if place is not None]
        assert certain == sorted(certain), "peek shows them in another order"
        if not self._site.can.shows_events:
            # What RabbitMQ's peek has looked at was given back: counted, and behind what was given back before.
            for event in self._of(WAITING):
                if event.given_back:
                    event.place = None
            for id in ids:
                self._events[id].given_back = True

    def purged(self) -> None:
        for event in self._of(WAITING):
            event.state, event.acknowledged = GONE, 0.0

    def swept(self, letter: Message, fate: SweepAction) -> None:
        assert letter.headers == self._events[letter.id].headers
        if fate is SweepAction.KEEP:
            return
        self.dead.remove(letter.id)
        if fate is SweepAction.DROP:
            del self._events[letter.id]
        else:
            self.published([Message(letter.id, b"", wire_headers.for_requeue(letter.headers), 0)], 0, 0)

    def waiting(self) -> int:
        return len(self._of(WAITING))

    def most_waiting(self) -> int:
        return len(self._of(WAITING)) + len(self._of(MAYBE))

    def certainly_ready(self) -> int:
        """How many wait that have never been delayed, or have been seen since."""
        return sum(not event.delayed for event in self._of(WAITING))

    def check_all_met(self) -> None:
        lost = [id for id, event in self._events.items() if event.state == WAITING]
        assert not lost, f"lost: {lost}"

    def _of(self, state: str) -> list[Event]:
        return [event for event in self._events.values() if event.state == state]

    def _ahead_of(self, event: Event) -> list[Event]:
        """Returns the waiting events that are certain to be delivered before this one."""
        if event.place is None:
            return []
        return [other for other in self._of(WAITING) if other.place is not None and other.place < event.place]

    def _returned(self, event: Event) -> None:
        event.state = WAITING
        if not self._site.can.keeps_positions:
            event.place = None

    def _next(self) -> int:
        self._place += 1
        return self._place
