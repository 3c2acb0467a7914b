"""Reads and writes the results of running tasks in batches, on one connection for the whole process.

A task that does not use the database thus holds no connection, and no connection budget limits its concurrency.

This is only a shortcut. The shared connection knows nothing of a task's tenant, and it may break. So whenever it does
not find a row, for whatever reason, the caller uses its own connection, which also reports any error.
"""

import asyncio
import logging
import threading
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from operator import attrgetter
from typing import Any, Final

from django.db import Error, ProgrammingError, connections

from postroom.django.toolkit import in_test_environment
from postroom.extend import BatchThread, StatementScope

log = logging.getLogger(__name__)

MAX_WAIT: Final = 5.0
"""Seconds for which a request waits for its turn, before the task uses its own connection."""
MAX_IDLE: Final = 1.5
"""Seconds after which the unused connection is closed. DROP DATABASE waits for five."""
RECHECK_INTERVAL: Final = 60.0
"""Seconds for which a database is left alone if the table is not visible there, as when only tenants have it."""

Operation = Callable[[Any, Mapping[str, Any]], Mapping[str, Any]]
"""Takes a Django connection and an argument for each result's id. Returns an answer for each row that it finds."""


class _OperationRequest:
    def __init__(self, alias: str, operation: Operation, result_id: str, argument: Any) -> None:
        self.alias = alias
        self.operation = operation
        self.result_id = result_id
        self.argument = argument
        self.answer: Any = None
        self._claim = threading.Lock()

    def claim(self) -> bool:
        """Returns True only once: either the thread carries the request out, or the task withdraws it."""
        return self._claim.acquire(blocking=False)


class SharedConnection:
    """A thread with a connection to each database that stores results. It starts on demand."""

    def __init__(self) -> None:
        key = attrgetter("alias", "operation")
        self._thread = BatchThread("postroom-task-results", self._serve, _close_connections, idle=MAX_IDLE, key=key)
        self._connected_tasks: set[str] = set()
        self._recheck_at: dict[str, float] = {}
        self._is_stuck = False

    def run(self, operation: Operation, database: Any, task_path: str, result_id: str, argument: Any = None) -> Any:
        """Runs the operation for one result, and returns its answer, or None if the row was not found. ``database``
        is the calling thread's connection. Its errors pass through."""
        if self._may_share(database, task_path):
            answer = self._ask(database.alias, operation, result_id, argument)
            if answer is not None:
                return answer
        return operation(database, {result_id: argument}).get(result_id)

    async def try_on_loop(
        self, operation: Operation, database: Any, task_path: str, result_id: str, argument: Any
    ) -> Any:
        """Like ``run``, but returns None where that would use the caller's connection."""
        if not self._may_share(database, task_path):
            return None
        request = _OperationRequest(database.alias, operation, result_id, argument)
        try:
            answered = self._thread.submit_on_loop(request)
            while True:
                await asyncio.wait([answered], timeout=MAX_WAIT)
                if answered.done() or self._withdraw(request):
                    return request.answer
        finally:
            request.claim()

    def _may_share(self, database: Any, task_path: str) -> bool:
        if StatementScope.current() is None or not database.settings_dict["AUTOCOMMIT"]:
            return False
        if database.connection is not None:
            # It may be in a transaction. Later runs will probably connect too, and should not need two connections.
            self._connected_tasks.add(task_path)
        if task_path in self._connected_tasks or self._is_stuck or in_test_environment():
            return False
        return time.monotonic() >= self._recheck_at.get(database.alias, 0.0)

    def _ask(self, alias: str, operation: Operation, result_id: str, argument: Any) -> Any:
        """Waits for the answer. Once the statement has begun, only the task's time limit ends the wait, because a
        late write could undo a newer one."""
        request = _OperationRequest(alias, operation, result_id, argument)
        try:
            answered = self._thread.submit(request)
            while not answered.wait(MAX_WAIT):
                if self._withdraw(request):
                    return None
            return request.answer
        finally:
            request.claim()

    def _withdraw(self, request: _OperationRequest) -> bool:
        """Gives up a request that has waited too long. Returns False if its statement has begun."""
        if not request.claim():
            return False
        self._is_stuck = True
        self._thread.submit(request)  # The thread skips it, but thereby shows when it works again.
        return True

    def _serve(self, batch: list[_OperationRequest]) -> None:
        self._is_stuck = False
        claimed = {request.result_id: request for request in batch if request.claim()}
        if claimed:
            self._answer(batch[0].alias, batch[0].operation, claimed)

    def _answer(self, alias: str, operation: Operation, requests: Mapping[str, _OperationRequest]) -> None:
        arguments = {result_id: request.argument for result_id, request in requests.items()}
        try:
            database = connections[alias]
            database.queries_log.clear()
            for result_id, answer in _run_or_reconnect(operation, database, arguments).items():
                requests[result_id].answer = answer
            if database.settings_dict["OPTIONS"].get("pool"):
                database.close()  # The tasks may need all of the pool's connections.
        except Exception as error:
            log.debug("the shared connection to database %r has failed, so tasks use their own", alias, exc_info=True)
            if isinstance(error, ProgrammingError):
                self._recheck_at[alias] = time.monotonic() + RECHECK_INTERVAL
            _close_connections()


def _run_or_reconnect(operation: Operation, database: Any, arguments: Mapping[str, Any]) -> Mapping[str, Any]:
    """Repeats the operation once if the connection has broken, so that its tasks do not all connect at once."""
    try:
        return operation(database, arguments)
    except Error:
        if database.connection is None or database.is_usable():
            raise
    _close_connections()
    return operation(database, arguments)


def _close_connections() -> None:
    with suppress(Error):
        connections.close_all()
