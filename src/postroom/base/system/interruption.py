"""Raises an exception in another thread."""

import ctypes
from collections.abc import Callable
from threading import get_ident
from typing import Any, Final

missed_checks: Final[dict[int, Callable[[], None]]] = {}
"""For each thread that is being interrupted, a function that raises the exception if the thread has missed it."""


def raise_in_thread(thread: int, error: type[BaseException] | None) -> None:
    """Raises ``error`` at the thread's next bytecode. None cancels what has not been raised yet.
    (https://docs.python.org/3/c-api/init.html#c.PyThreadState_SetAsyncExc)"""
    ctypes.pythonapi.PyThreadState_SetAsyncExc(
        ctypes.c_ulong(thread), None if error is None else ctypes.py_object(error)
    )


def announcing(error: BaseException, on_raise: Callable[[], None]) -> type[BaseException]:
    """Returns a class for ``raise_in_thread``, which cannot take an instance. The thread gets a copy of ``error``
    instead, and calls ``on_raise`` before any of its ``except`` and ``finally`` blocks run."""
    kind, arguments = type(error), error.args

    class Interruption(BaseException):
        def __new__(cls, *_: object) -> Any:
            on_raise()
            return kind(*arguments)

    return Interruption


def raise_if_missed() -> None:
    """Raises the exception of an interruption that has cut one of this thread's calls short, and has not arrived."""
    if missed_checks and (check := missed_checks.get(get_ident())) is not None:
        check()
