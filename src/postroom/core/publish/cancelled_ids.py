"""The ids that this process has lately cancelled.

A worker skips a second flow or ``once=True`` job with the same id as a duplicate, without a warning. If the
application has just cancelled that id, it wants a replacement instead, and must be told when it gets none.
"""

from collections import deque
from typing import Final

MAX_REMEMBERED: Final = 100

_cancelled: Final[deque[tuple[str, str]]] = deque(maxlen=MAX_REMEMBERED)


def remember_cancelled(queue: str, event_id: str) -> None:
    _cancelled.append((queue, event_id))


def take_cancelled(queue: str, event_id: str) -> bool:
    """Returns whether the id was lately cancelled, and forgets it. So only the next publish is a replacement."""
    try:
        _cancelled.remove((queue, event_id))
    except ValueError:
        return False
    return True
