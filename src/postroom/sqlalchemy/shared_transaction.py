"""The transaction of ``once=True`` and ``Run.once``, in which all of a handler's sessions and connections take part.

Applications commit and roll back in their helpers, and open sessions of their own. So while such a transaction is
open, ``Engine.connect`` returns a guest in that context: a ``Connection`` that takes nothing from the pool, and runs
its statements in the transaction. A guest's first statement sets a savepoint, which its commit releases, and to which
its rollback returns. If a rollback would also undo what another guest has written, the whole transaction fails
instead.

A *turn* is a series of statements by one guest. Postroom asks the database whether a guest has written only when
another guest takes a turn, or when one is left open. So a handler with one session pays nothing for this check.

The attempt also fails if a session is left open with uncommitted writes, if the handler changes the isolation level,
or if it writes with a session that was in use before it began, or with the blocking engine in async code. A thread
joins only if it has the handler's context, as with ``asyncio.to_thread``. A session's ``after_commit`` listeners run
before anything is stored.
"""

from collections.abc import Callable
from contextlib import suppress
from contextvars import ContextVar
from functools import cache
from itertools import count
from typing import Any

from sqlalchemy import Connection, Engine, event
from sqlalchemy.exc import DBAPIError

from postroom.base.databases.dialect import OWN_STATEMENT
from postroom.base.system.contexts import uninherited
from postroom.errors import DeclarationError, PostroomError

from .binding import Binding
from .internals import BorrowedConnection, intercept_connections, is_autocommit
from .writes import BOOKKEEPING, Evidence, TransactionMark, evidence_of

_current: ContextVar[SharedTransaction | None] = uninherited("postroom_shared_transaction", default=None)


def current_transaction() -> SharedTransaction | None:
    """Returns the shared transaction of this context, or None if there is none or it has ended. A task that a handler
    has started may outlive the transaction."""
    transaction = _current.get()
    return transaction if transaction is not None and transaction.is_open else None


class SharedTransaction:
    """A transaction on ``connection``, or a savepoint if that is in a transaction already."""

    def __init__(self, binding: Binding, connection: Connection, queue: str) -> None:
        self.connection = connection
        self.is_open = False
        self.is_ending = False
        """Whether the handler has returned. The commit that follows releases all savepoints."""
        self.failure = ""
        """Why the transaction can no longer be committed."""
        self.session: Any = None
        """The handler's ``Session`` or ``AsyncSession``."""
        self.after_commit: list[Callable[[], None]] = []
        self._binding = binding
        self._queue = queue
        self._savepoints = count()
        self._guests: list[GuestConnection] = []
        self._open: list[GuestConnection] = []  # those with a savepoint, in the order of their savepoints
        self._latest: GuestConnection | None = None  # the one that has run the latest statement
        self._mark = TransactionMark(connection)  # where the turn of that guest has begun
        self._outsiders: dict[Connection, TransactionMark] = {}

    def run[T](self, act: Callable[[], T]) -> T:
        """Calls ``act`` in the transaction, and returns its result. Unless it raises, this commits and runs the
        ``after_commit`` callbacks, which a nested transaction leaves to the outer one."""
        _intercept_connections()
        connection = self.connection
        refuse_autocommit(connection, self._queue)
        is_nested = connection.in_transaction()
        transaction = connection.get_transaction() or connection.begin()
        token = _current.set(self)
        try:
            _begin_on_sqlite(connection)
            with connection.begin_nested() if is_nested else transaction:
                try:
                    self.is_open = True
                    result = act()
                finally:
                    self.is_open = False
                    self.dismiss_guests()
        finally:
            _current.reset(token)
        if isinstance(connection, GuestConnection):
            connection.after_real_commit += self.after_commit
        else:
            for call in self.after_commit:
                call()
        return result

    def can_commit(self) -> bool:
        """Returns whether a commit would store what the guests have committed, and nothing else. If not, ``failure``
        says why."""
        if self.connection.invalidated or not self.connection.connection.is_valid:
            self.failure = "its connection was lost or closed"
        elif not self.failure and any(map(self.has_written, self._open)):
            self.failure = (
                "a session of the job has written, and was neither committed nor closed. Commit it, or use the "
                "current session"
            )
        return not self.failure

    def admits(self, engine: Engine) -> bool:
        """Returns whether the connections of an engine take part in this transaction."""
        own = self.connection.engine
        return engine.pool is own.pool or (
            engine.dialect.is_async == own.dialect.is_async and self._binding.owns(engine)
        )

    # What other connections to the bound database do

    def before_outside_statement(self, connection: Connection, context: Any) -> None:
        """Raises PostroomError for a known write to the bound database on a connection outside this transaction. Any
        other statement on such a connection is noted for ``after_outside_statement``."""
        if self._is_outside(connection, context):
            if evidence_of(context) is Evidence.WRITES:
                self._refuse_outside_write(connection)
            self._outsiders[connection] = TransactionMark(connection)

    def after_outside_statement(self, connection: Connection) -> None:
        """Raises PostroomError if a statement outside this transaction has written, and invalidates its connection,
        so that nothing can commit the write."""
        mark = self._outsiders.pop(connection, None)
        if mark is not None and (mark.evidence is Evidence.WRITES or mark.has_written()):
            connection.invalidate()
            self._refuse_outside_write(connection)

    def _is_outside(self, connection: Connection, context: Any) -> bool:
        is_inside = isinstance(connection, GuestConnection) or connection is self.connection
        is_postrooms = context is not None and OWN_STATEMENT in context.execution_options
        return not (is_inside or is_postrooms) and self._binding.owns(connection)

    def _refuse_outside_write(self, connection: Connection) -> None:
        if connection.dialect.is_async == self.connection.dialect.is_async:
            reason = "its session or connection was in use before the transaction began"
        else:
            reason = f"it uses the {'async' if connection.dialect.is_async else 'blocking'} engine"
        call = "current_async_session" if self.connection.dialect.is_async else "current_session"
        raise PostroomError(
            f"queue {self._queue!r} writes once, and this write would be outside its transaction, because {reason}: "
            f"use postroom.sqlalchemy.{call}()"
        )

    # What the guests do

    def enter(self, guest: GuestConnection) -> None:
        self._guests = [other for other in self._guests if not other.closed] + [guest]

    def dismiss_guests(self) -> None:
        for guest in self._guests:
            guest.leave()

    def savepoint_name(self) -> str:
        if isinstance(self.connection, GuestConnection):
            return self.connection.shared.savepoint_name()
        return f"postroom_{next(self._savepoints)}"

    def before_statement(self, guest: GuestConnection) -> None:
        """Begins the guest's turn if necessary, and sets its savepoint if it has none."""
        if guest is not self._latest or guest not in self._open:
            self._end_turn()
            self._latest = guest
            for other in self._open:
                other.is_followed |= other is not guest
        if guest not in self._open:
            guest.savepoint = self.savepoint_name()
            guest.is_writer = guest.is_entangled = guest.is_followed = False
            self._open.append(guest)
            self._execute(f"SAVEPOINT {guest.savepoint}")

    def has_written(self, guest: GuestConnection) -> bool:
        """Returns whether the guest has uncommitted writes."""
        if guest is self._latest:
            self._end_turn()
        return guest in self._open and guest.is_writer

    def commit(self, guest: GuestConnection) -> None:
        """Keeps the guest's writes, and releases its savepoint unless other guests still need theirs."""
        if guest not in self._open:
            return
        if len(self._open) > 1 or guest.is_followed:
            self._end_turn()
        # If this guest has written, a rollback to an earlier savepoint would now undo committed writes.
        for earlier in self._open[: self._open.index(guest)]:
            earlier.is_entangled |= guest.is_writer
        if self._remove_open_guest(guest) and not self.is_ending:
            self._execute(f"RELEASE SAVEPOINT {guest.savepoint}")

    def roll_back(self, guest: GuestConnection) -> None:
        """Undoes the guest's writes. If that would also undo another guest's, sets ``failure`` instead."""
        if guest not in self._open:
            return
        if guest.is_followed:
            self._end_turn()
        if not self._remove_open_guest(guest):
            if guest.is_writer:
                self.failure = (
                    "one of the job's sessions was rolled back or closed with uncommitted writes, and another "
                    "session has written since. Commit each session before the next one writes, or use only the "
                    "current session"
                )
            return
        try:
            self._execute(f"ROLLBACK TO SAVEPOINT {guest.savepoint}")
            self._execute(f"RELEASE SAVEPOINT {guest.savepoint}")
        except DBAPIError as error:
            # MariaDB forgets all savepoints at a deadlock. To raise would hide the error that causes this rollback.
            self.failure = f"the database has ended it ({error.orig})"

    def _end_turn(self) -> None:
        """Attributes the writes since the mark to the guest that has run the latest statement, flags the guests with
        later savepoints as entangled, and advances the mark."""
        guest = self._latest
        # If the database does not answer, a statement has failed, and only the guest's rollback can repair that.
        if guest is not None and self._mark.advance() is not False and guest in self._open:
            guest.is_writer = True
            for later in self._open[self._open.index(guest) + 1 :]:
                later.is_entangled = True

    def _remove_open_guest(self, guest: GuestConnection) -> bool:
        """Removes a guest from the open ones, and returns whether its savepoint can be ended, which also ends all
        later ones. It can if no other guest has run a statement since, or if only this one has written. Other guests
        may have set savepoints of their own."""
        index = self._open.index(guest)
        has_others_writes = guest.is_entangled or any(later.is_writer for later in self._open[index + 1 :])
        can_end = not guest.is_followed or (guest.is_writer and not has_others_writes)
        end = None if can_end else index + 1  # Ending a savepoint also removes the guests with later ones.
        del self._open[index:end]
        if can_end:
            self._latest = guest  # Ending a savepoint may look like a write, which must not count for another.
        return can_end

    def _execute(self, statement: str) -> None:
        self.connection.exec_driver_sql(statement, execution_options=BOOKKEEPING)


class GuestConnection(BorrowedConnection):
    """A connection that takes part in a shared transaction."""

    def __init__(self, engine: Engine, shared: SharedTransaction) -> None:
        self.shared = shared
        self.savepoint = ""
        self.is_writer = False
        self.is_followed = False
        """Whether another guest has run a statement after this one's savepoint."""
        self.is_entangled = False
        """Whether another guest has written after this one's savepoint."""
        self.after_real_commit = shared.after_commit
        self._refuse_other_level(engine.get_execution_options())
        super().__init__(engine, shared.connection)
        shared.enter(self)

    def execution_options(self, **options: Any) -> Connection:
        self._refuse_other_level(options)
        return super().execution_options(
            **{name: value for name, value in options.items() if name != "isolation_level"}
        )

    def close(self) -> None:
        try:
            self.rollback()
        finally:
            self.leave()

    def invalidate(self, exception: BaseException | None = None) -> None:
        """Invalidates the shared connection, and closes all guests. SQLAlchemy calls this if a time limit interrupts
        a statement. With a blocking driver for PostgreSQL it first cancels the statement, which would go on and keep
        its locks."""
        if self.closed:
            return
        if self.dialect.name == "postgresql" and not self.dialect.is_async:
            with suppress(Exception):
                self.connection.driver_connection.cancel()  # type: ignore[union-attr]
        try:
            self.shared.connection.invalidate(exception)
        finally:
            self.shared.dismiss_guests()

    def _refuse_other_level(self, options: Any) -> None:
        level = options.get("isolation_level")
        if level is not None and level != self.shared.connection.get_isolation_level():
            raise PostroomError(
                f"the transaction of once has begun, so its isolation level cannot become {level}: set the level on "
                "the engine that you pass to bind()"
            )

    def has_written(self) -> bool:
        return not self.closed and self.shared.has_written(self)

    def on_commit(self) -> None:
        if self.closed:
            raise PostroomError("this session cannot commit, because the transaction of once has ended")
        self.shared.commit(self)

    def on_rollback(self) -> None:
        self.shared.roll_back(self)

    def savepoint_name(self) -> str:
        return self.shared.savepoint_name()


def refuse_autocommit(connection: Connection, queue: str) -> None:
    """Raises DeclarationError if the connection commits each statement by itself."""
    driver_connection: Any = connection.connection.dbapi_connection
    if is_autocommit(connection) or getattr(driver_connection, "autocommit", False) is True:
        raise DeclarationError(
            f"queue {queue!r} does something once, which needs a transaction, and the bound engine is in autocommit "
            "mode: pass an engine without it to bind()"
        )


def _begin_on_sqlite(connection: Connection) -> None:
    """Runs BEGIN on SQLite if the driver is in no transaction. Python's sqlite3 begins none before a savepoint, whose
    release would then commit."""
    driver_connection: Any = connection.connection.driver_connection
    if connection.dialect.name == "sqlite" and not driver_connection.in_transaction:
        connection.exec_driver_sql("BEGIN")


@cache
def _intercept_connections() -> None:
    intercept_connections(_guest_for)
    event.listen(Engine, "before_cursor_execute", _before_statement)
    event.listen(Engine, "after_cursor_execute", _after_statement)


def _guest_for(engine: Engine) -> GuestConnection | None:
    shared = current_transaction()
    return GuestConnection(engine, shared) if shared is not None and shared.admits(engine) else None


def _before_statement(connection: Connection, cursor: Any, statement: str, _: Any, context: Any, many: bool) -> None:
    if isinstance(connection, GuestConnection):
        connection.shared.before_statement(connection)
    elif (shared := current_transaction()) is not None:
        shared.before_outside_statement(connection, context)


def _after_statement(connection: Connection, *_: Any) -> None:
    if (shared := current_transaction()) is not None:
        shared.after_outside_statement(connection)
