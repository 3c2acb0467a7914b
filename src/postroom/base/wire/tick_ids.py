"""The ids of the events that a schedule publishes. All publishers of one due time arrive at the same id."""

import re
from datetime import datetime
from typing import Final

_DUE: Final = re.compile(r"@\d{4}-\d\d-\d\dT[\d:.]+Z")


def tick_id(queue: str, due_time: datetime) -> str:
    """Returns the id of the queue's event for this due time, such as ``report@2027-03-01T07:00:00Z``."""
    return f"{queue}@{due_time.isoformat().removesuffix('+00:00')}Z"


def due_of(queue: str, event_id: str) -> datetime | None:
    """Returns the due time in an id that ``tick_id`` has made for this queue, or None for any other id."""
    try:
        due_time = datetime.fromisoformat(event_id.removeprefix(f"{queue}@"))
    except ValueError:
        return None
    if due_time.tzinfo is None or tick_id(queue, due_time) != event_id:
        return None
    return due_time


def is_tick_id(event_id: str) -> bool:
    """Returns whether the id looks like that of any schedule's event."""
    return _DUE.search(event_id) is not None
