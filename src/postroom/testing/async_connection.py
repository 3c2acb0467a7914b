"""Lets blocking code on a thread use a test's async connection of SQLAlchemy, which belongs to an event loop."""

from collections.abc import Callable
from contextvars import copy_context
from typing import Any, TypeVar

from postroom.core.runtime.handler_loop import HandlerLoop
from postroom.sqlalchemy.internals import new_greenlet

T = TypeVar("T")


def call_with(loop: HandlerLoop, act: Callable[[], T]) -> T:
    """Calls ``act`` in a greenlet on this thread, and returns its result. Only what SQLAlchemy awaits runs on
    ``loop``, so ``act`` may block, as in production."""
    caller = new_greenlet(act)
    caller.gr_context = copy_context()
    passed: Any = caller.switch()
    while not caller.dead:
        future = loop.begin(lambda: passed, caller.gr_context.copy())  # noqa: B023
        loop.wait(future)
        error = future.exception()
        passed = caller.switch(future.result()) if error is None else caller.throw(error)
    result: T = passed
    return result
