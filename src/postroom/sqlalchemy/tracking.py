"""Follows the life of every session, from the first call of ``bind`` on."""

from collections.abc import Callable
from functools import cache
from typing import Final

from sqlalchemy import Connection, event
from sqlalchemy.orm import ORMExecuteState, Session, SessionTransaction

from postroom.base.system.libraries import imported
from postroom.extend import current, wake_after_session

from . import event_sessions, held_operations, internals
from .blocking import call_blocking
from .sessions import known_use, note, scope
from .shared_transaction import GuestConnection
from .writes import Evidence, TransactionMark, count_statements, moments, writes_of

_COMMITTED: Final = "postroom.committed"
_CLOSING: Final = "postroom.closing"


def track_sessions() -> None:
    """Installs the wrappers and listeners that track the use, writes, commit, rollback and close of every session. It
    is idempotent."""
    internals.wrap_sessions(_create, _roll_back, _close)
    if (module := imported("sqlalchemy.ext.asyncio")) is not None:
        internals.wrap_async_sessions(module.AsyncSession)
    count_statements()
    _listen()


@cache
def _listen() -> None:
    event.listen(Session, "after_transaction_create", _transaction_created)
    event.listen(Session, "after_begin", _connection_taken, insert=True)
    event.listen(Session, "transient_to_pending", _added)
    event.listen(Session, "before_flush", _used, insert=True)
    event.listen(Session, "do_orm_execute", _executes)
    event.listen(Session, "before_commit", _before_commit, insert=True)
    event.listen(Session, "after_commit", _after_commit)
    event.listen(Session, "after_rollback", _after_rollback, insert=True)
    event.listen(Session, "after_soft_rollback", _after_soft_rollback)
    event.listen(Session, "after_transaction_end", _after_transaction)


def _create(session: Session, create: Callable[[], None]) -> None:
    create()
    note(session)


def _roll_back(session: Session, roll_back: Callable[[], None]) -> None:
    if (use := known_use(session)) is not None:
        note(session)
        if session.in_transaction():
            # Other tasks may publish while the database rolls back.
            writes = writes_of(session)
            use.discards += writes.evidence > Evidence.ONLY_READS
            writes.is_rolled_back = True
        else:
            held_operations.rolled_back(use)
            use.rollbacks += 1
    roll_back()


def _close(session: Session, close: Callable[[], None]) -> None:
    if (use := known_use(session)) is None:
        close()
        return
    publish = None
    error = internals.closing_error()
    use.is_open, session.info[_CLOSING] = use.managed, use
    try:
        try:
            use.discards += session.in_transaction() and writes_of(session).evidence > Evidence.ONLY_READS
            publish = held_operations.closed(use, error)
        except BaseException:  # the task was cancelled while it asked the database
            publish = held_operations.closed(use, error, may_ask=False)
            raise
        finally:
            close()
    finally:
        session.info.pop(_CLOSING, None)
        if publish is not None:
            call_blocking(publish)
            current().workers.after_enqueue()


def _transaction_created(session: Session, transaction: SessionTransaction) -> None:
    note(session)
    if transaction.parent is None:
        writes_of(session).began = next(moments)
        event_sessions.note_transaction(transaction)
    elif transaction.nested:
        writes_of(session).begin_savepoint(transaction)


def _connection_taken(session: Session, transaction: SessionTransaction, connection: Connection) -> None:
    if transaction.parent is None:
        writes_of(session).begin(
            TransactionMark(connection, connection.has_written if isinstance(connection, GuestConnection) else None)
        )


def _added(session: Session, instance: object) -> None:
    note(session)
    writes_of(session).has_added = True


def _used(session: Session, *_: object) -> None:
    note(session)


def _executes(state: ORMExecuteState) -> None:
    note(state.session)


def _before_commit(session: Session) -> None:
    if not session.in_nested_transaction():
        use = note(session)  # ``async_sessionmaker.begin`` commits, and so calls listeners, in a task of its own
        use.committer = use.user
        held_operations.before_commit(session, use)


def _after_commit(session: Session) -> None:
    if not session.in_nested_transaction():
        session.info[_COMMITTED] = True


def _after_rollback(session: Session) -> None:
    # A failed flush rolls the database back, but the session's transaction lasts until the application ends it.
    if not session.in_nested_transaction():
        writes_of(session).is_rolled_back = True


def _after_soft_rollback(session: Session, transaction: SessionTransaction) -> None:
    if transaction.nested and (use := known_use(session)) is not None:
        held_operations.rolled_back(use, transaction)
        writes_of(session).undo_savepoint(transaction)


def _after_transaction(session: Session, transaction: SessionTransaction) -> None:
    """Updates a session's ``SessionUse`` when its outermost transaction ends. After a commit it publishes the events
    that are still held, and after a rollback it discards them. SQLAlchemy calls this even if the rollback has
    failed."""
    if transaction.parent is not None:
        return
    is_committed = session.info.pop(_COMMITTED, False)
    closing = session.info.get(_CLOSING)
    use = closing or known_use(session)
    writes = writes_of(session)
    may_have_written = not is_committed and writes.evidence > Evidence.ONLY_READS
    writes.end()
    if use is None:
        return
    use.committer = None
    use.discards += may_have_written
    use.rollbacks += may_have_written or not (is_committed or closing)
    if is_committed:
        use.committed, use.committed_in = True, scope.get()
        wake_after_session(session)  # so that the remaining events do not overtake those in the outbox
        if (publish := held_operations.committed(use)) is not None:
            call_blocking(publish)
    elif not closing:
        held_operations.rolled_back(use)
