"""Context variables that a new thread does not inherit.

On free-threaded Python, and with ``PYTHON_THREAD_INHERIT_CONTEXT=1``, a thread begins with a copy of its starter's
context. A thread of the application's pool would then belong to its first job for ever, and what a thread enqueues
would depend on a transaction that does not wait for it.
"""

import sys
import threading
from contextvars import ContextVar, Token
from typing import Final, cast

_probe: Final[ContextVar[None]] = ContextVar("postroom_probe")


def uninherited[T](name: str, *, default: T) -> ContextVar[T]:
    """Returns a context variable that reaches another thread only if a call runs there in a copy of the context, as
    with ``asyncio.to_thread``. Use only its ``get``, ``set`` and ``reset``."""
    if sys.flags.thread_inherit_context:
        return cast(ContextVar[T], _UninheritedVariable(name, default))
    return ContextVar(name, default=default)


class _UninheritedVariable[T]:
    """Keeps each value together with the thread that has set it."""

    def __init__(self, name: str, default: T) -> None:
        self._variable: ContextVar[tuple[T, threading.Thread]] = ContextVar(name)
        self._default = default

    def get(self) -> T:
        entry = self._variable.get(None)
        if entry is None:
            return self._default
        value, setter = entry
        if setter is not threading.current_thread() and is_inherited_context():
            return self._default
        return value

    def set(self, value: T) -> Token[tuple[T, threading.Thread]]:
        return self._variable.set((value, threading.current_thread()))

    def reset(self, token: Token[tuple[T, threading.Thread]]) -> None:
        self._variable.reset(token)


def is_inherited_context() -> bool:
    """Returns whether threads inherit their context, and the current one is what this thread was started with."""
    if not sys.flags.thread_inherit_context:
        return False
    first_context = getattr(threading.current_thread(), "_context", None)
    with _probe.set(None):
        return first_context is not None and _probe in first_context
