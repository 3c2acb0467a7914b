"""Deletes expired rows from the table ``results``: kept results, flows, output, documents and Celery's results."""

import time
from functools import partial
from typing import Final

from postroom.base.databases.batches import Batches, delete_in_batches
from postroom.base.databases.results_thread import UNLESS_LOCKED
from postroom.extend import ResultsTable

from .results import READ, WRITE

BATCH_SIZE: Final = 500
"""How many events one statement deletes. An event's rows go together, because a flow that has lost only some of its
checkpoints would repeat those steps."""

# The expiry of a step's row counts only if its event has no row of its own, like a notification for a flow that never
# started. With NOT EXISTS, PostgreSQL may read all events to answer that.
_EXPIRED: Final = """
SELECT queue, event, step FROM results candidate WHERE expires < %s AND (step = '' OR (
    SELECT 1 FROM results own
    WHERE own.queue = candidate.queue AND own.event = candidate.event
    AND own.step <= '' AND own.item = 0 LIMIT 1) IS NULL)
ORDER BY expires LIMIT"""
_OLDEST: Final = f"{_EXPIRED} 1"
# MySQL does not delete from a table that it selects from, unless another SELECT is around that.
_BATCH: Final = f"SELECT queue, event FROM ({_EXPIRED} {BATCH_SIZE}) AS batch"  # noqa: S608
_DELETE_EVENTS: Final = f"DELETE FROM results WHERE (queue, event) IN ({_BATCH} WHERE step = '') {UNLESS_LOCKED}"  # noqa: S608
_DELETE_STEPS: Final = f"""
DELETE FROM results WHERE (queue, event) IN ({_BATCH} WHERE step <> '') AND expires < %s {UNLESS_LOCKED}"""  # noqa: S608


def delete_expired(table: ResultsTable) -> Batches:
    """Deletes the rows of all queues that have expired by now. Raises what ``table`` raises."""
    now = time.time()

    def delete_batch() -> int:
        row_count = int(table(_DELETE_EVENTS, (now,), WRITE))
        if row_count:
            return row_count
        return int(table(_DELETE_STEPS, (now, now), WRITE))

    return delete_in_batches(partial(table, _OLDEST, (now,), READ), delete_batch)
