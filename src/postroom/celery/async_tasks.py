"""Runs tasks that are ``async def``.

Celery keeps the current request for each thread. So a task's coroutine runs on its own thread, on an event loop that
stays for the thread's later tasks, as do the connections that were opened on it.
"""

import asyncio
import inspect
import threading
from collections.abc import Coroutine, Generator
from contextlib import suppress
from functools import wraps
from typing import Any

from celery import Task

from postroom.extend import await_in_event_context
lazy from postroom.extend import OffloadScope

_thread = threading.local()


def make_blocking(task: Task) -> None:
    """Wraps an async task's function so that Celery's tracer runs its coroutine to completion. A direct call, or one
    on a running event loop, still returns the coroutine. Other tasks are left unchanged."""
    name = "_orig_run" if hasattr(task, "_orig_run") else "run"  # ``autoretry_for`` must see the exceptions
    run = getattr(task, name)
    if not (inspect.iscoroutinefunction(run) or inspect.iscoroutinefunction(inspect.unwrap(run))):
        return

    @wraps(run)
    def blocking(*args: Any, **kwargs: Any) -> Any:
        returned = run(*args, **kwargs)
        awaited_elsewhere = task.request.called_directly or asyncio._get_running_loop() is not None
        return _complete(returned) if inspect.iscoroutine(returned) and not awaited_elsewhere else returned

    setattr(task, name, blocking)


def _complete(coroutine: Coroutine[Any, Any, Any]) -> Any:
    if not hasattr(_thread, "loop"):
        _thread.loop = asyncio.new_event_loop()
    interruptible = _InterruptibleCoroutine(coroutine)
    running = _thread.loop.create_task(await_in_event_context(interruptible.run()))
    try:
        while not running.done():
            try:
                _thread.loop.run_until_complete(running)
            except BaseException as error:
                if running.done():
                    raise
                interruptible.error = error  # a time limit has interrupted the loop, while the task was waiting
                running.cancel()
                interruptible.offloaded.interrupt(error)
        return running.result()
    finally:
        with suppress(asyncio.CancelledError, asyncio.InvalidStateError):
            running.exception()  # or asyncio would log that nobody has seen it


class _InterruptibleCoroutine:
    """Awaits a coroutine. Once ``error`` is set, the next cancellation reaches the coroutine as that exception."""

    def __init__(self, coroutine: Coroutine[Any, Any, Any]) -> None:
        self.error: BaseException | None = None
        self.offloaded = OffloadScope()
        self._coroutine = coroutine

    async def run(self) -> Any:
        try:
            async with self.offloaded:
                return await self
        except asyncio.CancelledError:
            if self.error is None:
                raise
            raise self.error from None  # It has arrived during the wait for the offloaded work.

    def __await__(self) -> Generator[Any, None, Any]:
        thrown: BaseException | None = None
        while True:
            try:
                awaited = self._coroutine.send(None) if thrown is None else self._coroutine.throw(thrown)
            except StopIteration as end:
                return end.value
            try:
                yield awaited
                thrown = None
            except BaseException as error:  # noqa: BLE001 - it is passed on
                thrown = error
                if self.error is not None and isinstance(error, asyncio.CancelledError):
                    thrown, self.error = self.error, None
