"""The events of one queue that may have killed a process, and must therefore run in isolation."""

from collections import deque
from collections.abc import Callable
from typing import Final

from msgspec import Struct

from postroom.base.wire import headers as h

from .in_flight import InFlightEvent

MAX_REMEMBERED: Final = 1000  # the oldest are forgotten first


class Reservation(Struct, frozen=True, eq=False):
    """A suspect's claim to be the only event in its consumer: no new event starts while it exists. One that
    ``is_firm`` lasts until the ``suspect`` has ended, and any other only until another event waits."""

    suspect: InFlightEvent
    is_firm: bool


class Suspects:
    """Holds the suspects of one queue until they can run. It also remembers their ids, so they stay suspects when
    they are redelivered.

    Attributes:
        groups: The suspects that run next. Each group is one event or part of a batch, and gets a process to itself.
        marked: The events that have arrived from the broker as suspects, because of an earlier crash. Only one of
            them at a time becomes a group.
    """

    def __init__(self) -> None:
        self.groups: deque[list[InFlightEvent]] = deque()
        self.marked: deque[InFlightEvent] = deque()
        self._ids: dict[str, None] = {}  # the oldest first

    def add_group(self, group: list[InFlightEvent]) -> None:
        """Adds events that must run together in isolation. They go ahead of all others."""
        self.groups.appendleft(group)

    def take_group(self) -> list[InFlightEvent]:
        return self.groups.popleft()

    def add_marked(self, suspect: InFlightEvent) -> None:
        """Adds an event that the broker has delivered as a suspect. One that may have killed a consumer goes
        first."""
        if h.needs_worker(suspect.delivery.message.headers):
            self.marked.appendleft(suspect)
        else:
            self.marked.append(suspect)

    def take_marked(self) -> InFlightEvent:
        return self.marked.popleft()

    def remember(self, event: InFlightEvent) -> None:
        self._ids[event.delivery.message.id] = None
        if len(self._ids) > MAX_REMEMBERED:
            del self._ids[next(iter(self._ids))]

    def is_remembered(self, event: InFlightEvent) -> bool:
        return event.delivery.message.id in self._ids

    def forget(self, event: InFlightEvent) -> None:
        """Forgets a suspect, when it starts in isolation or gets a header that marks it."""
        self._ids.pop(event.delivery.message.id, None)

    @property
    def are_pending(self) -> bool:
        return bool(self.groups or self.marked)

    @property
    def count(self) -> int:
        return len(self.marked) + sum(map(len, self.groups))

    def withdraw(self, predicate: Callable[[InFlightEvent], bool]) -> list[InFlightEvent]:
        """Removes and returns the waiting suspects that ``predicate`` selects."""
        selected_events = [event for event in self.marked if predicate(event)]
        self.marked = deque(event for event in self.marked if not predicate(event))
        remaining_groups: deque[list[InFlightEvent]] = deque()
        for group in self.groups:
            selected_events += [event for event in group if predicate(event)]
            remaining_events = [event for event in group if not predicate(event)]
            if remaining_events:
                remaining_groups.append(remaining_events)
        self.groups = remaining_groups
        return selected_events
