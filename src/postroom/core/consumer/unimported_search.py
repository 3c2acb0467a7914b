"""Runs the search for unimported jobs beside a worker, and logs its warnings.

The search takes seconds in a large project. A thread would compete for the GIL with the consumer or the handlers, so
the search has a process of its own, with a low priority. That process does not import the application.
"""

import logging
import os
import signal
import sys
import threading
from contextlib import closing
from typing import Final

from postroom.base.system.child_processes import PR_SET_PDEATHSIG, prctl
from postroom.core.queues.search_scope import SearchScope

from .application_process import ApplicationProcess, NoAnswer, serve

log = logging.getLogger("postroom")

START_DELAY: Final = 2.0  # seconds for which the executors that are starting have the processors to themselves
TIMEOUT: Final = 600.0
NICENESS: Final = 10


class UnimportedSearch:
    """The search that follows one import of the application."""

    def __init__(self, scope: SearchScope) -> None:
        self._scope = scope
        self._process: ApplicationProcess[list[str]] = ApplicationProcess(__name__, list[str], quiet=True)
        self._has_ended = threading.Event()
        self._end_lock = threading.Lock()

    def start(self) -> None:
        """Starts the search in the background."""
        threading.Thread(target=self._ask_process, name="postroom-unimported", daemon=True).start()

    def cancel(self) -> None:
        self._end([])
        self._process.close()

    def finish(self) -> None:
        """Searches in this process, unless the search has ended. It is for a worker that is about to exit, and so has
        no job to delay."""
        with self._end_lock:
            if self._has_ended.is_set():
                return
            self._has_ended.set()
        self._process.close()
        _log_warnings(_search(self._scope))

    def _ask_process(self) -> None:
        if self._has_ended.wait(START_DELAY):
            return
        try:
            with closing(self._process):
                warnings = self._process.call(self._scope, TIMEOUT)
        except NoAnswer as error:
            warnings = [
                f"the search for jobs that the application does not import has failed: {error}. The worker is not "
                "affected. Run `postroom doctor` to repeat the search"
            ]
        self._end(warnings)

    def _end(self, warnings: list[str]) -> None:
        """Marks the search as ended and logs its warnings, unless it has already ended."""
        with self._end_lock:
            if not self._has_ended.is_set():
                self._has_ended.set()
                _log_warnings(warnings)


def _log_warnings(warnings: list[str]) -> None:
    for warning in warnings:
        log.warning("%s", warning)


def _search(scope: SearchScope) -> list[str]:
    from postroom.core.queues.unimported import search_project  # Most consumers never need the parser.

    original_path = sys.path
    sys.path = scope.path
    try:
        return search_project(scope)
    finally:
        sys.path = original_path


if __name__ == "__main__":
    # These signals may be sent to all processes of a worker. The consumer ends this one.
    for signal_number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(signal_number, signal.SIG_IGN)
    prctl(PR_SET_PDEATHSIG, signal.SIGKILL)
    os.nice(NICENESS)
    serve(_search, SearchScope)
