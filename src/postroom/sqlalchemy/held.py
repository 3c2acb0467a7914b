"""Events that have joined a session without ``connection=``.

The session holds them, as it holds an object after ``add``, and writes them when it commits. So a publish needs no
connection, takes no lock, and works from any thread. Three other moments settle them, and each asks ``writes.py``
whether the session has written. If it has not, the events depend on nothing, and are published. If it has:

- before a response starts, they are written into its transaction;
- at the end of a scope, they stay, because the session may still commit;
- when it is closed, they are discarded with its writes, and a warning names them.

The functions that settle events use the session's connections. They return the publishing as a ``Publish``, so that
the caller can first release the connection, or move to another thread.

On PostgreSQL a failed statement ends the transaction. If a request catches the error and answers without a rollback,
its events are published if the transaction had only run ``select()``, and discarded if it had written. After a
``text()`` statement that cannot be known, so the request fails.

A session that stays open in a worker or a WebSocket holds its events until it commits or the scope ends.
``send_event`` does not wait for a session that has not written, unless that was begun explicitly or the worker is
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
from sqlalchemy.exc import SQLAlchemyError
from sqlalchemy.orm import Session, SessionTransaction, SessionTransactionOrigin

from postroom.base.system import process_hooks
from postroom.base.system.threads import start
from postroom.base.system.windows import register_at_fork
from postroom.errors import NotPublished, PostroomError, PublishUnknown
from postroom.extend import Transaction, Uncommitted, current, join_transaction

from . import sessions, unbound_app
from .binding import Binding
from .blocking import call_blocking
from .sessions import Scope, Use
from .writes import Evidence, Writes, writes_of

log = logging.getLogger("postroom")

Publish = Callable[[], None] | None
"""A blocking function that publishes events and raises PostroomError, or None if there are none."""


class Held(Struct, eq=False):
    """A publish or a cancellation. ``write`` makes it part of a transaction, and ``at_once`` does it without one."""

    name: str
    write: Callable[[Transaction], object]
    at_once: Callable[[], object]
    binding: Binding
    events: Uncommitted | None = None
    """What it publishes, unless it is a cancellation."""
    scope: Scope | None = None
    outer: list[tuple[Use, int]] = []
    """The other sessions that were open, each with its number of rollbacks."""
    handling: int = 0
    """The ``id`` of the exception that was being handled, which therefore does not mean that the session failed."""
    errors: int = 0
    """The number of failures that the transaction had already."""
    savepoints: "list[weakref.ref[SessionTransaction]]" = []
    written_in: "list[weakref.ref[SessionTransaction]] | None" = None
    """The savepoints that were open when it was written early, or None if it has not been written."""


class _Holding(Struct):
    """The events of one session. ``writes`` keeps its connections, which can still be asked if it is collected."""

    writes: Writes
    events: list[Held] = []


_held: Final[dict[Use, _Holding]] = {}
_collected: Final = threading.Lock()
"""Held while the events of a garbage-collected session are published, so that the process does not exit meanwhile."""
_watched: Final[weakref.WeakSet[Use]] = weakref.WeakSet()


def hold(uses: list[Use], held: Held) -> None:
    """Adds a publish or a cancellation to the first of these sessions, and notes the others as the sessions around
    it. Raises PostroomError if the transaction for which it was called has been discarded."""
    sessions.refuse_if_late(held.name)
    uses[0].touch()
    held.scope, held.handling = sessions.scope.get(), id(sys.exception())
    held.outer = [(use, use.rollbacks) for use in uses[1:]]
    if held.scope is None:
        unbound_app.warn_if_in_request(held.name, held.binding, uses[0].user.is_pooled)
    _add(uses[0], held)


def _add(use: Use, held: Held) -> None:
    session = use.session()
    assert session is not None
    writes = writes_of(session)
    held.savepoints, held.errors = _savepoints(session), writes.errors
    _held.setdefault(use, _Holding(writes)).events.append(held)
    if (scope := held.scope) is not None:
        # A WebSocket's scope may see any number of sessions.
        others = {each: its for each, its in list(scope.holding.items()) if is_holding(each)}
        scope.holding = {**others, use: None if scope.is_long else session}
    if use not in _watched:
        _watched.add(use)
        weakref.finalize(session, _when_collected, use).atexit = False
    is_committing = use.committer is not None and use.committer == sessions.caller()
    if is_committing and session.is_active and _has_place(session, held.binding):
        _write(session, use)  # the commit has run a listener that publishes


def _savepoints(session: Session) -> "list[weakref.ref[SessionTransaction]]":
    found, transaction = [], session.get_nested_transaction()
    while transaction is not None:
        if transaction.nested and transaction.is_active:  # a listener of its rollback is outside it
            found.append(weakref.ref(transaction))
        transaction = transaction.parent
    return found


def is_holding(use: Use) -> bool:
    return bool(_events_of(use))


def uncommitted(event_id: str, binding: Binding) -> Uncommitted | None:
    """Returns the publish of this event if one of the caller's sessions holds it."""
    for use in reversed(list(_held)):
        for held in reversed(_events_of(use)):
            if held.events is not None and event_id in held.events.ids and use in sessions.candidates(binding):
                return held.events
    return None


def names() -> list[str]:
    """Returns the descriptions of the publishes and cancellations that any session holds."""
    return [each.name for use in list(_held) for each in _events_of(use)]


def _events_of(use: Use) -> list[Held]:
    holding = _held.get(use)
    return [] if holding is None else holding.events


# Writing


def before_commit(session: Session, use: Use) -> None:
    """Writes the held events into the session's transaction, unless ``_has_place`` is false even after a flush."""
    if (events := _events_of(use)) and not _has_place(session, events[0].binding):
        session.flush()  # a session that routes its statements shows only now whether it writes to the bound database
        if not _has_place(session, events[0].binding):
            return
    _write(session, use)


def _has_place(session: Session, binding: Binding) -> bool:
    """Returns whether events can be written into the session's transaction. If not, they stay held, and
    ``committed`` publishes them. No relay could read the outbox of a database in memory."""
    return current().test_relay is not None or (binding.bind_in(session) is not None and not binding.is_in_memory)


def _write(session: Session, use: Use) -> None:
    if any(each.written_in is None for each in _events_of(use)):
        join_transaction(session, partial(write_into, use=use))


def write_into(transaction: Transaction, use: Use) -> None:
    """Writes the session's held events that are not written yet into its transaction. It is also called before a
    publish with ``connection=``, which must not overtake them."""
    writes_of(transaction.connection).has_events = True
    named = len(transaction.written)
    for held in _events_of(use):
        if held.written_in is None:
            held.write(transaction)
            held.written_in = _savepoints(transaction.connection)
    del transaction.written[named:]  # this module warns if they are discarded


# The end of a transaction


def committed(use: Use) -> Publish:
    """Removes a session's held events after its commit, and returns the ``Publish`` for those that were not
    written."""
    holding = _held.pop(use, None)
    return None if holding is None else _publisher([each for each in holding.events if each.written_in is None])


def rolled_back(use: Use, savepoint: SessionTransaction | None = None) -> None:
    """Discards the events that were published in a savepoint, or without one all that the session holds. Earlier
    events that were written inside the savepoint count as not written again."""
    if savepoint is None:
        _held.pop(use, None)
    elif (holding := _held.get(use)) is not None:
        gone = weakref.ref(savepoint)
        holding.events = [each for each in holding.events if gone not in each.savepoints]
        for each in holding.events:
            if gone in (each.written_in or ()):
                each.written_in = None
        if not holding.events:
            del _held[use]


# Settling without a commit or a rollback


def before_response(use: Use) -> Publish:
    """Returns the ``Publish`` for the held events that depend on no write, and writes the others into their
    transaction where it can. Raises PostroomError or the database's error if an event cannot be stored."""
    publish = _release_for_client(use)
    if (session := use.session()) is not None and (holding := _held.get(use)) and _can_store_early(session, holding):
        _write(session, use)
    return publish


def before_chunk(started: int, use: Use) -> Publish:
    """Returns the ``Publish`` for the held events that depend on no write, before a chunk of a streamed response. A
    transaction that was begun explicitly after ``started``, the moment of the response's start, keeps its events."""
    transaction = None if (session := use.session()) is None else session.get_transaction()
    is_explicit = transaction is not None and transaction.origin is SessionTransactionOrigin.BEGIN
    if session is not None and is_explicit and writes_of(session).began > started:
        return None
    return _release_for_client(use)


def _release_for_client(use: Use) -> Publish:
    if use.managed or (holding := _held.get(use)) is None:
        return None
    depends = _dependence(holding)
    for held, answer in depends.items():
        if answer is None:
            raise NotPublished(
                f"{held.name} is not stored, because the transaction that it has joined has failed or lost its "
                "connection. After a database error that you catch, call session.rollback() and enqueue it again"
            )
    return _release(use, [each for each in depends if not depends[each]])


def _can_store_early(session: Session, holding: _Holding) -> bool:
    writes = holding.writes
    if writes.is_rolled_back or not _has_place(session, holding.events[0].binding):
        return False
    if holding.events[0].binding.url.get_backend_name() == "sqlite":
        # The first write would lock the whole file against the background tasks, until the session ends.
        return bool(writes.are_in_database())
    return not writes.errors or writes.are_in_database() is not None


def scope_ended(use: Use) -> Publish:
    """Returns the ``Publish`` for the held events that depend on no write, when a session outlives its request,
    worker or step. The other events stay held, and so do all those of a managed session."""
    if use.managed or (holding := _held.get(use)) is None:
        return None
    return _release(use, [each for each, depends in _dependence(holding).items() if depends is False])


def closed(use: Use, error: BaseException | None = None, may_ask: bool = True) -> Publish:
    """Returns the ``Publish`` for the held events that depend on no write, when nothing will commit a session, and
    discards the others with a warning. A managed session keeps the former.

    ``error`` is the exception that has ended the session. Without ``may_ask``, the database is not queried."""
    if (holding := _held.get(use)) is None:
        return None
    depends = _dependence(holding, may_ask)
    holding.events = [each for each in depends if depends[each] is False]
    for held in depends:
        if depends[held] is not False:
            _warn(held, "its session ended without committing its changes")
    # Postroom commits a managed session even after the application has closed it.
    return _release(use, [] if use.managed else holding.events, error)


def collect_in(managed: Use) -> None:
    """Moves the events that depend on no write from the sessions that a ``once`` worker has left open to its
    ``managed`` session."""
    seen: set[Use] = set()
    while (
        inner := {use for use in list(_held) if any(managed in dict(each.outer) for each in _events_of(use))} - seen
    ):
        seen.add(use := max(inner, key=lambda each: each.number))  # it may hand its events to an older one
        if (publish := scope_ended(use)) is not None:
            call_blocking(publish)  # these are from before the transaction


def release_unchanged() -> None:
    """Publishes the held events that depend on no write, of every session that has committed before."""
    for use in list(_held):
        if use.committed and (publish := scope_ended(use)) is not None:
            publish()


def _dependence(holding: _Holding, may_ask: bool = True) -> dict[Held, bool | None]:
    """Returns for each held event whether it depends on uncommitted writes, or None if that cannot be known. Without
    ``may_ask``, the database is not queried."""
    writes = holding.writes
    if may_ask and (answer := writes.exist()) is not None:
        return dict.fromkeys(holding.events, answer)
    return {each: _dependence_without_answer(each, writes) for each in holding.events}


def _dependence_without_answer(held: Held, writes: Writes) -> bool | None:
    if writes.is_rolled_back:
        return True
    if writes.evidence is Evidence.ONLY_READS:
        return False
    if not writes.errors:  # the connection is lost, and the application does not know it
        return None
    if held.errors == writes.errors:  # it was published after the application saw the failure
        return False
    return True if writes.evidence is Evidence.WRITES else None


def _release(use: Use, events: list[Held], error: BaseException | None = None) -> Publish:
    """Removes these events from a session that has not written, and returns the ``Publish`` for those that no open
    session around it takes over. An event is discarded with a warning if the code that published it has failed before
    the session committed, or if a session around it was rolled back."""
    if (holding := _held.get(use)) is None:  # another thread has settled them
        return None
    leaving, remaining = set(events), []
    holding.events = [each for each in holding.events if each not in leaving]
    if not holding.events:
        _held.pop(use, None)
    for held in events:
        failed = (error is not None and id(error) != held.handling) or (held.scope is not None and held.scope.failed)
        follows_commit = use.committed and use.committed_in is held.scope
        # After its own commit an event belongs to no other session, unless that commit was only a savepoint's.
        held.outer = [(each, before) for each, before in held.outer if each.managed or not follows_commit]
        outer = next((each for each, _ in held.outer if each.is_open and each.session() is not None), None)
        if failed and not follows_commit:
            _warn(held, "the code that enqueued it failed before its session committed")
        elif any(each.rollbacks != before for each, before in held.outer):
            _warn(held, "the session around it was rolled back")
        elif outer is not None:
            held.outer = [each for each in held.outer if each[0] is not outer]
            _add(outer, held)
        else:
            remaining.append(held)
    return _publisher(remaining)


def _warn(held: Held, why: str) -> None:
    log.warning("%s is discarded, because %s. To enqueue it in any case, pass outbox=False", held.name, why)


# Publishing


def _publisher(events: list[Held]) -> Publish:
    return partial(_publish, events) if events else None


def _publish(events: list[Held]) -> None:
    """Publishes at once, or through the outbox if the broker is unavailable. Raises PostroomError if both fail."""
    for done, held in enumerate(events):
        try:
            held.at_once()
        except PostroomError as error:
            if _write_to_outbox(events[done:]):
                return
            for lost in events[done:]:
                fate = "may not be" if lost is held and isinstance(error, PublishUnknown) else "is not"
                log.error(
                    "%s %s stored, because neither the broker nor an outbox took it: %s", lost.name, fate, error
                )
            raise


def _write_to_outbox(events: list[Held]) -> bool:
    """Writes the events in a transaction of their own. Returns whether it has committed."""
    binding = events[0].binding
    with suppress(PostroomError, SQLAlchemyError):  # the broker's error is raised instead
        if not (binding.is_in_memory or binding.is_broker):
            with binding.outbox_engine.begin() as connection:
                join_transaction(connection, lambda transaction: [held.write(transaction) for held in events])
            return True
    return False


# Sessions that are never closed


def _when_collected(use: Use) -> None:
    if is_holding(use):
        with suppress(RuntimeError):  # the process is exiting, and does it then
            start(partial(_abandoned, use), "postroom-session")  # a destructor must not wait for a database


def _abandoned(use: Use, error: Any = None) -> None:
    with _collected, suppress(PostroomError):  # it is logged
        marks = [] if (holding := _held.get(use)) is None else holding.writes.marks
        publish = closed(use, error)
        marks.clear()  # this returns the connections to their pool
        if publish is not None:
            publish()


def _at_exit() -> None:
    for use in list(_held):
        _abandoned(use, getattr(sys, "last_value", None))
    with _collected:
        pass


process_hooks.publishing_at_exit.insert(0, _at_exit)
register_at_fork(after_in_child=_held.clear)  # they are the parent's
