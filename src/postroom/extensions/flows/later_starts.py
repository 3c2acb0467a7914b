"""The starts that arrive while another flow has their id.

Such a start is a duplicate, unless that flow was cancelled before the start was published. The cancellation may still
be on its way, so every later start is *parked* in a row. When a flow has ended as cancelled, those after its cutoff
are published again.

A delivery parks its start before it reads the flow's row, and a flow ends before it reads the parked starts. So at
least one of the two sees the other.
"""

from typing import Final

import msgspec
from msgspec import Raw, Struct
from msgspec.structs import replace

from postroom.base.wire import headers as h
from postroom.base.wire.message import Headers, Message, new_id
from postroom.base.wire.states import EventState
from postroom.extend import Broker, InspectedEvent, current
from postroom.extensions.results.flow_rows import FlowRows
from postroom.extensions.results.results import MAX_RETENTION
from postroom.extensions.results.states import StepState

from .machine import is_later_start
from .record import PARKED, StoredFlow

MAX_PARKED: Final = 10
"""How many of the latest starts are kept."""


class _ParkedStart(Struct):
    """The payload stays JSON, so that a search and an erasure find it."""

    payload: Raw
    headers: Headers
    published: float


def park(rows: FlowRows, start: Message) -> None:
    """Stores a start, unless it is parked already."""
    source = repr(start.published)
    parked = _ParkedStart(Raw(start.body or b"null"), h.for_requeue(start.headers), start.published)
    body = msgspec.json.encode(parked)
    while True:
        last, is_parked = rows.last_item(start.id, PARKED, source)
        if is_parked:
            return
        if rows.add(start.id, PARKED, last + 1, StepState.DONE, source, body, MAX_RETENTION, at=start.published):
            break
    if last >= MAX_PARKED:
        rows.forget_items(start.id, PARKED, last + 1 - MAX_PARKED)


def parked_starts(rows: FlowRows, flow: str, cancelled: StoredFlow) -> list[Message]:
    """Returns the parked starts that are to follow a cancelled flow, the oldest first."""
    now = current().clock()
    starts = []
    for row in rows.read_items(flow, PARKED):
        parked = msgspec.json.decode(row.body, type=_ParkedStart)
        start = Message(flow, bytes(parked.payload), parked.headers, parked.published)
        if is_later_start(cancelled, start) and not h.has_expired(start.headers, now):
            starts.append(start)
    return sorted(starts, key=lambda start: start.published)


def copies_of(starts: list[Message]) -> list[Message]:
    """Returns the events with which to publish parked starts. That may happen twice, so each has a token of its own.
    With the same token, the second would take the flow over, and repeat its running step."""
    return [replace(start, headers=start.headers | {h.COPY: new_id()}) for start in starts]


def find_new_start(broker: Broker, rows: FlowRows, flow: str, cancelled: StoredFlow) -> InspectedEvent | None:
    """Returns a start that is to follow a cancelled flow, or None. RabbitMQ does not show one that is ready."""
    found: list[InspectedEvent] = []

    def take(event: InspectedEvent) -> bool:
        if is_later_start(cancelled, event.message):
            found.append(event)
        return bool(found)

    # The parked ones come last, because a start moves from the broker to them.
    for state in (EventState.DELAYED, EventState.READY) if broker.shows_events else (EventState.DELAYED,):
        if not found:
            broker.browse_by_id(rows.queue, flow, state, take)
    if parked := parked_starts(rows, flow, cancelled):
        return InspectedEvent(EventState.READY, parked[0])
    return found[0] if found else None
