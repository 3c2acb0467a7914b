"""Turns signals and fatal errors into the request to shut a consumer down."""

import asyncio
import logging
import signal
from typing import Any

log = logging.getLogger("postroom")


class StopRequest:
    """The request to shut the consumer down.

    Attributes:
        requested: An event that is set for any shutdown.
        immediate: An event that is set if the shutdown must skip the grace period.
        failed: Whether the consumer stops because it cannot work.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        """Installs handlers for the shutdown signals, and for exceptions in the event loop's callbacks."""
        self._loop = loop
        self.requested = asyncio.Event()
        self.immediate = asyncio.Event()
        self.failed = False
        for signal_number in (signal.SIGTERM, signal.SIGINT, signal.SIGUSR1):  # Zulip sends SIGUSR1.
            self._loop.add_signal_handler(signal_number, self.request)
        self._loop.add_signal_handler(signal.SIGQUIT, self.request_immediate)
        self._loop.set_exception_handler(self._on_loop_exception)

    @property
    def exit_status(self) -> int:
        return 1 if self.failed else 0

    def request(self) -> None:
        """Requests a graceful shutdown. A second call skips the grace period."""
        if self.requested.is_set():
            self.immediate.set()
        self.requested.set()

    def request_immediate(self) -> None:
        self.immediate.set()
        self.requested.set()

    def give_up(self, reason: str) -> None:
        """Logs the reason and shuts down with status 1, so that a supervisor starts a new consumer. Does nothing if a
        shutdown has already been requested."""
        if not self.requested.is_set():
            log.error("%s", reason)
            self.failed = True
            self.request()

    async def wait_unless_stopped(self, future: asyncio.Future[Any]) -> bool:
        """Waits for ``future``. Returns False if a shutdown is requested first."""
        stop_task = self._loop.create_task(self.requested.wait())
        futures: set[asyncio.Future[Any]] = {future, stop_task}
        await asyncio.wait(futures, return_when=asyncio.FIRST_COMPLETED)
        stop_task.cancel()
        return future.done()

    def _on_loop_exception(self, loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
        # This is our bug, and events may stay in flight for ever. So end, and let a supervisor start another process.
        loop.default_exception_handler(context)
        if "handle" in context:
            self.failed = True
            self.request_immediate()
