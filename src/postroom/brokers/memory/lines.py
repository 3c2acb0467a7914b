"""The lines of a queue in the in-memory broker."""

import heapq
import math
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Collection, Mapping, Sequence
from itertools import count
from operator import attrgetter

from msgspec import Struct, msgpack

from postroom.base.policy.controls import Control
from postroom.base.wire.message import Headers, Message
from postroom.brokers.lines.events import Arrival, ClaimedEvent, TakenEvent
from postroom.brokers.lines.rows import HEAD, RowChange, decode_head
from postroom.brokers.lines.subscription import LineStore, RoundStart
from postroom.brokers.session import Delivery

from .controls import StoredControls

_versions = count(1)
_place = attrgetter("place")


class QueuedEvent(Struct, eq=False):
    """A message in a queue. Ready events are sorted by ``place``, which puts urgent ones first. ``since`` is the time
    at which the event became or will become ready."""

    place: tuple[bool, int]
    message: Message
    ready_at: float
    returns: int = 0

    @property
    def number(self) -> int:
        return self.place[1]


class StoredLines:
    """The rows of one queue's lines."""

    def __init__(self) -> None:
        self.rows: dict[str, RowChange] = {}
        self.version: int | None = None

    def clear(self) -> None:
        self.rows.clear()
        self.version = None

    def state(self, key: str) -> bytes | None:
        return self.rows[key].state if key in self.rows else None

    def check_retries(self) -> None:
        """Makes the next round check whether the events that lines wait for were cancelled, or made due."""
        head = decode_head(self.state(HEAD))
        if head is None:
            return
        head.next_timer = 0.0
        self.rows = {
            key: row if row.timer is None else RowChange(key, row.state, 0.0) for key, row in self.rows.items()
        }
        self.rows[HEAD] = RowChange(HEAD, msgpack.encode(head))
        self.version = next(_versions)


class QueueView(Struct, frozen=True):
    """What the lines need to know of a queue. ``held`` has the events of each session."""

    now: float
    lines: StoredLines
    ready: list[QueuedEvent]
    held: Mapping[int, Sequence[QueuedEvent]]
    subscribers: frozenset[int]
    has_foreign: bool
    is_paused: bool
    controls: StoredControls


class MemoryLines(LineStore):
    """The caller of a round holds the broker's lock. ``view`` returns the queue as it is now, ``hand_out`` makes the
    session the holder of an event, and ``wake`` wakes all sessions."""

    reconcile_interval = 0.0
    retry_check = math.inf  # a test's clock would stop at each check, so the broker asks for them

    def __init__(
        self,
        holder: int,
        view: Callable[[], QueueView],
        hand_out: Callable[[QueuedEvent], Delivery],
        wake: Callable[[], None],
    ) -> None:
        self.holder = holder
        self._new_view = view
        self._view = view()
        self._hand_out = hand_out
        self._wake = wake

    def begin(self, known_version: int | None, is_urgent: bool) -> RoundStart:
        view = self._view = self._new_view()
        head = view.lines.rows.get(HEAD)
        strangers = frozenset(holder for holder, events in view.held.items() if events) - view.subscribers
        state = None if head is None else head.state
        return RoundStart(
            view.now,
            view.lines.version,
            state,
            view.subscribers,
            is_paused=view.is_paused,
            has_foreign=view.has_foreign,
            holders=strangers,
            controls_version=view.controls.version,
        )

    def read(self, keys: Collection[str]) -> Mapping[str, bytes]:
        rows = self._view.lines.rows
        return {key: rows[key].state or b"" for key in keys if key in rows}

    def timers(self, since: float, limit: int) -> list[tuple[str, float]]:
        timers = ((row.timer, row.key) for row in self._view.lines.rows.values() if row.timer is not None)
        return [(key, timer) for timer, key in heapq.nsmallest(limit, timers)]

    def existing(self, numbers: Collection[int]) -> Mapping[int, Headers]:
        return {number: message.headers for number, message in self._messages(numbers).items()}

    def controls(self, keys: Collection[str]) -> list[Control]:
        return self._view.controls.of_keys(keys)

    def changed_controls(self, after: int, limit: int) -> list[Control]:
        return [control for control in self._view.controls.rows.values() if control.version > after][:limit]

    def bodies(self, numbers: Collection[int]) -> Mapping[int, bytes]:
        return {number: message.body for number, message in self._messages(numbers).items()}

    def _messages(self, numbers: Collection[int]) -> dict[int, Message]:
        events = {event.number: event for events in self._view.held.values() for event in events}
        events |= {
            number: self._view.ready[index] for number in numbers if (index := self._index_of(number)) is not None
        }
        return {number: events[number].message for number in numbers if number in events}

    def claims(self) -> list[ClaimedEvent]:
        return [
            ClaimedEvent(
                event.number, holder, event.returns, event.message.headers, event.message.published, event.message.id
            )
            for holder, events in self._view.held.items()
            for event in events
        ]

    def arrivals(self, cursor: dict[str, bytes], limit: int) -> tuple[list[Arrival], bool]:
        ready, last = self._view.ready, int(cursor.get("", b"0"))
        urgent = ready[bisect_right(ready, (False, last), key=_place) : bisect_left(ready, (True, 0), key=_place)]
        events = sorted(urgent + ready[bisect_right(ready, (True, last), key=_place) :], key=attrgetter("number"))
        if events:
            cursor[""] = b"%d" % events[-1].number
        return [
            Arrival(event.number, event.message.headers, event.message.published, event.ready_at, event.message.id)
            for event in events
        ], False

    def commit(
        self, rows: Sequence[RowChange], replaces_all: bool, taken: Sequence[TakenEvent]
    ) -> tuple[int | None, dict[int, Delivery]]:
        lines = self._view.lines
        if replaces_all:
            lines.clear()
        for row in rows:
            if row.state is None:
                del lines.rows[row.key]
            else:
                lines.rows[row.key] = row
        if rows:
            lines.version = next(_versions)
        deliveries = {}
        for event in taken:
            if (index := self._index_of(event.number)) is not None:
                deliveries[event.number] = self._hand_out(self._view.ready.pop(index))
        return lines.version, deliveries

    def discard(self) -> None:
        self._view.lines.clear()

    def wake_others(self) -> None:
        self._wake()

    def _index_of(self, number: int) -> int | None:
        ready = self._view.ready
        for place in ((True, number), (False, number)):
            index = bisect_left(ready, place, key=_place)
            if index < len(ready) and ready[index].place == place:
                return index
        return None
