"""Locks, queues and threads that wait on the virtual clock. ``Condition``, ``Event`` and ``Future`` build on them."""

import queue
import threading
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future
from typing import Any

from .kernel import Thread, Waiters, current


class Lock:
    def __init__(self) -> None:
        self._is_held = False
        self._waiters = Waiters()

    def acquire(self, blocking: bool = True, timeout: float = -1) -> bool:
        if self._is_held and blocking:
            current().wait(lambda: not self._is_held, self._waiters, None if timeout < 0 else timeout)
        if self._is_held:
            return False
        self._is_held = True
        return True

    def release(self) -> None:
        if not self._is_held:
            raise RuntimeError("release unlocked lock")
        self._is_held = False
        self._waiters.wake()

    def locked(self) -> bool:
        return self._is_held

    __enter__ = acquire

    def __exit__(self, *_: object) -> None:
        self.release()

    def _at_fork_reinit(self) -> None:
        """The standard library registers this method of its locks, also in modules that it imports late."""


class SimpleQueue:
    def __init__(self) -> None:
        self._items: deque[Any] = deque()
        self._waiters = Waiters()

    def __class_getitem__(cls, item: object) -> type:
        return cls

    def put(self, item: Any) -> None:
        self._items.append(item)
        self._waiters.wake()

    def get(self, block: bool = True, timeout: float | None = None) -> Any:
        if not current().wait(lambda: self._items, self._waiters, timeout if block else 0.0):
            raise queue.Empty
        return self._items.popleft()

    def qsize(self) -> int:
        return len(self._items)

    def empty(self) -> bool:
        return not self._items


class Local:
    """Replaces ``threading.local``."""

    def __init__(self) -> None:
        object.__setattr__(self, "_by_thread", {})

    def __getattr__(self, name: str) -> Any:
        try:
            return self._by_thread[current(), name]
        except KeyError:
            raise AttributeError(name) from None

    def __setattr__(self, name: str, value: Any) -> None:
        self._by_thread[current(), name] = value


def start(handle: threading.Thread) -> None:
    Thread(current().process, handle.run, handle)


def start_new_thread(function: Callable[..., object], arguments: tuple[Any, ...]) -> int:
    return Thread(current().process, lambda: function(*arguments)).ident


def join(handle: threading.Thread, timeout: float | None = None) -> None:
    current().wait(lambda: handle.simulated.has_ended, handle.simulated.join_waiters, timeout)


def is_alive(handle: threading.Thread) -> bool:
    return hasattr(handle, "simulated") and not handle.simulated.has_ended


def submit(pool: object, function: Callable[..., Any], /, *arguments: Any, **keywords: Any) -> Future[Any]:
    """Replaces ``ThreadPoolExecutor.submit``. Each call gets a thread, because a pool may be another process's."""
    future: Future[Any] = Future()

    def run() -> None:
        if future.set_running_or_notify_cancel():
            try:
                future.set_result(function(*arguments, **keywords))
            except BaseException as error:  # noqa: BLE001 - it is raised where the future is awaited
                future.set_exception(error)

    Thread(current().process, run)
    return future


def raise_in_thread(ident: int, error: type[BaseException] | None) -> None:
    """Replaces ``PyThreadState_SetAsyncExc``, which does not interrupt a wait either."""
    current().kernel.threads[ident].error = error
