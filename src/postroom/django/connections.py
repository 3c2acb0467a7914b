"""Manages database connections around each ``consume``, as Django does around each request.

On each thread that runs code of an event, a connection that is broken or older than CONN_MAX_AGE is closed before and
afterwards, an open transaction is rolled back, which fails the event if it has written, and Django's wrapper is
restored (``wrapper_state``). If a transaction is open before the event, it belongs to a test and its connection stays
as it is. With the default of CONN_MAX_AGE, ``idle_connections`` keeps what Django closes for a later event. With
another value, ``persistent_connections`` shares what Django keeps open among the threads. ``runtime.statements``
watches the connections meanwhile, so that it can cancel their statements.

This covers the handler's thread, the steps of flows, ``on_buried``, and the threads of ``sync_to_async``. With
``thread_sensitive=False``, ``asyncio.to_thread`` and ``run_in_executor(None, …)``, each call starts clean. A thread
of the application's own must close its connections itself.

A reset cannot remove a custom setting such as ``app.tenant``, which would then read ``''`` instead of NULL. So the
connection is closed after an event that sets one, or calls ``setseed()``, through Django's cursor. If a database
function sets it, read it as ``NULLIF(current_setting('app.tenant', true), '')``. What an extension such as ``dblink``
keeps in the session also survives; a handler that leaves such state can end with ``connection.close()``. With
mysqlclient and CONN_MAX_AGE, a BEGIN in raw SQL goes unnoticed.

Django sets ``assume_role`` once per session, so PgBouncer's transaction mode passes that role on to other clients of
the same login. Postroom's own connections set it for each transaction there.
"""

import asyncio
import select
import threading
import weakref
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Executor, Future
from contextlib import AbstractContextManager, closing, contextmanager
from contextvars import ContextVar
from functools import partial
from typing import Any, Final

from asgiref.local import Local
from asgiref.sync import SyncToAsync, ThreadSensitiveContext
from django.conf import settings
from django.core.cache import caches
from django.db import DEFAULT_DB_ALIAS, Error, connections
from django.db.backends.signals import connection_created
from django.urls import set_script_prefix

from postroom.base.databases import drivers
from postroom.base.databases.connections import IDLE
from postroom.base.system.idle_threads import ShrinkingThreadPool
from postroom.base.wire.event import Event
from postroom.extend import ConsumeMiddleware, Handler, StatementScope, StatementWatch

from . import idle_connections, persistent_connections
from .closing import close_if_obsolete, close_or_warn
from .schemas import job_tenant, tenant_alias
from .uncommitted_writes import IN_TRANSACTION, has_uncommitted_writes, refuse_uncommitted_writes
from .wrapper_state import WrapperState


class FreshConnections(ConsumeMiddleware):
    """Closes stale database connections around each handler, and around each function of ``on_buried``. It applies
    to processes that have loaded the project as their application, and surrounds all of the project's middleware."""

    def __init__(self) -> None:
        super().__init__(with_fresh_connections)

    def wrap(self, queue: str, handler: Handler) -> Handler:
        connection_created.connect(_when_connected)
        return super().wrap(queue, handler)

    def before_fork(self) -> None:
        close_all()

    def around_delivery(self, queue: str) -> AbstractContextManager[object]:
        return _CLOSING_STRAYS

    def around_burial(self) -> AbstractContextManager[object]:
        return contextmanager(with_fresh_connections)("", ())

    def around_thread(self) -> AbstractContextManager[object]:
        return _around_call(StatementScope.for_thread())


class _ClosingStrays:
    """Closes the connections that a delivery has opened before or after its handler, for example in a validator of
    the payload. They would otherwise stay on the idle thread."""

    def __enter__(self) -> None:
        pass

    def __exit__(self, *_: object) -> None:
        while _unfinished.strays:
            alias, database = _unfinished.strays.popitem()
            if not database.in_atomic_block:
                close_or_warn(alias, database.close)


_CLOSING_STRAYS: Final = _ClosingStrays()


@contextmanager
def _around_call(call: StatementScope) -> Iterator[None]:
    with call:
        yield from _on_this_thread()


def _when_connected(connection: Any, **kwargs: Any) -> None:
    if connection.vendor in ("postgresql", "mysql") and _after_cancellation not in connection.execute_wrappers:
        connection.execute_wrappers.insert(0, _after_cancellation)
    # A wrapper that is not the thread's, such as a copy, is not cleaned up with the event either.
    use = _unfinished.latest
    is_in_event = use is not None or StatementScope.current() is not None
    if not is_in_event or not any(database is connection for database in _wrappers()):
        return
    if use is not None:
        use.add(connection)
    else:
        _unfinished.strays[connection.alias] = connection


def _after_cancellation(execute: Callable[..., Any], sql: object, params: object, many: bool, context: Any) -> Any:
    """Holds a statement back while the previous one is being cancelled. This is one of Django's
    ``execute_wrappers``."""
    if (use := _unfinished.latest) is not None and use.watch is not None:
        use.watch.wait()
    return execute(sql, params, many, context)


@contextmanager
def around_step() -> Iterator[None]:
    """Passes the thread's connections to the current scope after a flow's step, if one of the step's statements is
    still being cancelled. That closes them, so the next step gets new ones."""
    try:
        yield
    finally:
        if (use := _unfinished.latest) is not None and use.watch is not None and use.watch.is_cancelling():
            use.change_scope()


def has_event_thread() -> bool:
    """Returns whether the running async event has a thread, and so perhaps a connection, a tenant or a
    transaction."""
    thread = _event_thread.get(None)
    return thread is not None and thread.is_taken


@contextmanager
def borrowing_thread() -> Iterator[None]:
    """If the block makes an async event's first call of ``sync_to_async``, gives up that thread and its connections
    afterwards. The event would otherwise keep them until it ends."""
    thread = _event_thread.get(None)
    if thread is None or thread.is_taken:
        yield
        return
    yield
    if thread.is_taken:
        thread.release(succeeded=True)


def keep_caches() -> None:
    """Makes Django keep its cache clients for each thread, as it does with databases. By default it keeps them in the
    context, which is new for each event, so each event would connect again."""
    caches._connections = Local(thread_critical=True)  # type: ignore[attr-defined]


def close_all() -> None:
    """Closes the calling thread's database connections, the idle ones of this process, and Django's pools with their
    threads. Call it before a fork. They all open again when they are needed."""
    for database in connections.all(initialized_only=True):
        close_or_warn(database.alias, database.close)
        if database.alias in getattr(database, "_connection_pools", ()):
            database.close_pool()  # type: ignore[attr-defined]
    idle_connections.close_idle()


def with_fresh_connections(queue: str, events: tuple[Event, ...]) -> Iterator[None]:
    """Closes stale database connections before an event and cleans them up afterwards, and gives the event's
    ``sync_to_async`` calls a thread of their own, so that events share no connection state. Also applies
    FORCE_SCRIPT_NAME. Middleware for ``around_consume``."""
    if settings.FORCE_SCRIPT_NAME:
        set_script_prefix(settings.FORCE_SCRIPT_NAME)  # `django.setup()` sets it only for its own thread
    thread = _EventThread()
    token = SyncToAsync.thread_sensitive_context.set(_IN_AN_EVENT)
    _event_thread.set(thread)
    succeeded = False
    try:
        yield from _on_this_thread() if asyncio._get_running_loop() is None else _in_this_task()
        refuse_uncommitted_writes(thread.with_writes)
        succeeded = True
    finally:
        thread.end(succeeded=succeeded)
        try:  # noqa: SIM105 - this runs for each event, and ``suppress`` is slower
            SyncToAsync.thread_sensitive_context.reset(token)
        except ValueError:  # a generator that was interrupted is deleted in another context
            pass


class _UnfinishedUses(threading.local):
    """The uses on this thread that have not ended, each with a weak reference to the generator that will end it.
    ``strays`` are the wrappers that the current delivery has connected outside a use."""

    def __init__(self) -> None:
        self.uses: dict[_ConnectionUse, weakref.ref[Any]] = {}
        self.latest: _ConnectionUse | None = None
        self.strays: dict[str, Any] = {}


_unfinished = _UnfinishedUses()


def _on_this_thread() -> Iterator[None]:
    """Begins a ``_ConnectionUse`` of this thread's connections. Returns a generator that yields once, then ends it.

    First it ends any earlier use whose generator was interrupted by a time limit. A use whose generator is still
    suspended stays: it belongs to an outer event that is running this one, as in a test.
    """
    uses = _unfinished.uses
    for earlier in reversed([*uses]) if uses else ():
        if getattr(uses[earlier](), "gi_frame", None) is None:
            earlier.end(succeeded=False)
    use = _ConnectionUse()
    generator = _ending(use)
    uses[use] = weakref.ref(generator)
    return generator


def _ending(use: _ConnectionUse) -> Iterator[None]:
    try:
        yield
        refuse_uncommitted_writes(use.find_writes())
    except GeneratorExit:
        # A time limit interrupted the middleware, and Python now deletes the generator. Another event may be running.
        raise
    except BaseException:
        use.end(succeeded=False)
        raise
    use.end(succeeded=True)


def _in_this_task() -> Iterator[None]:
    """Removes the unconnected database wrappers that the task has inherited from a lifespan or its handler's start,
    and yields once. Other events share them, and although async code cannot query through one, it can select a
    tenant."""
    for database in connections.all(initialized_only=True):
        if database.connection is None:
            del connections[database.alias]
    yield


_Tenants = dict[str, tuple[Any, bool]]
"""The arguments of django-tenants' ``set_tenant`` for each alias."""

_idle: list[ShrinkingThreadPool] = []
"""The threads of ``sync_to_async`` that no event uses. Each ends if it stays idle, and starts again on demand."""


class _EventThread:
    """Runs one event's calls of ``sync_to_async`` on a thread that no other event uses meanwhile. By default all
    tasks share one thread, and so one connection. A task that outlives the event gets another thread, and so does
    the event if it no longer waits for a call that is still running. Its tenant moves with it, but a transaction
    cannot, so an event that has one open stays on its thread."""

    def __init__(self) -> None:
        self._taken: tuple[ShrinkingThreadPool, Future[_ConnectionUse]] | None = None
        self._late: dict[asyncio.Task[Any], _EventThread] | None = None
        self._calls: list[tuple[Future[Any], asyncio.Task[Any] | None]] = []  # with the tasks that have made them

    @property
    def is_taken(self) -> bool:
        return self._taken is not None

    @property
    def with_writes(self) -> list[str]:
        """The databases on which the event's last call has left uncommitted writes."""
        if self._taken is None or not self._taken[1].done():
            return []
        return self._taken[1].result().with_writes

    def submit(self, function: Callable[[], Any]) -> Future[Any]:
        if self._late is not None:
            return _get_thread_of_late_task(self._late).submit(function)
        task = asyncio.current_task()
        while self._calls and self._calls[0][0].done():  # the thread runs them in order
            del self._calls[:1]
        tenants = _tenants_of_job()
        for call, calling_task in self._calls[:1]:
            # A task awaits its call. If it has ended, or makes the next one, it was cancelled while it waited.
            if call.running() and calling_task is not None and (calling_task is task or calling_task.done()):
                assert self._taken is not None
                busy_use = self._taken[1].result()
                if not busy_use.in_transaction:
                    tenants = busy_use.tenants
                    self.release(succeeded=False)
        if self._taken is None:
            try:
                thread = _idle.pop()
            except IndexError:
                thread = ShrinkingThreadPool("postroom-django", max_threads=1)
            thread.is_reserved = True  # It has the event's connections, however long the event awaits something else.
            self._taken = thread, thread.submit(_begin, tenants)
        thread, use = self._taken
        call = thread.submit(_call, use, StatementScope.for_thread(), function)
        self._calls.append((call, task))
        return call

    def end(self, succeeded: bool) -> None:
        self._late = {}
        if self._taken is not None:
            self.release(succeeded=succeeded)

    def release(self, succeeded: bool) -> None:
        """Gives up the event's thread: queues the cleanup of its connections after its last call, without waiting,
        and returns the thread to ``_idle`` once its calls are done."""
        assert self._taken is not None
        (thread, use), calls = self._taken, self._calls
        self._taken, self._calls = None, []
        cleaned = thread.release(lambda: use.result().end(succeeded=succeeded))
        if all(call.done() for call, _ in calls):
            _idle.append(thread)  # at once, or the next event would start another thread with another connection
        else:
            cleaned.add_done_callback(lambda _: _idle.append(thread))


def _tenants_of_job() -> _Tenants:
    tenant = job_tenant.get()
    return {} if tenant is None else {tenant_alias(): (tenant, True)}


def _begin(tenants: _Tenants) -> _ConnectionUse:
    use = _ConnectionUse()
    for alias, tenant in tenants.items():
        connections[alias].set_tenant(*tenant)  # type: ignore[attr-defined]
    use.tenants = tenants
    return use


def _call(use: Future[_ConnectionUse], call: StatementScope, function: Callable[[], Any]) -> Any:
    with call:
        use.result().change_scope()
        try:
            return function()
        finally:
            use.result().note_state()


def _get_thread_of_late_task(late: dict[asyncio.Task[Any], _EventThread]) -> _EventThread:
    task = asyncio.current_task()
    assert task is not None
    if task not in late:
        late[task] = _EventThread()
        task.add_done_callback(lambda ended: late.pop(ended).end(succeeded=True))
    return late[task]


_event_thread: ContextVar[_EventThread] = ContextVar("postroom_django_thread")


class _OnEventThread(Executor):
    """Passes each call of ``sync_to_async`` to the thread of the event that makes it."""

    def submit(self, function: Callable[..., Any], /, *arguments: Any, **keywords: Any) -> Future[Any]:
        return _event_thread.get().submit(partial(function, *arguments, **keywords))


_IN_AN_EVENT: Final = ThreadSensitiveContext()
SyncToAsync.context_to_thread_executor[_IN_AN_EVENT] = _OnEventThread()


class _ConnectionUse:
    """One event's use of the calling thread's connections. It begins when it is created."""

    def __init__(self) -> None:
        self._held: set[str] = set()
        self._states: dict[str, WrapperState] = {}
        self._loans: dict[str, persistent_connections.ConnectionLoan] = {}
        self._databases: dict[str, Any] = {}
        self.watch: StatementWatch | None = None  # it begins with the first connection
        self.tenants: _Tenants = {}
        self.in_transaction = False
        self.with_writes: list[str] = []
        _unfinished.latest = self
        for database in _wrappers():
            if database.in_atomic_block:
                self._held.add(database.alias)
                continue
            database.queries_log.clear()
            idle_connections.prepare(database)
            if database.connection is not None:
                self._adopt(database)
            if persistent_connections.applies_to(database):
                loan = self._loans[database.alias] = persistent_connections.ConnectionLoan(database, self._adopt)
                loan.begin()
                self._states[database.alias] = WrapperState(database, loan.connect)
            else:
                self._states[database.alias] = WrapperState(database)

    def _adopt(self, database: Any) -> None:
        """Adds a wrapper whose connection is older than the event, or closes that if it is broken or too old."""
        database.errors_occurred |= _has_unread_input(database)  # Django then checks whether it works
        close_if_obsolete(database)
        if database.connection is not None:
            self.add(database)

    def add(self, database: Any) -> None:
        """Adds a connected wrapper to those whose statements can be cancelled, unless its transaction began before
        the event. On a persistent or pooled PostgreSQL connection, also runs ``check_client`` once."""
        if database.alias in self._held:
            return
        self._databases[database.alias] = database
        self.watch = self.watch or StatementWatch(self._connections)
        if database.vendor != "sqlite" and (scope := StatementScope.current()) is not None:
            scope.note_database_use()
        # A connection that Django does not keep would pay for this with each event. See ``idle_connections``.
        is_kept = database.settings_dict["CONN_MAX_AGE"] != 0 or database.settings_dict["OPTIONS"].get("pool")
        driver = database.connection
        if is_kept and database.vendor == "postgresql" and driver is not None and driver not in _checking_client:
            _checking_client.add(driver)
            if drivers.PostgreSQL(driver).is_idle:
                drivers.check_client(driver, driver.info.backend_pid)

    def find_writes(self) -> list[str]:
        """Returns the aliases of the databases on which the event has uncommitted writes."""
        databases = (database for database in _wrappers() if database.alias not in self._held)
        return [database.alias for database in databases if has_uncommitted_writes(database)]

    def note_state(self) -> None:
        """Notes what a call of ``sync_to_async`` has left for the next one."""
        self.with_writes = self.find_writes()
        databases = [database for database in _wrappers() if database.alias not in self._held]
        self.in_transaction = any(database.in_atomic_block for database in databases)
        self.tenants = {
            database.alias: (database.tenant, database.include_public_schema)
            for database in databases
            if hasattr(database, "include_public_schema")
        }

    def change_scope(self) -> None:
        """Restarts the ``StatementWatch``, if there is one, in the current ``StatementScope``. Closes the connections
        if the previous watch has cancelled a statement."""
        if self.watch is not None:
            self._end_watch()
            self.watch = StatementWatch(self._connections)

    def end(self, succeeded: bool) -> None:
        self._end_watch()
        for database in _wrappers():
            if database.alias not in self._held:
                _clean(database, self._states.get(database.alias), succeeded=succeeded)
                if database.alias in self._loans:
                    self._loans[database.alias].end()
        uses = _unfinished.uses
        uses.pop(self, None)
        _unfinished.latest = next(reversed(uses)) if uses else None

    def _end_watch(self) -> None:
        if self.watch is not None and self.watch.end():
            for database in self._databases.values():
                if database.vendor == "postgresql" and database.connection is not None:
                    database.connection.close()  # Django's pool would keep it
                close_or_warn(database.alias, database.close)

    def _connections(self) -> Iterator[drivers.DriverConnection]:
        for database in [*self._databases.values()]:
            if (driver := database.connection) is None:
                continue
            if database.vendor == "postgresql":
                yield drivers.PostgreSQL(driver)
            elif database.vendor == "sqlite":
                yield drivers.SQLite(driver)
            elif database.vendor == "mysql":
                yield drivers.MariaDB(driver, partial(_open_second_connection, database))


_checking_client: weakref.WeakSet[Any] = weakref.WeakSet()


def _open_second_connection(database: Any) -> AbstractContextManager[Any]:
    return closing(database.get_new_connection(database.get_connection_params()))


def _wrappers() -> Sequence[Any]:
    """Returns this thread's wrappers. It creates the default one, because a wrapper that an event creates cannot be
    restored, and is replaced together with its connection."""
    default = connections[DEFAULT_DB_ALIAS]
    return [default] if len(connections.settings) == 1 else connections.all(initialized_only=True)


def _has_unread_input(database: Any) -> bool:
    """Returns whether an idle PostgreSQL connection is closed or has unread input, as when the server ends the
    session. False for other databases."""
    if database.vendor != "postgresql":
        return False
    if database.connection.closed:
        return True
    poll = select.poll()
    poll.register(database.connection, select.POLLIN)
    return bool(poll.poll(0))


def _clean(database: Any, state: WrapperState | None, succeeded: bool) -> None:
    """Removes what an event has left on a database wrapper: keeps its connection for reuse or closes it if it is not
    clean, and restores ``state``. The wrapper is closed and replaced if it is still in ``atomic()``, or if the event
    has created it, in which case ``state`` is None."""
    alias = database.alias

    def close() -> None:
        close_or_warn(alias, database.close)

    idle_connections.release(database, succeeded=succeeded)
    # A time limit can interrupt the end of a transaction. The next event must not use such a transaction.
    if database.in_atomic_block or state is None or state.database is not database:
        close()
        connections[alias] = connections.create_connection(alias)
        return
    if database.connection is not None:
        close_if_obsolete(database)
    if database.connection is not None and not _is_ready(database, succeeded=succeeded):
        close()
    state.restore(close)


def _is_ready(database: Any, succeeded: bool) -> bool:
    """Returns whether a connection that Django keeps open is outside a transaction and, unless the event
    ``succeeded``, still works. With AUTOCOMMIT off, it rolls back instead of testing that. It asks the driver,
    because Django does not know of a BEGIN of the handler's own."""
    driver = database.connection
    try:
        if not database.autocommit:  # the setting AUTOCOMMIT is off, and the handler has not committed
            database.rollback()
        if database.vendor == "postgresql":
            idle = driver.info.transaction_status == IDLE
        elif database.vendor == "sqlite":
            idle = not driver.in_transaction
        else:  # PyMySQL has this attribute. Other drivers do not tell
            idle = not getattr(driver, "server_status", 0) & IN_TRANSACTION
        return idle and not database.needs_rollback and (succeeded or not database.autocommit or database.is_usable())
    except Error, database.Database.Error:
        return False
