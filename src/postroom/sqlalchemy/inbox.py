"""The inbox in the bound database, and the session of a handler that runs once."""

import random
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from typing import Any

from sqlalchemy import Connection, exc
from sqlalchemy.orm import Session
lazy from sqlalchemy.ext.asyncio import AsyncSession

from postroom.base.databases.dialect import Dialect, vendor_of
from postroom.base.signals import Retry
from postroom.errors import PostroomError
from postroom.extend import Transaction, current
from postroom.extensions.inbox.cleanup import Execute
from postroom.extensions.inbox.inbox import SQLInbox

from . import bare_connections, held_operations
from .binding import Binding
from .internals import in_greenlet
from .results import SQLAlchemyResults
from .sessions import candidates, joining, use_of
from .shared_transaction import SharedTransaction, current_transaction, refuse_autocommit
from .statements import connected, execute, make_tables, source_of


def current_session() -> Session:
    """Returns the session of the running ``once=True`` job, or of the function that ``run.once`` has called. Its
    transaction also records the job, and is committed when the function returns. ``commit()`` and ``rollback()`` may
    be called earlier, and act on a savepoint.

    Raises:
        LookupError: No such function is running here, or it is async and needs ``current_async_session``.
    """
    session = _session("current_session")
    if not isinstance(session, Session) and current().test_relay is not None and in_greenlet():
        return _blocking(session)  # the function is not async, but the test's connection is
    if not isinstance(session, Session):
        raise LookupError("the function that runs once is async: call current_async_session()")
    return session


def current_async_session() -> AsyncSession:
    """Does what ``current_session`` does, for an async job or step."""
    session: AsyncSession | Session = _session("current_async_session")
    if isinstance(session, Session):
        raise LookupError("the function that runs once is not async: call current_session()")
    return session


def _session(call: str) -> Any:
    shared = current_transaction()
    if shared is None:
        raise LookupError(
            f"{call}() is for a job with once=True, or a function of run.once: elsewhere, open a session from "
            "your own factory"
        )
    return shared.session


class SQLAlchemyInbox(SQLInbox):
    """The inbox of one queue in the bound database. Raises SettingsError if its engine is not known yet."""

    def __init__(self, queue: str, binding: Binding) -> None:
        vendor = vendor_of(binding.url.get_backend_name())
        name = f"database {binding.url.database!r}"
        super().__init__(queue, name, Dialect(vendor, error=exc.SQLAlchemyError))
        self._binding = binding

    def start(self) -> None:
        if current().test_relay is not None:  # the test may use another database than the bound one
            return
        source = source_of(self._binding)
        try:
            make_tables(source)
            connected(source, partial(refuse_autocommit, queue=self._named))
        except exc.SQLAlchemyError as error:
            raise PostroomError(
                f"queue {self._named!r} is once=True, and {self._database}, where it records, cannot be used: "
                f"{getattr(error, 'orig', error)}"
            ) from error

    def record_at_commit(self, event_id: str, requested_at: float) -> bool:
        def write(transaction: Transaction) -> None:
            self._record_as_cancelled(
                lambda statement, values, changes: transaction.execute(statement, values), event_id, requested_at
            )

        uses = candidates(self._binding)
        if uses:
            self._update_stored_name()
            if current().test_relay is not None:  # ``start`` has not created the tables
                connected(source_of(self._binding), bool)
            name = f"the record that cancels job {event_id} of queue {self._named!r}"
            held_operations.hold(
                uses,
                held_operations.HeldOperation(
                    name, write, partial(self.record_cancellation, event_id, requested_at), self._binding
                ),
            )
        return bool(uses)

    def _find_prefix(self) -> str:
        return SQLAlchemyResults(self._binding).prefix()

    def _in_transaction[T](self, act: Callable[[Execute], T]) -> T:
        is_connected = False

        def run(connection: Connection) -> T:
            nonlocal is_connected
            is_connected = True
            shared = SharedTransaction(self._binding, connection, self._named)
            return shared.run(lambda: self._with_session(shared, partial(act, partial(execute, connection))))

        try:
            return connected(source_of(self._binding), run)
        except exc.TimeoutError as error:
            if is_connected:
                raise
            raise Retry(
                f"{self._database} has no free connection: {error}", after=random.uniform(0.1, 1.0)
            ) from error

    def _with_session[T](self, shared: SharedTransaction, act: Callable[[], T]) -> T:
        """Calls ``act`` with a new session, which publishes join, and which the bound scoped session returns."""
        bare_connections.forget(shared.connection)
        is_async = shared.connection.dialect.is_async
        session = shared.session = self._binding.new_async_session() if is_async else self._binding.new_session()
        with ExitStack() as stack:
            stack.callback(_blocking(session).close)
            source = (
                self._binding._async if is_async else getattr(self._binding.flask_db, "session", self._binding._sync)
            )
            if hasattr(source, "registry"):
                _substitute(source.registry, session, stack)
            stack.enter_context(joining(session))
            stack.callback(_blocking(session).rollback)
            return act()

    def _prepare_commit(self) -> None:
        shared = current_transaction()
        assert shared is not None
        session = _blocking(shared.session)
        if not session.is_active:
            raise self._rolled_back()
        if not shared.failure and not shared.connection.invalidated:
            held_operations.collect_in(use_of(session))
            if not session.in_transaction():  # its factory may have turned autobegin off
                session.begin()
            shared.is_ending = True
            session.commit()
        if not shared.can_commit():
            raise self._rolled_back(shared.failure)

    def _rolled_back(self, why: str = "") -> Exception:
        why = why or "the job caught a database error. Call session.rollback() after that, or raise"
        return PostroomError(f"the transaction of queue {self._named!r}, which writes once, is rolled back: {why}")


def _blocking(session: Any) -> Session:
    sync_session: Session = getattr(session, "sync_session", session)
    return sync_session


def _substitute(registry: Any, session: Any, stack: ExitStack) -> None:
    """Makes a scoped session return ``session`` until the stack is closed."""
    try:
        stack.callback(partial(registry.set, registry()) if registry.has() else registry.clear)
    except RuntimeError:  # Flask-SQLAlchemy has no session outside an application context
        return
    registry.set(session)
