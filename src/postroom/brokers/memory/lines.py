"""The lines of a queue in the in-memory broker."""

import heapq
import math
from collections.abc import Callable, Collection, Mapping, Sequence
from itertools import chain, count
from operator import attrgetter
from typing import Final

from msgspec import Struct, msgpack

from postroom.base.policy.controls import Control
from postroom.base.wire.message import Headers, Message
from postroom.brokers.lines.events import Arrival, ClaimedEvent, TakenEvent
from postroom.brokers.lines.rows import HEAD, RowChange, decode_head
from postroom.brokers.lines.store import LineStore, RoundStart
from postroom.brokers.session import Delivery

from .controls import StoredControls
from .events import QueuedEvent, QueuePlace, count_before, count_urgent

_LAST_FILED: Final = "last_filed"
"""The cursor's only entry, which is the number of the last event that has been filed."""

_versions = count(1)


class StoredLines:
    """The rows of one queue's lines."""

    def __init__(self) -> None:
        self.rows: dict[str, RowChange] = {}
        self.version: int | None = None

    def clear(self) -> None:
        self.rows.clear()
        self.version = None

    def state(self, key: str) -> bytes | None:
        """Returns the encoded value of a row, or None if it does not exist."""
        if key not in self.rows:
            return None
        return self.rows[key].state

    def check_retries(self) -> None:
        """Makes the next round check whether the events that lines wait for were cancelled, or made due."""
        head = decode_head(self.state(HEAD))
        if head is None:
            return
        head.next_timer = 0.0
        for key, row in self.rows.items():
            if row.timer is not None:
                self.rows[key] = RowChange(key, row.state, timer=0.0)
        self.rows[HEAD] = RowChange(HEAD, msgpack.encode(head))
        self.version = next(_versions)


class QueueView(Struct, frozen=True):
    """The state of a queue during one round. ``held`` maps each session's number to the events that it holds."""

    start: RoundStart
    lines: StoredLines
    ready: list[QueuedEvent]
    held: Mapping[int, Sequence[QueuedEvent]]
    controls: StoredControls


class MemoryLines(LineStore):
    """One session's access to the lines of a queue. The caller of a round must hold the broker's lock.

    Args:
        holder: The number of the session.
        make_view: Returns the current state of the queue.
        hand_out: Makes the session the holder of an event.
        wake: Wakes all sessions.
    """

    reconcile_interval = 0.0
    retry_check = math.inf  # A test's clock would stop at each check, so the broker calls ``check_retries`` instead.

    def __init__(
        self,
        holder: int,
        make_view: Callable[[], QueueView],
        hand_out: Callable[[QueuedEvent], Delivery],
        wake: Callable[[], None],
    ) -> None:
        self.holder = holder
        self._make_view = make_view
        self._view = make_view()
        self._hand_out = hand_out
        self._wake = wake

    def begin(self, known_version: int | None, is_urgent: bool) -> RoundStart:
        self._view = self._make_view()
        return self._view.start

    def read(self, keys: Collection[str]) -> Mapping[str, bytes]:
        rows = self._view.lines.rows
        return {key: rows[key].state or b"" for key in keys if key in rows}

    def timers(self, since: float, limit: int) -> list[tuple[str, float]]:
        timers = ((row.timer, row.key) for row in self._view.lines.rows.values() if row.timer is not None)
        return [(key, timer) for timer, key in heapq.nsmallest(limit, timers)]

    def existing(self, numbers: Collection[int]) -> Mapping[int, Headers]:
        return {number: message.headers for number, message in self._find_messages(numbers).items()}

    def controls(self, keys: Collection[str]) -> list[Control]:
        return self._view.controls.of_keys(keys)

    def changed_controls(self, after: int, limit: int) -> list[Control]:
        return [control for control in self._view.controls.rows.values() if control.version > after][:limit]

    def bodies(self, numbers: Collection[int]) -> Mapping[int, bytes]:
        return {number: message.body for number, message in self._find_messages(numbers).items()}

    def _find_messages(self, numbers: Collection[int]) -> dict[int, Message]:
        """Returns the messages of those of these events that are ready or held, by number."""
        held_events = {event.number: event for event in chain.from_iterable(self._view.held.values())}
        messages = {}
        for number in numbers:
            index = self._find_ready_index(number)
            if index is not None:
                messages[number] = self._view.ready[index].message
            elif number in held_events:
                messages[number] = held_events[number].message
        return messages

    def claims(self) -> list[ClaimedEvent]:
        claims: list[ClaimedEvent] = []
        for holder, events in self._view.held.items():
            claims.extend(_make_claim(event, holder) for event in events)
        return claims

    def arrivals(self, cursor: dict[str, bytes], limit: int) -> tuple[list[Arrival], bool]:
        """Returns all events that are not filed yet, regardless of ``limit``."""
        ready_events = self._view.ready
        next_number = int(cursor.get(_LAST_FILED, b"0")) + 1
        urgent_start = count_before(ready_events, QueuePlace(is_ordinary=False, number=next_number))
        urgent_end = count_urgent(ready_events)
        ordinary_start = count_before(ready_events, QueuePlace(is_ordinary=True, number=next_number))
        new_events = ready_events[urgent_start:urgent_end] + ready_events[ordinary_start:]
        new_events.sort(key=attrgetter("number"))
        if new_events:
            cursor[_LAST_FILED] = b"%d" % new_events[-1].number
        return [_make_arrival(event) for event in new_events], False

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
            index = self._find_ready_index(event.number)
            if index is not None:
                deliveries[event.number] = self._hand_out(self._view.ready.pop(index))
        return lines.version, deliveries

    def discard(self) -> None:
        self._view.lines.clear()

    def wake_others(self) -> None:
        self._wake()

    def _find_ready_index(self, number: int) -> int | None:
        """Returns the index of an event among the ready ones, or None if it is not ready."""
        ready_events = self._view.ready
        for is_ordinary in (True, False):
            place = QueuePlace(is_ordinary=is_ordinary, number=number)
            index = count_before(ready_events, place)
            if index < len(ready_events) and ready_events[index].place == place:
                return index
        return None


def _make_claim(event: QueuedEvent, holder: int) -> ClaimedEvent:
    message = event.message
    return ClaimedEvent(
        number=event.number,
        holder=holder,
        returns=event.returns,
        headers=message.headers,
        published=message.published,
        id=message.id,
    )


def _make_arrival(event: QueuedEvent) -> Arrival:
    message = event.message
    return Arrival(
        number=event.number,
        headers=message.headers,
        published=message.published,
        ready_at=event.ready_at,
        id=message.id,
    )
