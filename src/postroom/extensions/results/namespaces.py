"""Records which namespaces use an application's database, and hands rows from one of them to another.

Release 0.11 has stored the rows of all namespaces under plain names, so nobody knows whose they are. The first
namespace keeps them, and each other one gets a copy when it joins. Stored schedules are not copied, because they
would then run twice.
"""

import math
import time
from typing import Final

from postroom.base.databases.namespaces import FIRST, NAMESPACES, add_prefix, has_prefix_sql, make_prefix
from postroom.base.databases.tables import INBOX
from postroom.base.wire.stream import is_stream
from postroom.extend import ResultsTable

from .results import ADD, COLUMNS, READ, WRITE
from .schedule_rows import SCHEDULE_QUEUES
from .states import ResultState

_LOADED_AT: Final = time.time()
"""A time before that of every row which this process writes."""

_RECORDS: Final = "SELECT event, source, at FROM results WHERE queue = %s AND event IN (%s, %s)"
# A flow needs all its rows, so an event is copied if any of them is old enough.
_COPY_RESULTS: Final = f"""
INSERT INTO results (queue, event, expires, {COLUMNS}) SELECT %s, event, expires, {COLUMNS} FROM results
WHERE queue = %s AND event IN (SELECT event FROM results WHERE queue = %s AND at < %s) ON CONFLICT DO NOTHING
"""  # noqa: S608
_COPY_INBOX: Final = f"""
INSERT INTO {INBOX} (queue, event_id, at, run) SELECT %s, event_id, at, run FROM {INBOX}
WHERE queue = %s AND at < %s ON CONFLICT DO NOTHING
"""  # noqa: S608
# MySQL does not delete from a table that it selects from, unless another SELECT is around that.
_DELETE_OLDER: Final = """
DELETE FROM {table} WHERE queue = %s AND {id} IN (SELECT {id} FROM (
    SELECT {id} FROM {table} WHERE queue IN (%s, %s) GROUP BY {id}
    HAVING MAX(CASE WHEN queue = %s THEN at END) <= MAX(CASE WHEN queue = %s THEN at END)) AS older)
"""


def find_prefix(table: ResultsTable, namespace: str) -> tuple[str, bool]:
    """Returns the prefix of the namespace's queues, and whether the database has recorded the namespace. While it has
    recorded none, all use plain names."""
    records = _read_records(table, namespace)
    if FIRST not in records:
        return "", False
    first_namespace, _ = records[FIRST]
    if first_namespace == namespace:
        return "", True
    prefix = make_prefix(namespace)
    return prefix, prefix in records


def join(table: ResultsTable, vendor: str, namespace: str) -> None:
    """Records the namespace. Unless it is the first, it gets a copy of what was stored before the first one came. It
    is idempotent."""
    _record(table, FIRST, namespace)
    first_namespace, since = _read_records(table, namespace).get(FIRST, (namespace, 0.0))
    if first_namespace == namespace:
        return
    prefix = make_prefix(namespace)
    for queue in _list_plain_queues(table, "results"):
        if not is_stream(queue) and queue not in SCHEDULE_QUEUES:
            table(_COPY_RESULTS, (add_prefix(prefix, queue), queue, queue, since), WRITE)
    if vendor == "mysql":  # The times in its inbox are whole seconds.
        since = math.floor(since)
    for queue in _list_plain_queues(table, INBOX):
        table(_COPY_INBOX, (add_prefix(prefix, queue), queue, since), WRITE)
    _record(table, prefix, namespace)


def move_results(table: ResultsTable, source: str, target: str) -> None:
    """Gives the results with the stored name ``source`` the name ``target``. If both have an id, the one with the
    latest row stays. It can be interrupted and called again."""
    _move(table, "results", "event", source, target)


def move_inbox(table: ResultsTable, source: str, target: str) -> None:
    """Does for the inbox what ``move_results`` does."""
    _move(table, INBOX, "event_id", source, target)


def _move(table: ResultsTable, table_name: str, id_column: str, source: str, target: str) -> None:
    delete_older = _DELETE_OLDER.format(table=table_name, id=id_column)
    for older, newer in ((target, source), (source, target)):
        table(delete_older, (older, older, newer, older, newer), WRITE)
    table(f"UPDATE {table_name} SET queue = %s WHERE queue = %s", (target, source), WRITE)  # noqa: S608


def _list_plain_queues(table: ResultsTable, table_name: str) -> list[str]:
    rows = table(f"SELECT DISTINCT queue FROM {table_name} WHERE {has_prefix_sql('')}", (), READ)  # noqa: S608
    return [str(queue) for (queue,) in rows]


def _read_records(table: ResultsTable, namespace: str) -> dict[str, tuple[str, float]]:
    rows = table(_RECORDS, (NAMESPACES, FIRST, make_prefix(namespace)), READ)
    return {str(key): (str(name), float(at)) for key, name, at in rows}


def _record(table: ResultsTable, key: str, namespace: str) -> None:
    table(ADD, (NAMESPACES, key, None, "", 0, int(ResultState.DONE), namespace, b"null", _LOADED_AT), WRITE)
