"""Tasks that run in the background of an event loop."""

import asyncio
from collections.abc import Coroutine
from typing import Any, TypeVar

T = TypeVar("T")


class BackgroundTasks:
    """Holds tasks in ``running`` until they finish. An exception in a task is a bug, and goes to the loop's exception
    handler. Tasks run on ``loop``, or else on the loop that starts them."""

    def __init__(self, loop: asyncio.AbstractEventLoop | None = None) -> None:
        self._loop = loop
        self.running: dict[asyncio.Task[object], None] = {}  # a set in the order of their starts

    def start(self, work: Coroutine[Any, Any, T]) -> "asyncio.Task[T]":
        task = (self._loop or asyncio.get_running_loop()).create_task(work)
        self.running[task] = None
        task.add_done_callback(self._ended)
        return task

    def cancel(self) -> None:
        for task in list(self.running):
            task.cancel()

    async def wait(self, timeout: float) -> None:
        """Waits up to ``timeout`` seconds for the tasks. Cancelled tasks need this time for their cleanup, which the
        end of their loop would interrupt."""
        if self.running:
            await asyncio.wait(self.running, timeout=timeout)

    def _ended(self, task: "asyncio.Task[object]") -> None:
        del self.running[task]
        if not task.cancelled():
            task.result()
