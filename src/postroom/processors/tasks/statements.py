"""The statements that run for every task. The ORM would take longer to build them than the database to run them.

Except for ``insert``, each function is an ``Operation`` of ``shared_connection``, and handles several results.
"""

from collections.abc import Iterable, Mapping
from contextlib import nullcontext
from datetime import datetime
from typing import Any, Final

import msgspec
from django.db import transaction

from .models import StoredResult

Columns = Mapping[str, Any]
"""Values by the names of their columns."""

_MUTABLE_COLUMNS: Final = ("status", "data", "started_at", "last_attempted_at", "finished_at", "expires_at")
_UPDATE_ONE: Final = "UPDATE postroom_task_result SET {} WHERE id = %s".format(  # noqa: S608
    ", ".join(f"{name} = %s" for name in _MUTABLE_COLUMNS)
)
# The list of ids makes the planner use the index, whatever number of rows it expects in the JSON.
_UPDATE_MANY: Final = """UPDATE postroom_task_result stored SET {}
FROM json_to_recordset(CAST(%s AS json)) AS given (
    id text, backend text, queue_name text, task text, priority int, enqueued_data text, status text, data text,
    started_at timestamptz, last_attempted_at timestamptz, finished_at timestamptz, expires_at timestamptz)
WHERE stored.id = given.id AND stored.id = ANY(%s)
""".format(", ".join(f"{name} = given.{name}" for name in _MUTABLE_COLUMNS))  # noqa: S608
_START_MANY: Final = f"""{_UPDATE_MANY}
AND (stored.backend, stored.queue_name, stored.task, stored.priority, stored.data, stored.status, stored.started_at)
    IS NOT DISTINCT FROM (given.backend, given.queue_name, given.task, given.priority, enqueued_data, 'READY', NULL)
RETURNING stored.id, stored.enqueued_at, set_config('synchronous_commit', 'off', true)
"""


def insert(database: Any, columns: Columns) -> None:
    """Inserts a row. As with the ORM, an error marks the surrounding ``atomic()`` for a rollback."""
    placeholders = ", ".join(["%s"] * len(columns))
    statement = f"INSERT INTO postroom_task_result ({', '.join(columns)}) VALUES ({placeholders})"  # noqa: S608
    with transaction.mark_for_rollback_on_error(database.alias), database.cursor() as cursor:
        cursor.execute(statement, _adapt_datetimes(database, columns.values()))


def select(database: Any, result_ids: Iterable[str]) -> dict[str, StoredResult]:
    return StoredResult._default_manager.using(database.alias).in_bulk(list(result_ids))


def update(database: Any, rows: Mapping[str, Columns]) -> dict[str, bool]:
    """Updates the mutable columns with one commit. The answer is True for each row that exists."""
    is_batch = len(rows) > 1
    if is_batch and database.vendor == "postgresql":
        return dict(_update_many(database, f"{_UPDATE_MANY} RETURNING stored.id, true", rows))
    updated = {}
    with transaction.atomic(database.alias) if is_batch else nullcontext(), database.cursor() as cursor:
        for result_id, columns in rows.items():
            values = _adapt_datetimes(database, [columns[name] for name in _MUTABLE_COLUMNS])
            cursor.execute(_UPDATE_ONE, [*values, result_id])
            if cursor.rowcount:
                updated[result_id] = True
    return updated


def start(database: Any, rows: Mapping[str, Columns]) -> dict[str, datetime]:
    """Updates the rows that are as ``enqueue`` has left them, with ``enqueued_data`` in the column ``data``. The
    answer is their ``enqueued_at``. It needs PostgreSQL, and the commit does not wait for the disk."""
    return {result_id: enqueued_at for result_id, enqueued_at, _ in _update_many(database, _START_MANY, rows)}


def _update_many(database: Any, statement: str, rows: Mapping[str, Columns]) -> list[Any]:
    # The hook is for subclasses of str and datetime, which msgspec refuses.
    given = msgspec.json.encode(list(rows.values()), enc_hook=str).decode()
    with database.cursor() as cursor:
        cursor.execute(statement, [given, list(rows)])
        return list(cursor.fetchall())


def _adapt_datetimes(database: Any, values: Iterable[Any]) -> list[Any]:
    adapt = database.ops.adapt_datetimefield_value
    return [adapt(value) if isinstance(value, datetime) else value for value in values]
