"""The application's database: SQLite in memory, which one simulated thread uses at a time.

It is the broker's database too, so an event that is published in a transaction appears with its commit.
"""

import asyncio
import sqlite3
from collections.abc import Awaitable, Callable, Coroutine, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from functools import partial
from typing import Any

from postroom.base.databases.dialect import Dialect
from postroom.base.wire.message import Message
from postroom.base.wire.states import CancelOutcome
from postroom.core.publish.publish import publish_now, surrounded
from postroom.core.queues.deleted_events import cancel_now
from postroom.errors import DeclarationError
from postroom.extensions.inbox.inbox import SQLInbox
from postroom.extensions.results.application_table import translate_statement

from .broker import SimulatedBroker
from .kernel import Thread, Waiters, current


class SimulatedDatabase:
    """An ``ApplicationDatabase``. The transaction of a process that dies is rolled back."""

    def __init__(self, broker: SimulatedBroker) -> None:
        self._broker = broker
        self._connection = sqlite3.connect(":memory:", isolation_level=None)
        self._owner: Thread | None = None
        self._waiters = Waiters()
        self._commit_callbacks: list[
            list[Callable[[], object]]
        ] = []  # for the transaction and each of its savepoints
        Dialect("sqlite").create_tables(lambda statement: self._connection.execute(statement).fetchall())

    def execute(self, statement: str, values: Sequence[Any] = (), changes: bool = False) -> Any:
        """Runs a statement and returns its rows, or the number of affected rows if ``changes`` is true."""
        thread = current()
        thread.step("statement")
        thread.wait(lambda: self._owner in (None, thread), self._waiters)
        cursor = self._connection.execute(statement.replace("%s", "?"), values)
        return cursor.rowcount if changes else cursor.fetchall()

    @contextmanager
    def atomic(self) -> Iterator[None]:
        """Runs the block in a transaction, or in a savepoint of the one that is open."""
        thread = current()
        self.execute("SAVEPOINT atomic_block")
        self._owner = thread
        self._commit_callbacks.append([])
        abandon = partial(self._abandon, thread)
        thread.process.on_exit.append(abandon)
        try:
            yield
            thread.step("commit")
        except BaseException:
            self._connection.execute("ROLLBACK TO atomic_block")
            self._commit_callbacks[-1].clear()
            raise
        finally:
            thread.process.on_exit.remove(abandon)
            self._release()
        thread.step("answer to commit")

    def _release(self) -> None:
        self._connection.execute("RELEASE atomic_block")
        callbacks = self._commit_callbacks.pop()
        if self._commit_callbacks:
            self._commit_callbacks[-1] += callbacks
            return
        self._owner = None
        self._waiters.wake()
        for callback in callbacks:
            callback()

    def _abandon(self, thread: Thread) -> None:
        if self._owner is thread:
            self._connection.execute("ROLLBACK")
            self._owner = None
            self._commit_callbacks = []
            self._waiters.wake()

    # Joining a transaction

    def publish(self, queue: str, messages: Sequence[Message], delay: float, using: str | None) -> None:
        if self.in_transaction():
            put = partial(self._broker.put, queue, messages, delay)
            surrounded(queue, messages, partial(self._commit_callbacks[-1].append, put))
        else:
            publish_now(queue, messages, delay)

    async def apublish(self, queue: str, messages: Sequence[Message], delay: float) -> None:
        await asyncio.to_thread(self.publish, queue, messages, delay, None)

    def cancel(self, queue: str, event_id: str, running: bool) -> CancelOutcome:
        cancel = partial(cancel_now, self._broker, queue, event_id, running)
        if not self.in_transaction():
            return cancel()
        self._commit_callbacks[-1].append(cancel)
        return CancelOutcome.DEFERRED

    async def call_in_transaction[T](self, act: Callable[[], T]) -> T:
        return act()

    def in_transaction(self) -> bool:
        return self._owner is current()

    def open_transactions(self) -> int:
        return len(self._commit_callbacks) if self.in_transaction() else 0

    def uncommitted(self, event_id: str) -> None:
        return None

    def for_thread[T](self, function: Callable[[], T]) -> Callable[[], T]:
        return function

    def for_task[T](self, start: Callable[[], Coroutine[Any, Any, T]]) -> Coroutine[Any, Any, T]:
        return start()

    def can_wait(self) -> bool:
        return False

    def call_blocking[T](self, function: Callable[[], T]) -> T:
        return function()

    def call_in_thread[T](self, function: Callable[[], T]) -> Awaitable[T]:
        return asyncio.to_thread(function)

    around_step = around_async_step = staticmethod(nullcontext)
    outboxes = connection_pools = staticmethod(list)

    # Recording an id once, and keeping results

    def inbox(self, queue: str, using: str | None) -> _Inbox:
        return _Inbox(queue, self)

    def bridge(self, what: str) -> Any:
        raise DeclarationError(f"{what} is async, and the simulated database has no async transactions")

    def results(self, using: str | None) -> Callable[[str, Sequence[Any], bool], Any]:
        return lambda statement, values, changes: self.execute(
            translate_statement("sqlite", statement), values, changes
        )


class _Inbox(SQLInbox):
    def __init__(self, queue: str, database: SimulatedDatabase) -> None:
        super().__init__(queue, "the simulated database", Dialect("sqlite", error=sqlite3.Error))
        self._simulated_database = database

    def start(self) -> None:
        pass

    def _find_prefix(self) -> str:
        return ""

    def _in_transaction[T](self, function: Callable[[Any], T]) -> T:
        with self._simulated_database.atomic():
            return function(self._simulated_database.execute)

    def _prepare_commit(self) -> None:
        pass

    def _rolled_back(self) -> Exception:
        return RuntimeError("the transaction was rolled back")

    def _outside_transaction(self, function: Callable[[Any], int]) -> int:
        return 0 if self._simulated_database.in_transaction() else function(self._simulated_database.execute)
