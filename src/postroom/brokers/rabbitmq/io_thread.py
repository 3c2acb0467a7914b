"""The thread with the event loop on which a process publishes, and the tasks that run beside others on a loop."""

import asyncio
import os
from collections.abc import Callable
from contextlib import suppress
from typing import Final

from postroom.brokers import exit_hooks
from postroom.threads import Lock, new_lock, serve

from .sender import Sender

EXIT_TIMEOUT: Final = 1.0


class IOThread:
    """Runs the ``sender`` that ``make`` returns for its loop, until ``stop``. Raises RuntimeError if Python starts no
    more threads."""

    sender: Sender

    def __init__(self, name: str, make: Callable[[asyncio.AbstractEventLoop], Sender]) -> None:
        self._make = make
        self._process = os.getpid()
        self._life = new_lock()  # taken as long as the thread runs
        self._life.acquire()
        born = new_lock()
        born.acquire()
        serve(lambda: self._run(born), name)
        born.acquire()
        if not self.alive:
            raise RuntimeError("no event loop can be made")

    @property
    def alive(self) -> bool:
        """It runs, in this process: not if that was forked since."""
        return self._life.locked() and self._process == os.getpid()

    def stop(self) -> None:
        """Disconnects, within a second."""
        if self.alive:
            with suppress(RuntimeError):  # it has just ended
                self._loop.call_soon_threadsafe(self._task.cancel)
            if self._life.acquire(timeout=EXIT_TIMEOUT):
                self._life.release()

    def _run(self, born: Lock) -> None:
        _running.add(self)
        exit_hooks.disconnecting[self] = IOThread.stop
        try:
            # The loop is made here: gevent's belongs to the thread that makes it.
            with suppress(asyncio.CancelledError), asyncio.Runner(loop_factory=asyncio.new_event_loop) as runner:
                self._loop = runner.get_loop()
                self.sender = self._make(self._loop)
                runner.run(self._until_cancelled(born))
        finally:
            _running.discard(self)
            self._life.release()
            if born.locked():  # it failed before it began
                born.release()

    async def _until_cancelled(self, born: Lock) -> None:
        self._task = asyncio.ensure_future(self.sender.run())
        born.release()
        try:
            await self._task
        finally:
            await self.sender.close()


_running: set[IOThread] = set()
"""In the child of a fork, those of the parent are kept: garbage collection would close a loop, and remove its sockets
from the epoll set that it shares with the parent's loop. That would never wake again."""
