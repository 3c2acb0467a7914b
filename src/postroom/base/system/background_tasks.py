"""Tasks that run in the background of an event loop."""

import asyncio
from collections.abc import Coroutine
from typing import Any


class BackgroundTasks:
    """Holds tasks in ``running`` until they finish. An exception in a task is a bug, and goes to the loop's exception
    handler. Tasks run on ``loop``, or else on the loop that starts them."""

    def __init__(self, loop: asyncio.AbstractEventLoop | None = None) -> None:
        self._loop = loop
        self.running: dict[asyncio.Task[object], None] = {}  # The dict serves as an ordered set.

    def start[T](self, work: Coroutine[Any, Any, T], *, eager_start: bool = False) -> asyncio.Task[T]:
        loop = self._loop or asyncio.get_running_loop()
        task = loop.create_task(work, eager_start=eager_start)
        self.running[task] = None
        task.add_done_callback(self._on_task_done)
        return task

    def cancel(self) -> None:
        for task in list(self.running):
            task.cancel()

    async def wait(self, timeout: float) -> None:
        """Waits up to ``timeout`` seconds for the tasks. Cancelled tasks need this time for their cleanup, which the
        end of their loop would interrupt."""
        if self.running:
            await asyncio.wait(self.running, timeout=timeout)

    def _on_task_done(self, task: asyncio.Task[object]) -> None:
        del self.running[task]
        if not task.cancelled():
            task.result()  # This raises the task's exception, which the loop then reports.
