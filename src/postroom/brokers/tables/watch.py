"""A thread that polls the database for other processes' writes, as long as a caller in this process waits."""

import os
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Collection
from typing import Any, Final, Protocol

from postroom.base.system.threads import ServiceThread

from .sleeper import Sleeper

IDLE_TIMEOUT: Final = 5.0
"""Seconds for which the thread stays connected while no caller is waiting."""


class NotificationSource(Protocol):
    """The source of the thread's notifications. It connects on first use, and again after ``close``."""

    def fileno(self) -> int | None:
        """Returns a descriptor that becomes readable when a notification arrives, or None if not connected."""

    def hear(self) -> Collection[str]:
        """Returns the notifications that have arrived since the last call. Never raises."""

    def close(self) -> None:
        """Disconnects."""


class DatabaseWatcher[C: NotificationSource, T](ABC):
    """Watches the database for all threads of one process (see ``own``). ``T`` describes what a caller waits for."""

    def __init__(self, name: str, channel: C) -> None:
        self._thread: ServiceThread[T | None] = ServiceThread(name, self._turn, self._rest, IDLE_TIMEOUT)
        self._channel = channel
        self._sleeper = Sleeper()
        self._closing = False
        self._heard: Collection[str] = ()

    def add(self, wanted: T | None) -> None:
        """Passes ``wanted`` to the next ``_look``, and wakes the thread. Does not block."""
        self._thread.put(wanted)
        self._sleeper.interrupt()

    def close(self) -> None:
        """Disconnects within 2 seconds."""
        self._closing = True
        self._sleeper.interrupt()
        self._thread.close(2.0)
        self._closing = False

    # In the thread.

    @abstractmethod
    def _look(self, new: list[T], heard: Collection[str]) -> float | None:
        """Polls the database for the waiting callers. ``new`` has the items added since the last call, and ``heard``
        the latest notifications. Returns the seconds until the next poll, or None if no caller is waiting."""

    def _rest(self) -> None:
        """Disconnects. Called when the thread has been idle for a while, and on ``close``."""
        self._channel.close()

    def _turn(self, items: list[T | None]) -> None:
        seconds = self._look([item for item in items if item is not None], self._heard)
        if seconds is not None:
            self._heard = self._listen(time.monotonic() + seconds)
            if not self._closing:  # or the thread would begin again after its end
                self._thread.put(None)  # the next turn

    def _listen(self, until: float) -> Collection[str]:
        while not (notifications := self._channel.hear()):
            seconds_left = until - time.monotonic()
            if seconds_left <= 0 or self._closing or self._thread.waiting():
                break
            self._sleeper.sleep(seconds_left, self._channel.fileno())
        return notifications


def own[W: DatabaseWatcher[Any, Any]](watches: dict[int, W], new: Callable[[], W]) -> W:
    """Returns this process's watch from ``watches``, which is keyed by process id, creating it with ``new`` if
    necessary. A forked child must not use its parent's."""
    pid = os.getpid()
    return watches.get(pid) or watches.setdefault(pid, new())
