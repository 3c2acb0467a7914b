"""Records that an event was cancelled, dropped or has expired, so that nobody waits for its result in vain."""

import logging
from typing import Final

import msgspec

from postroom.errors import PostroomError
from postroom.runtime.runtime import broker

from .results import Row, results_beside
from .states import ResultState

log = logging.getLogger("postroom")

_SOURCE: Final = "discarded"


def note_discarded(queue: str, event_id: str, reason: str, seconds: float) -> None:
    """Stores the reason, unless the event has an outcome already. A failure is only logged, because the event is gone
    in any case."""
    try:
        if (stored := results_beside(broker(), queue)) is not None:
            stored.add(event_id, "", 0, ResultState.BURIED, _SOURCE, msgspec.json.encode(reason), seconds)
    except PostroomError as error:
        log.warning("%s %s has ended without a result, which cannot be recorded: %s", queue, event_id, error)


def why_discarded(row: Row) -> str:
    """Returns why the event or the flow of this row was discarded, or an empty string if it was not."""
    if row.state != ResultState.BURIED:
        return ""
    if row.source == _SOURCE:
        return msgspec.json.decode(row.body, type=str)
    return "it was cancelled or dropped" if row.body == b"null" else ""  # a flow stores no reason
