"""Makes delayed events ready when they are due."""

import math
import time
from typing import Final

from . import claims
from .connection import PostgreSQLConnection
from .lanes import notification
from .namespace import lock_number
from .timer import Timer

PROMOTE_BATCH_SIZE: Final = 500
OVERDUE: Final = 10.0
"""Searches for due events normally go back only this many seconds. Once in this interval a search covers all events,
to find those that were committed long after they were due."""
LEADER_GRACE: Final = 0.25
"""Only the leader, which is the oldest session, wakes up when a delayed event is due. Another session makes the event
ready if its poll finds it overdue by so many seconds."""


class Promoter:
    """Promotes delayed events for one session. Call ``promote`` when ``timer`` is due, and poll afterwards."""

    def __init__(self) -> None:
        self.timer = Timer(math.inf)
        self.is_leader = False
        self.overdue = math.inf  # how many seconds the searches go back
        self.until = 0.0  # by the server's clock; the poll that follows a promotion ignores earlier events
        self._full_search_timer = Timer()

    def before_poll(self, now: float) -> None:
        """Decides how far the poll, and the promotion after it, search back."""
        self.overdue = OVERDUE
        if self._full_search_timer.is_due(now):
            self.overdue = math.inf
            self.until = 0.0  # Under steady traffic, every poll follows a promotion.
            self._full_search_timer.at = now + OVERDUE

    def after_poll(self, now: float, next_due: float | None, *, is_leader: bool) -> None:
        """Sets the timer, given the seconds until the next delayed event is due."""
        self.until = 0.0
        self.is_leader = is_leader
        self.timer.at = math.inf
        if next_due is not None and (is_leader or next_due < -LEADER_GRACE):
            self.timer.at = now + next_due

    def on_delayed(self, seconds: float) -> None:
        if self.is_leader:
            self.timer.bring_forward(time.monotonic() + seconds)

    def promote(self, connection: PostgreSQLConnection) -> None:
        """Makes the delayed events that are due ready, and notifies their lanes."""
        lock = lock_number(connection.server.schema, "promote")
        rows = connection.execute(claims.PROMOTE, (lock, PROMOTE_BATCH_SIZE, self.overdue))
        for lane, count, _ in rows:
            if lane is not None:
                connection.notify(notification(lane, count))
        if sum(count for _, count, _ in rows) == PROMOTE_BATCH_SIZE:
            self._full_search_timer.bring_forward()  # there may be more, which are as old
        else:
            # Any event that is left is locked. If the next poll saw it, the two would alternate without a pause.
            self.until = next(until for lane, _, until in rows if lane is None)
