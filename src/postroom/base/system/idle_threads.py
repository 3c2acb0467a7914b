"""Threads that end when they are idle, together with the connections that libraries keep for each thread."""

import atexit
import gc
import os
import threading
import time
from collections import deque
from collections.abc import Callable
from concurrent.futures import Executor, Future
from contextvars import Context
from functools import partial
from typing import Any, Final
lazy import asyncio

from msgspec import Struct

from . import process_tree
from .threads import ServiceThread, call_into_future

MAX_IDLE: Final = 10.0
"""Seconds without work after which a thread ends."""
COLLECTION_DELAY: Final = 2.0
"""Seconds from the end of a thread to a garbage collection, which serves all threads that end meanwhile."""
START_RETRY_INTERVAL: Final = 0.1
"""Seconds between the attempts to start a thread that the system has refused."""


def has_children() -> bool:
    """Returns whether a child process of the calling thread is running, such as a browser. The thread must then stay.
    The child would either die with it, or count as the child of another thread's job."""
    if not process_tree.is_visible():
        return False
    return any(child.is_running() for child in process_tree.children_of_thread(threading.get_native_id()))


def free_thread_locals_soon() -> None:
    """Schedules a garbage collection for the calling thread, which is about to end. Most clients are in reference
    cycles, and an idle process allocates too little to start a collection by itself."""
    _collector.put(None)


def _collect(_: list[None]) -> None:
    time.sleep(COLLECTION_DELAY)
    gc.collect()


_collector: Final = ServiceThread("postroom-collector", _collect, lambda: None, idle=COLLECTION_DELAY)


class _ThreadState(threading.local):
    was_interrupted = False


_this_thread: Final = _ThreadState()


def note_interruption() -> None:
    """Records that the calling thread was interrupted, which may have broken its thread-local state. A
    ``ShrinkingThreadPool`` ends such a thread after its current call, or after the pool's reservation."""
    _this_thread.was_interrupted = True


class _PooledCall(Struct):
    """A call that waits for a thread. ``keeps_reservation`` says whether the thread is still reserved after it."""

    future: Future[Any]
    function: Callable[[], Any]
    keeps_reservation: bool


class ShrinkingThreadPool(Executor):
    """Runs an event loop's calls like a ``ThreadPoolExecutor``, but its idle threads end unless ``is_reserved`` is
    set. If the system refuses a thread, the call waits for one.

    Each call begins with an empty context, except that the calls of one reservation share theirs."""

    def __init__(self, name: str, max_threads: int) -> None:
        self.is_reserved = False
        self._name = name
        self._max_threads = max_threads
        self._lock = threading.Lock()
        self._calls: deque[_PooledCall] = deque()
        self._threads: set[threading.Thread] = set()
        self._idle_conditions: list[threading.Condition] = []
        """What each idle thread waits on. The latest is woken first, so that a trickle of calls keeps only one."""
        self._is_shut_down = False
        atexit.register(self._finish_calls, os.getpid())

    def submit[**P, T](self, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> Future[T]:
        future: Future[T] = Future()
        with self._lock:
            if self._is_shut_down:
                raise RuntimeError("cannot schedule new futures after shutdown")
            call = _PooledCall(future, partial(function, *args, **kwargs), keeps_reservation=self.is_reserved)
            self._calls.append(call)
        self._provide_thread()
        return future

    def release(self, clean_up: Callable[[], None]) -> Future[None]:
        """Ends the reservation with one last call on the reserved thread."""
        future: Future[None] = Future()
        with self._lock:
            self.is_reserved = False
            self._calls.append(_PooledCall(future, clean_up, keeps_reservation=False))
        self._provide_thread()
        return future

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        with self._lock:
            self._is_shut_down = True
            calls = list(self._calls)
            threads = list(self._threads)
            while self._idle_conditions:
                self._idle_conditions.pop().notify()
        if cancel_futures:
            for call in calls:
                call.future.cancel()
        if wait:
            for thread in threads:
                thread.join()

    def _finish_calls(self, pid: int) -> None:
        """Waits for the calls that nobody has awaited, unless this is a forked child, which lacks the threads."""
        if pid == os.getpid():
            self.shutdown()

    def _provide_thread(self) -> None:
        """Wakes or starts a thread for the waiting calls. If the system refuses a new one, it tries again later."""
        with self._lock:
            if not self._calls:
                return
            if self._idle_conditions:
                self._idle_conditions.pop().notify()
            elif len(self._threads) < self._max_threads and not self._start_thread():
                asyncio.get_running_loop().call_later(START_RETRY_INTERVAL, self._provide_thread)

    def _start_thread(self) -> bool:
        """Adds a thread, and returns False if the system refuses it. The caller holds the lock."""
        thread = threading.Thread(target=self._run, name=self._name, daemon=True, context=Context())
        try:
            thread.start()
        except RuntimeError:
            return False
        self._threads.add(thread)
        return True

    def _run(self) -> None:
        wake_up = threading.Condition(self._lock)
        context = Context()
        while (call := self._next_call(wake_up)) is not None:
            if call.future.set_running_or_notify_cancel():
                call_into_future(call.future, partial(context.run, call.function))
            is_reserved = call.keeps_reservation
            del call  # An idle thread must not keep the call's arguments and result.
            if is_reserved:
                continue
            context = Context()
            if _this_thread.was_interrupted and not has_children() and self._leave():
                break
        if not self._is_shut_down:
            free_thread_locals_soon()

    def _next_call(self, wake_up: threading.Condition) -> _PooledCall | None:
        """Waits for a call and returns it. Returns None if the thread has left the pool."""
        with self._lock:
            has_expired = False
            while not self._calls:
                if has_expired or self._is_shut_down:
                    self._threads.remove(threading.current_thread())
                    return None
                self._idle_conditions.append(wake_up)
                wake_up.wait(MAX_IDLE)
                if wake_up in self._idle_conditions:
                    self._idle_conditions.remove(wake_up)
                    has_expired = not self.is_reserved and not has_children()
            return self._calls.popleft()

    def _leave(self) -> bool:
        """Removes the calling thread from the pool. Returns False if the waiting calls can get no other thread."""
        with self._lock:
            if self._is_shut_down:  # ``shutdown`` would not wait for a new thread.
                return False
            if self._calls and not self._start_thread():
                return False
            self._threads.remove(threading.current_thread())
            return True
