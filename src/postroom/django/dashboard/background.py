"""Values that are read in the background, because that may take longer than somebody waits for a page."""

import threading
import time
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import suppress
from typing import Final

from postroom.base.system.threads import in_background

MAX_AGE: Final = 10.0
"""Seconds for which an expired value may stand in for one that is still being read."""


class BackgroundCache[T]:
    """Caches the result of ``read`` for ``seconds``, and then refreshes it on one background thread. Callers wait up
    to ``timeout`` seconds for the new value, and then get the old one, unless ``MAX_AGE`` has passed too."""

    def __init__(self, read: Callable[[], T], seconds: float, timeout: float) -> None:
        self._read = read
        self._seconds = seconds
        self._timeout = timeout
        self._lock = threading.Lock()
        self._latest_read: Future[T] | None = None
        self._previous_read: Future[T] | None = None
        self._expires_at = 0.0

    def get(self, max_wait: float | None = None) -> T:
        """Returns the cached value, and starts a refresh if it has expired. Waits up to ``timeout`` for the refresh,
        or up to ``max_wait`` if there is no previous value or that is too old. Raises TimeoutError after that, and
        what ``read`` raises."""
        with self._lock:
            if self._latest_read is None or (self._latest_read.done() and time.monotonic() >= self._expires_at):
                self._previous_read = self._latest_read
                self._latest_read = in_background(self._refresh)
            latest_read = self._latest_read
            previous_read = self._previous_read
        if previous_read is None or time.monotonic() > self._expires_at + MAX_AGE:
            return latest_read.result(max_wait)
        with suppress(TimeoutError):
            return latest_read.result(self._timeout)
        return previous_read.result()

    def forget(self) -> None:
        """Discards the cached value and any read in progress, so that the next ``get`` waits for a new value."""
        with self._lock:
            self._latest_read = None

    def _refresh(self) -> T:
        try:
            return self._read()
        finally:
            self._expires_at = time.monotonic() + self._seconds
