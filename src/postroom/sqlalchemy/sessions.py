"""Finds the session that a publish without ``connection=`` joins.

A context variable lists the sessions that were created or used in a context. Child tasks inherit that list, so each
entry names its task, and other tasks ignore it. A thread that was handed a copy of the context works for the task
that waits for it, and may use every entry. FastAPI runs a blocking dependency in a copy that it then discards, so
such sessions are also listed in the ``SessionScope`` of their request.

A *bystander* is a session of the task that has started this one, a session of another database, or a bare connection.
It may stay open for long, so a publish joins it only if it was begun explicitly or may have written.

A background task of Starlette joins the request's session only if that has uncommitted writes, or once the task has
used it. A scoped session is joined before its first use only in a request or a handler.
"""

import asyncio
import logging
import threading
import weakref
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from typing import Any, Final, NamedTuple

from msgspec import Struct
from sqlalchemy import Connection
from sqlalchemy.orm import Session

from postroom.base.system.contexts import is_inherited_context, uninherited
from postroom.errors import PostroomError, SettingsError
from postroom.extend import current

from . import bare_connections, unbound_app
from .bare_connections import BareTransaction, StandIn
from .binding import Binding
from .internals import in_greenlet
from .writes import Evidence, moments, writes_of

log = logging.getLogger("postroom")


_USE: Final = "postroom.use"

_Task = weakref.ref[asyncio.Task[Any]]


class Caller(NamedTuple):
    """The thread on which code runs, and its task if it has one. ``sender`` is the task that sends a response, if
    the code runs in that task or for it. ``is_pooled``: it runs on one of Starlette's threads."""

    thread: int
    task: _Task | None
    sender: _Task | None
    is_pooled: bool


class SessionUse:
    """A session from its creation, or its first use after ``close``, until it is closed.

    ``committed``: it has committed before, most recently in the scope ``committed_in``. ``committer``: the code that
    is committing it now. ``managed``: Postroom will commit it or roll it back. ``transactions`` counts those that
    have ended, and ``discards`` those of them that may have lost writes. ``number`` and ``last_used``
    are the moments of its beginning and of its latest use, and ``opener`` and ``user`` are the code that did it."""

    def __init__(self, session: Session) -> None:
        self.session = weakref.ref(session)
        self.number = self.last_used = next(moments)
        self.opener = self.user = caller()
        self.is_open = True
        self.is_spare = False
        """Whether Postroom has created this scoped session for a publish to join, and nothing has used it."""
        self.committed = False
        self.committed_in: SessionScope | None = None
        self.committer: Caller | None = None
        self.managed = False
        self.is_rolling_back = False
        self.transactions = self.discards = 0
        self.surrounded: dict[Any, None] = {}
        """The ``HeldOperation`` objects that depend on its transaction, whichever session holds them."""

    def touch(self) -> None:
        """Records that the calling code uses the session."""
        self.last_used, self.user, self.is_spare = next(moments), caller(), False


class _DelegatedPublish(NamedTuple):
    """A publish that another thread or task carries out: the caller's session, its ``discards``, and the moment."""

    use: SessionUse
    discards: int
    moment: int


class _TaskSessionUse(Struct, frozen=True):
    use: SessionUse
    task: _Task | None
    transactions: int
    """The session's ``transactions`` at its latest use. A child task inherits only the one that followed."""


class SessionScope:
    """A request, or the run of a handler or a step. ``is_long``: it is not a request, and may run for hours.

    ``holding`` has the sessions that events of this scope have joined. A request keeps them from being garbage
    collected, so that it learns what becomes of their events before it answers."""

    def __init__(self, is_long: bool = False) -> None:
        self.is_long = is_long
        self.task = _task()
        self.shared: list[SessionUse] = []
        self.holding: dict[SessionUse, Session | None] = {}
        self.failed = False
        self.error: BaseException | None = None
        """The exception with which it has failed, if that is known."""
        self.outer = scope.get()
        self.began = next(moments)
        self.since: int = self.began if self.outer is None else self.outer.since
        """The moment at which its request or handler began."""
        self.responded: int | None = None
        """The moment at which the response started."""
        self._answered: int | None = None

    def may_settle(self, use: SessionUse) -> bool:
        """Returns whether the calling code may use this session now, because nothing else is using it. A session is
        not safe for concurrent use, and one that another task or thread is using will be ended there."""
        here = caller()
        user = use.user
        is_streaming = self.responded is not None and self._answered is None
        if user.task is not None:
            task = user.task()
            waiting = (here.task,) if is_streaming else (here.task, self.task)
            return task is None or task.done() or user.task in waiting
        if user.thread == here.thread or self.is_long:  # a handler knows its busy threads
            return True
        if is_streaming:
            return user.sender == here.task
        return use.opener.task is not None or use.opener.is_pooled or use.number < self.began

    def note_response(self) -> None:
        """Records that the calling task starts the response. A streamed one may have a task of its own."""
        self.responded = next(moments)
        _sender.set(_task())
        adopt(lambda entry_task, use: entry_task == self.task, self.shared)

    def note_answer(self) -> None:
        """Records that the response is complete. What runs from now on is a background task."""
        self._answered = next(moments)

    @property
    def is_answered(self) -> bool:
        return self._answered is not None

    def is_left_over(self, use: SessionUse) -> bool:
        """Returns whether the response is complete, and no background task has used this session since."""
        if self._answered is None or (session := use.session()) is None:
            return False
        return max(use.last_used, writes_of(session).latest_statement) < self._answered


scope: Final[ContextVar[SessionScope | None]] = uninherited("postroom_scope", default=None)
_entries: Final[ContextVar[tuple[_TaskSessionUse, ...]]] = uninherited("postroom_sessions", default=())
_chosen: Final[ContextVar[tuple[SessionUse, ...] | None]] = uninherited("postroom_chosen_sessions", default=None)
_called_in: Final[ContextVar[_DelegatedPublish | None]] = uninherited("postroom_called_in", default=None)
_sender: Final[ContextVar[_Task | None]] = uninherited("postroom_sender", default=None)
_unreachable: Final[weakref.WeakSet[SessionUse]] = weakref.WeakSet()
"""The open sessions of blocking dependencies whose request has no scope."""


# Choosing the session


def candidates(binding: Binding) -> list[SessionUse]:
    """Returns the open sessions of this request, task or handler, and the bystanders, beginning with the one that a
    publish joins. That is the newest of the bound database, unless it has committed and is idle, or is that of
    ``once``, which surrounds all others. Raises SettingsError if a session may be out of reach."""
    task = _task()
    current_scope = scope.get()
    chosen = _chosen.get()
    uses = {entry.use for entry in _entries.get() if task is None or entry.task == task}
    if chosen is None:
        if current_scope is not None and task in (None, current_scope.task):
            uses.update(current_scope.shared)
        scoped = [use_of(session) for session in binding.sessions_in_scope(create=False)]
        if is_inherited_context():  # It may have the starter's scope, such as Flask's app context.
            scoped = [use for use in scoped if use.opener.thread == threading.get_ident()]
        uses.update(scoped)
    joinable = _of_database(uses.difference(chosen or ()), binding) + [use for use in chosen or () if use.is_open]
    if not joinable and chosen is None:
        if current_scope is None:
            if _unreachable and _of_database(set(_unreachable), binding):
                unbound_app.refuse_publish_in_request(is_pooled=caller().is_pooled)
        elif not current_scope.is_answered:  # only a scope would publish what a new session holds
            before_creation = next(moments)
            joinable = [use_of(session) for session in binding.sessions_in_scope(create=True)]
            for use in joinable:
                use.is_spare = use.number > before_creation
        joinable = joinable or [use for use, session in _open(uses) if binding.may_route_here(session)]
    bystanders = _bystanders(uses, binding).difference(joinable)
    foreign = set()
    for use, session in _open(bystanders):
        if _is_worth_joining(use, session):
            joinable.append(use)
            if binding.bind_in(session) is None:
                foreign.add(use)
    # After a rollback an event depends on nothing, although the session's transaction may not have ended yet.
    joinable = [use for use, session in _open(joinable) if use.managed or not writes_of(session).is_rolled_back]
    if len(joinable) < 2:
        return joinable
    return sorted(joinable, key=lambda use: (use.is_spare, _is_idle(use), use in foreign, use.managed, -use.number))


def _bystanders(own: set[SessionUse], binding: Binding) -> set[SessionUse]:
    """Returns ``own``, the inherited sessions and the bare connections. A request or a handler inherits nothing from
    the code that has called it, such as a test."""
    current_scope = scope.get()
    since = -1 if current_scope is None else current_scope.since
    uses = own.union(() if current_scope is None or _chosen.get() is not None else current_scope.shared)
    for entry in _entries.get():
        if entry.transactions == entry.use.transactions and entry.use.last_used > since:
            uses.add(entry.use)
    for transaction in bare_connections.in_context():
        # A test binds its sessions to a connection that it never commits.
        is_of_test = current().test_relay is not None and (
            transaction.has_sessions or transaction.mark.connection in binding.connections()
        )
        if transaction.began > since and not is_of_test:
            uses.add(use_of(stand_in_for(transaction)))
    return uses


def _is_worth_joining(use: SessionUse, session: Session) -> bool:
    writes = writes_of(session)
    return (writes.is_explicit() or may_have_written(use)) and not writes.is_autocommit()


def may_have_written(use: SessionUse) -> bool:
    """Returns whether a session may have uncommitted writes. It asks the database only about a statement whose
    effect is unknown, and only if no other task or thread may be using the connection."""
    if (session := use.session()) is None:
        return False
    writes = writes_of(session)
    if writes.evidence is Evidence.DOUBT:
        is_async = any(mark.connection.dialect.is_async for mark in writes.marks)
        if use.user == caller() and (in_greenlet() or not is_async):
            return writes.would_be_lost()
    return writes.evidence > Evidence.ONLY_READS


def is_bystander(use: SessionUse, binding: Binding) -> bool:
    """Returns whether one of the ``candidates`` is a bystander."""
    session = use.session()
    if session is None or isinstance(session, StandIn) or is_inherited(use):
        return True
    return not (_of_database({use}, binding) or binding.may_route_here(session))


def is_inherited(use: SessionUse) -> bool:
    """Returns whether the calling task knows this session only from the task that has started it."""
    task = _task()
    tasks = [entry.task for entry in _entries.get() if entry.use is use]
    if (current_scope := scope.get()) is not None and use in current_scope.shared:
        tasks.append(current_scope.task)
    return task is not None and bool(tasks) and task not in tasks


def _open(uses: Iterable[SessionUse]) -> list[tuple[SessionUse, Session]]:
    return [(use, session) for use in uses if use.is_open and (session := use.session()) is not None]


def _of_database(uses: set[SessionUse], binding: Binding) -> list[SessionUse]:
    sessions = _open(uses)
    bound = [use for use, session in sessions if binding.bind_in(session) is not None]
    # A test may replace the application's sessions by those of an engine of its own.
    return bound if bound or current().test_relay is None else [use for use, _ in sessions]


def _is_idle(use: SessionUse) -> bool:
    """Returns whether a session has done nothing since its commit."""
    session = use.session()
    current_scope = scope.get()
    is_resumed = (
        current_scope is not None and use.committed_in is not current_scope and use.last_used > current_scope.began
    )
    return use.committed and not is_resumed and not (session is not None and session.in_transaction())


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
def among(uses: tuple[SessionUse, ...] | None) -> Iterator[None]:
    """Hides the sessions that this context has opened so far, for the block. The candidates for a publish are then
    ``uses`` and the sessions opened in the block. With None, the scope's and the scoped sessions count too, as
    usual."""
    chosen, entries = _chosen.set(uses), _entries.set(())
    try:
        yield
    finally:
        # If a time limit strikes in contextlib, the garbage collector ends this generator, perhaps in another
        # context. The values are then in the context of the interrupted job, which no other job uses.
        with suppress(ValueError):
            _chosen.reset(chosen)
            _entries.reset(entries)


def for_thread[T](act: Callable[[], T], uses: Sequence[SessionUse]) -> Callable[[], T]:
    """Returns a function for another thread to call. It calls ``act`` so that its publishes join these sessions."""
    called_in = _called_in.get() or _first_of(uses)

    def call() -> T:
        with _on_behalf_of(uses, called_in):
            return act()

    return call


def for_task[T](start: Callable[[], Awaitable[T]], binding: Binding) -> Coroutine[Any, Any, T]:
    """Returns a coroutine that awaits ``start()``. Its publishes join the caller's sessions even if another task runs
    it."""
    try:
        uses = candidates(binding)
    except SettingsError:
        uses = []  # the publish raises it again
    task = _task()
    called_in = _first_of(uses)

    async def publish() -> T:
        if not uses or _task() == task:
            return await start()
        with _on_behalf_of(uses, called_in):
            return await start()

    return publish()


def _first_of(uses: Sequence[SessionUse]) -> _DelegatedPublish | None:
    return _DelegatedPublish(uses[0], uses[0].discards, next(moments)) if uses else None


@contextmanager
def _on_behalf_of(uses: Sequence[SessionUse], called_in: _DelegatedPublish | None) -> Iterator[None]:
    token = _called_in.set(called_in)
    try:
        with among(tuple(uses)):
            yield
    finally:
        _called_in.reset(token)


def was_not_awaited() -> bool:
    """Returns whether this publish was called by an endpoint that has answered without waiting for it."""
    call = _called_in.get()
    current_scope = scope.get()
    return call is not None and current_scope is not None and call.moment < (current_scope.responded or 0)


def refuse_if_late(what: str) -> None:
    """Raises PostroomError if this thread or task publishes for a transaction whose writes have been discarded."""
    if (called_in := _called_in.get()) is not None and called_in.use.discards != called_in.discards:
        message = f"{what} is discarded, because the transaction ended before the job could join it"
        log.warning("%s. Await the call inside the transaction", message)  # nobody may be waiting for the exception
        raise PostroomError(message)


# Recording where sessions are used


def use_of(session: Session) -> SessionUse:
    use: SessionUse | None = session.info.get(_USE)
    if use is None or not use.is_open or use.session() is not session:
        use = session.info[_USE] = SessionUse(session)
    return use


def stand_in_for(transaction: BareTransaction) -> StandIn:
    if transaction.stand_in is None:
        transaction.stand_in = StandIn(transaction.mark.connection)
        writes_of(transaction.stand_in).marks.append(transaction.mark)
        use = use_of(transaction.stand_in)
        use.number = use.last_used = transaction.began
        use.opener = use.user = transaction.owner
    return transaction.stand_in


def known_bare_use(connection: Connection) -> SessionUse | None:
    """Returns the ``SessionUse`` of a bare connection's transaction, if a publish has seen it."""
    transaction = bare_connections.of(connection)
    return None if transaction is None or transaction.stand_in is None else use_of(transaction.stand_in)


def known_use(session: Session) -> SessionUse | None:
    """Returns the session's open ``SessionUse``, without beginning one."""
    use: SessionUse | None = session.info.get(_USE)
    return use if use is not None and use.is_open else None


def note(session: Session) -> SessionUse:
    """Records that the calling code uses the session, so that publishes in this context can join it. Returns its
    ``SessionUse``."""
    use = use_of(session)
    use.touch()
    if _add_entry(use, use.user.task) and use.user.is_pooled:
        if (current_scope := scope.get()) is not None:
            current_scope.shared = [
                *(other for other in current_scope.shared if other.is_open and other is not use),
                use,
            ]
        elif unbound_app.is_entering_dependency():
            _unreachable.add(use)
    return use


def adopt(is_meant: Callable[[_Task | None, SessionUse], bool], others: Sequence[SessionUse] = ()) -> None:
    """Lets this task join ``others``, and the inherited sessions that ``is_meant`` selects by their task."""
    for use in [*(entry.use for entry in _entries.get() if is_meant(entry.task, entry.use)), *others]:
        if use.is_open:
            _add_entry(use, _task())


def _add_entry(use: SessionUse, task: _Task | None) -> bool:
    """Adds a session to those of this task. Returns False if it is among them already."""
    entries = _entries.get()
    known = None
    for entry in entries:
        if entry.use is use and entry.task == task:
            known = entry
    if known is None or known.transactions != use.transactions:
        others = [entry for entry in entries if entry is not known and entry.use.is_open and entry.use.session()]
        _entries.set((*others, _TaskSessionUse(use, task, use.transactions)))
    return known is None


def forget_inherited() -> None:
    """Makes this context ignore the sessions that were opened so far."""
    _entries.set(())


def caller() -> Caller:
    task = _task()
    return Caller(threading.get_ident(), task, _sender.get(), is_pooled=task is None and _thread.is_pooled)


class _Thread(threading.local):
    def __init__(self) -> None:
        # Starlette runs blocking endpoints and dependencies on the threads of anyio.
        self.is_pooled = type(threading.current_thread()).__module__.startswith("anyio.")


_thread: Final = _Thread()


def _task() -> _Task | None:
    task = None if asyncio._get_running_loop() is None else asyncio.current_task()
    return None if task is None else weakref.ref(task)
