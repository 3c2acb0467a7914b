"""An event in the in-memory broker, and its place among the ready events of its queue."""

from bisect import bisect_left
from collections.abc import Sequence
from operator import attrgetter
from typing import NamedTuple

from msgspec import Struct

from postroom.base.wire.message import Message


class QueuePlace(NamedTuple):
    """The key by which ready events are sorted. Urgent events come before ordinary ones, each in order of number."""

    is_ordinary: bool
    number: int


class QueuedEvent(Struct, eq=False):
    """A message in a queue. ``returns`` counts its deliveries to sessions that have crashed."""

    place: QueuePlace
    message: Message
    ready_at: float
    returns: int = 0

    @property
    def number(self) -> int:
        return self.place.number

    def renumber(self, number: int) -> None:
        self.place = self.place._replace(number=number)


def count_before(ready_events: Sequence[QueuedEvent], place: QueuePlace) -> int:
    """Returns how many of a queue's ready events come before a place."""
    return bisect_left(ready_events, place, key=attrgetter("place"))


def count_urgent(ready_events: Sequence[QueuedEvent]) -> int:
    """Returns how many of a queue's ready events are urgent."""
    return count_before(ready_events, QueuePlace(is_ordinary=True, number=0))
