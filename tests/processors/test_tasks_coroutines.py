"""An async task that a synchronous handler waits for. ``test_tasks_running.py`` has the same in a real worker."""

import asyncio
import signal
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
from asgiref.sync import sync_to_async

from postroom import TimeLimitReached
from postroom.base.system.interruption import raise_in_thread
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


def test_an_interruption_of_another_thread_than_the_main_one_cancels_the_coroutine() -> None:
    steps = []

    async def wait(handler_thread: int) -> None:
        await sync_to_async(threading.get_ident)()
        await asyncio.sleep(0.1)  # The handler's thread goes back to its wait, which cannot be observed.
        raise_in_thread(handler_thread, TimeLimitReached)
        steps.append("interrupted")
        await asyncio.sleep(5)
        steps.append("ran on")

    def handle() -> None:
        handler_thread = threading.get_ident()
        call_cancellably(lambda: wait(handler_thread))

    with ThreadPoolExecutor(1) as pool, pytest.raises(TimeLimitReached):
        pool.submit(handle).result()
    assert steps == ["interrupted"]


def test_an_interrupted_wait_ends_the_thread_that_the_coroutine_awaits() -> None:
    errors = []

    def work(handler_thread: int) -> None:
        try:
            time.sleep(0.1)  # The handler's thread goes back to its wait, which cannot be observed.
            raise_in_thread(handler_thread, TimeLimitReached)
            for _ in range(500):
                time.sleep(0.01)
        except BaseException as error:
            errors.append(type(error))
            raise

    def handle() -> None:
        handler_thread = threading.get_ident()
        call_cancellably(lambda: asyncio.to_thread(work, handler_thread))

    with ThreadPoolExecutor(1) as pool, pytest.raises(TimeLimitReached):
        pool.submit(handle).result()
    assert errors == [TimeLimitReached]
