"""Turns the application's generator functions, plain or async, into context managers."""

import inspect
from collections.abc import Callable
from contextlib import asynccontextmanager, contextmanager
from typing import Any

from postroom.errors import DeclarationError


def managers_of(function: Callable[..., Any], decorator: str) -> Callable[..., Any]:
    """Returns a function that creates a context manager from ``function``, which returns a generator or already a
    context manager. Raises DeclarationError, which names the ``decorator``, for a coroutine function."""
    if not callable(function):
        raise DeclarationError(f"{decorator} takes a generator function, and was given {function!r:.80}")
    if is_a(inspect.iscoroutinefunction, function):
        raise DeclarationError(f"{decorator} takes a generator function, and {name_of(function)} has no yield")
    if inspect.isgeneratorfunction(function):
        return contextmanager(function)

    def create(*arguments: Any) -> Any:
        result = function(*arguments)
        if hasattr(result, "__enter__") or hasattr(result, "__aenter__"):
            return result
        if hasattr(result, "__anext__"):
            return asynccontextmanager(lambda: result)()
        return contextmanager(lambda: result)()

    return create


def is_a(kind: Callable[[Any], bool], function: Any) -> bool:
    """Returns whether the predicate ``kind``, such as ``inspect.isgeneratorfunction``, holds for the function, for
    the one behind its decorators, or for its ``__call__`` method."""
    return kind(function) or kind(inspect.unwrap(function)) or kind(type(function).__call__)


def name_of(function: Any) -> str:
    """Returns the name of a function or a class, or else that of the object's class."""
    return str(getattr(function, "__qualname__", type(function).__qualname__))
