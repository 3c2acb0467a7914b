"""Keeps the sessions of one event from the next.

Each event has its own instances of the bound scoped sessions, which are closed when it ends. If it fails, the
transactions that it has begun in other sessions are rolled back, because such a session may serve the next event too.
An event that returns with uncommitted writes has failed.
"""

import logging
import threading
import weakref
from collections.abc import Callable, Hashable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from functools import partial
from typing import Any, Final

from sqlalchemy import Connection
from sqlalchemy.exc import SQLAlchemyError
from sqlalchemy.orm import Session, SessionTransaction

from postroom.base.system.contexts import uninherited
from postroom.errors import PostroomError
from postroom.extend import current

from . import bare_connections, sessions
from .bare_connections import StandIn
from .sessions import Caller, SessionScope, caller
from .writes import Evidence, writes_of

log = logging.getLogger("postroom")

Ending = tuple[Session, Callable[[], None]]
"""A session, and the function that closes it or rolls it back."""

running: Final[ContextVar[EventSessions | None]] = uninherited("postroom_event_sessions", default=None)


class EventSessions:
    """The sessions of one run of a handler, on all threads and tasks that have its context."""

    def __init__(self, scope: SessionScope) -> None:
        self.scope = scope
        scope.since = scope.began  # In a test, it may run inside a request.
        self.has_returned = False
        self._has_lost_writes = False
        self.scoped: dict[Hashable, tuple[Any, Caller]] = {}
        self.begun: weakref.WeakKeyDictionary[SessionTransaction, Caller] = weakref.WeakKeyDictionary()
        self._busy: set[int] = set()
        self._is_over = False

    def left_open(self) -> list[Session]:
        """Returns the sessions and bare connections in which the event may have left writes, and that are idle."""
        begun = [*self._transactions(), *self._connections()]
        idle = [session for session, owner in begun if not self._is_running(owner)]
        return [session for session in idle if writes_of(session).evidence > Evidence.ONLY_READS]

    def check(self, session: Session) -> None:
        """Notes whether a session that nobody will commit has writes. A failed transaction does not count, because
        the handler has seen its error."""
        writes = writes_of(session)
        if writes.began > self.scope.began or isinstance(session, StandIn):
            self._has_lost_writes |= bool(writes.exist()) and not writes.is_autocommit()

    def refuse_lost_writes(self) -> None:
        if self._has_lost_writes:
            raise PostroomError(
                "the job has returned with uncommitted writes, which are not saved: end each transaction with "
                "commit() or rollback()"
            )

    def end(self) -> list[Ending]:
        """Marks the event as over, and returns the calls that close its scoped sessions and, if it has failed, roll
        back its transactions. A session whose thread or task still runs, as after a time limit, is left out."""
        self._is_over = True
        return self._endings(lambda owner: not self._is_running(owner))

    def _endings(self, includes: Callable[[Caller], bool]) -> list[Ending]:
        endings: list[Ending] = []
        for key, (scoped, owner) in list(self.scoped.items()):
            if includes(owner) and self.scoped.pop(key, None) is not None:
                session = getattr(scoped, "sync_session", scoped)
                endings.append((session, partial(_end_or_warn, session.close)))
        if self.scope.failed:
            endings += [
                (session, partial(_end_or_warn, session.rollback))
                for session, owner in self._transactions()
                # In a test, the rollback of a session on a given connection may undo the test's own data.
                if includes(owner) and not (current().test_relay and isinstance(session.bind, Connection))
            ]
            endings += [
                (stand_in, partial(_end_or_warn, stand_in.bind.rollback))
                for stand_in, owner in self._connections()
                if includes(owner)
            ]
        return endings

    def is_on_busy_thread(self, session: Session | None) -> bool:
        return any(other is session and owner.thread in self._busy for other, owner in self._transactions())

    @contextmanager
    def on_thread(self, scope: SessionScope | None) -> Iterator[None]:
        """Makes this event and ``scope`` current on a pool's thread, and marks the thread as busy meanwhile. If the
        event has ended by the end of the block, it ends the sessions that the thread has left open."""
        thread, outer_event, outer_scope = threading.get_ident(), running.set(self), sessions.scope.set(scope)
        self._busy.add(thread)
        try:
            yield
        finally:
            self._busy.discard(thread)
            running.reset(outer_event)
            sessions.scope.reset(outer_scope)
            sessions.forget_inherited()
            if self._is_over:
                for _, end in self._endings(lambda owner: owner.thread == thread):
                    end()

    def _transactions(self) -> list[tuple[Session, Caller]]:
        """Returns the sessions that are still in a transaction which this event has begun."""
        begun = list(self.begun.items()) if self.begun else []
        return [
            (transaction.session, owner)
            for transaction, owner in begun
            if transaction.session.get_transaction() is transaction
        ]

    def _connections(self) -> list[tuple[StandIn, Caller]]:
        """Returns the bare connections that are still in a transaction which this event has begun."""
        begun = [bare for bare in bare_connections.in_context() if bare.began > self.scope.began]
        return [(sessions.stand_in_for(bare), bare.owner) for bare in begun]

    def _is_running(self, owner: Caller) -> bool:
        task = None if owner.task is None or owner.task == self.scope.task else owner.task()
        return owner.thread in self._busy or (task is not None and not task.done())


def _end_or_warn(end: Callable[[], None]) -> None:
    try:
        end()
    except SQLAlchemyError as error:
        # The transaction is gone in any case, and the event must not run again because of this.
        log.warning(
            "a database session that a job has left open could not be ended. The job does not run again for this: %s",
            error,
        )


def note_transaction(transaction: SessionTransaction) -> None:
    """Records that the running event, if there is one, has begun this transaction."""
    if (event := running.get()) is not None:
        event.begun[transaction] = caller()


def note_close(session: Session) -> None:
    """Checks a session that is closed after its handler has returned. Flask's teardown does that."""
    event = running.get()
    if event is not None and event.has_returned and writes_of(session).evidence > Evidence.ONLY_READS:
        event.check(session)


def separate_by_event(scoped: Any) -> None:
    """Gives each event its own instances of a ``scoped_session`` or ``async_scoped_session``. It is idempotent."""
    if not isinstance(scoped.registry, _SessionRegistry):
        scoped.registry = _SessionRegistry(scoped.registry, scoped.session_factory)


class _SessionRegistry:
    """Takes the place of a scoped session's registry. Outside events it leaves everything to the original."""

    def __init__(self, original: Any, create: Callable[[], Any]) -> None:
        self._original = original
        self._create = create
        self._scope_key = getattr(original, "scopefunc", threading.get_ident)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._original, name)

    def __call__(self) -> Any:
        if (event := self._event()) is None:
            return self._original()
        if not self.has():
            self.set(self._create())
        return event.scoped[self._key()][0]

    def has(self) -> bool:
        event = self._event()
        if event is None:
            return bool(self._original.has())
        return self._key() in event.scoped

    def set(self, session: Any) -> None:
        if (event := self._event()) is None:
            self._original.set(session)
        else:
            event.scoped[self._key()] = session, caller()

    def clear(self) -> None:
        if (event := self._event()) is None:
            self._original.clear()
        else:
            event.scoped.pop(self._key(), None)

    def _key(self) -> Hashable:
        return self, self._scope_key()

    def _event(self) -> EventSessions | None:
        event = running.get()
        # A test's own session may be the only one that sees the test's data, so its handlers use that one.
        if event is not None and current().test_relay is not None and self._original.has():
            return None
        return event
