"""Deletes old ids from the inbox, a few at a time. The processes that add ids do it."""

import logging
import time
from typing import Any, Final

from django.db import Error, connections

from postroom.outbox.dialect import NOW
from postroom.threads import new_lock

from .connections import close_or_warn

log = logging.getLogger("postroom")

KEPT: Final = 7 * 86400.0  # seconds that an id is kept
AFTER_EVENTS: Final = 500
AFTER_SECONDS: Final = 60.0
AT_ONCE: Final = 1000

# Locked rows are skipped, so that nobody waits for them.
_DELETE: Final = {
    "postgresql": "DELETE FROM postroom_inbox WHERE ctid = ANY (ARRAY("
    "SELECT ctid FROM postroom_inbox WHERE at < %s ORDER BY at LIMIT %s FOR UPDATE SKIP LOCKED))",
    "sqlite": "DELETE FROM postroom_inbox WHERE rowid IN ("
    "SELECT rowid FROM postroom_inbox WHERE at < %s ORDER BY at LIMIT %s)",
}
_OLD: Final = "SELECT queue, event_id FROM postroom_inbox WHERE at < %s ORDER BY at LIMIT %s"
# ASCII can be compared with a column of any charset, and uses its index.
_KEY: Final = "SELECT CONVERT(%s USING ascii) AS queue, CONVERT(%s USING ascii) AS event_id"


class InboxCleanup:
    """The clean-up of one database. It deletes up to twice as many ids as were added since, so that a backlog shrinks
    at any load."""

    def __init__(self, alias: str) -> None:
        self.recorded = 0
        """Ids added since the last cleanup. A race between threads may lose a count, which does not matter."""
        self._alias = alias
        self._due = 0.0
        self._lock = new_lock()

    def run_if_due(self) -> None:
        """Deletes some expired ids if a cleanup is due and not yet running. Each step is a transaction of its own.
        Errors are logged, because they do not concern the events before."""
        if not self.recorded or (self.recorded < AFTER_EVENTS and time.monotonic() < self._due):
            return
        if not self._lock.acquire(blocking=False):
            return
        try:
            left = max(AT_ONCE, 2 * self.recorded)
            self.recorded = 0
            self._due = time.monotonic() + AFTER_SECONDS
            while left > 0 and self._delete(min(left, AT_ONCE)) == AT_ONCE:
                left -= AT_ONCE
        except Error as error:
            log.warning(
                "old ids cannot be deleted from postroom_inbox in database %r, which grows until they can; it is "
                "tried again in a minute: %s",
                self._alias,
                error,
            )
            if not connections[self._alias].in_atomic_block:
                close_or_warn(self._alias, connections[self._alias].close)
        finally:
            self._lock.release()

    def _delete(self, most: int) -> int:
        database = connections[self._alias]
        if database.in_atomic_block:  # a test's own transaction
            return 0
        deleted = 0
        with database.cursor() as cursor:
            # This reads only the index. In the DELETE, PostgreSQL would read every row of a table that it has not
            # analysed yet.
            cursor.execute(f"SELECT MIN(at), {NOW[database.vendor]} FROM postroom_inbox")  # noqa: S608
            oldest, now = cursor.fetchone()
            before = now - KEPT
            if oldest is not None and oldest < before:
                if database.vendor == "mysql":
                    _delete_by_key(cursor, before, most)
                else:
                    cursor.execute(_DELETE[database.vendor], (before, most))
                deleted = int(cursor.rowcount)
        # No worker runs now, so nobody else would close an old connection.
        database.close_if_unusable_or_obsolete()
        return deleted


def _delete_by_key(cursor: Any, before: float, most: int) -> None:
    """Deletes expired ids on MySQL. A DELETE there locks every row that it reads, which would block other workers, so
    the keys are read first."""
    cursor.execute(_OLD, (before, most))
    keys = sorted(cursor.fetchall())
    if keys:
        cursor.execute(
            f"DELETE its FROM ({' UNION ALL '.join([_KEY] * len(keys))}) AS old STRAIGHT_JOIN postroom_inbox AS its "
            "ON its.queue = old.queue AND its.event_id = old.event_id",
            [part for key in keys for part in key],
        )
