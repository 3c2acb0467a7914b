"""The events of one queue that a consumer holds, and has not yet sent to an executor."""

import time
from collections import deque
from collections.abc import Callable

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
        self._urgent_end = 0  # the length up to and including the last urgent event
        self._urgent_streak = 0  # consecutive urgent events up to there, including those that have started

    @property
    def is_next_urgent(self) -> bool:
        return bool(self) and h.urgent(self[0].delivery.message.headers)

    def add(self, event: InFlightEvent) -> None:
        """Adds the event at the end, or after the last urgent one if it is urgent. After ``IN_A_ROW`` urgent events
        in a row, one ordinary event stays ahead of it."""
        if not self:
            self._begin_waiting()
        headers = event.delivery.message.headers
        if h.are_usual(headers) or not h.urgent(headers):
            self.append(event)
            return
        if self._urgent_streak >= IN_A_ROW and self._urgent_end < len(self):
            self._urgent_end += 1
            self._urgent_streak = 0
        self.insert(self._urgent_end, event)
        self._urgent_end += 1
        self._urgent_streak += 1

    def add_unique(self, event: InFlightEvent) -> InFlightEvent | None:
        """Adds an event of a queue with ``unique_by``. If a duplicate is waiting, keeps the newer of the two and
        returns the older, and otherwise returns None. The kept event takes the waiting one's position, or an earlier
        one if it is urgent."""
        event.read_unique_key()
        position = self._find_duplicate(event)
        if position is None:
            self.add(event)
            return None
        duplicate = self[position]
        if event.delivery.message.published < duplicate.delivery.message.published:  # a retry of an older one
            return event
        if h.urgent(event.delivery.message.headers) and not h.urgent(duplicate.delivery.message.headers):
            self.discard(duplicate)
            self.add(event)
        else:
            self[position] = event
        return duplicate

    def _find_duplicate(self, event: InFlightEvent) -> int | None:
        """Returns the position of the waiting event that has the same unique key, if there is one."""
        if event.unique is None:
            return None
        for position, waiting_event in enumerate(self):
            if waiting_event.unique == event.unique:
                return position
        return None

    def find_replacement_id(self, duplicate: InFlightEvent) -> str:
        """Returns the id of the event that ``add_unique`` has kept instead of this one."""
        return next(event.delivery.message.id for event in self if event.unique == duplicate.unique)

    def put_back(self, events: list[InFlightEvent]) -> None:
        """Puts the events back at the front, in their order. They stay behind older events with a recorded start,
        because an executor that is over its memory limit gives those back one at a time."""
        if not self:
            self._begin_waiting()
        older = []
        while events and self and self[0].is_start_recorded:
            if self[0].delivery.message.published > events[0].delivery.message.published:
                break
            older.append(self.popleft())
        self.extendleft(reversed(older + events))
        self._update_urgent_end()

    def take(self, count: int) -> list[InFlightEvent]:
        """Removes and returns the first ``count`` events."""
        self._urgent_end -= min(count, len(self))
        if self._urgent_end < 0:  # the last one that is taken is not urgent
            self._urgent_end = 0
            self._urgent_streak = 0
        if len(self) <= count:
            events = list(self)
            self.clear()
            return events
        events = [self.popleft() for _ in range(count)]
        self.since = time.monotonic()
        return events

    def take_out_of_turn(self, event: InFlightEvent) -> None:
        """Removes an event that starts now, because the limits hold back those before it."""
        if not self._urgent_end:
            self._urgent_streak = 0
        self.discard(event)

    def take_beyond(self, count: int) -> list[InFlightEvent]:
        """Removes and returns all events but the first ``count``."""
        events = [self.pop() for _ in range(len(self) - count)]
        self._urgent_end = min(self._urgent_end, count)
        return events[::-1]

    def withdraw(self, predicate: Callable[[InFlightEvent], bool]) -> list[InFlightEvent]:
        """Removes and returns the events that ``predicate`` selects."""
        selected_events = [event for event in self if predicate(event)]
        remaining_events = [event for event in self if not predicate(event)]
        self.clear()
        self.extend(remaining_events)
        if self._urgent_end:
            self._update_urgent_end()
        return selected_events

    def discard(self, event: InFlightEvent) -> None:
        if event in self:
            self.remove(event)
            if self._urgent_end:
                self._update_urgent_end()

    def _begin_waiting(self) -> None:
        self.since = time.monotonic()
        self._on_first()

    def _update_urgent_end(self) -> None:
        positions = (position for position, event in enumerate(self, 1) if h.urgent(event.delivery.message.headers))
        self._urgent_end = max(positions, default=0)
