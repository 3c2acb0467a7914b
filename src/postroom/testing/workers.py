"""Takes the place of the workers in a test: decides when its jobs run without a call of ``drain``."""

import asyncio
import threading
from collections.abc import Callable
from contextlib import nullcontext
from typing import TypeVar

from postroom.core.runtime.attempt import running
from postroom.core.runtime.handler_loop import awaited_here
from postroom.core.runtime.workers import Workers

from .application import django_is_used

T = TypeVar("T")


class InlineWorkers(Workers):
    """Runs the jobs in the test's process. Any thread may use it."""

    def __init__(self, drain: Callable[[], object]) -> None:
        self._drain = drain
        self._running_jobs = threading.Lock()

    def catch_up(self) -> bool:
        """Callers hold a lock, so that no job is still running when one returns. A job skips the lock, because it is
        inside a drain already."""
        with self._running_jobs if running.get() is None else nullcontext():
            self._drain()
        return True

    async def call_in_thread(self, act: Callable[[], T]) -> T:
        """Calls a function on another thread, which in Django is the one that has the test's transaction."""
        with awaited_here():
            if django_is_used():
                from asgiref.sync import sync_to_async

                return await sync_to_async(act)()
            return await asyncio.to_thread(act)
