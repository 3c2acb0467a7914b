"""The function of a job or a flow, as its module has it after all decorators have been applied."""

import inspect
import sys
from collections.abc import Awaitable, Callable, Mapping, Sequence, Set
from contextlib import suppress
from contextvars import copy_context
from functools import cached_property, partial
from types import FrameType
from typing import Any, Final
lazy import asyncio

from postroom.base.system.annotations import signature
from postroom.extend import await_in_event_context, await_on_loop
lazy from postroom.extend import OffloadScope

MAX_DECORATORS: Final = 100
"""Bounds the search for a wrapped function, because closures may refer to each other in a cycle."""


class DeclaredFunction:
    """Calls a job or a flow as a direct call would, with the decorators that stand above ``@job`` or ``@flow``.

    Those are applied after the declaration, so each call looks the function up by its name.
    """

    def __init__(self, function: Callable[..., Any]) -> None:
        self.function = function
        self._defined = inspect.unwrap(function)
        scope, _, path = function.__qualname__.rpartition(".<locals>.")
        self._name, *self._attributes = path.split(".")
        self._globals: Mapping[str, Any] = getattr(self._defined, "__globals__", {})
        self._frame = _frame_of(scope) if scope else None

    def outermost(self) -> Callable[..., Any]:
        """Returns what the function's name refers to if that wraps the function, and otherwise the function."""
        namespace = self._globals if self._frame is None else self._frame.f_locals
        named = namespace.get(self._name)
        for attribute in self._attributes:
            named = getattr(named, attribute, None)
        if named is not self.function and callable(named) and _wraps(named, self.function):
            return named  # type: ignore[no-any-return]
        return self.function

    @cached_property
    def needs_positions(self) -> bool:
        """Whether the decorators must get positional arguments as such. Those below ``@job`` get all arguments by
        their names if they can take them so."""
        if self.outermost() is not self.function:
            return _takes_positions(self.outermost())
        names = signature(self.function).parameters.keys()
        wrapper = self.function
        while wrapper is not self._defined and _takes_keywords(wrapper, names):
            wrapper = wrapper.__wrapped__  # type: ignore[attr-defined]
        return wrapper is not self._defined

    def call_directly(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
        """Calls the function through its decorators, and returns whatever they return."""
        return self.outermost()(*args, **kwargs)

    def call(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
        """Calls the function from a synchronous handler. A plain decorator of an async function returns a coroutine,
        which runs on the handlers' loop."""
        result = self.outermost()(*args, **kwargs)
        if result is not None and inspect.isawaitable(result):
            return await_on_loop(_await_for_handler(result))
        return result

    async def call_async(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
        """Calls the function from an async handler. A plain decorator runs on a thread, because it may block or start
        a loop of its own."""
        function = self.outermost()
        if inspect.iscoroutinefunction(function) or inspect.iscoroutinefunction(type(function).__call__):
            return await function(*args, **kwargs)
        result = await _in_thread(partial(function, *args, **kwargs))
        return await result if isinstance(result, Awaitable) else result


async def _await_for_handler[T](awaitable: Awaitable[T]) -> T:
    async with OffloadScope():
        return await await_in_event_context(awaitable)


def _takes_positions(wrapper: Callable[..., Any]) -> bool:
    code = getattr(wrapper, "__code__", None)
    return code is None or bool(code.co_argcount or code.co_flags & inspect.CO_VARARGS)


def _takes_keywords(wrapper: Callable[..., Any], names: Set[str]) -> bool:
    if not inspect.isfunction(wrapper):
        return True
    code = wrapper.__code__
    required = code.co_varnames[: code.co_argcount - len(wrapper.__defaults__ or ())]
    named = code.co_varnames[: code.co_argcount + code.co_kwonlyargcount]
    takes_all = bool(code.co_flags & inspect.CO_VARKEYWORDS) or names <= set(named)
    return takes_all and names >= set(required) and not code.co_posonlyargcount


def _frame_of(qualified_name: str) -> FrameType | None:
    """Returns the frame of the calling function with this name, such as an app factory that declares jobs."""
    frame: FrameType | None = sys._getframe()
    while frame is not None and frame.f_code.co_qualname != qualified_name:
        frame = frame.f_back
    return frame


def _wraps(wrapper: object, function: object) -> bool:
    """Returns whether ``wrapper`` leads to ``function``, through ``__wrapped__`` or the variables of closures."""
    pending = [wrapper]
    for candidate in pending:
        if candidate is function:
            return True
        if len(pending) > MAX_DECORATORS:
            break
        if (wrapped := getattr(candidate, "__wrapped__", None)) is not None:
            pending.append(wrapped)
        elif inspect.isfunction(candidate):
            for cell in candidate.__closure__ or ():
                with suppress(ValueError):  # The variable has no value yet.
                    if inspect.isfunction(cell.cell_contents):
                        pending.append(cell.cell_contents)
    return False


async def _in_thread(call: Callable[[], Any]) -> Any:
    """Returns ``call()``, which runs on a thread. The task gets the context variables that it has set."""

    def call_and_copy() -> tuple[Any, Any]:
        return call(), copy_context()

    before = copy_context()
    result, after = await asyncio.to_thread(call_and_copy)
    for variable, value in after.items():
        if not variable.name.startswith("postroom") and (variable not in before or before[variable] is not value):
            variable.set(value)
    return result
