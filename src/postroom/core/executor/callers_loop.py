"""An event loop for handlers that run in a debugger or a test, on the thread that waits for them."""

import asyncio
import threading
from concurrent import futures
from typing import Any

from postroom.core.runtime.handler_loop import WAKE_INTERVAL, HandlerLoop


class CallersLoop(HandlerLoop):
    """An event loop without a thread. It runs while a thread waits for it, and so not during a synchronous
    handler."""

    def __init__(self) -> None:
        super().__init__()
        self._running = threading.Lock()

    def _start(self) -> None:
        """Does nothing, because ``wait`` runs the loop."""

    def wait(self, future: futures.Future[Any]) -> None:
        if (loop := self._loop) is None:
            futures.wait([future])
            return
        future.add_done_callback(lambda _: loop.call_soon_threadsafe(loop.stop))
        while not future.done():  # a handler or another waiting thread may stop the loop too
            if not self._running.acquire(blocking=False):
                futures.wait([future], WAKE_INTERVAL)
                continue
            try:
                loop.run_forever()
            finally:
                self._running.release()

    def owns(self, loop: asyncio.AbstractEventLoop | None) -> bool:
        return loop is self._loop

    def cancel_tasks(self) -> None:
        """Cancels the tasks that the application has left behind. The loop can be used again."""
        if self._loop is not None and asyncio.all_tasks(self._loop):
            self.call(cancel_other_tasks)

    def close(self) -> None:
        if self._loop is not None and not self._loop.is_running():
            self.cancel_tasks()
            self.call(self._loop.shutdown_asyncgens)
            self._loop.close()


async def cancel_other_tasks() -> None:
    others = asyncio.all_tasks() - {asyncio.current_task()}
    for task in others:
        task.cancel()
    await asyncio.gather(*others, return_exceptions=True)
