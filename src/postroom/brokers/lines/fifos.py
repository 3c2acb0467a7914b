"""The FIFOs of a line. A long one is stored in pages, so that a round reads and writes only its two ends."""

from itertools import takewhile
from typing import Final

from msgspec import msgpack

from .rows import PAGE_SIZE, Entry, Fifo, Line, RowCache

_PAGE_PREFIX: Final = "p"
_page_decoder: Final = msgpack.Decoder(list[Entry])
_EMPTY_PAGE: Final = msgpack.encode([])


class Fifos:
    """The FIFOs of the line ``name``, one for each priority that has entries."""

    def __init__(self, rows: RowCache, name: str, line: Line) -> None:
        self._rows = rows
        self._name = name
        self._by_priority = line.waiting

    def append(self, priority: int, entry: Entry) -> None:
        if priority not in self._by_priority:
            self._by_priority[priority] = Fifo()
        fifo = self._by_priority[priority]
        fifo.back.append(entry)
        if len(fifo.back) == PAGE_SIZE:
            self._rows.create(self._page_key(priority, fifo.next_page), fifo.back)
            fifo.back = []
            fifo.next_page += 1

    def front(self, priority: int) -> list[Entry]:
        """Returns the first entries of a FIFO, in a list that the caller may change."""
        fifo = self._by_priority[priority]
        if fifo.front:
            return fifo.front
        if fifo.first_page < fifo.next_page:
            page = self._rows.get(self._page_key(priority, fifo.first_page), _page_decoder, _EMPTY_PAGE)
            fifo.front = page.copy()
            page.clear()  # An empty row is deleted when the round is saved.
            fifo.first_page += 1
        else:
            fifo.front = fifo.back
            fifo.back = []
        return fifo.front

    def pop(self, priority: int) -> Entry:
        entry = self.front(priority).pop(0)
        if not self._by_priority[priority]:
            del self._by_priority[priority]
        return entry

    def find_priority(self, number: int) -> int | None:
        """Returns the priority at which an event waits. Returns None if it does not, or is deep in a long FIFO."""
        for priority, fifo in self._by_priority.items():
            if number in fifo.front or number in fifo.back:
                return priority
        return None

    def replace(self, priority: int, number: int, new_number: int) -> None:
        """Puts another event in the position of one that ``find_priority`` has found."""
        entries = self._find_end_containing(priority, number)
        entries[entries.index(number)] = new_number

    def remove(self, priority: int, number: int) -> None:
        """Removes an event that ``find_priority`` has found."""
        self._find_end_containing(priority, number).remove(number)
        if not self._by_priority[priority]:
            del self._by_priority[priority]

    def put_back(self, priority: int, number: int) -> None:
        """Inserts an event at the front, behind the earlier ones that have been put back."""
        self._by_priority.setdefault(priority, Fifo())
        front = self.front(priority)
        earlier_events = takewhile(lambda entry: isinstance(entry, int) and entry < number, front)
        front.insert(len(list(earlier_events)), number)

    def _find_end_containing(self, priority: int, number: int) -> list[Entry]:
        """Returns the front or the back of a FIFO, whichever contains the event."""
        fifo = self._by_priority[priority]
        if number in fifo.front:
            return fifo.front
        return fifo.back

    def _page_key(self, priority: int, index: int) -> str:
        return f"{_PAGE_PREFIX}{priority} {index} {self._name}"
