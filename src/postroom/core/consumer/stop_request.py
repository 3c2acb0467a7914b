"""Turns signals and fatal errors into the request to shut a consumer down."""

import asyncio
import logging
import signal
from typing import Any

log = logging.getLogger("postroom")


class StopRequest:
    """The request to shut down. ``asked`` is set for any shutdown, and ``at_once`` to skip the grace period.
    ``failed`` is true if the consumer stops because it cannot work."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        """Installs handlers for the shutdown signals, and for exceptions in the event loop's callbacks."""
        self._loop = loop
        self.asked = asyncio.Event()
        self.at_once = asyncio.Event()
        self.failed = False
        for number in (signal.SIGTERM, signal.SIGINT, signal.SIGUSR1):  # the last is Zulip's
            self._loop.add_signal_handler(number, self.ask)
        self._loop.add_signal_handler(signal.SIGQUIT, self.ask_at_once)
        self._loop.set_exception_handler(self._raised)

    def ask(self) -> None:
        """Requests a graceful shutdown. A second call skips the grace period."""
        if self.asked.is_set():
            self.at_once.set()
        self.asked.set()

    def ask_at_once(self) -> None:
        self.at_once.set()
        self.asked.set()

    def give_up(self, reason: str) -> None:
        """Logs the reason and shuts down with status 1, so that a supervisor starts a new consumer. Does nothing if a
        shutdown has already been requested."""
        if not self.asked.is_set():
            log.error("%s", reason)
            self.failed = True
            self.ask()

    async def unless_before(self, wanted: "asyncio.Future[Any]") -> bool:
        """Waits for ``wanted``. Returns False if a shutdown is requested first."""
        asked = self._loop.create_task(self.asked.wait())
        both: set[asyncio.Future[Any]] = {wanted, asked}
        await asyncio.wait(both, return_when=asyncio.FIRST_COMPLETED)
        asked.cancel()
        return wanted.done()

    def _raised(self, loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
        # This is our bug, and events may stay in flight for ever. So end, and let a supervisor start another process.
        loop.default_exception_handler(context)
        if "handle" in context:
            self.failed = True
            self.ask_at_once()
