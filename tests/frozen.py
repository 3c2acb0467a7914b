"""Suspends a real worker, so that a test can see how a worker that does not answer is reported."""

import os
import signal
import sqlite3
from contextlib import closing
from pathlib import Path

from postroom.brokers.sqlite import faults
from postroom.brokers.sqlite.connection import Handle
from testbed.waiting import eventually

SQLITE = "sqlite:///"


def freeze(pid: int, broker_url: str) -> None:
    """Suspends a worker's main process. ``SIGCONT`` resumes it.

    A process that is suspended while it writes to SQLite blocks all other writers. In that case, this function
    resumes the worker and tries again.
    """

    def try_to_freeze() -> bool:
        os.kill(pid, signal.SIGSTOP)
        eventually(lambda: _has_stopped(pid), "the worker has not stopped")
        if broker_url.startswith(SQLITE) and _is_locked(broker_url.removeprefix(SQLITE)):
            os.kill(pid, signal.SIGCONT)
            return False
        return True

    eventually(try_to_freeze, "the database is always locked")


def _has_stopped(pid: int) -> bool:
    """The other threads of a process run on until one of them has handled the signal."""
    try:
        return all("(stopped)" in file.read_text() for file in Path(f"/proc/{pid}/task").glob("*/status"))
    except OSError:  # A thread has just ended.
        return False


def _is_locked(path: str) -> bool:
    """Postroom's writers take a lock of their own before SQLite's, so a plain connection could not tell."""
    try:
        with closing(Handle(path, timeout=0.2)) as handle, handle.transaction():
            return False
    except sqlite3.Error as error:
        if faults.busy(error):
            return True
        raise
