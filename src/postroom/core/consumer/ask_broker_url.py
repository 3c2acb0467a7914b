"""Asks the application for the broker's URL again, after the broker has refused a password that has expired."""

import math
import threading
import time
from contextlib import closing
from typing import Final

from postroom.base.settings import describe_app
from postroom.core.executor.protocol import Start
from postroom.errors import PostroomError
lazy from postroom.core.executor.executor import load
lazy from postroom.core.runtime.runtime import settings

from .application_process import ApplicationProcess, NoAnswer, serve

IMPORT_TIMEOUT: Final = 60.0
ASK_INTERVAL: Final = 5.0  # seconds before the application is asked again, if it returned the same URL


class BrokerURL:
    """A callable that returns the current broker URL. It blocks, so do not call it on the event loop's thread."""

    def __init__(self, start: Start, url: str) -> None:
        self._start = start
        self._url = url
        self._lock = threading.Lock()
        self._fresh_until = -math.inf

    def __call__(self) -> str:
        """Asks the application for the broker URL and returns it. Returns the known URL instead if another thread has
        just renewed it, or if asking brought no new one within the last ``ASK_INTERVAL``. Raises PostroomError
        if the application does not answer."""
        previous_url = self._url
        with self._lock:
            if self._url == previous_url and time.monotonic() >= self._fresh_until:
                try:
                    self._url = ask_broker_url(self._start)
                finally:
                    if self._url == previous_url:
                        self._fresh_until = time.monotonic() + ASK_INTERVAL
            return self._url


def ask_broker_url(start: Start, *, quiet: bool = False) -> str:
    """Imports the application in another process, and returns its broker's URL. Raises PostroomError."""
    with closing(ApplicationProcess[str](__name__, str, quiet=quiet)) as process:
        try:
            return process.call(start, IMPORT_TIMEOUT)
        except NoAnswer as error:
            raise PostroomError(f"{describe_app(start.app)} cannot be imported: {error}") from error


def _read_broker_url(start: Start) -> str:
    """Imports the application and returns its broker URL. Runs in the short-lived process."""
    load(start)
    return settings().broker


if __name__ == "__main__":
    serve(_read_broker_url)
