"""Runs all threads' statements on the table ``results`` in one thread. Concurrent statements share a round trip and
a commit, and identical reads among them run once."""

import time
from collections.abc import Callable, Sequence
from copy import copy
from typing import Any, Final, Self
lazy import asyncio

from msgspec import Struct

from postroom.base.system.batch_thread import BatchThread
from postroom.base.system.threads import sleep
from postroom.errors import BrokerError

UNLESS_LOCKED = "/* unless locked */"
"""Ends a statement for a ``ResultsTable`` that may change nothing, instead of waiting for a locked row."""

STATEMENT_TIMEOUT: Final = 30.0

LOCK_RETRY_INTERVAL: Final = 0.5
"""Seconds after which a caller repeats a statement that has met a locked row. The thread serves others meanwhile."""

IDLE_TIMEOUT: Final = 60.0
"""Seconds without a statement after which the connection is closed."""

MAX_BATCH_SIZE: Final = 100
"""The maximum number of callers that share one round trip."""


Statement = tuple[str, Sequence[Any]]


class Query(Struct, eq=False):
    """A statement, and its outcome once it has run.

    Attributes:
        changes: Whether the statement changes rows.
        after_commit: Whether it runs at the end of its batch. It must then see the batch's changes, and all that
            other processes have committed before those.
        epoch: The database's epoch in which it must run. See ``ResultsThread.fenced``.
        previous: The query that must succeed before this one may run.
        result: The rows that it has read, or the number that it has changed.
        error: The exception, if it has failed.
        locked: Whether it has failed because another transaction has locked a row.
    """

    statement: str
    values: Sequence[Any]
    changes: bool
    after_commit: bool = False
    epoch: str = ""
    previous: Query | None = None
    result: Any = None
    error: Exception | None = None
    locked: bool = False


class _QueryRequest(Struct, eq=False):
    """The queries of one caller."""

    queries: list[Query]
    check: Query | None


class ResultsThread:
    """Implements ``brokers.base.ResultsTable``.

    ``run_batch`` runs a batch of queries and stores each one's result or error; if it raises, the whole batch fails.
    ``convert_error`` converts an error into a BrokerError. ``disconnect`` is called when the thread is idle."""

    def __init__(
        self,
        run_batch: Callable[[list[Query]], None],
        convert_error: Callable[[Exception], BrokerError],
        disconnect: Callable[[], None],
    ) -> None:
        self._run_batch = run_batch
        self._convert_error = convert_error
        self._epoch = ""
        self._thread = BatchThread(
            "postroom-results", self._serve, disconnect, idle=IDLE_TIMEOUT, max_size=MAX_BATCH_SIZE
        )

    def fenced(self, epoch: str) -> Self:
        """Returns a view of the table whose statements raise a permanent BrokerError once this epoch has ended,
        because the database has crashed, failed over or been restored. An empty epoch never ends."""
        if epoch == self._epoch:
            return self
        view = copy(self)
        view._epoch = epoch
        return view

    def __call__(self, statement: str, values: Sequence[Any], changes: bool) -> Any:
        (result,), _ = self._run([(statement, values)], changes=changes)
        return result

    def run_in_order(self, changes: Sequence[Statement], read: Statement | None = None) -> list[Any]:
        """Commits the changes and then runs ``read``, in one round trip, and returns the result of each. If one
        fails, the later ones do not run, and the earlier ones may be committed. They must all be idempotent."""
        results, _ = self._run(changes, changes=True, read=read)
        return results

    async def call_async(self, statement: str, values: Sequence[Any], changes: bool) -> Any:
        """Runs a statement and returns its rows, or their number if it ``changes`` rows. Retries while a row is
        locked, and blocks no thread of the caller's. The caller must limit how long it waits. Raises BrokerError."""
        result, _ = await self._run_async((statement, values), changes=changes, check=None)
        return result

    def change_and_check(self, change: Statement, check: Statement) -> tuple[int, Any]:
        """Commits a change and then runs the read ``check``, in one round trip. Returns the number of changed rows
        and the rows found. Of the callers that share a commit and a check, the first that has changed a row acts
        for the later ones, which get None. If it has stopped waiting, its retry must repeat the call. A caller that
        has changed nothing acts for nobody, because its retry may already be over."""
        (changed_count,), rows = self._run([change], changes=True, check=check)
        return changed_count, rows

    async def change_and_check_async(self, change: Statement, check: Statement) -> tuple[int, Any]:
        return await self._run_async(change, changes=True, check=check)

    def _run(
        self,
        statements: Sequence[Statement],
        *,
        changes: bool,
        read: Statement | None = None,
        check: Statement | None = None,
    ) -> tuple[list[Any], Any]:
        deadline = time.monotonic() + STATEMENT_TIMEOUT
        while True:
            queries = self._make_queries(statements, changes=changes, read=read)
            request = _QueryRequest(queries, _make_check_query(check))
            if not self._thread.submit(request).wait(2 * STATEMENT_TIMEOUT):
                raise BrokerError(f"the table of results was busy for {2 * STATEMENT_TIMEOUT:g} s: try again later")
            if not request.queries[-1].locked or time.monotonic() >= deadline:
                return [self._get_result(query) for query in request.queries], self._get_result(request.check)
            sleep(LOCK_RETRY_INTERVAL)

    def _make_queries(self, statements: Sequence[Statement], *, changes: bool, read: Statement | None) -> list[Query]:
        queries = []
        query = None
        for statement, values in statements:
            query = Query(statement, values, changes=changes, epoch=self._epoch, previous=query)
            queries.append(query)
        if read is not None:
            queries.append(Query(*read, changes=False, after_commit=True, epoch=self._epoch, previous=query))
        return queries

    async def _run_async(self, statement: Statement, *, changes: bool, check: Statement | None) -> tuple[Any, Any]:
        deadline = time.monotonic() + STATEMENT_TIMEOUT
        while True:
            query = Query(*statement, changes=changes, epoch=self._epoch)
            request = _QueryRequest([query], _make_check_query(check))
            await self._thread.submit_on_loop(request)
            (query,) = request.queries
            if not query.locked or time.monotonic() >= deadline:
                return self._get_result(query), self._get_result(request.check)
            await asyncio.sleep(LOCK_RETRY_INTERVAL)

    def _get_result(self, query: Query | None) -> Any:
        if query is None:
            return None
        if query.error is not None:
            raise self._convert_error(query.error) from query.error
        if query.changes:
            return query.result
        return list(query.result)  # other callers may have the same list

    def close(self) -> None:
        """Disconnects. The next statement connects again."""
        self._thread.close(IDLE_TIMEOUT)

    def _serve(self, batch: list[_QueryRequest]) -> None:
        try:
            self._run_batch(_share_reads(batch))
        except Exception as error:  # noqa: BLE001 - raised in the caller's thread
            for request in batch:
                for query in request.queries:
                    query.error = query.error or error
        _withhold_checks(batch)


def run_each_alone(queries: list[Query], run_batch: Callable[[list[Query]], None]) -> None:
    """Runs the queries of a failed batch one by one. A query whose ``previous`` one has failed fails in the same
    way."""
    for query in queries:
        if query.previous is not None and query.previous.error is not None:
            query.error = query.previous.error
            query.locked = query.previous.locked
        else:
            run_batch([query])


def _make_check_query(statement: Statement | None) -> Query | None:
    if statement is None:
        return None
    return Query(*statement, changes=False, after_commit=True)


def _share_reads(batch: list[_QueryRequest]) -> list[Query]:
    """Gives the requests with identical reads the same query, and returns the queries to run."""
    before_commit: dict[object, Query] = {}
    after_commit: dict[object, Query] = {}
    for request in batch:
        for position, query in enumerate(request.queries):
            is_shared = not query.changes and query.previous is None
            key = (query.statement, query.epoch, *query.values) if is_shared else query
            transaction = after_commit if query.after_commit else before_commit
            request.queries[position] = transaction.setdefault(key, query)
        check = request.check
        if check is not None:
            request.check = after_commit.setdefault((check.statement, *check.values), check)
    return [*before_commit.values(), *after_commit.values()]


def _withhold_checks(batch: list[_QueryRequest]) -> None:
    """Withholds each check from the requests after the first one that has changed a row."""
    claimed_checks: set[Query] = set()
    for request in batch:
        if request.check in claimed_checks:
            request.check = None
        elif request.check is not None and request.queries[0].error is None and request.queries[0].result:
            claimed_checks.add(request.check)
