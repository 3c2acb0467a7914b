"""The event loop on which the application's async code runs, and how synchronous code waits for that code."""

import threading
from collections.abc import Awaitable, Callable, Iterator
from concurrent.futures import Future
from contextlib import AbstractAsyncContextManager, contextmanager, suppress
from contextvars import Context, ContextVar, copy_context
from typing import Any, Final
lazy import asyncio

from postroom.base.system.threads import gate
from postroom.errors import PostroomError

lazy from .loop_threads import LoopThreads

WAKE_INTERVAL: Final = 0.05
"""Seconds after which a waiting thread wakes up, because a time limit can interrupt it only then."""

current_loop: ContextVar[HandlerLoop] = ContextVar("postroom_loop")
"""It is set wherever handlers, lifespans and functions of ``on_buried`` run."""
awaiting: ContextVar[asyncio.AbstractEventLoop | None] = ContextVar("postroom_awaiting", default=None)
"""The loop of the task that awaits ``adrain`` or a request. In a test, async handlers run there."""


@contextmanager
def awaited_here() -> Iterator[None]:
    """Sets ``awaiting`` to the running loop, for the threads that the block starts."""
    token = awaiting.set(asyncio.get_running_loop())
    try:
        yield
    finally:
        awaiting.reset(token)


class HandlerLoop:
    """The one event loop of all async handlers, middleware and lifespans in a process. It is ``running``, which
    another thread runs, or else a new one that gets a thread when it is first used."""

    def __init__(self, running: asyncio.AbstractEventLoop | None = None) -> None:
        self._loop = running
        self._lock = threading.Lock()
        self._thread: threading.Thread | None = None
        self._over = False
        self._tasks: set[asyncio.Task[Any]] = set()  # the loop itself holds them weakly

    @property
    def loop(self) -> asyncio.AbstractEventLoop:
        if self._loop is None:
            with self._lock:
                if self._loop is None:
                    loop = asyncio.new_event_loop()
                    loop.set_default_executor(LoopThreads())
                    self._loop = loop
                    self._start()
        return self._loop

    def _start(self) -> None:
        self._thread = threading.Thread(target=self._run, name="postroom-async", daemon=True, context=Context())
        self._thread.start()

    def _run(self) -> None:
        while not self._over:
            # A handler may stop the loop, and sys.exit in a task that it started ends it. The other events go on.
            with suppress(SystemExit, KeyboardInterrupt):
                self.loop.run_forever()

    def call[T](self, function: Callable[[], Awaitable[T]], context: Context | None = None) -> T:
        """Awaits ``function()`` in a task, and returns its result or raises its exception. The task runs in
        ``context``, by default a copy of the caller's."""
        return self.result(self.begin(function, context))

    def begin[T](self, function: Callable[[], Awaitable[T]], context: Context | None = None) -> Future[T]:
        """Schedules a task on the loop that awaits ``function()`` in ``context``, and returns the future of its
        result."""
        future: Future[T] = Future()

        async def run() -> tuple[Any, BaseException | None]:
            try:
                return await function(), None
            except BaseException as error:  # noqa: BLE001 - raised where it is waited for
                return None, error

        def create() -> None:
            task = self.loop.create_task(run(), context=context)
            self._tasks.add(task)
            task.add_done_callback(ended)

        def ended(task: asyncio.Task[Any]) -> None:
            self._tasks.discard(task)
            result, error = (None, asyncio.CancelledError()) if task.cancelled() else task.result()
            if error is None:
                future.set_result(result)  # type: ignore[arg-type]
            else:
                future.set_exception(error)

        self.loop.call_soon_threadsafe(create)
        return future

    def result[T](self, future: Future[T]) -> T:
        """Waits for a future that the loop completes, and returns its result or raises its exception."""
        self.wait(future)
        if (error := future.exception()) is not None:
            raise error  # not by result(), whose frames would be in its traceback
        return future.result()

    def wait(self, future: Future[Any]) -> None:
        """Waits until the future is done. Raises PostroomError if the loop is closed before that."""
        done = gate()
        future.add_done_callback(lambda _: done.open())
        while not done.wait(WAKE_INTERVAL):
            if self._loop is not None and self._loop.is_closed():
                raise PostroomError("the worker's event loop was closed while a job was running")

    def close(self) -> None:
        """Ends the loop if it has a thread of its own. Tasks that the application has left behind are abandoned."""
        if self._thread is not None:
            self.call(self.loop.shutdown_asyncgens)
            self._over = True
            self.loop.call_soon_threadsafe(self.loop.stop)
            self._thread.join()


def await_on_loop[T](awaitable: Awaitable[T]) -> T:
    """Awaits something on the handlers' loop, from a synchronous handler. If the wait is interrupted, as by a time
    limit, the task is cancelled first."""
    loop = current_loop.get()
    tasks: list[asyncio.Task[Any] | None] = []

    async def run() -> T:
        tasks.append(asyncio.current_task())
        return await awaitable

    def cancel() -> None:
        if not tasks:  # The task is about to start.
            loop.loop.call_soon(cancel)
        elif tasks[0] is not None:
            tasks[0].cancel()

    future = loop.begin(run)
    try:
        return loop.result(future)
    finally:
        if not future.done():
            loop.loop.call_soon_threadsafe(cancel)
            loop.wait(future)


class OnLoop[T]:
    """Lets synchronous code use an async context manager. One task creates, enters and exits it, as cancel scopes
    and context variables require. It sees the exceptions of the block, but cannot suppress them.

    Once it is entered, ``context`` has the variables that it has set. ``ended`` completes when it has exited, which
    is before the end of the block if its task is cancelled."""

    context: Context
    ended: Future[None]

    def __init__(self, create: Callable[[], AbstractAsyncContextManager[T]]) -> None:
        self._create = create
        self._loop = current_loop.get()
        self._entered: Future[T] = Future()
        self._task: asyncio.Task[Any] | None = None
        self._left: asyncio.Future[BaseException | None] = self._loop.loop.create_future()

    def __enter__(self) -> T:
        self.ended = self._loop.begin(self._hold)
        self.ended.add_done_callback(self._end)
        return self._result(self._entered)

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        self._loop.loop.call_soon_threadsafe(self._leave, error)
        self._result(self.ended)

    async def _hold(self) -> None:
        if self._left.cancelled():
            raise asyncio.CancelledError
        self._task = asyncio.current_task()
        async with self._create() as value:
            self.context = copy_context()
            self._entered.set_result(value)
            if (error := await self._left) is not None:
                raise error

    def _leave(self, error: BaseException | None) -> None:
        if not self._left.done():
            self._left.set_result(error)

    def _cancel(self) -> None:
        self._left.cancel()
        if self._task is not None:
            self._task.cancel()

    def _end(self, ended: Future[None]) -> None:
        if not self._entered.done():
            self._entered.set_exception(ended.exception())

    def _result[R](self, future: Future[R]) -> R:
        try:
            return self._loop.result(future)
        except BaseException:
            if not self.ended.done():  # a time limit has interrupted the wait
                self._loop.loop.call_soon_threadsafe(self._cancel)
            raise
