"""The ids of the events that a schedule publishes. All publishers of one due time arrive at the same id."""

import re
from datetime import datetime
from typing import Final

_DUE: Final = re.compile(r"@\d{4}-\d\d-\d\dT[\d:.]+Z")


def tick_id(queue: str, due: datetime) -> str:
    """Returns the id of the queue's event for this due time, such as ``report@2027-03-01T07:00:00Z``."""
    return f"{queue}@{due.isoformat().removesuffix('+00:00')}Z"


def due_of(queue: str, id: str) -> datetime | None:
    """Returns the due time in an id that ``tick_id`` has made for this queue, or None for any other id."""
    try:
        due = datetime.fromisoformat(id.removeprefix(f"{queue}@"))
    except ValueError:
        return None
    return due if due.tzinfo is not None and tick_id(queue, due) == id else None


def is_tick_id(id: str) -> bool:
    """Returns whether the id looks like that of any schedule's event."""
    return _DUE.search(id) is not None
