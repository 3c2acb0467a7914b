"""Runs an async task from a synchronous handler, as on a queue that it shares with synchronous tasks."""

import asyncio
from collections.abc import Awaitable, Callable
from concurrent.futures import Future
from contextlib import suppress
from typing import Any, Final

from asgiref.current_thread_executor import CurrentThreadExecutor
from asgiref.sync import AsyncToSync, async_to_sync

lazy from postroom.extend import OffloadScope

WAKE_INTERVAL: Final = 0.25
"""Seconds after which the waiting thread notices an interruption."""


def call_cancellably[T](function: Callable[[], Awaitable[T]]) -> T:
    """Calls ``function`` through ``async_to_sync``. If this thread is interrupted, as by a timeout, it cancels the
    coroutine and waits for its end. ``async_to_sync`` alone would leave it running on its own thread."""
    started: Future[tuple[asyncio.Task[Any], CurrentThreadExecutor]] = Future()
    ended: Future[None] = Future()

    async def run() -> T:
        if not started.set_running_or_notify_cancel():
            raise asyncio.CancelledError
        task = asyncio.current_task()
        assert task is not None
        executor = AsyncToSync.executors.current
        started.set_result((task, executor))
        task.get_loop().call_later(WAKE_INTERVAL, _keep_waking, executor, ended)
        try:
            async with OffloadScope():
                return await function()
        finally:
            ended.set_result(None)

    try:
        return async_to_sync(run)()
    finally:
        has_started = not started.cancel()
        if has_started and not ended.done():
            task, executor = started.result()
            with suppress(RuntimeError):  # The loop has just closed.
                task.get_loop().call_soon_threadsafe(task.cancel)
            # The coroutine's cleanup may use the ORM, whose calls run on this thread.
            executor.run_until_future(ended)


def _keep_waking(executor: CurrentThreadExecutor, ended: Future[None]) -> None:
    """Wakes the executor's thread regularly until the coroutine has ended. That thread waits for a lock, and only the
    main thread can receive an exception during such a wait."""
    if ended.done():
        return
    # The call is cancelled, because the executor would swallow an interruption that arrives within it.
    executor.submit(lambda: None).cancel()
    asyncio.get_running_loop().call_later(WAKE_INTERVAL, _keep_waking, executor, ended)
