"""Deletes old ids from the inbox, a few at a time. The processes that add ids do it."""

import logging
import time
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Final

from postroom.base.databases.dialect import NOW, Dialect
from postroom.base.system.threads import new_lock

log = logging.getLogger("postroom")

Execute = Callable[[str, Sequence[Any], bool], Any]
"""Runs a statement whose placeholders are ``%s``. Returns the number of changed rows if its last argument is true,
and otherwise the rows."""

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


class Cleanup:
    """The clean-up of one database. It deletes up to twice as many ids as were added since, so that a backlog shrinks
    at any load."""

    def __init__(self, database: str, dialect: Dialect) -> None:
        self.recorded = 0
        """Ids added since the last cleanup. A race between threads may lose a count, which does not matter."""
        self._database = database
        self._dialect = dialect
        self._due = 0.0
        self._lock = new_lock()

    def run_if_due(self, committing: Callable[[Callable[[Execute], int]], int]) -> None:
        """Deletes some expired ids if a cleanup is due and not yet running. ``committing`` runs the deletion of one
        batch in a transaction, and returns its count. Database errors are only logged, because they concern no
        event."""
        if not self.recorded or (self.recorded < AFTER_EVENTS and time.monotonic() < self._due):
            return
        if not self._lock.acquire(blocking=False):
            return
        try:
            left = max(AT_ONCE, 2 * self.recorded)
            self.recorded = 0
            self._due = time.monotonic() + AFTER_SECONDS
            while left > 0 and committing(partial(self._delete, min(left, AT_ONCE))) == AT_ONCE:
                left -= AT_ONCE
        except self._dialect.error as error:
            log.warning(
                "old ids cannot be deleted from postroom_inbox in %s, which grows until they can; it is "
                "tried again in a minute: %s",
                self._database,
                error,
            )
        finally:
            self._lock.release()

    def _delete(self, most: int, execute: Execute) -> int:
        vendor = self._dialect.vendor
        # This reads only the index. In the DELETE, PostgreSQL would read every row of a table that it has not
        # analysed yet.
        ((oldest, now),) = execute(f"SELECT MIN(at), {NOW[vendor]} FROM postroom_inbox", (), False)  # noqa: S608
        before = now - KEPT
        if oldest is None or oldest >= before:
            return 0
        if vendor == "mysql":
            return _delete_by_key(execute, before, most)
        return int(execute(_DELETE[vendor], (before, most), True))


def _delete_by_key(execute: Execute, before: float, most: int) -> int:
    """Deletes expired ids on MySQL. A DELETE there locks every row that it reads, which would block other workers, so
    the keys are read first."""
    keys = sorted(execute(_OLD, (before, most), False))
    if not keys:
        return 0
    statement = (
        f"DELETE its FROM ({' UNION ALL '.join([_KEY] * len(keys))}) AS old STRAIGHT_JOIN postroom_inbox AS its "
        "ON its.queue = old.queue AND its.event_id = old.event_id"
    )
    return int(execute(statement, [part for key in keys for part in key], True))
