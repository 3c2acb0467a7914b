"""Manages database connections around each ``consume``, as Django does around each request.

A database connection that is broken or older than CONN_MAX_AGE is closed before and after ``consume``, on the thread
that uses it. If a transaction is open before ``consume``, it belongs to a test and stays as it is. With the
default of CONN_MAX_AGE, ``idle_connections`` keeps what Django closes for a later event."""

import asyncio
import logging
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from typing import Any, Final

from asgiref.local import Local
from asgiref.sync import SyncToAsync, ThreadSensitiveContext
from django.conf import settings
from django.core.cache import caches
from django.db import Error, connections
from django.db.backends.signals import connection_created
from django.urls import set_script_prefix

from postroom.queues.middleware import ConsumeMiddleware
from postroom.queues.signals import EventCancelled, TimeLimitReached
from postroom.runtime.extension import Handler
from postroom.wire.event import Event

from . import idle_connections

log = logging.getLogger("postroom")

_RUNS_A_STATEMENT: Final = 1  # libpq's PQTRANS_ACTIVE


class FreshConnections(ConsumeMiddleware):
    """Closes stale database connections around each worker, and around each function of ``on_buried``. It applies
    to processes that have loaded the project as their application, and surrounds all of the project's middleware."""

    def __init__(self) -> None:
        super().__init__(with_fresh_connections)

    def wrap(self, queue: str, handler: Handler) -> Handler:
        connection_created.connect(_when_connected)
        return super().wrap(queue, handler)

    def before_fork(self) -> None:
        close_all()

    def around_burial(self) -> AbstractContextManager[object]:
        return contextmanager(with_fresh_connections)("", ())


def _when_connected(connection: Any, **kwargs: Any) -> None:
    if connection.vendor == "postgresql" and _cancel_if_interrupted not in connection.execute_wrappers:
        connection.execute_wrappers.insert(0, _cancel_if_interrupted)


def _cancel_if_interrupted(execute: Callable[..., Any], sql: object, params: object, many: bool, context: Any) -> Any:
    """Cancels the running statement when its worker is interrupted. PostgreSQL would go on with it, and keep its
    locks, even after the connection is closed. This is one of Django's ``execute_wrappers``."""
    try:
        return execute(sql, params, many, context)
    except (TimeLimitReached, EventCancelled):
        database = context["connection"]
        if database.connection is not None and database.connection.info.transaction_status == _RUNS_A_STATEMENT:
            with suppress(database.Database.Error):
                database.connection.cancel()
        raise


def keep_caches() -> None:
    """Makes Django keep its cache clients for each thread, as it does with databases. By default it keeps them in the
    context, which is new for each event, so each event would connect again."""
    caches._connections = Local(thread_critical=True)  # type: ignore[attr-defined]


def close_all() -> None:
    """Closes the calling thread's database connections, the idle ones of this process, and Django's pools with their
    threads. Call it before a fork. They all open again when they are needed."""
    for each in connections.all(initialized_only=True):
        close_or_warn(each.alias, each.close)
        if each.alias in getattr(each, "_connection_pools", ()):
            each.close_pool()  # type: ignore[attr-defined]
    idle_connections.close_idle()


def with_fresh_connections(queue: str, events: tuple[Event, ...]) -> Iterator[None]:
    """Closes stale database connections before and after the worker. Middleware for ``around_consume``."""
    if settings.FORCE_SCRIPT_NAME:
        set_script_prefix(settings.FORCE_SCRIPT_NAME)  # `django.setup()` sets it only for its own thread
    if asyncio._get_running_loop() is not None:
        yield from _around_async_worker()
        return
    held = _before()
    try:
        yield
    except GeneratorExit:
        # A time limit interrupted the middleware, and Python now deletes the generator. Another event may be running.
        raise
    except BaseException:
        _after(held, succeeded=False)
        raise
    _after(held, succeeded=True)


_idle: list[ThreadSensitiveContext] = []


def _around_async_worker() -> Iterator[None]:
    """Gives each event of an async worker its own thread for the queries that ``sync_to_async`` runs. By default all
    tasks share one thread, and the end of one event would close a connection that another is using. The threads are
    reused, and their connections live as long as CONN_MAX_AGE says."""
    context = _idle.pop() if _idle else ThreadSensitiveContext()
    token = SyncToAsync.thread_sensitive_context.set(context)
    _on_thread_of(context, _before)
    succeeded = False
    try:
        yield
        succeeded = True
    finally:
        SyncToAsync.thread_sensitive_context.reset(token)
        _on_thread_of(context, lambda: _after(frozenset(), succeeded))
        _idle.append(context)


def _on_thread_of(context: ThreadSensitiveContext, do: Callable[[], object]) -> None:
    # The thread exists only after a first query. It runs calls in order, so there is no need to wait for this one.
    executor = SyncToAsync.context_to_thread_executor.get(context)
    if executor is not None:
        executor.submit(do)


def _before() -> frozenset[str]:
    """Returns the aliases of the connections that are already in a transaction."""
    held = set()
    for each in connections.all(initialized_only=True):
        if each.in_atomic_block:
            held.add(each.alias)
        else:
            each.queries_log.clear()
            idle_connections.prepare(each)
            close_or_warn(each.alias, each.close_if_unusable_or_obsolete)
    return frozenset(held)


def _after(held: frozenset[str], succeeded: bool) -> None:
    for each in connections.all(initialized_only=True):
        if each.alias in held:
            continue
        idle_connections.release(each, succeeded)
        if not each.in_atomic_block:
            close_or_warn(each.alias, each.close_if_unusable_or_obsolete)
            continue
        # A time limit can interrupt the end of a transaction. Such a transaction is never committed, so the next
        # event must not use it.
        log.warning("a worker left a transaction open on database %r; it is rolled back", each.alias)
        close_or_warn(each.alias, each.close)
        del connections[each.alias]


def close_or_warn(alias: str, close: Callable[[], None]) -> None:
    try:
        close()
    except Error as error:
        # The connection is gone in any case. The event must not run again because of this.
        log.warning("closing the connection to database %r: %s", alias, error)
