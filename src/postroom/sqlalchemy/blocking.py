"""Calls blocking functions from places where an event loop may be running."""

import asyncio
import os
from collections.abc import Awaitable, Callable
from contextvars import copy_context

from sqlalchemy.orm import Session

from postroom.base.databases.threads import transaction_threads
from postroom.extend import StatementScope

from .binding import binds_in
from .internals import in_greenlet, run_in_greenlet, wait_in_greenlet


def can_wait() -> bool:
    """Returns whether this is blocking code that SQLAlchemy runs on an event loop, such as a listener."""
    return asyncio._get_running_loop() is not None and in_greenlet()


def call_blocking[T](act: Callable[[], T]) -> T:
    """Calls a function that blocks. Where ``can_wait`` is true it runs on a thread, and the event loop goes on."""
    return wait_in_greenlet(in_thread(act)) if can_wait() else act()


def in_thread[T](act: Callable[[], T]) -> Awaitable[T]:
    """Starts a function on another thread, and returns an awaitable for its result. If the task is cancelled, the
    function and its statements go on."""
    threads = transaction_threads(os.getpid())
    context = copy_context()
    context.run(StatementScope.leave)  # so its statements are not cancelled either
    # With ``run_in_executor``, a time limit would interrupt the thread.
    return asyncio.shield(asyncio.wrap_future(threads.submit(context.run, act)))


async def call_on_session[T](session: Session | None, act: Callable[[], T]) -> T:
    """Returns ``act()``, which may use the session's connections. In a transaction it runs in a greenlet for an async
    driver, and on a thread for a blocking one other than SQLite's. Otherwise it is called directly."""
    if session is None or not session.in_transaction():
        return act()
    bind = next(binds_in(session), None)
    if bind is not None and bind.dialect.is_async:
        return await run_in_greenlet(act)
    if bind is None or bind.dialect.name == "sqlite":  # it waits for no server, and may insist on its own thread
        return act()
    return await in_thread(act)
