"""Runs statements on the table ``results``. Concurrent statements share a transaction."""

from functools import partial

from postroom.base.databases.results_thread import Query, ResultsThread, run_each_alone
from postroom.errors import BrokerError

from . import faults
from .connection import Handle


def results(path: str) -> ResultsThread:
    handle = Handle(path)
    return ResultsThread(
        partial(_carry_out, handle), lambda error: BrokerError(faults.explain(error, path)), handle.disconnect
    )


def _carry_out(handle: Handle, queries: list[Query]) -> None:
    """Runs the queries together, and stores each one's result or error on it. If one is at fault, runs each alone.
    Changes are committed durably: if a power cut undid a checkpoint, its step would run again.

    A query with ``after_commit`` needs no transaction of its own, because SQLite has one writer at a time."""
    changes = any(query.changes for query in queries)
    try:
        with handle.transaction() if changes else handle.reading() as connection:
            for query in queries:
                cursor = connection.execute(query.statement.replace("%s", "?"), query.values)
                query.result = cursor.rowcount if query.changes else cursor.fetchall()
    except Exception as error:  # noqa: BLE001 - raised in the caller's thread
        # Retry each query alone to isolate a bad one, unless the batch may have been committed.
        if len(queries) > 1 and not isinstance(error, BrokerError) and not faults.busy(error):
            run_each_alone(queries, partial(_carry_out, handle))
        else:
            for query in queries:
                query.error = error
