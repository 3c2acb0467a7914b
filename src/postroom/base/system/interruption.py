"""Raises an exception in another thread."""

import ctypes
import operator
import sys
from collections.abc import Callable
from functools import partial
from itertools import compress, starmap
from threading import get_ident
from types import FrameType
from typing import Any, Final

missed_checks: Final[dict[int, Callable[[], None]]] = {}
"""For each thread that is being interrupted, a function that raises the exception if the thread has missed it."""


def raise_in_thread(thread: int, error: type[BaseException] | None) -> None:
    """Raises ``error`` at the thread's next bytecode. None cancels what has not been raised yet.
    (https://docs.python.org/3/c-api/init.html#c.PyThreadState_SetAsyncExc)"""
    ctypes.pythonapi.PyThreadState_SetAsyncExc(
        ctypes.c_ulong(thread), None if error is None else ctypes.py_object(error)
    )


def raise_in_frame(thread: int, frame: FrameType, error: type[BaseException]) -> bool:
    """Raises ``error`` in the thread if ``frame`` is still its innermost frame, and returns whether it did.

    This is an ``if`` statement written as a chain of iterators. They are lazy and written in C, so Python cannot
    switch threads between the check and the call.
    """
    snapshots = map(operator.call, [sys._current_frames])
    innermost_frames = map(operator.methodcaller("get", thread), snapshots)
    is_unchanged = map(operator.is_, innermost_frames, [frame], strict=False)
    arguments = compress([(ctypes.c_ulong(thread), ctypes.py_object(error))], is_unchanged)
    return any(starmap(ctypes.pythonapi.PyThreadState_SetAsyncExc, arguments))


def raising_when_freed(thread: int, error: type[BaseException]) -> object:
    """Returns an object that raises ``error`` in the thread when it is freed. Its finalizer runs no bytecode, so the
    exception cannot arrive within the finalizer, where Python would drop it."""
    finalizer = partial(ctypes.pythonapi.PyThreadState_SetAsyncExc, ctypes.c_ulong(thread), ctypes.py_object(error))
    return type("Raising", (), {"__del__": staticmethod(finalizer)})()


def make_interruption_class(error: BaseException, on_raise: Callable[[], None]) -> type[BaseException]:
    """Returns a class for ``raise_in_thread``, which cannot take an instance. The thread gets a copy of ``error``
    instead, and calls ``on_raise`` before any of its ``except`` and ``finally`` blocks run."""
    error_class = type(error)
    arguments = error.args

    class Interruption(BaseException):
        def __new__(cls, *_: object) -> Any:
            on_raise()
            return error_class(*arguments)

    return Interruption


def raise_if_missed() -> None:
    """Raises the exception of an interruption that has cut one of this thread's calls short, and has not arrived."""
    if not missed_checks:
        return
    check = missed_checks.get(get_ident())
    if check is not None:
        check()
