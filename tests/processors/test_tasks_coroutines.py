"""An async task that a synchronous handler waits for. ``test_tasks_running.py`` has the same in a real worker."""

import asyncio
import signal
import threading

import pytest
from asgiref.sync import sync_to_async

from postroom import TimeLimitReached
from postroom.processors.tasks.coroutines import call_cancellably


def test_an_interrupted_wait_cancels_the_coroutine_and_serves_its_cleanup() -> None:
    handler_thread = threading.get_ident()
    interrupted = threading.Event()
    cleanup_threads = []

    def interrupt(signal_number: int, frame: object) -> None:
        if not interrupted.is_set():
            interrupted.set()
            raise TimeLimitReached("over its limit")

    async def wait() -> None:
        await sync_to_async(threading.get_ident)()
        try:
            for _ in range(200):
                await asyncio.sleep(0.02)
                if not interrupted.is_set():
                    signal.pthread_kill(handler_thread, signal.SIGUSR1)
        except asyncio.CancelledError:
            cleanup_threads.append(await sync_to_async(threading.get_ident)())
            raise

    previous = signal.signal(signal.SIGUSR1, interrupt)
    try:
        with pytest.raises(TimeLimitReached):
            call_cancellably(wait)
    finally:
        signal.signal(signal.SIGUSR1, previous)
    assert cleanup_threads == [handler_thread]
