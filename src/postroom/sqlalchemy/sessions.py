"""Finds the session that a publish without ``connection=`` joins.

A context variable lists the sessions that were created or used in a context. Child tasks inherit that list, so each
entry names its task, and other tasks ignore it. A thread that has inherited the list works for the task that waits
for it, and may use every entry. FastAPI runs a blocking dependency in a copy of the context that it then discards, so
such sessions are also listed in the ``Scope`` of their request.
"""

import asyncio
import itertools
import logging
import threading
import weakref
from collections.abc import Awaitable, Callable, Coroutine, Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any, Final, NamedTuple, TypeVar

from msgspec import Struct
from sqlalchemy.orm import Session

from postroom.errors import PostroomError, SettingsError
from postroom.runtime.runtime import current

from . import unbound_app
from .binding import Binding
from .writes import Evidence, writes_of

log = logging.getLogger("postroom")

T = TypeVar("T")

_USE: Final = "postroom.use"
_numbers = itertools.count()

_Task = weakref.ref[asyncio.Task[Any]]


class Caller(NamedTuple):
    """The thread on which code runs, and its task if it has one."""

    thread: int
    task: _Task | None


class Use:
    """A session from its creation, or its first use after ``close``, until it is closed.

    ``committed``: it has committed before, most recently in the scope ``committed_in``. ``committer``: the code that
    is committing it now. ``managed``: Postroom will commit it or roll it back. ``rollbacks`` counts the transactions
    whose work was discarded. ``number`` and ``last_used`` order its beginning and its latest use among others."""

    def __init__(self, session: Session) -> None:
        self.session = weakref.ref(session)
        self.number = self.last_used = next(_numbers)
        self.is_open = True
        self.committed = False
        self.committed_in: Scope | None = None
        self.committer: Caller | None = None
        self.managed = False
        self.rollbacks = 0


class _Entry(Struct, frozen=True):
    use: Use
    task: _Task | None


class Scope:
    """A request, or the run of a worker or a step. ``is_long``: it is not a request, and may run for hours.

    ``holding`` has the sessions that events of this scope have joined. A request keeps them from being garbage
    collected, so that it learns what becomes of their events before it answers."""

    def __init__(self, is_long: bool = False) -> None:
        self.is_long = is_long
        self.task = _task()
        self.shared: list[Use] = []
        self.holding: dict[Use, Session | None] = {}
        self.failed = False
        self._answered: int | None = None

    def note_answer(self) -> None:
        """Records that the response is complete. What runs from now on is a background task."""
        self._answered = next(_numbers)

    @property
    def is_answered(self) -> bool:
        return self._answered is not None

    def has_left(self, use: Use) -> bool:
        """Returns whether the response is complete, and no background task has used this session since."""
        return self._answered is not None and use.last_used < self._answered


scope: Final[ContextVar[Scope | None]] = ContextVar("postroom_scope", default=None)
_entries: Final[ContextVar[tuple[_Entry, ...]]] = ContextVar("postroom_sessions", default=())
_chosen: Final[ContextVar[tuple[Use, ...] | None]] = ContextVar("postroom_chosen_sessions", default=None)
_called_in: Final[ContextVar[tuple[Use, int] | None]] = ContextVar("postroom_called_in", default=None)
"""The session of the code for which this thread or task publishes, and its number of rollbacks at the call."""
_unreachable: Final[weakref.WeakSet[Use]] = weakref.WeakSet()
"""The open sessions of blocking dependencies whose request has no scope."""


# Choosing the session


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
        if its_scope is None:
            if _unreachable and _of_database(set(_unreachable), binding):
                unbound_app.refuse_publish_in_request()
        elif not its_scope.is_answered:  # only a scope would publish what a new session holds
            found = [use_of(session) for session in binding.sessions_in_scope(create=True)]
        found = found or [use for use, session in _open(uses) if binding.may_route_here(session)]
    return sorted(found, key=lambda use: (_is_idle(use), -use.number))


def warn_of_unjoined_transaction(what: str, binding: Binding) -> None:
    """Logs a warning if a publish that has found no session is inside a transaction that it cannot join."""
    if _chosen.get() is not None:
        return
    task, its_scope = _task(), scope.get()
    inherited = {entry.use for entry in _entries.get()}.union(its_scope.shared if its_scope is not None else ())
    for use, session in _open(inherited):
        writes = writes_of(session)
        if not writes.are_announced() and writes.evidence is Evidence.ONLY_READS:
            continue
        if _of_database({use}, binding):
            where = "the code that started this task"
        elif task is None or _Entry(use, task) in _entries.get() or (its_scope and its_scope.task == task):
            where = "a session whose engine was not passed to bind()"
        else:
            continue
        log.warning(
            "%s takes effect at once, outside the open transaction of %s: pass connection=session to join that "
            "transaction, or outbox=False if this is intended",
            what,
            where,
        )
        return


def _open(uses: set[Use]) -> list[tuple[Use, Session]]:
    return [(use, session) for use in uses if use.is_open and (session := use.session()) is not None]


def _of_database(uses: set[Use], binding: Binding) -> list[Use]:
    sessions = _open(uses)
    bound = [use for use, session in sessions if binding.bind_in(session) is not None]
    # A test may replace the application's sessions by those of an engine of its own.
    return bound if bound or current().test_relay is None else [use for use, _ in sessions]


def _is_idle(use: Use) -> bool:
    session = use.session()
    return use.committed and not (session is not None and session.in_transaction())


# Publishing for another task or thread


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


def for_thread(act: Callable[[], T], uses: Sequence[Use]) -> Callable[[], T]:
    """Returns a function that calls ``act`` on another thread, where it finds these sessions."""
    called_in = _called_in.get() or _first_of(uses)

    def call() -> T:
        with _on_behalf_of(uses, called_in):
            return act()

    return call


def for_task(start: Callable[[], Awaitable[T]], binding: Binding) -> Coroutine[Any, Any, T]:
    """Returns a coroutine that awaits ``start()``. It finds the caller's sessions even if another task runs it."""
    try:
        uses = candidates(binding)
    except SettingsError:
        uses = []  # the publish raises it again
    task, called_in = _task(), _first_of(uses)

    async def publish() -> T:
        if not uses or _task() == task:
            return await start()
        with _on_behalf_of(uses, called_in):
            return await start()

    return publish()


def _first_of(uses: Sequence[Use]) -> tuple[Use, int] | None:
    return (uses[0], uses[0].rollbacks) if uses else None


@contextmanager
def _on_behalf_of(uses: Sequence[Use], called_in: tuple[Use, int] | None) -> Iterator[None]:
    token = _called_in.set(called_in)
    try:
        with among(tuple(uses)):
            yield
    finally:
        _called_in.reset(token)


def refuse_if_late() -> None:
    """Raises PostroomError if the transaction for which this thread or task publishes has been rolled back."""
    if (called_in := _called_in.get()) is not None and called_in[0].rollbacks != called_in[1]:
        raise PostroomError("nothing was published, because the transaction ended before the event could join it")


# Recording where sessions are used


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
    use.last_used = next(_numbers)
    for entry in entries:
        if entry.use is use and entry.task == task:
            return use
    _entries.set((*(each for each in entries if each.use.is_open and each.use.session()), _Entry(use, task)))
    if task is None and unbound_app.is_threadpool():
        if (its_scope := scope.get()) is not None:
            its_scope.shared = [*(each for each in its_scope.shared if each.is_open and each is not use), use]
        elif unbound_app.is_entering_dependency():
            _unreachable.add(use)
    return use


def adopt(session: Session) -> None:
    """Lets this task join a session that it has inherited."""
    if any(entry.use.session() is session and entry.use.is_open for entry in _entries.get()):
        note(session)


def adopt_all(request: Scope) -> None:
    """Lets this task join the sessions of a request, whose own task waits for it."""
    if _task() != request.task:
        uses = {entry.use for entry in _entries.get() if entry.task == request.task}
        for _, session in _open(uses.union(request.shared)):
            note(session)


def forget_inherited() -> None:
    """Makes this context ignore the sessions that were opened so far."""
    _entries.set(())


def caller() -> Caller:
    return Caller(threading.get_ident(), _task())


def _task() -> _Task | None:
    task = None if asyncio._get_running_loop() is None else asyncio.current_task()
    return None if task is None else weakref.ref(task)
