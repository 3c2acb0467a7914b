"""Raises an exception in another thread."""

import ctypes


def raise_in_thread(thread: int, error: type[BaseException] | None) -> None:
    """Raises ``error`` at the thread's next bytecode. None cancels what has not been raised yet.
    (https://docs.python.org/3/c-api/init.html#c.PyThreadState_SetAsyncExc)"""
    ctypes.pythonapi.PyThreadState_SetAsyncExc(
        ctypes.c_ulong(thread), None if error is None else ctypes.py_object(error)
    )
