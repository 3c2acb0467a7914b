"""Events that have joined a session without ``connection=``.

The session holds them, as it holds an object after ``add``, and writes them when it commits. So a publish needs no
connection, takes no lock, and works from any thread. Three other moments settle them, and each asks ``writes.py``
whether the session has written. If it has not, the events depend on nothing, and are published. If it has:

- before a response starts, they are written into its transaction;
- at the end of a scope, they stay, because the session may still commit;
- when it is closed, they are discarded with its writes, and a warning names them.

An event also depends on the other sessions that were open at its publish. It waits for those that have written, and
is discarded if they lose their writes. A session that has only read discards nothing, unless the application rolls
back the very session that the event has joined.

The functions that settle events use the session's connections. They return the publishing as a ``Publish``, so that
the caller can first release the connection, or move to another thread.

On PostgreSQL a failed statement ends the transaction. If a request catches the error and answers without a rollback,
its events are published if the transaction had only run ``select()``, and discarded if it had written. After a
``text()`` statement that cannot be known, so the request fails.

A session that stays open in a handler or a WebSocket holds its events until it commits or the scope ends.
``send_event`` does not wait for a session that has not written, unless that was begun explicitly or the handler is
``once=True``.
"""

import logging
import sys
import threading
import weakref
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any, Final

from msgspec import Struct
from sqlalchemy import Connection
from sqlalchemy.exc import SQLAlchemyError
from sqlalchemy.orm import Session, SessionTransactionOrigin

from postroom.base.exception_groups import stems_from
from postroom.base.system import process_hooks
from postroom.base.system.threads import start
from postroom.base.system.windows import register_at_fork
from postroom.errors import NotPublished, PostroomError, PublishUnknown
from postroom.extend import Transaction, UncommittedPublish, current, join_transaction

from . import safety_copies, sessions, unbound_app
from .bare_connections import StandIn
from .binding import Binding
from .blocking import call_blocking
from .internals import savepoints_of
from .sessions import SessionScope, SessionUse
from .writes import Evidence, Writes, writes_of

log = logging.getLogger("postroom")

Publish = Callable[[], None] | None
"""A blocking function that publishes events and raises PostroomError, or None if there are none."""


class HeldOperation(Struct, eq=False):
    """A publish or a cancellation. ``write`` makes it part of a transaction, and ``at_once`` does it without one."""

    name: str
    write: Callable[[Transaction], object]
    at_once: Callable[[], object]
    binding: Binding
    events: UncommittedPublish | None = None
    """What it publishes, unless it is a cancellation."""
    scope: SessionScope | None = None
    holder: SessionUse | None = None
    """The session that holds it now."""
    joined: SessionUse | None = None
    """The caller's own session that it has joined, whose rollback discards it even without writes."""
    within: list[SessionUse] = []
    """The sessions on whose present transactions it depends, including ``holder``."""
    copy: str = ""
    """The holder of its safety copy, if it has one."""
    reported: BaseException | None = None
    """The exception that it reports. It is published after a rollback that this exception causes."""
    errors: int = 0
    """The number of failures that the transaction had already."""
    savepoints: list[weakref.ref[Any]] = []
    written_in: list[weakref.ref[Any]] | None = None
    """The savepoints that were open when it was written early, or None if it has not been written."""


class _SessionOperations(Struct):
    """The events of one session. ``writes`` keeps its connections, which can still be asked if it is collected."""

    writes: Writes
    events: dict[HeldOperation, None] = {}


_held: Final[dict[SessionUse, _SessionOperations]] = {}
_collected: Final = threading.Lock()
"""Held while the events of a garbage-collected session are published, so that the process does not exit meanwhile."""
_watched: Final[weakref.WeakSet[SessionUse]] = weakref.WeakSet()


def hold(uses: list[SessionUse], held: HeldOperation) -> None:
    """Adds a publish or a cancellation to the first of these sessions, and notes the others as the sessions around
    it. Raises PostroomError if the transaction for which it was called has been discarded."""
    sessions.refuse_if_late(held.name)
    joined = uses[0]
    if not sessions.is_bystander(joined, held.binding):
        joined.touch()
        held.joined = joined
    held.scope = sessions.scope.get()
    held.within = list(uses)
    held.savepoints = [savepoint for use in uses for savepoint in _savepoints(use.session())]
    for use in uses:
        use.surrounded[held] = None
    if held.scope is None:
        unbound_app.warn_if_in_request(held.name, held.binding, is_pooled=joined.user.is_pooled)
    _add(joined, held)


def _add(use: SessionUse, held: HeldOperation) -> None:
    session = use.session()
    assert session is not None
    writes = writes_of(session)
    held.holder = use
    held.errors = writes.errors
    _held.setdefault(use, _SessionOperations(writes)).events[held] = None
    scope = held.scope
    if scope is not None:
        # A WebSocket's scope may see any number of sessions, so it forgets those that hold no events any more.
        holding = {other: kept for other, kept in list(scope.holding.items()) if is_holding(other)}
        holding[use] = None if scope.is_long else session
        scope.holding = holding
    if use not in _watched:
        _watched.add(use)
        weakref.finalize(session, _when_collected, use).atexit = False
    is_committing = use.committer is not None and use.committer == sessions.caller()
    if is_committing and session.is_active and _has_place(session, held.binding):
        _write(session, use)  # The commit has run a listener that publishes.


def _savepoints(session: Session | None) -> list[weakref.ref[Any]]:
    if isinstance(session, StandIn):
        return [weakref.ref(savepoint) for savepoint in savepoints_of(session.bind)]
    savepoints: list[weakref.ref[Any]] = []
    transaction = None if session is None else session.get_nested_transaction()
    while transaction is not None:
        if transaction.nested and transaction.is_active:  # A listener of a savepoint's rollback is outside it.
            savepoints.append(weakref.ref(transaction))
        transaction = transaction.parent
    return savepoints


def is_holding(use: SessionUse) -> bool:
    return use in _held


def uncommitted(event_id: str, binding: Binding) -> UncommittedPublish | None:
    """Returns the publish of this event if one of the caller's sessions holds it."""
    for use in reversed(list(_held)):
        for held in reversed(_events_of(use)):
            if held.events is not None and event_id in held.events.ids and use in sessions.candidates(binding):
                return held.events
    return None


def keep_despite(events: UncommittedPublish, error: BaseException) -> None:
    """Lets held events survive a rollback that ``error`` causes."""
    for use in list(_held):
        for held in _events_of(use):
            if held.events is events:
                held.reported = error


def names() -> list[str]:
    """Returns the descriptions of the publishes and cancellations that any session holds."""
    return [held.name for use in list(_held) for held in _events_of(use)]


def _events_of(use: SessionUse) -> list[HeldOperation]:
    holding = _held.get(use)
    return [] if holding is None else list(holding.events)


# Writing


def before_commit(session: Session, use: SessionUse) -> None:
    """Writes the held events into the session's transaction, unless ``_has_place`` is false even after a flush."""
    events = _events_of(use)
    if events and not _has_place(session, events[0].binding):
        # A session that routes its statements shows only at the flush whether it writes to the bound database.
        session.flush()
        if not _has_place(session, events[0].binding):
            return
    _write(session, use)
    waiting = [held for held in _events_of(use) if held.written_in is None and _needs_copy(held, session)]
    if waiting and sessions.may_have_written(use):
        join_transaction(session, partial(_store_copies, waiting))


def _needs_copy(held: HeldOperation, session: Session) -> bool:
    """Returns whether an event has no safety copy, and this session's commit is a real one, which can store it."""
    is_nested = isinstance(session.bind, Connection) and not isinstance(session, StandIn)
    return not (held.copy or is_nested or current().test_relay or any(use.managed for use in held.within))


def _store_copies(events: list[HeldOperation], transaction: Transaction) -> None:
    for held in events:
        if held.events is not None:
            held.copy = safety_copies.store(transaction, held.binding, held.write)


def _has_place(session: Session, binding: Binding) -> bool:
    """Returns whether events can be written into the session's transaction. If not, they stay held, and
    ``committed`` publishes them. No relay could read the outbox of a database in memory."""
    if any(mark.connection.get_execution_options().get("postgresql_readonly") for mark in writes_of(session).marks):
        return False
    if current().test_relay is not None:
        return True
    return binding.bind_in(session) is not None and not binding.is_in_memory


def _write(session: Session, use: SessionUse) -> None:
    if _writable(use):
        join_transaction(session, partial(write_into, use=use))


def write_into(transaction: Transaction, use: SessionUse) -> None:
    """Writes the session's held events that are not written yet into its transaction. It is also called before a
    publish with ``connection=``, which must not overtake them."""
    session = use.session()
    assert session is not None
    writes_of(session).has_events = True
    written_before = len(transaction.written)
    for held in _writable(use):
        held.write(transaction)
        held.written_in = _savepoints(session)
    del transaction.written[written_before:]  # This module itself warns if they are discarded.


def _writable(use: SessionUse) -> list[HeldOperation]:
    """Returns the session's events that are not written yet, and that wait for no other session."""
    unwritten = [held for held in _events_of(use) if held.written_in is None]
    others = {other for held in unwritten for other in held.within if other is not use}
    awaited = {other for other in others if _must_wait(use, other)}
    return [held for held in unwritten if awaited.isdisjoint(held.within)]


def _must_wait(use: SessionUse, other: SessionUse) -> bool:
    """Returns whether ``other`` may lose writes after ``use`` has committed, without undoing that commit too."""
    session, other_session = use.session(), other.session()
    if session is None or other_session is None or other.managed:
        return False
    is_shared = isinstance(session.bind, Connection) and session.bind is other_session.bind
    return not is_shared and sessions.may_have_written(other)


# The end of a transaction


def committed(use: SessionUse) -> Publish:
    """Removes a session's held events after its commit, and returns the ``Publish`` for those that were not written
    and that wait for no other session."""
    use.committed, use.committed_in = True, sessions.scope.get()
    for held in _events_of(use):
        if held.written_in is not None:
            _remove(held)
    return ended(use)


def ended(use: SessionUse) -> Publish:
    """Ends all dependence on a session's transaction. Returns the ``Publish`` for the events that it still holds, and
    that no other session takes over."""
    publish = _release(use, _events_of(use))
    if not use.managed:
        for held in list(use.surrounded):
            _detach(held, use)
    return publish


def before_rollback(use: SessionUse, error: BaseException | None, savepoint: object = None) -> Publish:
    """Discards the events that depend on what a session is about to roll back: a savepoint, or else its transaction.
    Returns the ``Publish`` for those that report ``error``, the exception that causes the rollback."""
    undone = None if savepoint is None else weakref.ref(savepoint)
    for held in _events_of(use):
        if held.written_in is not None and (undone is None or undone in held.written_in):
            held.written_in = None
    events = [held for held in list(use.surrounded) if undone is None or undone in held.savepoints]
    joined = [held for held in events if held.joined is use]
    if len(joined) < len(events) and not use.managed and not _loses_writes(use):
        events = joined
    return _publisher(_discard(events, error))


def _loses_writes(use: SessionUse) -> bool:
    session = use.session()
    return session is not None and writes_of(session).would_be_lost()


def _discard(events: list[HeldOperation], error: BaseException | None) -> list[HeldOperation]:
    """Removes these events, and returns those that must be published because they report ``error``."""
    for held in events:
        _remove(held)
    return [held for held in events if _reports(held, error)]


def _reports(held: HeldOperation, error: BaseException | None) -> bool:
    if held.reported is None:
        return False
    if error is None and held.scope is not None and held.scope.failed:
        # Flask closes its session after it has handled the exception, and does not tell one that has a handler.
        error = held.scope.error or held.reported
    return stems_from(error, held.reported)


def _remove(held: HeldOperation) -> None:
    _take_from_holder(held)
    if held.copy:
        safety_copies.settle(held.copy)
    for use in list(held.within):
        _detach(held, use)


def _take_from_holder(held: HeldOperation) -> None:
    if held.holder is not None and (holding := _held.get(held.holder)) is not None:
        holding.events.pop(held, None)
        if not holding.events:
            _held.pop(held.holder, None)


def _detach(held: HeldOperation, use: SessionUse) -> None:
    held.within = [other for other in held.within if other is not use]
    use.surrounded.pop(held, None)


# Settling without a commit or a rollback


def before_response(use: SessionUse) -> Publish:
    """Returns the ``Publish`` for the held events that depend on no write, and writes the others into their
    transaction where it can. Raises PostroomError or the database's error if an event cannot be stored."""
    publish = _release_for_client(use)
    session = use.session()
    holding = _held.get(use)
    if session is not None and holding is not None and _can_store_early(session, holding):
        _write(session, use)
    return publish


def before_chunk(started: int, use: SessionUse) -> Publish:
    """Returns the ``Publish`` for the held events that depend on no write, before a chunk of a streamed response. A
    transaction that was begun explicitly after ``started``, the moment of the response's start, keeps its events."""
    session = use.session()
    if session is not None:
        transaction = session.get_transaction()
        is_explicit = transaction is not None and transaction.origin is SessionTransactionOrigin.BEGIN
        if is_explicit and writes_of(session).began > started:
            return None
    return _release_for_client(use)


def _release_for_client(use: SessionUse) -> Publish:
    holding = _held.get(use)
    if use.managed or holding is None:
        return None
    dependence = _dependence(holding)
    for held, depends in dependence.items():
        if depends is None:
            raise NotPublished(
                f"{held.name} is not stored, because the transaction that it has joined has failed or lost its "
                "connection. After a database error that you catch, call session.rollback() and enqueue it again"
            )
    return _release(use, [held for held, depends in dependence.items() if not depends])


def _can_store_early(session: Session, holding: _SessionOperations) -> bool:
    writes = holding.writes
    binding = next(iter(holding.events)).binding
    if writes.is_rolled_back or not _has_place(session, binding):
        return False
    if binding.url.get_backend_name() == "sqlite":
        # The first write would lock the whole file against the background tasks, until the session ends.
        return bool(writes.are_in_database())
    return not writes.errors or writes.are_in_database() is not None


def scope_ended(use: SessionUse) -> Publish:
    """Returns the ``Publish`` for the held events that depend on no write, when a session outlives its request,
    handler or step. The other events stay held, and so do all those of a managed session."""
    holding = _held.get(use)
    if use.managed or holding is None:
        return None
    return _release(use, [held for held, depends in _dependence(holding).items() if depends is False])


def closed(use: SessionUse, error: BaseException | None = None, may_ask: bool = True) -> Publish:
    """Returns the ``Publish`` for the held events that depend on no write, when nothing will commit a session. The
    events that depend on its writes are discarded with a warning. A managed session keeps the former.

    ``error`` is the exception that has ended the session. Without ``may_ask``, the database is not queried."""
    holding = _held.get(use)
    dependence = {} if holding is None else _dependence(holding, may_ask=may_ask)
    lost = [held for held, depends in dependence.items() if depends is not False]
    elsewhere = [held for held in list(use.surrounded) if held not in dependence and held.written_in is None]
    if elsewhere and (not may_ask or _loses_writes(use)):
        lost += elsewhere
    reports = _discard(lost, error)
    for held in lost:
        if held not in reports:
            log.warning(
                "%s is discarded, because its session ended without committing its changes. To enqueue it in any "
                "case, pass outbox=False",
                held.name,
            )
    # Postroom commits a managed session even after the application has closed it.
    return _publisher(reports + ([] if use.managed else _hand_over(use, _events_of(use))))


def collect_in(managed: SessionUse) -> None:
    """Moves the events that depend on no write from the sessions that a ``once`` handler has left open to its
    ``managed`` session."""
    seen: set[SessionUse] = set()
    while True:
        inner = [use for use in list(_held) if use not in seen and _holds_events_inside(use, managed)]
        if not inner:
            return
        # The newest session goes first, because it may hand its events to an older one.
        newest = max(inner, key=lambda use: use.number)
        seen.add(newest)
        publish = scope_ended(newest)
        if publish is not None:
            call_blocking(publish)  # These events are from before the transaction.


def _holds_events_inside(use: SessionUse, outer: SessionUse) -> bool:
    """Returns whether the session holds an event that was published while ``outer`` was open around it."""
    return use is not outer and any(outer in held.within for held in _events_of(use))


def release_unchanged() -> None:
    """Publishes the held events that depend on no write, of every session that has committed before."""
    for use in list(_held):
        if not use.committed:
            continue
        publish = scope_ended(use)
        if publish is not None:
            publish()


def release_after_commit() -> None:
    """Publishes the held events that depend on no write, of the caller's sessions that have committed before and have
    not begun another transaction explicitly."""
    for use in [use for use in list(_held) if use.committed]:
        holding = _held.get(use)
        if holding is None or not holding.events or holding.writes.is_explicit():
            continue
        if (
            use in sessions.candidates(next(iter(holding.events)).binding)
            and (publish := scope_ended(use)) is not None
        ):
            publish()


def _dependence(holding: _SessionOperations, may_ask: bool = True) -> dict[HeldOperation, bool | None]:
    """Returns for each held event whether it depends on uncommitted writes, or None if that cannot be known. Without
    ``may_ask``, the database is not queried."""
    writes = holding.writes
    has_writes = writes.exist() if may_ask else None
    if has_writes is not None:
        return dict.fromkeys(holding.events, has_writes)
    return {held: _dependence_without_answer(held, writes) for held in holding.events}


def _dependence_without_answer(held: HeldOperation, writes: Writes) -> bool | None:
    if writes.is_rolled_back:
        return True
    if writes.evidence is Evidence.ONLY_READS:
        return False
    if not writes.errors:  # The connection is lost, and the application does not know it.
        return None
    if held.errors == writes.errors:  # The event was published after the application saw the failure.
        return False
    if writes.evidence is Evidence.WRITES:
        return True
    return None


def _release(use: SessionUse, events: list[HeldOperation]) -> Publish:
    return _publisher(_hand_over(use, events))


def _hand_over(use: SessionUse, events: list[HeldOperation]) -> list[HeldOperation]:
    """Removes events from a session on which they do not depend, and gives each to the next open session around it.
    Returns those that have none."""
    free = []
    for held in events:
        if held not in use.surrounded:  # Another thread has settled it.
            continue
        _take_from_holder(held)
        _detach(held, use)
        others = [other for other in held.within if other.is_open and other.session() is not None]
        if use.committed and use.committed_in is held.scope:
            # After a commit, an event waits only for writes, or for the real commit if that was a savepoint's.
            others = [other for other in others if other.managed or sessions.may_have_written(other)]
        if others:
            _add(others[0], held)
        else:
            _remove(held)
            free.append(held)
    return free


# Publishing


def _publisher(events: list[HeldOperation]) -> Publish:
    def publish() -> None:
        _publish(events)
        safety_copies.delete_settled()

    return publish if events or safety_copies.any_settled() else None


def _publish(events: list[HeldOperation]) -> None:
    """Publishes at once, or through the outbox if the broker is unavailable. Raises PostroomError if both fail."""
    for index, held in enumerate(events):
        try:
            held.at_once()
        except PostroomError as error:
            unpublished = events[index:]
            if _write_to_outbox(unpublished):
                return
            for lost in unpublished:
                if lost is held and isinstance(error, PublishUnknown):
                    log.error(
                        "%s may not be stored, because neither the broker nor an outbox confirmed it. Check whether "
                        "it has taken effect before you repeat it. Reason: %s",
                        lost.name,
                        error,
                    )
                else:
                    log.error(
                        "%s is not stored, because neither the broker nor an outbox took it. Postroom does not try "
                        "again, so you must repeat it. Reason: %s",
                        lost.name,
                        error,
                    )
            raise


def _write_to_outbox(events: list[HeldOperation]) -> bool:
    """Writes the events in a transaction of their own. Returns whether it has committed."""
    binding = events[0].binding
    with suppress(PostroomError, SQLAlchemyError):  # The caller raises the broker's error instead.
        if not (binding.is_in_memory or binding.is_broker):
            with binding.outbox_engine.begin() as connection:
                join_transaction(connection, lambda transaction: [held.write(transaction) for held in events])
            return True
    return False


# Sessions that are never closed


def _when_collected(use: SessionUse) -> None:
    if is_holding(use):
        with suppress(RuntimeError):  # The process is exiting, so ``_at_exit`` settles the events.
            start(partial(_abandoned, use), "postroom-session")  # A destructor must not wait for a database.


def _abandoned(use: SessionUse, error: Any = None) -> None:
    with _collected, suppress(PostroomError):  # ``_publish`` has logged the error.
        holding = _held.get(use)
        marks = [] if holding is None else holding.writes.marks
        publish = closed(use, error)
        marks.clear()  # This returns the connections to their pool.
        if publish is not None:
            publish()


def _at_exit() -> None:
    for use in list(_held):
        _abandoned(use, getattr(sys, "last_value", None))
    with _collected:
        pass


process_hooks.publish_at_exit(_at_exit)
register_at_fork(after_in_child=_held.clear)  # The held events belong to the parent.
