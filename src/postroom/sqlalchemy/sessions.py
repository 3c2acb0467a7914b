"""Finds the session that a publish without ``connection=`` joins.

A context variable lists the sessions that were created or used in a context. Child tasks inherit that list, so each
entry names its task, and other tasks ignore it. A thread that has inherited the list works for the task that waits
for it, and may use every entry. FastAPI runs a blocking dependency in a copy of the context that it then discards, so
such sessions are also listed in the ``Scope`` of their request.
"""

import asyncio
import itertools
import logging
import sys
import threading
import weakref
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from types import FrameType
from typing import Any, Final, TypeVar

from msgspec import Struct
from sqlalchemy.orm import Session

from postroom.errors import PostroomError, SettingsError
from postroom.runtime.runtime import current

from .binding import Binding

log = logging.getLogger("postroom")

T = TypeVar("T")

_USE: Final = "postroom.use"
_numbers = itertools.count()


class Use:
    """A session from its creation, or its first use after ``close``, until it is closed.

    ``changed``: its transaction has written something. ``committed``: it has committed before, most recently in the
    scope ``committed_in``. ``managed``: Postroom will commit it or roll it back. ``rollbacks`` counts the
    transactions whose work was discarded."""

    def __init__(self, session: Session) -> None:
        self.session = weakref.ref(session)
        self.number = next(_numbers)
        self.is_open = True
        self.changed = False
        self.committed = False
        self.committed_in: Scope | None = None
        self.committing = False
        self.managed = False
        self.rollbacks = 0


class _Entry(Struct, frozen=True):
    use: Use
    task: "weakref.ref[asyncio.Task[Any]] | None"


class Scope:
    """A request, or the run of a worker. ``holding`` are the sessions that events of this scope have joined.
    ``is_long``: it is a worker or a WebSocket, which may run for hours."""

    def __init__(self, is_long: bool = False) -> None:
        self.is_long = is_long
        self.task = _task()
        self.shared: list[Use] = []
        self.holding: set[Use] = set()
        self.failed = False


scope: Final[ContextVar[Scope | None]] = ContextVar("postroom_scope", default=None)
_entries: Final[ContextVar[tuple[_Entry, ...]]] = ContextVar("postroom_sessions", default=())
_chosen: Final[ContextVar[tuple[Use, ...] | None]] = ContextVar("postroom_chosen_sessions", default=None)
_awaited_in: Final[ContextVar[tuple[Use, int] | None]] = ContextVar("postroom_awaited_in", default=None)
"""The session of the task that waits for this thread, and its number of rollbacks when the task began to wait."""
_unreachable: Final[weakref.WeakSet[Use]] = weakref.WeakSet()
"""The open sessions of blocking dependencies whose request has no scope."""


@contextmanager
def joining(session: Any) -> Iterator[None]:
    """Makes publishes in this context, and in its threads and child tasks, join a ``Session`` or an ``AsyncSession``,
    unless they open another. End it with its own ``commit``."""
    use = use_of(getattr(session, "sync_session", session))
    use.managed = True
    try:
        with among((use,)):
            yield
    finally:
        use.managed = False


@contextmanager
def among(uses: tuple[Use, ...] | None) -> Iterator[None]:
    """Hides the sessions that this context has opened so far. ``uses`` take the place of all other candidates."""
    chosen, entries = _chosen.set(uses), _entries.set(())
    try:
        yield
    finally:
        _chosen.reset(chosen)
        _entries.reset(entries)


def for_thread(act: Callable[[], T], binding: Binding) -> Callable[[], T]:
    """Returns a function that calls ``act`` on another thread, where it finds the sessions of this task."""
    uses = tuple(candidates(binding))
    if not uses:
        warn_of_parents_transaction(binding)
    awaited_in = (uses[0], uses[0].rollbacks) if uses else None

    def call() -> T:
        token = _awaited_in.set(awaited_in)
        try:
            with among(uses):
                return act()
        finally:
            _awaited_in.reset(token)

    return call


def refuse_if_late() -> None:
    """Raises PostroomError if this thread's task has left its transaction, as it does when it is cancelled."""
    if (awaited_in := _awaited_in.get()) is not None:
        use, rollbacks = awaited_in
        if not use.is_open or use.rollbacks != rollbacks:
            raise PostroomError("nothing was published, because the session ended before the event could join it")


def candidates(binding: Binding) -> list[Use]:
    """Returns the open sessions of this request, task or worker, beginning with the one that a publish joins. That
    is the newest, unless it has committed and is idle. Raises SettingsError if a session may be out of reach."""
    task, its_scope, chosen = _task(), scope.get(), _chosen.get()
    uses = {entry.use for entry in _entries.get() if task is None or entry.task == task}
    if chosen is None:
        if its_scope is not None and task in (None, its_scope.task):
            uses.update(its_scope.shared)
        uses.update(use_of(session) for session in binding.sessions_in_scope(create=False))
    found = _of_database(uses.difference(chosen or ()), binding) + [use for use in chosen or () if use.is_open]
    if not found and chosen is None:
        if its_scope is not None:  # only the end of a scope would publish what a new session holds
            found = [use_of(session) for session in binding.sessions_in_scope(create=True)]
        elif _unreachable and _of_database(set(_unreachable), binding) and (task or _is_threadpool()):
            raise SettingsError(
                "nothing was published, because a blocking dependency has opened a session on a thread of its own, "
                "and Postroom cannot tell for which request: pass the application, as in bind(engine, app=app)"
            )
    return sorted(found, key=lambda use: (_is_idle(use), -use.number))


def warn_of_parents_transaction(binding: Binding) -> None:
    """Logs a warning if the task that started this one is in a transaction, which the caller may expect to join."""
    if _chosen.get() is None and any(
        use.changed for use in _of_database({entry.use for entry in _entries.get()}, binding)
    ):
        log.warning(
            "a task publishes at once, outside the open transaction of the code that started it: pass "
            "connection=session to join that transaction, or outbox=False if this is intended"
        )


def use_of(session: Session) -> Use:
    use: Use | None = session.info.get(_USE)
    if use is None or not use.is_open or use.session() is not session:
        use = session.info[_USE] = Use(session)
    return use


def known_use(session: Session) -> Use | None:
    """Returns the session's open ``Use``, without beginning one."""
    use: Use | None = session.info.get(_USE)
    return use if use is not None and use.is_open else None


def note(session: Session) -> Use:
    """Records that the session is used in this context."""
    use, task, entries = use_of(session), _task(), _entries.get()
    for entry in entries:
        if entry.use is use and entry.task == task:
            return use
    _entries.set((*(each for each in entries if each.use.is_open and each.use.session()), _Entry(use, task)))
    if task is None and _is_threadpool():
        if (its_scope := scope.get()) is not None:
            its_scope.shared = [*(each for each in its_scope.shared if each.is_open and each is not use), use]
        elif _in_dependency():
            _unreachable.add(use)
    return use


def adopt(session: Session) -> None:
    """Lets this task join a session that it has inherited."""
    if any(entry.use.session() is session and entry.use.is_open for entry in _entries.get()):
        note(session)


def forget_inherited() -> None:
    """Makes this context ignore the sessions that were opened so far."""
    _entries.set(())


def _of_database(uses: set[Use], binding: Binding) -> list[Use]:
    sessions = {use: session for use in uses if use.is_open and (session := use.session()) is not None}
    bound = [use for use, session in sessions.items() if binding.bind_in(session) is not None]
    # A test may replace the application's sessions by those of an engine of its own.
    return bound if bound or current().test_relay is None else list(sessions)


def _is_idle(use: Use) -> bool:
    session = use.session()
    return use.committed and not (session is not None and session.in_transaction())


def _task() -> "weakref.ref[asyncio.Task[Any]] | None":
    task = None if asyncio._get_running_loop() is None else asyncio.current_task()
    return None if task is None else weakref.ref(task)


def _is_threadpool() -> bool:
    """Returns whether this is one of the threads on which Starlette runs blocking endpoints and dependencies."""
    return type(threading.current_thread()).__module__.startswith("anyio.")


def _in_dependency() -> bool:
    """Returns whether this thread of the pool was asked to enter a generator, as for a dependency with ``yield``."""
    frame: FrameType | None = sys._getframe()
    while frame is not None and frame.f_back is not None:
        if str(frame.f_back.f_globals.get("__name__")).startswith("anyio."):
            return frame.f_code.co_name == "__enter__"
        frame = frame.f_back
    return False
