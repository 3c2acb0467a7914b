"""The thread whose event loop runs a process's ``Sender`` or its ``ControlConnections``."""

import asyncio
import os
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final, Protocol

from postroom.base.system import process_hooks
from postroom.base.system.threads import Lock, new_lock, serve

EXIT_TIMEOUT: Final = 1.0


class Service(Protocol):
    async def run(self) -> None: ...
    async def close(self) -> None: ...


class IOThread[S: Service]:
    """Runs the service that ``make`` creates, until ``stop``. Raises RuntimeError if no thread can be started."""

    service: S

    def __init__(self, name: str, make: Callable[[asyncio.AbstractEventLoop], S]) -> None:
        self._make = make
        self._process = os.getpid()
        self._alive = new_lock()  # taken as long as the thread runs
        self._alive.acquire()
        started = new_lock()
        started.acquire()
        serve(lambda: self._run(started), name)
        started.acquire()
        if not self.alive:
            raise RuntimeError("no event loop can be made")

    @property
    def alive(self) -> bool:
        """Whether the thread is running. False in a forked child."""
        return self._alive.locked() and self._process == os.getpid()

    def stop(self) -> None:
        """Cancels the service, which disconnects, and waits up to a second for the thread to end."""
        if self.alive:
            with suppress(RuntimeError):  # it has just ended
                self._loop.call_soon_threadsafe(self._task.cancel)
            if self._alive.acquire(timeout=EXIT_TIMEOUT):
                self._alive.release()

    def _run(self, started: Lock) -> None:
        _running.add(self)
        process_hooks.disconnect_at_exit(self, IOThread.stop)
        try:
            # The loop is created here, because under gevent it belongs to the thread that creates it.
            with suppress(asyncio.CancelledError), asyncio.Runner(loop_factory=asyncio.new_event_loop) as runner:
                self._loop = runner.get_loop()
                self.service = self._make(self._loop)
                runner.run(self._until_cancelled(started))
        finally:
            _running.discard(self)
            self._alive.release()
            if started.locked():  # it failed before it began
                started.release()

    async def _until_cancelled(self, started: Lock) -> None:
        self._task = asyncio.ensure_future(self.service.run())
        started.release()
        try:
            await self._task
        finally:
            await self.service.close()


_running: set[IOThread[Any]] = set()
"""Keeps the parent's threads referenced in a forked child. Otherwise garbage collection would close their loops and
remove the sockets from the epoll set shared with the parent, whose loop would never wake again."""
