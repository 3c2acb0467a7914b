"""Events that have joined a session without ``connection=``.

The session holds them, as it holds an object after ``add``, and writes them when it commits. So a publish needs no
connection, takes no lock, and works from any thread. If the session ends without a commit or a rollback, there are
two cases. If it has changed nothing, the events depend on nothing, and are published. Otherwise they are discarded
with the changes, and a warning names them.
"""

import asyncio
import logging
import os
import sys
import threading
import weakref
from collections.abc import Awaitable, Callable, Iterator
from contextlib import suppress
from contextvars import copy_context
from functools import partial
from typing import Any, Final

from msgspec import Struct
from sqlalchemy.exc import SQLAlchemyError
from sqlalchemy.orm import Session, SessionTransaction, SessionTransactionOrigin

from postroom.brokers import process_hooks
from postroom.errors import PostroomError
from postroom.outbox.connection import join
from postroom.outbox.rows import Transaction
from postroom.runtime.runtime import current
from postroom.threads import start

from . import sessions
from .binding import Binding
from .sessions import Scope, Use

log = logging.getLogger("postroom")


class Held(Struct, eq=False):
    """A publish or a cancellation. ``write`` makes it part of a transaction, and ``at_once`` does it without one."""

    name: str
    write: Callable[[Transaction], object]
    at_once: Callable[[], object]
    binding: Binding
    scope: Scope | None = None
    outer: list[tuple[Use, int]] = []
    """The other sessions that were open, each with its number of rollbacks."""
    handling: int = 0
    """The ``id`` of the exception that was being handled, which therefore does not mean that the session failed."""
    savepoints: "list[weakref.ref[SessionTransaction]]" = []
    written_in: "list[weakref.ref[SessionTransaction]] | None" = None
    """The savepoints that were open when it was written early, or None if it has not been written."""


_held: Final[dict[Use, list[Held]]] = {}
_collected: Final = threading.Lock()
"""Held while the events of a garbage-collected session are published, so that the process does not exit meanwhile."""
_watched: Final[weakref.WeakSet[Use]] = weakref.WeakSet()


def hold(uses: list[Use], held: Held) -> None:
    """Adds a publish or a cancellation to the first of these sessions. Raises PostroomError."""
    sessions.refuse_if_late()
    held.scope, held.handling = sessions.scope.get(), id(sys.exception())
    held.outer = [(use, use.rollbacks) for use in uses[1:]]
    _add(uses[0], held)


def _add(use: Use, held: Held) -> None:
    session = use.session()
    assert session is not None
    held.savepoints = _savepoints(session)
    _held.setdefault(use, []).append(held)
    if held.scope is not None:
        # A WebSocket's scope may see any number of sessions.
        held.scope.holding = {use, *filter(is_holding, held.scope.holding)}
    if use not in _watched:
        _watched.add(use)
        weakref.finalize(session, _when_collected, use).atexit = False
    if use.committing and session.is_active:
        write_held(session, use)  # the commit's own flush has run a listener that publishes


def _savepoints(session: Session) -> "list[weakref.ref[SessionTransaction]]":
    found, transaction = [], session.get_nested_transaction()
    while transaction is not None:
        if transaction.nested:
            found.append(weakref.ref(transaction))
        transaction = transaction.parent
    return found


# Writing


def write_held(session: Session, use: Use) -> None:
    """Writes what the session holds, before it commits."""
    unwritten = next((each for each in _held.get(use, ()) if each.written_in is None), None)
    if unwritten is None:
        return
    if unwritten.binding.is_in_memory and current().test_relay is None:
        return  # no relay could read its outbox, so ``committed`` publishes them
    join(session, partial(write_into, use=use), unwritten.binding.bind_in(session))


def write_into(transaction: Transaction, use: Use) -> None:
    """Writes what the session holds into its transaction. An event with ``connection=`` must not overtake it."""
    use.changed = True
    named = len(transaction.written)
    for held in _held.get(use, ()):
        if held.written_in is None:
            held.write(transaction)
            held.written_in = _savepoints(transaction.connection)
    del transaction.written[named:]  # this module warns if they are discarded


# The end of a transaction, a session or a scope


def committed(use: Use) -> Callable[[], None] | None:
    """Forgets what a commit has written. Returns a function that publishes the rest, if there is any."""
    return _publisher([each for each in _held.pop(use, ()) if each.written_in is None])


def rolled_back(use: Use, savepoint: SessionTransaction | None = None) -> None:
    """Discards what was published in a savepoint, or in the whole transaction."""
    if savepoint is None:
        _held.pop(use, None)
    elif use in _held:
        gone = weakref.ref(savepoint)
        _held[use] = [each for each in _held[use] if gone not in each.savepoints]
        for each in _held[use]:
            if gone in (each.written_in or ()):
                each.written_in = None


def ended(use: Use, error: BaseException | None = None) -> Callable[[], None] | None:
    """Settles what a session still holds when nothing will commit it. ``error`` is the exception that has ended it.
    Returns a blocking function that publishes the events that remain, if there are any."""
    changed, remaining = has_changes(use), []
    for held in _held.pop(use, ()):
        failed = (error is not None and id(error) != held.handling) or (held.scope is not None and held.scope.failed)
        follows_commit = use.committed and use.committed_in is held.scope
        # After its own commit an event belongs to no other session, unless that commit was only a savepoint's.
        held.outer = [(each, before) for each, before in held.outer if each.managed or not follows_commit]
        outer = next((each for each, _ in held.outer if each.is_open and each.session() is not None), None)
        if changed:
            _warn(held, "its session ended without committing its changes")
        elif failed and not follows_commit:
            _warn(held, "the code that published it failed before its session committed")
        elif any(each.rollbacks != before for each, before in held.outer):
            _warn(held, "the session around it was rolled back")
        elif outer is not None:
            held.outer = [each for each in held.outer if each[0] is not outer]
            _add(outer, held)
        else:
            remaining.append(held)
    return _publisher(remaining)


def scope_ended(scope: Scope) -> Iterator[Callable[[], None]]:
    """Does the same for the sessions that outlive a request or a worker. One that has changes may still commit."""
    while scope.holding:
        use = max(scope.holding, key=lambda each: each.number)  # it may hand its events to an older one
        scope.holding.remove(use)
        if is_holding(use) and not has_changes(use) and not use.managed and (publish := ended(use)) is not None:
            yield publish


def release_unchanged() -> None:
    """Publishes what the sessions without changes hold after their last commit, as if they were closed now."""
    for use in list(_held):
        if use.committed and not (has_changes(use) or use.managed) and (publish := ended(use)) is not None:
            publish()


def in_thread(publish: Callable[[], None]) -> Awaitable[None]:
    """Starts to publish on another thread, which goes on if the task is cancelled."""
    return asyncio.shield(asyncio.get_running_loop().run_in_executor(None, copy_context().run, publish))


def names() -> list[str]:
    """Names everything that sessions hold."""
    return [each.name for events in list(_held.values()) for each in events]


def is_holding(use: Use) -> bool:
    return bool(_held.get(use))


def has_changes(use: Use) -> bool:
    session = use.session()
    return use.changed or (session is not None and bool(session.new or session.deleted or session.dirty))


def only_reads(use: Use) -> bool:
    """Returns whether the session has no changes, and is in no transaction that was begun on purpose."""
    session = use.session()
    transaction = None if session is None else session.get_nested_transaction() or session.get_transaction()
    is_begun = transaction is not None and transaction.origin is not SessionTransactionOrigin.AUTOBEGIN
    return not (use.managed or is_begun or has_changes(use))


def _warn(held: Held, why: str) -> None:
    log.warning("%s is discarded, because %s. Commit the session, or publish with outbox=False", held.name, why)


def _publisher(events: list[Held]) -> Callable[[], None] | None:
    return partial(_publish, events) if events else None


def _publish(events: list[Held]) -> None:
    """Publishes at once, or through the outbox if the broker is unavailable. Raises PostroomError if both fail."""
    # The outbox comes second, because it takes a connection from a pool that requests like this one may have emptied.
    for done, held in enumerate(events):
        try:
            held.at_once()
        except PostroomError as error:
            if _write_apart(events[done:]):
                return
            for lost in events[done:]:
                log.error("%s may be lost, because it could not be published after its session: %s", lost.name, error)
            raise


def _write_apart(events: list[Held]) -> bool:
    """Writes the events in a transaction of their own. Returns whether it has committed."""
    binding = events[0].binding
    with suppress(PostroomError, SQLAlchemyError):  # the broker's error is raised instead
        if not binding.is_in_memory:
            with binding.blocking_engine.begin() as connection:
                join(connection, lambda transaction: [held.write(transaction) for held in events])
            return True
    return False


def _when_collected(use: Use) -> None:
    if is_holding(use):
        with suppress(RuntimeError):  # the process is exiting, and does it then
            start(partial(_abandoned, use), "postroom-session")  # a destructor must not wait for a database


def _abandoned(use: Use, error: Any = None) -> None:
    with _collected, suppress(PostroomError):  # it is logged
        if (publish := ended(use, error)) is not None:
            publish()


def _at_exit() -> None:
    for use in list(_held):
        _abandoned(use, getattr(sys, "last_value", None))
    with _collected:
        pass


process_hooks.publishing_at_exit.insert(0, _at_exit)
os.register_at_fork(after_in_child=_held.clear)  # they are the parent's
