"""The latest part of the stream, in memory, from which clients catch up after a short disconnection."""

import heapq
import sys
from bisect import bisect_right
from collections import OrderedDict, deque
from collections.abc import Iterable, Iterator
from operator import attrgetter
from typing import Final
from zlib import crc32

import msgspec
from msgspec import Struct

from postroom.base.wire.stream import Entry

from .send import LATEST, MAX_EVENT_BYTES, TO, is_too_deep

REPEATS_WITHIN: Final = 20_000
"""An outbox may publish an event twice. The duplicate is dropped if it comes within this many entries."""
MAX_BYTES: Final = 128_000_000
OVERHEAD: Final = 600
"""Bytes that an event takes beside its text."""
EACH_AUDIENCE: Final = 70
"""Bytes that an event takes for each of its audiences."""
AT_ONCE: Final = 64_000
"""Bytes of missed events that are sent to a client in one piece. A piece also ends after about 200 events."""


class StreamEvent(Struct, frozen=True, eq=False, gc=False):
    """One event for browsers. A client sends its ``position`` to resume after it. ``data`` is its JSON on one
    line."""

    offset: int
    position: str
    to: tuple[str, ...]
    key: str | None
    data: bytes


def position_of(entry: Entry) -> str:
    """Returns an entry's offset and a short hash of its id, because a recreated stream reuses offsets."""
    return f"{entry.offset}-{crc32(entry.message.id.encode('utf-8', 'replace')):08x}"


class PositionAhead(Exception):
    """The position is newer than anything that has arrived here: another server was faster."""


class Window:
    """Holds events up to ``most`` bytes. Every server that reads the same stream gives the same answers."""

    def __init__(self, most: int = MAX_BYTES) -> None:
        self.position = ""
        """The position of the latest entry."""
        self._max_bytes = most
        self._size = 0
        self._latest = -1
        self._positions: dict[int, str] = {}  # by offset, of every entry that can be resumed from
        self._events: deque[tuple[int, StreamEvent | None]] = deque()
        self._by_audience: dict[str, deque[StreamEvent]] = {}
        self._ids: OrderedDict[str, None] = OrderedDict()  # the latest ones; a dict has no quick way to its first

    def learn(self, entry: Entry) -> bool:
        """Remembers the entry's id. Returns False for a duplicate."""
        if entry.message.id in self._ids:
            return False
        self._ids[entry.message.id] = None
        if len(self._ids) > REPEATS_WITHIN:
            self._ids.popitem(last=False)
        return True

    def add(self, entry: Entry) -> StreamEvent | None:
        """Adds the next entry, drops the oldest ones beyond the size limit, and returns the entry's event. Returns
        None for a duplicate, or if the entry is not an event."""
        self.position = position = position_of(entry)
        self._latest = entry.offset
        self._positions[entry.offset] = position
        event = _event(entry, position) if self.learn(entry) else None
        self._events.append((entry.offset, event))
        self._size += OVERHEAD
        if event is not None:
            self._size += len(event.data) + EACH_AUDIENCE * len(event.to)
            for audience in event.to:
                self._by_audience.setdefault(audience, deque()).append(event)
        while self._size > self._max_bytes:
            self._drop_oldest()
        return event

    def since(self, position: str, audiences: Iterable[str]) -> list[StreamEvent] | None:
        """Returns the next events for these audiences after ``position``, in order, or None if that position has left
        the window or is unknown. Of events with the same key and audiences, only the latest is included. The result
        has about ``AT_ONCE`` bytes at most: ask again from its last position. Raises PositionAhead."""
        number, _, _ = position.partition("-")
        if not number.isdecimal() or len(number) > 19:  # more digits than a 64-bit offset has
            return None
        offset = int(number)
        if offset > self._latest:
            raise PositionAhead
        if self._positions.get(offset) != position:
            return None
        later = []
        for audience in audiences:
            events = self._by_audience.get(audience)
            if events and events[-1].offset > offset:
                later.append(_after(events, offset))
        chosen: list[StreamEvent] = []
        size = 0
        for event in heapq.merge(*later, key=_OFFSET):
            if chosen and chosen[-1] is event:  # it is for several of these audiences
                continue
            chosen.append(event)
            size += max(len(event.data), AT_ONCE // 200)
            if size > AT_ONCE:
                break
        latest = {(event.to, event.key): event for event in chosen}
        return [event for event in chosen if event.key is None or latest[event.to, event.key] is event]

    def _drop_oldest(self) -> None:
        offset, event = self._events.popleft()
        del self._positions[offset]
        self._size -= OVERHEAD
        if event is not None:
            self._size -= len(event.data) + EACH_AUDIENCE * len(event.to)
            for audience in event.to:
                of_audience = self._by_audience[audience]
                of_audience.popleft()
                if not of_audience:
                    del self._by_audience[audience]


_OFFSET = attrgetter("offset")


def _after(events: deque[StreamEvent], offset: int) -> Iterator[StreamEvent]:
    for number in range(bisect_right(events, offset, key=_OFFSET), len(events)):
        yield events[number]


def _event(entry: Entry, position: str) -> StreamEvent | None:
    """Parses an entry. Returns None if it has no audiences, or is too large, too deep or not JSON, as from another
    program."""
    to = entry.message.headers.get(TO)
    key = entry.message.headers.get(LATEST)
    data = entry.message.body
    if not isinstance(to, str) or not to or len(data) > MAX_EVENT_BYTES or is_too_deep(data):
        return None
    try:
        data.decode()  # a browser closes the connection over text that is not UTF-8
        msgspec.json.decode(data, type=msgspec.Raw)
        if b"\n" in data or b"\r" in data:  # would end it before its time in an event stream
            data = msgspec.json.format(data, indent=-1)
    except UnicodeDecodeError, msgspec.DecodeError, RecursionError:
        return None
    return StreamEvent(
        entry.offset, position, tuple(map(sys.intern, to.split())), key if isinstance(key, str) else None, data
    )
