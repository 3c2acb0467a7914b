"""Adopts or discards what release 0.11 has held back in a copy of a PostgreSQL database.

That release moved jobs into rows of ``results``, as JSON, marked flows with a row, and paused schedules.
"""

from typing import Final

from postroom.base.wire.reserved_names import HELD_BACK_STEP
from postroom.base.wire.stream import STREAM_SUFFIX

from .origin import ADVICE, ORIGIN, Execute
from .tables import OUTBOX

HELD_BACK: Final = "held-back" + STREAM_SUFFIX
"""The ``queue`` of the rows that are held back. ``event`` is their kind, and ``step`` is when they were taken."""
DESCRIPTION: Final = f"Work of an original database is held back, because this database is a copy. {ADVICE}"


def count_held_back(execute: Execute, results: str) -> dict[str, int]:
    """Returns the number of each kind of work that is held back in the table ``results``."""
    if not execute(f"SELECT 1 WHERE has_table_privilege(to_regclass('{results}'), 'SELECT')"):
        return {}
    rows = execute(f"SELECT event, count(*) FROM {results} WHERE queue = '{HELD_BACK}' GROUP BY event")  # noqa: S608
    return {str(kind): int(count) for kind, count in rows}


def release_held_back(execute: Execute, results: str, *, discard: bool) -> None:
    """Adopts or discards all that is held back in the table ``results``, in one transaction."""
    kinds = count_held_back(execute, results)
    if not kinds:
        return
    statements = ""
    for kind, (table, adopting, discarding) in _statements(results).items():
        statement = discarding if discard else adopting
        if statement and kind in kinds:
            statements += f"""WITH held AS (SELECT stored.step AS taken_at, its.*
FROM {results} stored, json_populate_record(NULL::{table}, convert_from(stored.body, 'UTF8')::json) its
WHERE stored.queue = '{HELD_BACK}' AND stored.event = '{kind}') {statement};\n"""  # noqa: S608
    execute(f"""DO $origin$ BEGIN
PERFORM pg_advisory_xact_lock(hashtext('postroom origin'));
{statements}DELETE FROM {results} WHERE queue = '{HELD_BACK}' OR queue = '{ORIGIN}' AND event = 'former';
END $origin$""")  # noqa: S608


def _statements(results: str) -> dict[str, tuple[str, str, str]]:
    """Returns for each kind its table, and the statements that adopt and that discard the rows ``held``."""

    def removed(table: str, columns: str, order: str) -> tuple[str, str, str]:
        rows = f"SELECT {columns} FROM held ORDER BY taken_at, {order}"  # noqa: S608
        return table, f"INSERT INTO {table} ({columns}) {rows} ON CONFLICT DO NOTHING", ""

    delete_flows = f"DELETE FROM {results} WHERE (queue, event) IN (SELECT queue, event FROM held)"  # noqa: S608
    # Each write changes a schedule's ``source``, so a schedule that was set again in the meantime stays as it is.
    is_unchanged = "(own.queue, own.event, own.source) = (held.queue, held.event, held.source)"
    return {
        "waiting jobs": removed("postroom.events", "published, lane, id, headers, body", "seq"),
        "delayed jobs": removed("postroom.delayed", "due, published, lane, id, headers, body", "seq"),
        "dead letters": removed("postroom.dead", "published, queue, id, headers, body", "seq"),
        "jobs in the outbox": removed(OUTBOX, "queue, published, meta, body", "id"),
        "changes of schedules": removed(results, "queue, event, step, item, state, source, body, at", "at"),
        "flows": (results, f"{delete_flows} AND step = '{HELD_BACK_STEP}'", delete_flows),
        "schedules": (
            results,
            f"UPDATE {results} own SET state = held.state FROM held WHERE {is_unchanged}",  # noqa: S608
            f"DELETE FROM {results} own USING held WHERE {is_unchanged}",  # noqa: S608
        ),
        "schedules of the Django admin": (
            "postroom_schedule",
            "UPDATE postroom_schedule own SET enabled = true, next = held.next FROM held"
            " WHERE own.id = held.id AND NOT own.enabled",
            "",
        ),
    }
