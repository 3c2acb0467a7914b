"""Runs all threads' statements on the table ``results`` in one thread, which batches concurrent ones."""

import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any, Final

from msgspec import Struct

from postroom.base.system.threads import ServiceThread, gate, sleep
from postroom.errors import BrokerError

UNLESS_LOCKED = "/* unless locked */"
"""Ends a statement for a ``ResultsTable`` that may change nothing, instead of waiting for a locked row."""

STATEMENT_TIMEOUT: Final = 30.0

LOCK_RETRY_INTERVAL: Final = 0.5
"""Seconds after which a caller repeats a statement that has met a locked row. The thread serves others meanwhile."""

IDLE_TIMEOUT: Final = 60.0
"""Seconds without a statement after which the connection is closed."""

MAX_BATCH_SIZE: Final = 100
"""The maximum number of statements in one round trip."""


class Query(Struct, eq=False):
    """A statement. ``found`` gets the rows, or their number if it ``changes`` rows, before ``answered`` is called.
    ``locked`` is set if its ``error`` is that another transaction has locked a row."""

    statement: str
    values: Sequence[Any]
    changes: bool
    answered: Callable[[], object]
    found: Any = None
    error: Exception | None = None
    locked: bool = False


class ResultsThread:
    """Implements ``brokers.base.ResultsTable``.

    ``carry_out`` runs a batch of queries and stores each one's result or error; if it raises, the whole batch fails.
    ``failure`` converts an error into a BrokerError. ``disconnect`` is called when the thread is idle."""

    def __init__(
        self,
        carry_out: Callable[[list[Query]], None],
        failure: Callable[[Exception], BrokerError],
        disconnect: Callable[[], None],
    ) -> None:
        self._carry_out = carry_out
        self._failure = failure
        self._thread: ServiceThread[Query] = ServiceThread("postroom-results", self._work, disconnect, IDLE_TIMEOUT)

    def __call__(self, statement: str, values: Sequence[Any], changes: bool) -> Any:
        until = time.monotonic() + STATEMENT_TIMEOUT
        while True:
            answered = gate()
            query = Query(statement, values, changes, answered.open)
            self._thread.put(query)
            if not answered.wait(2 * STATEMENT_TIMEOUT):
                raise BrokerError(f"the table of results was busy for {2 * STATEMENT_TIMEOUT:g} s: try again later")
            if not query.locked or time.monotonic() >= until:
                return self._answer_to(query)
            sleep(LOCK_RETRY_INTERVAL)

    async def call_async(self, statement: str, values: Sequence[Any], changes: bool) -> Any:
        """Runs a statement and returns its rows, or their number if it ``changes`` rows. Retries while a row is
        locked, and blocks no thread of the caller's. The caller must limit how long it waits. Raises BrokerError."""
        import asyncio

        loop, answered = asyncio.get_running_loop(), asyncio.Event()

        def wake() -> None:
            with suppress(RuntimeError):  # the loop is closed
                loop.call_soon_threadsafe(answered.set)

        until = time.monotonic() + STATEMENT_TIMEOUT
        while True:
            answered.clear()
            query = Query(statement, values, changes, wake)
            self._thread.put(query)
            await answered.wait()
            if not query.locked or time.monotonic() >= until:
                return self._answer_to(query)
            await asyncio.sleep(LOCK_RETRY_INTERVAL)

    def _answer_to(self, query: Query) -> Any:
        if query.error is not None:
            raise self._failure(query.error) from query.error
        return query.found

    def close(self) -> None:
        """Disconnects. The next statement connects again."""
        self._thread.close(IDLE_TIMEOUT)

    def _work(self, queries: list[Query]) -> None:
        for first in range(0, len(queries), MAX_BATCH_SIZE):
            batch = queries[first : first + MAX_BATCH_SIZE]
            try:
                self._carry_out(batch)
            except Exception as error:  # noqa: BLE001 - raised in the caller's thread
                for query in batch:
                    query.error = query.error or error
            for query in batch:
                query.answered()
