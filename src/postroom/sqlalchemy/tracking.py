"""Follows the life of every session and bare connection, from the first call of ``bind`` on."""

from collections.abc import Callable
from contextlib import suppress
from functools import cache
from typing import Final

from sqlalchemy import Connection, NestedTransaction, RootTransaction, Transaction, event
from sqlalchemy.orm import ORMExecuteState, Session, SessionTransaction

from postroom.base.system.libraries import imported
from postroom.errors import PostroomError
from postroom.extend import current, wake_after_session

from . import bare_connections, event_sessions, held_operations, internals
from .bare_connections import StandIn
from .blocking import call_blocking
from .sessions import SessionUse, caller, known_bare_use, known_use, note
from .writes import Evidence, count_statements, moments, writes_of

_COMMITTED: Final = "postroom.committed"
_CLOSING: Final = "postroom.closing"


def track_sessions() -> None:
    """Installs the wrappers and listeners that track the use, writes, commit, rollback and close of every session. It
    is idempotent."""
    internals.wrap(Session, _create, "__init__")
    internals.wrap(Session, _roll_back, "rollback")
    internals.wrap(Session, _close, "close", "reset", "invalidate")
    internals.wrap(SessionTransaction, _roll_back_block, "rollback")
    internals.wrap(Connection, _begin_connection, "begin")
    internals.wrap(Transaction, _commit_connection, "commit")
    internals.wrap(Transaction, _roll_back_connection, "rollback")
    internals.wrap(Transaction, _close_connection, "close")
    if (module := imported("sqlalchemy.ext.asyncio")) is not None:
        for kind in (module.AsyncSession, module.AsyncConnection):
            internals.pass_exceptions(kind, "close", "rollback", "__aexit__")
        for kind in (module.AsyncSessionTransaction, module.AsyncTransaction):
            internals.pass_exceptions(kind, "rollback", "__aexit__")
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
    if not isinstance(session, StandIn):
        note(session)
        if isinstance(session.bind, Connection) and (bare := bare_connections.of(session.bind)) is not None:
            bare.has_sessions = True


def _roll_back(session: Session, roll_back: Callable[[], None]) -> None:
    use = known_use(session)
    if use is not None:
        note(session)
    _undo(use, roll_back)


def _roll_back_block(transaction: SessionTransaction, roll_back: Callable[[], None]) -> None:
    """Surrounds the rollback of a ``begin()`` or a savepoint. That of a failed flush is left out, because the
    application has yet to end the transaction."""
    is_of_flush = transaction.parent is not None and not transaction.nested
    use = None if is_of_flush else known_use(transaction.session)
    _undo(use, roll_back, transaction if transaction.nested else None)


def _undo(use: SessionUse | None, roll_back: Callable[[], None], savepoint: object = None) -> None:
    """Discards the events that depend on a rollback, and afterwards publishes those that report its cause."""
    if use is None or use.is_rolling_back:
        roll_back()
        return
    reports = held_operations.before_rollback(use, internals.closing_error(), savepoint)
    if savepoint is None and (session := use.session()) is not None and session.in_transaction():
        # Other tasks may publish while the database rolls back.
        writes = writes_of(session)
        use.discards += writes.evidence > Evidence.ONLY_READS
        writes.is_rolled_back = True
    try:
        use.is_rolling_back = True
        roll_back()
    finally:
        use.is_rolling_back = False
        with suppress(PostroomError):  # It is logged, and must not hide the cause of the rollback.
            _publish(reports)


def _publish(publish: held_operations.Publish) -> None:
    if publish is not None:
        call_blocking(publish)
        current().workers.after_enqueue()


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
            event_sessions.note_close(session)
            publish = held_operations.closed(use, error)
        except BaseException:  # the task was cancelled while it asked the database
            publish = held_operations.closed(use, error, may_ask=False)
            raise
        finally:
            close()
    finally:
        session.info.pop(_CLOSING, None)
        _publish(publish)


def _transaction_created(session: Session, transaction: SessionTransaction) -> None:
    note(session)
    if transaction.parent is None:
        writes_of(session).began = next(moments)
        event_sessions.note_transaction(transaction)
    elif transaction.nested:
        writes_of(session).begin_savepoint(transaction)


def _connection_taken(session: Session, transaction: SessionTransaction, connection: Connection) -> None:
    if transaction.parent is None:
        writes = writes_of(session)
        writes.begin(bare_connections.mark_of(connection))
        if (bare := bare_connections.of(connection)) is not None:
            bare.has_sessions = True
            if bare.began > writes.began:  # The session has begun it.
                bare_connections.forget(connection)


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
    if transaction.nested:
        writes_of(session).undo_savepoint(transaction)


def _after_transaction(session: Session, transaction: SessionTransaction) -> None:
    """Updates a session's ``SessionUse`` when its outermost transaction ends. It then releases the events that are
    still held. SQLAlchemy calls this even if a rollback has failed."""
    if transaction.parent is not None:
        return
    is_committed = session.info.pop(_COMMITTED, False)
    closing = session.info.get(_CLOSING)
    use = closing or known_use(session)
    writes = writes_of(session)
    may_have_written = not is_committed and writes.evidence > Evidence.ONLY_READS
    if use is not None and not (is_committed or closing) and (use.managed or not writes.is_rolled_back):
        held_operations.before_rollback(use, None)  # These events have joined it since, or it was not announced.
    writes.end()
    if use is None:
        return
    use.committer = None
    use.discards += may_have_written
    use.transactions += 1
    publish = None
    if is_committed:
        wake_after_session(session)  # so that the remaining events do not overtake those in the outbox
        publish = held_operations.committed(use)
    elif not closing:
        publish = held_operations.ended(use)
    if publish is not None:
        call_blocking(publish)


# Bare connections


def _begin_connection(connection: Connection, begin: Callable[[], RootTransaction]) -> RootTransaction:
    transaction = begin()
    bare_connections.begin(connection, caller())
    return transaction


def _commit_connection(transaction: Transaction, commit: Callable[[], None]) -> None:
    connection = transaction.connection
    if transaction is not connection.get_transaction():
        commit()
        return
    use = known_bare_use(connection)
    if use is None or (session := use.session()) is None:
        commit()
        bare_connections.forget(connection)
        return
    use.committer = caller()
    held_operations.before_commit(session, use)
    try:
        commit()
    except BaseException:
        _roll_back_connection(transaction, lambda: None)
        raise
    bare_connections.forget(connection)
    use.is_open = False
    wake_after_session(session)
    if (publish := held_operations.committed(use)) is not None:
        call_blocking(publish)


def _roll_back_connection(transaction: Transaction, roll_back: Callable[[], None]) -> None:
    connection = transaction.connection
    is_savepoint = isinstance(transaction, NestedTransaction)
    is_root = transaction is connection.get_transaction()
    use = known_bare_use(connection) if is_root or is_savepoint else None
    try:
        _undo(use, roll_back, transaction if is_savepoint else None)
    finally:
        if is_root:
            bare_connections.forget(connection)
        if is_root and use is not None:
            use.is_open = False
            _publish(held_operations.ended(use))


def _close_connection(transaction: Transaction, close: Callable[[], None]) -> None:
    connection = transaction.connection
    use = known_bare_use(connection) if transaction is connection.get_transaction() else None
    if use is None or (session := use.session()) is None:
        _roll_back_connection(transaction, close)
        return
    bare_connections.forget(connection)
    _close(session, close)
