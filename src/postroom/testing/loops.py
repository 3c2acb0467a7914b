"""Chooses the event loop on which a test's async handlers run."""

import asyncio
import atexit
import os
from collections.abc import Awaitable, Callable, Iterator
from concurrent.futures import Future
from contextlib import contextmanager
from contextvars import Context
from functools import cache, partial
from queue import SimpleQueue
from typing import Any

lazy from asgiref.sync import AsyncToSync, SyncToAsync, async_to_sync

from postroom.base.system.threads import call_into_future
from postroom.core.executor.callers_loop import CallersLoop, cancel_other_tasks
from postroom.core.runtime.event_context import in_event_context
from postroom.core.runtime.handler_loop import HandlerLoop, awaiting, current_loop
from postroom.core.runtime.runtime import current

from .application import django_is_used

_drains: list[None] = []  # an item for each drain that uses the lasting loop; several threads may send requests


@contextmanager
def loop_for_drain() -> Iterator[HandlerLoop]:
    """Yields the loop on which a drain runs async handlers: that of an enclosing drain, the one that awaits the drain
    or a request, or the one on which a test client runs the application's lifespan. Otherwise Django gets a new loop,
    and other applications one that lasts for all tests, so that pooled connections stay usable."""
    outer = current_loop.get(None)  # a handler has sent a request
    lasting = _lasting(os.getpid())
    lifespan_loops = (
        lifespan.loop for lifespan in current().registry.lifespans.values() if not lasting.owns(lifespan.loop)
    )
    running = awaiting.get() or next(filter(None, lifespan_loops), None)
    if django_is_used():
        django_loop = DjangoLoop(running if outer is None else outer.loop)
        try:
            yield django_loop
        finally:
            django_loop.close()
    elif outer is not None:
        yield outer
    elif running is not None:
        yield HandlerLoop(running)
    else:
        _drains.append(None)
        try:
            yield lasting
        finally:
            _drains.pop()
            if not _drains:
                lasting.cancel_tasks()


@cache
def _lasting(pid: int) -> CallersLoop:
    lasting = CallersLoop()
    atexit.register(lambda: lasting.close() if os.getpid() == pid else None)
    return lasting


class DjangoLoop(HandlerLoop):
    """Runs what async code passes to ``sync_to_async`` on the waiting thread, which has the test's transaction."""

    def __init__(self, running: asyncio.AbstractEventLoop | None) -> None:
        super().__init__(running)
        self._calls: SimpleQueue[Callable[[], object]] = SimpleQueue()

    def to_sync(self, handler: Callable[[Any], Awaitable[Any]]) -> Callable[[Any], Any]:
        """Returns a plain function that runs an async handler on this loop."""

        async def run(payload: Any) -> Any:
            with in_event_context():
                return await handler(payload)

        def consume(payload: Any) -> Any:
            # Otherwise async_to_sync would create a loop for each event.
            SyncToAsync.threadlocal.main_event_loop = self.loop
            SyncToAsync.threadlocal.main_event_loop_pid = os.getpid()
            return async_to_sync(run)(payload)

        return consume

    def begin[T](self, function: Callable[[], Awaitable[T]], context: Context | None = None) -> Future[T]:
        async def run() -> T:
            AsyncToSync.executors.current = self
            return await function()

        return super().begin(run, context)

    def submit[T](self, function: Callable[..., T], *arguments: Any) -> Future[T]:
        """Queues a call for the waiting thread. ``sync_to_async`` uses this as the method of an executor."""
        future: Future[T] = Future()

        def call() -> None:
            if future.set_running_or_notify_cancel():
                call_into_future(future, partial(function, *arguments))

        self._calls.put(call)
        return future

    def wait(self, future: Future[Any]) -> None:
        future.add_done_callback(lambda _: self._calls.put(lambda: None))
        while not future.done():
            self._calls.get()()

    def close(self) -> None:
        if self._thread is not None:
            self.call(cancel_other_tasks)
            super().close()
            self.loop.close()
