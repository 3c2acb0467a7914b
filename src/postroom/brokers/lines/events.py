"""The records in which a broker and its lines exchange events. The lines themselves store only event numbers."""

from collections.abc import Iterable

from msgspec import Struct

from postroom.base.wire import headers as h
from postroom.base.wire.message import Headers

from .rows import RowSource


class Arrival(Struct, frozen=True, gc=False):
    """A committed event that is in no line yet. ``ready_at`` is when it became ready, by the broker's clock."""

    number: int
    headers: Headers
    published: float
    ready_at: float
    id: str = ""


class ClaimedEvent(Struct, frozen=True):
    """An event that the broker has delivered. ``holder`` is its session, or None if it has been returned."""

    number: int
    holder: int | None
    returns: int
    headers: Headers
    published: float
    id: str = ""


class TakenEvent(Struct, frozen=True, gc=False):
    """An event to deliver. For a duplicate, ``replaced_by`` is the id of the event that was kept, if it is known."""

    number: int
    returns: int
    is_duplicate: bool
    replaced_by: str = ""


class EventLookup:
    """Reads the headers of events, at most once in a round. An event that was not loaded counts as existing."""

    def __init__(self, source: RowSource) -> None:
        self._source = source
        self._headers: dict[int, Headers | None] = {}  # None stands for an event that has been deleted.

    def clear(self) -> None:
        self._headers.clear()

    def add(self, arrival: Arrival) -> None:
        self._headers[arrival.number] = arrival.headers

    def load(self, numbers: Iterable[int]) -> None:
        """Reads the headers of the events that are not loaded yet, with one query."""
        new_numbers = [number for number in numbers if number not in self._headers]
        if not new_numbers:
            return
        headers_by_number = self._source.existing(new_numbers)
        for number in new_numbers:
            self._headers[number] = headers_by_number.get(number)

    def is_loaded(self, number: int) -> bool:
        return number in self._headers

    def exists(self, number: int) -> bool:
        return number not in self._headers or self._headers[number] is not None

    def headers(self, number: int) -> Headers:
        return self._headers.get(number) or {}

    def has_expired(self, number: int, now: float) -> bool:
        return h.has_expired(self.headers(number), now)
