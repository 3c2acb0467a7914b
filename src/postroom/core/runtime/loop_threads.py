"""The default executor of the handlers' event loop, whose threads serve one event after another."""

import os
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import ExitStack
from typing import Final

from postroom.base.system.idle_threads import ShrinkingThreadPool
from postroom.base.system.isolated_threads import IsolatedThreadPool

from .attempt import running
from .extension import Extension
from .runtime import current

MAX_THREADS: Final = min(32, (os.cpu_count() or 1) + 4)
"""The threads of one queue. It is the default of asyncio."""


class LoopThreads(IsolatedThreadPool):
    """Runs each call inside the extensions' ``around_thread``, so that it leaves no state behind on its thread.

    Each queue has threads of its own, so that a job with many calls cannot starve the others that share its loop."""

    def __init__(self) -> None:
        super().__init__(thread_name_prefix="asyncio")
        self._pools_by_queue: dict[str, ShrinkingThreadPool] = {}

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        super().shutdown(wait, cancel_futures=cancel_futures)
        for threads in list(self._pools_by_queue.values()):
            threads.shutdown(wait=wait, cancel_futures=cancel_futures)

    def submit[**P, T](self, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> Future[T]:
        managers = [extension.around_thread() for extension in current().extensions.select(Extension.around_thread)]

        def call() -> T:
            with ExitStack() as stack:
                for manager in managers:
                    stack.enter_context(manager)
                return function(*args, **kwargs)

        if (attempt := running.get()) is None:
            return super().submit(call)
        if attempt.queue not in self._pools_by_queue:
            self._pools_by_queue[attempt.queue] = ShrinkingThreadPool("asyncio", MAX_THREADS)
        return self._pools_by_queue[attempt.queue].submit(call)
