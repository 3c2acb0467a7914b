"""Follows the life of every session, from the first call of ``bind`` on.

SQLAlchemy has no events for the creation and the closing of a session, for a rollback before its first statement, or
for the methods that bypass ``execute``. So those methods are wrapped.
"""

import asyncio
import re
import sys
from collections.abc import Callable
from contextvars import ContextVar
from functools import cache, partial, wraps
from typing import Any, Final

from sqlalchemy import Connection, TextClause, event
from sqlalchemy.orm import ORMExecuteState, Session, SessionTransaction
from sqlalchemy.util import await_only
from sqlalchemy.util.concurrency import in_greenlet

from postroom.outbox.after_commit import wake_now

from . import held
from .sessions import Use, known_use, note, scope

_closing_for: Final[ContextVar[BaseException | None]] = ContextVar("postroom_closing_for", default=None)
"""The exception for which an async session is closed. Its blocking half runs on another stack, and cannot see it."""

_COMMITTED: Final = "postroom.committed"
_WATCHED: Final = "postroom.watched"

_CHANGES_NOTHING: Final = re.compile(r"\s*(select|set|show|savepoint|release|rollback)\b", re.IGNORECASE)


def track_sessions() -> None:
    """Begins to follow sessions. It is idempotent."""
    _track_blocking()
    if (module := sys.modules.get("sqlalchemy.ext.asyncio")) is not None:
        _track_async(module.AsyncSession)


@cache
def _track_blocking() -> None:
    for name, around in (
        ("__init__", _create),
        ("rollback", _roll_back),
        ("close", _close),
        ("reset", _close),
        ("invalidate", _close),
        ("connection", _watch_connection),
        ("bulk_save_objects", _write_in_bulk),
        ("bulk_insert_mappings", _write_in_bulk),
        ("bulk_update_mappings", _write_in_bulk),
    ):
        if hasattr(Session, name):
            setattr(Session, name, _wrapped(getattr(Session, name), around))
    event.listen(Session, "after_transaction_create", _used)
    event.listen(Session, "before_attach", _changed)
    event.listen(Session, "before_flush", _changed)
    event.listen(Session, "do_orm_execute", _executes)
    event.listen(Session, "before_commit", _before_commit)
    event.listen(Session, "after_commit", _after_commit)
    event.listen(Session, "after_soft_rollback", _after_rollback)
    event.listen(Session, "after_transaction_end", _after_transaction)


@cache
def _track_async(kind: Any) -> None:
    def passing_the_exception(method: Any) -> Any:
        @wraps(method)
        async def wrapper(*arguments: Any) -> Any:
            token = _closing_for.set(sys.exception() or _closing_for.get())
            try:
                return await method(*arguments)
            finally:
                _closing_for.reset(token)

        return wrapper

    kind.close, kind.__aexit__ = passing_the_exception(kind.close), passing_the_exception(kind.__aexit__)


def _wrapped(method: Callable[..., Any], around: Callable[[Session, Callable[[], Any]], object]) -> Any:
    @wraps(method)
    def wrapper(self: Session, *arguments: Any, **options: Any) -> object:
        return around(self, lambda: method(self, *arguments, **options))

    return wrapper


def _create(session: Session, create: Callable[[], None]) -> None:
    create()
    note(session)


def _roll_back(session: Session, roll_back: Callable[[], None]) -> None:
    if not session.in_transaction():
        _after_rollback(session, None)
    roll_back()


def _close(session: Session, close: Callable[[], None]) -> None:
    use, publish = known_use(session), None
    if use is not None:
        use.is_open = use.managed
        if held.is_holding(use) and (not use.managed or held.has_changes(use)):
            publish = held.ended(use, sys.exception() or _closing_for.get())
        use.rollbacks += use.changed
        use.changed = False
    try:
        close()
    finally:
        _call(publish)


def _call(blocking: Callable[[], None] | None) -> None:
    if blocking is not None:
        if asyncio._get_running_loop() is not None and "greenlet" in sys.modules and in_greenlet():
            await_only(held.in_thread(blocking))
        else:
            blocking()


def _used(session: Session, *_: object) -> None:
    note(session)


def _changed(session: Session, *_: object) -> None:
    note(session).changed = True


def _executes(state: ORMExecuteState) -> None:
    use, statement = note(state.session), state.statement
    if not state.is_select and not (isinstance(statement, TextClause) and _CHANGES_NOTHING.match(statement.text)):
        use.changed = True


def _write_in_bulk(session: Session, write: Callable[[], None]) -> None:
    _changed(session)
    write()


def _watch_connection(session: Session, connect: Callable[[], Connection]) -> Connection:
    """Notices the writes on a connection that the session hands out, until its transaction ends."""
    connection, use = connect(), note(session)
    if not use.changed and connection not in (watched := session.info.setdefault(_WATCHED, {})):
        watched[connection] = partial(_executes_on_connection, use)
        event.listen(connection, "before_cursor_execute", watched[connection])
    return connection


def _executes_on_connection(use: Use, _: Any, cursor: Any, sql: str, values: Any, context: Any, many: bool) -> None:
    is_select = getattr(getattr(context, "invoked_statement", None), "is_select", False)
    if not is_select and not _CHANGES_NOTHING.match(sql):
        use.changed = True


def _before_commit(session: Session) -> None:
    if not session.in_nested_transaction() and (use := known_use(session)) is not None:
        held.write_held(session, use)
        use.committing = True


def _after_commit(session: Session) -> None:
    if not session.in_nested_transaction():
        session.info[_COMMITTED] = True


def _after_rollback(session: Session, transaction: SessionTransaction | None) -> None:
    if (use := known_use(session)) is None:
        return
    if transaction is None or transaction.parent is None:
        held.rolled_back(use)
        use.changed = False
        use.rollbacks += 1
    elif transaction.nested:
        held.rolled_back(use, transaction)


def _after_transaction(session: Session, transaction: SessionTransaction) -> None:
    if transaction.parent is None:
        for connection, listener in session.info.pop(_WATCHED, {}).items():
            event.remove(connection, "before_cursor_execute", listener)
        is_committed = session.info.pop(_COMMITTED, False)
        if (use := known_use(session)) is not None:
            use.committing = False
            if is_committed:
                use.changed, use.committed, use.committed_in = False, True, scope.get()
                wake_now(session)  # so that the remaining events do not overtake those in the outbox
                _call(held.committed(use))
