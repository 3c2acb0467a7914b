"""Everything that Postroom needs from SQLAlchemy beyond its public interface, each with its reason.

No other module uses a private or undocumented name of SQLAlchemy, or replaces one of its methods. Check this module
against each new version. (``event_sessions.py`` replaces the documented attribute ``registry`` of a bound scoped
session.)
"""

import sys
from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextvars import ContextVar
from functools import cache, wraps
from typing import Any, Final

from sqlalchemy import Connection, Engine, Transaction, util
from sqlalchemy.orm import Session, SessionTransaction
from sqlalchemy.orm.session import _sessions
from sqlalchemy.util import concurrency

Around = Callable[[Any, Callable[[], Any]], Any]
"""Runs in the place of a method. It receives the object, and a function that calls the method."""


# The life of a session or a connection. An event joins a session that has not run a statement yet, and SQLAlchemy has
# no events for the creation of a session, for a rollback or a close outside a transaction, or after the commit of a
# connection. A rollback and a close must also ask the database first. Beginning a transaction at the publish would
# make a later ``session.begin()`` fail.

_closing_for: Final[ContextVar[BaseException | None]] = ContextVar("postroom_closing_for", default=None)


@cache
def wrap(kind: type, around: Around, *names: str) -> None:
    """Patches a class so that ``around`` wraps these methods. It is idempotent."""
    for name in names:
        setattr(kind, name, _wrapped(getattr(kind, name), around))


def _wrapped(method: Callable[..., Any], around: Around) -> Callable[..., Any]:
    @wraps(method)
    def wrapper(self: Any, *arguments: Any, **options: Any) -> Any:
        return around(self, lambda: method(self, *arguments, **options))

    return wrapper


@cache
def pass_exceptions(kind: type, *names: str) -> None:
    """Patches these async methods so that ``closing_error`` sees their caller's exception, although they do their
    work on another stack, and perhaps in another task. It is idempotent."""

    def passing_the_exception(method: Any) -> Any:
        @wraps(method)
        async def wrapper(*arguments: Any, **options: Any) -> Any:
            given = [argument for argument in arguments if isinstance(argument, BaseException)]  # to ``__aexit__``
            token = _closing_for.set(given[0] if given else closing_error())
            try:
                return await method(*arguments, **options)
            finally:
                _closing_for.reset(token)

        return wrapper

    for name in names:
        setattr(kind, name, passing_the_exception(getattr(kind, name)))


def closing_error() -> BaseException | None:
    """Returns the exception that is being handled by the code that ends a transaction."""
    return sys.exception() or _closing_for.get()


def is_in_block(connection: Connection) -> bool:
    """Returns whether the connection is in a ``with`` block of ``begin``, as opposed to having begun implicitly."""
    return connection._trans_context_manager is not None


def savepoints_of(connection: Connection) -> Iterator[Transaction]:
    """Yields the connection's open savepoints. The public ``get_nested_transaction`` has only the innermost."""
    savepoint = connection.get_nested_transaction()
    while savepoint is not None:
        yield savepoint
        savepoint = savepoint._previous_nested


# Greenlets. SQLAlchemy runs the blocking half of async objects, and their listeners, in a greenlet that can wait
# without blocking the event loop. The public entrances need a session or a connection, and nothing public tells
# whether the caller is inside.


def in_greenlet() -> bool:
    return "greenlet" in sys.modules and concurrency.in_greenlet()


async def run_in_greenlet[T](act: Callable[[], T]) -> T:
    return await util.greenlet_spawn(act)


def wait_in_greenlet[T](awaitable: Awaitable[T]) -> T:
    result: T = util.await_(awaitable)
    return result


def new_greenlet(act: Callable[[], Any]) -> Any:
    """Returns a greenlet in which async connections pass each awaitable to the parent. The test fixture needs this to
    run a blocking handler on its thread and only the statements on the loop, whereas ``run_sync`` runs both there."""
    from greenlet import greenlet  # type: ignore[import-untyped]

    return type("Caller", (greenlet,), {"__sqlalchemy_greenlet_provider__": True})(act)


# The transaction of ``once=True``, which every ``engine.connect()`` of a handler joins. The public
# ``join_transaction_mode`` covers only the sessions that Postroom creates itself.


class BorrowedConnection(Connection):
    """A connection that takes nothing from the pool, and runs its statements in the transaction of another one.
    A subclass decides what its commit and its rollback do."""

    def __init__(self, engine: Engine, lender: Connection) -> None:
        # The listeners are added afterwards, because those of ``engine_connect`` would set up the connection again.
        super().__init__(engine, lender.connection, _has_events=False, _allow_revalidate=False)
        self.dispatch = self.dispatch._join(engine.dispatch)

    def on_commit(self) -> None:
        """Runs in the place of COMMIT."""

    def on_rollback(self) -> None:
        """Runs in the place of ROLLBACK."""

    def savepoint_name(self) -> str | None:
        """Returns None for SQLAlchemy's default. A subclass returns a name that is unique in the lender's
        transaction, because each connection would count from 1."""
        return None

    def leave(self) -> None:
        """Closes this connection, and leaves the lender's as it is."""
        self._dbapi_connection = None

    def _begin_impl(self, transaction: Any) -> None:
        pass

    def _commit_impl(self) -> None:
        if self._has_events and not self.closed:  # a test's fixture listens
            self.dispatch.commit(self)
        self.on_commit()

    def _rollback_impl(self) -> None:
        if not self.closed:
            if self._has_events:
                self.dispatch.rollback(self)
            self.on_rollback()

    def _savepoint_impl(self, name: str | None = None) -> str:
        return super()._savepoint_impl(name or self.savepoint_name())


def intercept_connections(connect: Callable[[Engine], Connection | None]) -> None:
    """Makes ``Engine.connect`` return what ``connect`` returns, unless that is None."""
    # It is set on the class, because ``Engine.execution_options`` makes copies of an engine.
    plain = Engine._connection_cls
    Engine._connection_cls = staticmethod(lambda engine: connect(engine) or plain(engine))  # type: ignore[assignment]


def is_autocommit(connection: Connection) -> bool:
    """Returns whether the isolation level is AUTOCOMMIT. The public ``detect_autocommit_setting`` says so too for an
    SQLite engine whose listener begins the transactions, as SQLAlchemy's manual recommends."""
    return connection._is_autocommit_isolation()


# The test fixture, which starts after other fixtures may have begun their transactions, and so misses ``after_begin``


def all_sessions() -> list[Session]:
    return list(_sessions.values())


def connections_of(session: Session) -> dict[Connection, bool]:
    """Returns the connections in the session's transaction, each with whether it was given and not checked out."""
    transaction = session.get_transaction()
    entries = () if transaction is None else list(transaction._connections.values())
    return {connection: not is_own for connection, _, _, is_own in entries}


# Eager tests run their jobs after these methods, which ``testing/commit_hooks.py`` wraps. No event comes late enough.

TRANSACTION_ENDS: Final[tuple[tuple[Any, str], ...]] = (
    (SessionTransaction, "commit"),
    (SessionTransaction, "__exit__"),
    (Transaction, "commit"),
    (Transaction, "__exit__"),
)


# Flask-SQLAlchemy


def engines_by_app(db: Any) -> Mapping[Any, Mapping[str | None, Engine]]:
    """Returns the engines of each application. The public ``db.engines`` needs an app context, and after ``bind(db)``
    Postroom's own threads do not know for which application to make one."""
    engines: Mapping[Any, Mapping[str | None, Engine]] = db._app_engines
    return engines
