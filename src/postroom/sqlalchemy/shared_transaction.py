"""The transaction of ``once=True`` and ``Run.once``, in which all of a worker's sessions and connections take part.

Applications commit and roll back in their helpers, and open sessions of their own. So while such a transaction is
open, ``Engine.connect`` returns a guest in that context: a ``Connection`` that takes nothing from the pool, and runs
its statements in the transaction. A guest's first write sets a savepoint, which its commit releases, and to which its
rollback returns. If a rollback would also undo what another guest has written, the whole transaction fails instead.

SQLAlchemy has no public hook for this. Everything that depends on its private names is in this module.
"""

import re
from collections.abc import Callable
from contextlib import suppress
from contextvars import ContextVar
from functools import cache
from itertools import count
from typing import Any, Final, TypeVar

from sqlalchemy import Connection, Engine, event
from sqlalchemy.exc import DBAPIError

from postroom.errors import DeclarationError, PostroomError

from .binding import Binding

T = TypeVar("T")

# Postroom's own threads use its tables outside the transaction.
_WRITE: Final = re.compile(r"\s*(INSERT|UPDATE|DELETE|MERGE|REPLACE)\s(?![\w\s]*\bpostroom_)", re.IGNORECASE)

_current: ContextVar["SharedTransaction | None"] = ContextVar("postroom_shared_transaction", default=None)


def current_transaction() -> "SharedTransaction | None":
    """Returns the transaction of this context. A task that a worker has started may outlive it."""
    transaction = _current.get()
    return transaction if transaction is not None and transaction.is_open else None


class SharedTransaction:
    """A transaction on ``connection``, or a savepoint if that is in a transaction already."""

    def __init__(self, binding: Binding, connection: Connection, queue: str) -> None:
        self.connection = connection
        self.is_open = False
        self.failure = ""
        """Why the transaction can no longer be committed."""
        self.session: Any = None
        """The worker's ``Session`` or ``AsyncSession``."""
        self.after_commit: list[Callable[[], None]] = []
        self._binding = binding
        self._queue = queue
        self._savepoints = count()
        self._guests: list[Guest] = []
        self._writers: list[Guest] = []  # those with uncommitted writes, in the order of their savepoints

    def run(self, act: Callable[[], T]) -> T:
        """Calls ``act`` in the transaction, and commits unless it raises."""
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
                    done = act()
                finally:
                    self.is_open = False
                    self.dismiss_guests()
        finally:
            _current.reset(token)
        if isinstance(connection, Guest):
            connection.after_real_commit += self.after_commit
        else:
            for call in self.after_commit:
                call()
        return done

    def can_commit(self) -> bool:
        """Returns whether a commit would store what the guests have committed, and nothing else."""
        if self.connection.invalidated or not self.connection.connection.is_valid:
            self.failure = "its connection was lost or closed"
        elif self._writers and not self.failure:
            self.failure = (
                "a session of its worker has written, and was neither committed nor closed. Commit it, or use the "
                "current session"
            )
        return not self.failure

    def admits(self, engine: Engine) -> bool:
        """Returns whether the connections of an engine take part in this transaction."""
        own = self.connection.engine
        return engine.pool is own.pool or (
            engine.dialect.is_async == own.dialect.is_async and self._binding.owns(engine)
        )

    def before_statement(self, connection: Connection, statement: str) -> None:
        """Refuses a write to the bound database that would be outside the transaction."""
        if isinstance(connection, Guest) or connection is self.connection or not _WRITE.match(statement):
            return
        if not self._binding.owns(connection):
            return
        if connection.dialect.is_async == self.connection.dialect.is_async:
            why = "its session or connection was in use before the transaction began"
        else:
            why = f"it uses the {'async' if connection.dialect.is_async else 'blocking'} engine"
        call = "current_async_session" if self.connection.dialect.is_async else "current_session"
        raise PostroomError(
            f"queue {self._queue!r} writes once, and this write would be outside its transaction, because {why}: "
            f"use postroom.sqlalchemy.{call}()"
        )

    # What the guests do

    def enter(self, guest: "Guest") -> None:
        self._guests = [each for each in self._guests if not each.closed] + [guest]

    def dismiss_guests(self) -> None:
        for guest in self._guests:
            guest.leave()

    def savepoint_name(self) -> str:
        if isinstance(self.connection, Guest):
            return self.connection.shared.savepoint_name()
        return f"postroom_{next(self._savepoints)}"

    def write(self, guest: "Guest") -> None:
        if guest not in self._writers:
            guest.savepoint, guest.is_entangled = self.savepoint_name(), False
            self._writers.append(guest)
            self.connection.exec_driver_sql(f"SAVEPOINT {guest.savepoint}")
        for later in self._writers[self._writers.index(guest) + 1 :]:
            later.is_entangled = True

    def commit(self, guest: "Guest") -> None:
        if guest not in self._writers:
            return
        for earlier in self._writers[: self._writers.index(guest)]:
            earlier.is_entangled = True
        if self._withdraw(guest):
            self.connection.exec_driver_sql(f"RELEASE SAVEPOINT {guest.savepoint}")

    def roll_back(self, guest: "Guest") -> None:
        if guest not in self._writers:
            return
        if not self._withdraw(guest):
            self.failure = (
                "one of its worker's sessions was rolled back or closed with uncommitted writes, and another session "
                "has written since. Commit each session before the next one writes, or use only the current session"
            )
            return
        try:
            self.connection.exec_driver_sql(f"ROLLBACK TO SAVEPOINT {guest.savepoint}")
            self.connection.exec_driver_sql(f"RELEASE SAVEPOINT {guest.savepoint}")
        except DBAPIError as error:
            # MariaDB forgets all savepoints at a deadlock. To raise would hide the error that causes this rollback.
            self.failure = f"the database has ended it ({error.orig})"

    def _withdraw(self, guest: "Guest") -> bool:
        """Removes a writer. Returns whether only its own work follows its savepoint."""
        is_last = self._writers[-1] is guest
        self._writers.remove(guest)
        return is_last and not guest.is_entangled


class Guest(Connection):
    """A connection that takes part in a shared transaction."""

    def __init__(self, engine: Engine, shared: SharedTransaction) -> None:
        self.shared = shared
        self.savepoint = ""
        self.is_entangled = False
        """Whether another guest has written after this one's savepoint."""
        self.after_real_commit = shared.after_commit
        self._refuse_other_level(engine.get_execution_options())
        # The listeners are added afterwards, because those of ``engine_connect`` would set up the connection again.
        super().__init__(engine, shared.connection.connection, _has_events=False, _allow_revalidate=False)
        self.dispatch = self.dispatch._join(engine.dispatch)
        shared.enter(self)

    def execution_options(self, **options: Any) -> Connection:
        self._refuse_other_level(options)
        return super().execution_options(**{name: its for name, its in options.items() if name != "isolation_level"})

    def close(self) -> None:
        try:
            self.rollback()
        finally:
            self.leave()

    def leave(self) -> None:
        self._dbapi_connection = None

    def invalidate(self, exception: BaseException | None = None) -> None:
        """SQLAlchemy calls this if a time limit interrupts a statement. PostgreSQL would go on with it, and keep its
        locks, even after the connection is closed. The async drivers cancel it by themselves."""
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

    def _begin_impl(self, transaction: Any) -> None:
        pass

    def _commit_impl(self) -> None:
        if self.closed:
            raise PostroomError("this session cannot commit, because the transaction of once has ended")
        if self._has_events:  # a test's fixture listens
            self.dispatch.commit(self)
        self.shared.commit(self)

    def _rollback_impl(self) -> None:
        if not self.closed:
            if self._has_events:
                self.dispatch.rollback(self)
            self.shared.roll_back(self)

    def _savepoint_impl(self, name: str | None = None) -> str:
        return super()._savepoint_impl(name or self.shared.savepoint_name())  # each connection would count from 1


def refuse_autocommit(connection: Connection, queue: str) -> None:
    """Raises DeclarationError if the connection commits each statement by itself."""
    drivers: Any = connection.connection.dbapi_connection
    if connection._is_autocommit_isolation() or getattr(drivers, "autocommit", False) is True:
        raise DeclarationError(
            f"queue {queue!r} does something once, which needs a transaction, and the bound engine is in autocommit "
            "mode: pass an engine without it to bind()"
        )


def _begin_on_sqlite(connection: Connection) -> None:
    """Python's sqlite3 begins no transaction before a savepoint, whose release would then commit."""
    drivers: Any = connection.connection.driver_connection
    if connection.dialect.name == "sqlite" and not drivers.in_transaction:
        connection.exec_driver_sql("BEGIN")


@cache
def _intercept_connections() -> None:
    # On the class, because ``Engine.execution_options`` makes copies of an engine.
    plain = Engine._connection_cls

    def connect(engine: Engine) -> Connection:
        shared = current_transaction()
        return Guest(engine, shared) if shared is not None and shared.admits(engine) else plain(engine)

    Engine._connection_cls = staticmethod(connect)  # type: ignore[assignment]
    event.listen(Engine, "before_cursor_execute", _before_statement)


def _before_statement(connection: Connection, cursor: Any, statement: str, _: Any, context: Any, many: bool) -> None:
    if isinstance(connection, Guest):
        # A query needs no savepoint, so a session that only reads can be closed whatever others have written.
        is_query = getattr(getattr(getattr(context, "compiled", None), "statement", None), "is_select", False)
        if not (is_query and statement.startswith("SELECT") and " FOR " not in statement):
            connection.shared.write(connection)
    if (shared := current_transaction()) is not None:
        shared.before_statement(connection, statement)
