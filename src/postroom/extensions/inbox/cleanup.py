"""Deletes old ids from the inbox."""

from collections.abc import Sequence
from typing import Any, Final, Protocol

from postroom.base.databases.batches import Batches, delete_in_batches
from postroom.base.databases.dialect import NOW

KEPT: Final = 7 * 86400.0  # seconds that an id is kept
BATCH_SIZE: Final = 1000

# Locked rows are skipped, so that nobody waits for them.
_DELETE: Final = {
    "postgresql": "DELETE FROM postroom_inbox WHERE ctid = ANY (ARRAY("
    "SELECT ctid FROM postroom_inbox WHERE at < %s ORDER BY at LIMIT %s FOR UPDATE SKIP LOCKED))",
    "sqlite": "DELETE FROM postroom_inbox WHERE rowid IN ("
    "SELECT rowid FROM postroom_inbox WHERE at < %s ORDER BY at LIMIT %s)",
}
_SELECT_EXPIRED: Final = "SELECT queue, event_id FROM postroom_inbox WHERE at < %s ORDER BY at LIMIT %s"
# ASCII can be compared with a column of any charset, and uses its index.
_KEY_AS_ROW: Final = "SELECT CONVERT(%s USING ascii) AS queue, CONVERT(%s USING ascii) AS event_id"


class Execute(Protocol):
    def __call__(self, statement: str, values: Sequence[Any], *, changes: bool) -> Any:
        """Runs a statement whose placeholders are ``%s``. Returns the number of changed rows if ``changes`` is true,
        and otherwise the rows."""


def delete_old_ids(vendor: str, execute: Execute) -> Batches:
    """Deletes the ids that have expired by the database's clock. Each statement must be committed by itself."""
    ((now,),) = execute(f"SELECT {NOW[vendor]}", (), changes=False)
    before = float(now) - KEPT

    def oldest() -> float | None:
        # This reads only the index. In the DELETE, PostgreSQL would read every row of a table that it has not
        # analysed yet.
        ((recorded,),) = execute("SELECT MIN(at) FROM postroom_inbox", (), changes=False)
        return None if recorded is None or recorded >= before else float(recorded)

    def delete() -> int:
        if vendor == "mysql":
            return _delete_by_key(execute, before, BATCH_SIZE)
        return int(execute(_DELETE[vendor], (before, BATCH_SIZE), changes=True))

    return delete_in_batches(oldest, delete)


def _delete_by_key(execute: Execute, before: float, limit: int) -> int:
    """Deletes expired ids on MySQL. A DELETE there locks every row that it reads, which would block other workers, so
    the keys are read first."""
    keys = sorted(execute(_SELECT_EXPIRED, (before, limit), changes=False))
    if not keys:
        return 0
    # The keys form the table ``old``. STRAIGHT_JOIN reads that first, so only their rows of the inbox are locked.
    statement = (
        f"DELETE its FROM ({' UNION ALL '.join([_KEY_AS_ROW] * len(keys))}) AS old STRAIGHT_JOIN "
        "postroom_inbox AS its "
        "ON its.queue = old.queue AND its.event_id = old.event_id"
    )
    return int(execute(statement, [part for key in keys for part in key], changes=True))
