"""Runs a function on a thread that is suspended except when it is resumed, so that interleavings can be repeated."""

import threading

from .journal import Killed

TIMEOUT = 30.0


class Process:
    """Runs ``act`` for an ``actor``. Afterwards, ``error`` is the exception that it has raised, if any."""

    def __init__(self, actor, act):
        self.actor = actor
        self.finished = False
        self.error = None
        self._resumed = threading.Semaphore(0)
        self._suspended = threading.Semaphore(0)
        threading.Thread(target=self._run, args=(act,), daemon=True).start()

    def resume(self):
        """Lets the function run until it calls ``suspend`` or ends."""
        self._resumed.release()
        assert self._suspended.acquire(timeout=TIMEOUT), f"{self.actor.name} hangs"

    def suspend(self):
        """Returns control to the caller of ``resume``. The function calls this, from any of its threads."""
        self._suspended.release()
        self._resumed.acquire()

    def _run(self, act):
        self._resumed.acquire()
        try:
            act()
        except Killed:
            pass
        except BaseException as error:  # noqa: BLE001 - the world raises it
            self.error = error
        self.finished = True
        self._suspended.release()
