"""Runs statements on the table ``results``. Concurrent statements share a transaction."""

import itertools
import re
from collections.abc import Sequence
from functools import lru_cache, partial
from typing import Any

import psycopg
from psycopg import errors

from postroom.base.databases.results_thread import UNLESS_LOCKED, Query, ResultsThread, run_each_alone
from postroom.errors import BrokerError

from . import faults
from .connection import IMPATIENT, PostgreSQLConnection, Server
from .epoch import ASSERT_CURRENT, HAS_ENDED
from .link import Link


def results(server: Server) -> ResultsThread:
    link = Link(server)
    return ResultsThread(partial(_carry_out, link), partial(faults.failure, server=server), link.close)


def _carry_out(link: Link, queries: list[Query]) -> None:
    with link.use() as connection:
        _send(connection, queries)


def _send(connection: PostgreSQLConnection, queries: list[Query]) -> None:
    """Runs the queries in one round trip, and stores each one's result or error on it. After a lock conflict or a
    rejected statement, runs each query alone; raises any other error. The commit is synchronous: if a crash undid a
    checkpoint, its step would run again."""
    epochs = {query.epoch for query in queries if query.epoch}
    try:
        with connection.round_trip() as trip:
            pending_results = []
            # Only the first transaction gives up on a lock. After its commit, the queries must not run again.
            if not epochs:
                trip.execute(f"SELECT {IMPATIENT}")
            for epoch in epochs:
                trip.execute(f"SELECT {IMPATIENT}, {ASSERT_CURRENT}", (epoch,))
            for _, transaction in itertools.groupby(queries, lambda query: query.after_commit):
                pending_results += [
                    trip.execute(_for_postgresql(query.statement), _storable(query.values)) for query in transaction
                ]
                trip.commit()
    except psycopg.Error as error:
        locked = isinstance(error, errors.LockNotAvailable | errors.DeadlockDetected)
        if not (locked or faults.is_data_error(error) or isinstance(error, errors.ProgrammingError)):
            raise
        if len(queries) > 1:  # One of them is at fault, or needs a row that another process has locked.
            run_each_alone(queries, partial(_send, connection))
            return
        (query,) = queries
        if locked and query.statement.endswith(UNLESS_LOCKED):
            query.result = 0
        elif isinstance(error, errors.InvalidTextRepresentation) and HAS_ENDED in str(error):
            query.error = BrokerError(f"{connection.server.shown} {HAS_ENDED}")
        else:
            query.error = error
            query.locked = locked
        return
    for query, result in zip(queries, pending_results, strict=True):
        query.result = result.rowcount if query.changes else result.fetchall()


def _storable(values: Sequence[Any]) -> list[Any]:
    """Removes NUL characters from the strings, because PostgreSQL cannot store them in text."""
    return [value.replace("\0", "") if isinstance(value, str) else value for value in values]


@lru_cache(100)
def _for_postgresql(statement: str) -> str:
    """Adds the schema to the table's name, and replaces each ``%s`` by a numbered placeholder."""
    numbers = itertools.count(1)
    statement = re.sub(r"\b(INTO|FROM|UPDATE) results\b", r"\1 postroom.results", statement)
    return re.sub("%s", lambda _: f"${next(numbers)}", statement)
