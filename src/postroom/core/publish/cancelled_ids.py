"""The ids that this process has lately cancelled.

If the application cancels an id and then enqueues it, it reschedules the job. So that enqueue acts like one with
``replace=True``, and two requests that do this at once leave one job.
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
