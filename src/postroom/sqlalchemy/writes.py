"""Answers whether a connection or a session has written something. It never reads the text of a statement.

The ORM knows the objects that are not flushed yet, and the database knows the rest. PostgreSQL is asked with a query,
and SQLite's driver has a counter. On MariaDB and MySQL, a statement is a write if SQLAlchemy has compiled it from
``insert``, ``update`` or ``delete``, or if the server reports affected rows.

So ``SELECT … FOR UPDATE`` is a read. On MariaDB and MySQL, a write in a stored function, on the driver's cursor or in
``text("… RETURNING")`` is not seen, and its caller must pass ``connection=session``.
"""

import asyncio
import itertools
import weakref
from collections.abc import Callable
from contextlib import suppress
from enum import IntEnum
from functools import cache
from typing import Any, Final

from sqlalchemy import Connection, Engine, event
from sqlalchemy.exc import IntegrityError
from sqlalchemy.orm import Session, SessionTransaction, SessionTransactionOrigin

from postroom.base.databases.connections import is_in_transaction
from postroom.base.databases.dialect import OWN_STATEMENT

from .internals import in_greenlet, is_autocommit, is_in_block, run_in_greenlet

BOOKKEEPING: Final = {OWN_STATEMENT: "bookkeeping"}
"""The execution options of statements for the inbox and the results, which do not count as writes."""

LOOP_TIMEOUT: Final = 5.0
"""Seconds for which a thread waits for the event loop to ask an async connection."""

moments: Final = itertools.count()
"""Orders statements, and other things that happen to sessions."""

_TALLY: Final = "postroom.tally"
_WRITES: Final = "postroom.writes"

_HAS_TRANSACTION_ID_QUERY: Final = "SELECT count(pg_catalog.txid_current_if_assigned())"
# SELECT FOR UPDATE and nextval() give a transaction an id too. Only a write also holds a table in a mode that is
# stronger than those of SELECT, and the rollback of a savepoint releases that lock again. The query adds the
# number of those locks to the rows that were changed in their tables. It leaves out sequences (S), indexes (i, I),
# TOAST tables (t), the inbox and the results. OFFSET 0 keeps the planner from turning the subquery into a join.
_COUNT_CHANGES_QUERY: Final = """
SELECT count(*) + coalesce(sum(
    pg_catalog.pg_stat_get_xact_tuples_inserted(relation) + pg_catalog.pg_stat_get_xact_tuples_updated(relation)
    + pg_catalog.pg_stat_get_xact_tuples_deleted(relation)), 0)
FROM pg_catalog.pg_locks
WHERE pid = pg_catalog.pg_backend_pid() AND locktype = 'relation'
  AND mode NOT IN ('AccessShareLock', 'RowShareLock', 'SIReadLock')
  AND NOT EXISTS (
    SELECT FROM pg_catalog.pg_class
    WHERE oid = relation AND (relkind IN ('S', 'i', 'I', 't') OR relname IN ('postroom_inbox', 'postroom_results'))
    OFFSET 0)
"""


class Evidence(IntEnum):
    """What SQLAlchemy has seen of a statement or a transaction. On PostgreSQL and SQLite it decides only if the
    database does not answer."""

    ONLY_READS = 0
    DOUBT = 1
    WRITES = 2


class _StatementCounter:
    """Counts the statements of one driver's connection by their ``Evidence``, and those that have failed."""

    def __init__(self) -> None:
        self.statements = [0, 0, 0]  # indexed by ``Evidence``
        self.latest = -1
        self.errors = 0
        self.changes = 0
        """The writes that have succeeded."""
        self.bookkeeping_rows = 0
        self.marks: weakref.WeakSet[TransactionMark] = weakref.WeakSet()


class TransactionMark:
    """A moment in the transaction of a connection. If the connection is a guest of ``once``, ``ask`` knows
    whether it has written."""

    def __init__(self, connection: Connection, ask: Callable[[], bool | None] | None = None) -> None:
        self.connection = connection
        self._ask = ask
        self._tally = _tally_of(connection)
        self._is_counted = connection.dialect.name != "postgresql"
        self._loop = asyncio._get_running_loop() if connection.dialect.is_async and not self._is_counted else None
        self.reset()

    def reset(self) -> None:
        """Moves the mark to the present."""
        self._statements, self._errors = self._tally.statements.copy(), self._tally.errors
        self._changes = None if self._ask is not None else self._count_changes()

    def has_written(self) -> bool | None:
        """Returns whether the connection has uncommitted writes from after the mark. Returns None if the database
        does not answer, because the transaction has failed or the connection is lost."""
        if self._loop is not None and not in_greenlet():
            return self._ask_on_loop(self._loop)
        if self._ask is not None:
            return self._ask()
        changes = self._count_changes()
        if changes is None or self._changes is None:
            return None
        return (
            changes != self._changes and is_in_transaction(self.connection.connection.driver_connection) is not False
        )

    def advance(self) -> bool | None:
        """Moves the mark to the present, and returns whether the connection has written since its old position.
        Returns None if the database does not answer."""
        before = self._changes
        self.reset()
        return None if before is None or self._changes is None else self._changes != before

    @property
    def evidence(self) -> Evidence:
        counts = self._tally.statements
        return max(
            (level for level in Evidence if counts[level] != self._statements[level]), default=Evidence.ONLY_READS
        )

    @property
    def errors(self) -> int:
        """How many statements have failed since the mark."""
        return self._tally.errors - self._errors

    def _ask_on_loop(self, loop: asyncio.AbstractEventLoop) -> bool | None:
        """Returns ``has_written`` for an async connection, by running it on its event loop from blocking code. If the
        loop cannot run meanwhile, or does not answer in time, ``evidence`` decides."""
        if loop.is_running() and loop is not asyncio._get_running_loop():
            answer = asyncio.run_coroutine_threadsafe(run_in_greenlet(self.has_written), loop)
            with suppress(TimeoutError):
                return answer.result(LOOP_TIMEOUT)
            answer.cancel()
        return self.evidence > Evidence.ONLY_READS

    def _count_changes(self) -> int | None:
        """Returns a number that changes when the transaction writes, or None if the database does not answer."""
        connection = self.connection
        if connection.closed or connection.invalidated:
            return None
        try:
            driver_connection: Any = connection.connection.driver_connection
            if connection.dialect.name == "sqlite":
                return int(driver_connection.total_changes) - self._tally.bookkeeping_rows
            if self._is_counted or (is_begun := is_in_transaction(driver_connection)) is None:
                return self._tally.changes
            is_closed = (
                driver_connection.is_closed() if hasattr(driver_connection, "is_closed") else driver_connection.closed
            )
            if is_closed:
                return None
            # A query would begin the transaction, and the application could no longer set its isolation level.
            return (
                _scalar(connection, _COUNT_CHANGES_QUERY)
                if is_begun and _scalar(connection, _HAS_TRANSACTION_ID_QUERY)
                else 0
            )
        except Exception:  # noqa: BLE001 - the errors of the drivers have no common class
            return None


def _scalar(connection: Connection, query: str) -> int:
    """Runs a query on the driver's cursor, so that the application's listeners and query counters do not see it."""
    cursor = connection.connection.cursor()
    try:
        cursor.execute(query)
        return int(cursor.fetchall()[0][0])
    finally:
        cursor.close()


class Writes:
    """The writes of a session's current transaction. This object may outlive a session that is never closed."""

    def __init__(self, session: Session) -> None:
        self._session = weakref.ref(session)
        self.marks: list[TransactionMark] = []
        """A mark at the beginning of each connection that the session has taken."""
        self.has_added = False
        self.has_events = False
        """Whether events are written. In a test the database does not know that, because the fixture keeps them."""
        self.is_rolled_back = False
        """Whether the database has rolled back, as after a failed flush, while the session's transaction goes on."""
        self.began = -1
        """The moment at which the transaction began."""
        self._paused: list[TransactionMark] = []
        """The marks of other sessions on the same connection that had not written when this one took it."""
        self._written_before: dict[weakref.ref[SessionTransaction], list[TransactionMark]] = {}

    def begin(self, mark: TransactionMark) -> None:
        """Adds the mark of a connection that the session has taken. In tests several sessions share a connection, so
        the marks of the others that have not written are noted for ``end`` to reset."""
        others = mark._tally.marks
        self._paused += [other for other in others if other._ask is None and other.has_written() is False]
        others.add(mark)
        self.marks.append(mark)

    def begin_savepoint(self, savepoint: SessionTransaction) -> None:
        before = {reference: marks for reference, marks in self._written_before.items() if reference() is not None}
        self._written_before = {
            **before,
            weakref.ref(savepoint): [*filter(TransactionMark.has_written, self._counted())],
        }

    def undo_savepoint(self, savepoint: SessionTransaction) -> None:
        """Resets the marks that had no writes before a savepoint that is rolled back. Except on PostgreSQL, writes
        are detected by a counter, which a rollback does not decrease."""
        written = self._written_before.get(weakref.ref(savepoint), self.marks)
        for mark in self._counted():
            if mark not in written:
                mark.reset()

    def _counted(self) -> list[TransactionMark]:
        return [mark for mark in self.marks if mark._is_counted and mark._ask is None]

    def end(self) -> None:
        for mark in self.marks:
            mark._tally.marks.discard(mark)
        for mark in self._paused:
            mark.reset()
        self.marks, self._paused = [], []
        self.has_added = self.has_events = self.is_rolled_back = False

    def exist(self) -> bool | None:
        """Returns whether a commit would store anything. Returns None if the transaction has failed or is lost."""
        if self.is_rolled_back:
            return None
        if self._are_pending():
            return True
        return self.are_in_database()

    def would_be_lost(self) -> bool:
        """Returns whether a rollback would undo anything. If the database does not answer, ``evidence`` decides."""
        answer = self.exist()
        return self.evidence > Evidence.ONLY_READS if answer is None else answer

    def is_autocommit(self) -> bool:
        connections = [mark.connection for mark in self.marks]
        return bool(connections) and all(not each.closed and is_autocommit(each) for each in connections)

    def are_in_database(self) -> bool | None:
        answers = {mark.has_written() for mark in self.marks}
        return None if None in answers else self.has_events or True in answers

    @property
    def evidence(self) -> Evidence:
        if self.has_added or self.has_events or self._are_pending():
            return Evidence.WRITES
        return max((mark.evidence for mark in self.marks), default=Evidence.ONLY_READS)

    @property
    def errors(self) -> int:
        """How many failures of this transaction the application has seen."""
        return sum(mark.errors for mark in self.marks)

    @property
    def latest_statement(self) -> int:
        """The moment of the latest statement on the session's connections, or -1."""
        return max((mark._tally.latest for mark in self.marks), default=-1)

    def is_explicit(self) -> bool:
        """Returns whether the application has begun the transaction explicitly."""
        session = self._session()
        transaction = None if session is None else session.get_nested_transaction() or session.get_transaction()
        if transaction is None:  # Only the stand-in of a bare connection has a mark then.
            return any(is_in_block(mark.connection) for mark in self.marks)
        return transaction.origin is not SessionTransactionOrigin.AUTOBEGIN

    def _are_pending(self) -> bool:
        session = self._session()
        if session is None:
            return self.has_added
        return bool(session.new or session.deleted) or any(map(session.is_modified, session.dirty))


def writes_of(session: Session) -> Writes:
    writes: Writes | None = session.info.get(_WRITES)
    if writes is None or writes._session() is not session:
        writes = session.info[_WRITES] = Writes(session)
    return writes


def evidence_of(context: Any) -> Evidence:
    """Returns what SQLAlchemy knows of a statement before it runs, from the construct that it was compiled from."""
    statement = getattr(context, "invoked_statement", None)
    if getattr(statement, "is_dml", False):
        return Evidence.WRITES
    return Evidence.ONLY_READS if getattr(statement, "is_select", False) else Evidence.DOUBT


@cache
def count_statements() -> None:
    """Installs the listeners that count the statements and errors of every connection. It is idempotent."""
    event.listen(Engine, "after_cursor_execute", _count_statement)
    event.listen(Engine, "handle_error", _count_error)


def _tally_of(connection: Connection) -> _StatementCounter:
    tally: _StatementCounter | None = connection.info.get(_TALLY)
    return tally or connection.info.setdefault(_TALLY, _StatementCounter())


def _count_statement(
    connection: Connection, cursor: Any, statement: str, values: Any, context: Any, many: bool
) -> None:
    tally = _tally_of(connection)
    evidence = evidence_of(context)
    if evidence is Evidence.DOUBT:
        rows = max(0, cursor.rowcount) if cursor.description is None else 0
        if context is not None and context.execution_options.get(OWN_STATEMENT) == BOOKKEEPING[OWN_STATEMENT]:
            tally.bookkeeping_rows += rows
            return
        evidence = Evidence.WRITES if rows else evidence
    tally.statements[evidence] += 1
    tally.latest = next(moments)
    tally.changes += evidence is Evidence.WRITES


def _count_error(context: Any) -> None:
    connection = context.connection
    if connection is not None and not (connection.closed or connection.invalidated):
        tally = _tally_of(connection)
        is_refused = isinstance(context.sqlalchemy_exception, IntegrityError)
        tally.errors += 1
        tally.statements[Evidence.WRITES if is_refused else evidence_of(context.execution_context)] += 1
