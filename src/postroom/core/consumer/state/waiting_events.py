"""The events of one queue that a consumer holds, and has not yet sent to an executor."""

import time
from collections import deque
from collections.abc import Callable

from postroom.base.policy.key_rules import unique_key
from postroom.base.policy.urgent import IN_A_ROW
from postroom.base.wire import headers as h

from .in_flight import InFlightEvent


class WaitingEvents(deque[InFlightEvent]):
    """The events in the order of their start. Read it like any deque, but change it only with the methods below,
    which keep urgent events in front. ``since`` is the monotonic time from which the first batch has waited.
    ``on_first`` is called whenever events begin to wait."""

    def __init__(self, on_first: Callable[[], None]) -> None:
        super().__init__()
        self._on_first = on_first
        self.since = 0.0
        self._urgent = 0  # the length up to and including the last urgent event
        self._in_a_row = 0  # consecutive urgent events up to there, including those that have started

    def add(self, event: InFlightEvent) -> None:
        """Adds the event at the end, or after the last urgent one if it is urgent. After ``IN_A_ROW`` urgent events
        in a row, one ordinary event stays ahead of it."""
        if not self:
            self._begin()
        headers = event.delivery.message.headers
        if h.are_usual(headers) or not h.urgent(headers):
            self.append(event)
            return
        if self._in_a_row >= IN_A_ROW and self._urgent < len(self):
            self._urgent += 1
            self._in_a_row = 0
        self.insert(self._urgent, event)
        self._urgent += 1
        self._in_a_row += 1

    def add_unique(self, event: InFlightEvent) -> InFlightEvent | None:
        """Adds an event of a queue with ``unique_by``. If a duplicate is waiting, keeps the newer of the two and
        returns the older, and otherwise returns None. The kept event takes the waiting one's position, or an earlier
        one if it is urgent."""
        event.unique = unique_key(event.delivery.message.headers)
        same = (place for place, other in enumerate(self) if other.unique == event.unique)
        place = None if event.unique is None else next(same, None)
        if place is None:
            self.add(event)
            return None
        other = self[place]
        if event.delivery.message.published < other.delivery.message.published:  # a retry of an older one
            return event
        if h.urgent(event.delivery.message.headers) and not h.urgent(other.delivery.message.headers):
            self.discard(other)
            self.add(event)
        else:
            self[place] = event
        return other

    def find_replacement_id(self, duplicate: InFlightEvent) -> str:
        """Returns the id of the event that ``add_unique`` has kept instead of this one."""
        return next(event.delivery.message.id for event in self if event.unique == duplicate.unique)

    def put_back(self, events: list[InFlightEvent]) -> None:
        """Puts the events back at the front, in their order. They stay behind older events with a recorded start,
        because an executor that is over its memory limit gives those back one at a time."""
        if not self:
            self._begin()
        older = []
        while events and self and self[0].is_start_recorded:
            if self[0].delivery.message.published > events[0].delivery.message.published:
                break
            older.append(self.popleft())
        self.extendleft(reversed(older + events))
        self._find_urgent()

    def take(self, most: int) -> list[InFlightEvent]:
        """Removes and returns the first ``most`` events."""
        self._urgent -= min(most, len(self))
        if self._urgent < 0:  # the last one that is taken is not urgent
            self._urgent = self._in_a_row = 0
        if len(self) <= most:
            taken = list(self)
            self.clear()
            return taken
        taken = [self.popleft() for _ in range(most)]
        self.since = time.monotonic()
        return taken

    def take_out_of_turn(self, event: InFlightEvent) -> None:
        """Removes an event that starts now, because the limits hold back those before it."""
        if not self._urgent:
            self._in_a_row = 0
        self.discard(event)

    def take_beyond(self, most: int) -> list[InFlightEvent]:
        """Removes and returns all events but the first ``most``."""
        taken = [self.pop() for _ in range(len(self) - most)]
        self._urgent = min(self._urgent, most)
        return taken[::-1]

    def withdraw(self, which: Callable[[InFlightEvent], bool]) -> list[InFlightEvent]:
        """Removes and returns the events that ``which`` selects."""
        selected = [event for event in self if which(event)]
        kept = [event for event in self if not which(event)]
        self.clear()
        self.extend(kept)
        if self._urgent:
            self._find_urgent()
        return selected

    def discard(self, event: InFlightEvent) -> None:
        if event in self:
            self.remove(event)
            if self._urgent:
                self._find_urgent()

    def _begin(self) -> None:
        self.since = time.monotonic()
        self._on_first()

    def _find_urgent(self) -> None:
        places = (place for place, event in enumerate(self, 1) if h.urgent(event.delivery.message.headers))
        self._urgent = max(places, default=0)
