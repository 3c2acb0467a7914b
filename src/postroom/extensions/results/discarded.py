"""Records that an event was cancelled, dropped or has expired, so that nobody waits for its result in vain."""

import logging
from typing import Final

import msgspec

from postroom.errors import PostroomError
from postroom.extend import broker

from .results import Row, results_beside
from .states import ResultState

log = logging.getLogger("postroom")

_SOURCE: Final = "discarded"


def note_discarded(queue: str, event_id: str, reason: str, seconds: float, replaces_until: float) -> None:
    """Stores why an event was discarded, and keeps that for ``seconds``. It replaces only an outcome from before the
    time ``replaces_until``, which is that of an earlier event with the same id. A failure is only logged, because the
    event is gone in any case."""
    try:
        if (stored := results_beside(broker(), queue)) is not None:
            stored.set_discarded(event_id, _SOURCE, msgspec.json.encode(reason), replaces_until, seconds)
    except PostroomError as error:
        log.warning("%s %s has ended without a result, which cannot be recorded: %s", queue, event_id, error)


def note_skipped(queue: str, event_id: str, seconds: float) -> None:
    """Marks the row of a dead letter as discarded when ``once=True`` skips its event after a requeue, and keeps it
    for ``seconds``. Such an event was buried because its executor died right after the commit."""
    stored = results_beside(broker(), queue)
    row = None if stored is None else stored.one(event_id)
    if row is not None and row.state == ResultState.BURIED and not is_noted(row):
        reason = "it was skipped after a requeue, because it had been consumed or cancelled before"
        note_discarded(queue, event_id, reason, seconds, row.at)


def is_noted(row: Row) -> bool:
    """Returns whether ``note_discarded`` has written this row."""
    return row.state == ResultState.BURIED and row.source == _SOURCE


def why_discarded(row: Row) -> str:
    """Returns why the event or the flow of this row was discarded, or an empty string if it was not."""
    if row.state != ResultState.BURIED:
        return ""
    if is_noted(row):
        return msgspec.json.decode(row.body, type=str)
    return "it was cancelled or dropped" if row.body == b"null" else ""  # a flow stores no reason
