"""``around_consume`` and ``around_publish``: the application's middleware, as generator functions that yield once.

    @around_consume
    def timed(queue: str, events: tuple[Event, ...]) -> Iterator[None]:
        start = monotonic()
        yield
        log(queue, monotonic() - start)

Each decorator installs an extension. The first one that is installed is the outermost.
"""

import inspect
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from typing import Any

from postroom.runtime.attempt import Attempt
from postroom.runtime.extension import Extension, Handler
from postroom.runtime.runtime import current
from postroom.wire.event import Event
from postroom.wire.message import Message

AroundConsume = Callable[[str, tuple[Event, ...]], Iterator[None]]
AroundPublish = Callable[[str, list[Message]], Iterator[None]]


def around_consume(function: AroundConsume) -> AroundConsume:
    """Runs ``function(queue, events)`` around every consume in this process; a batch is one consume. What the worker
    raises is raised at the ``yield``."""
    current().extensions.install(ConsumeMiddleware(function))
    return function


def around_publish(function: AroundPublish) -> AroundPublish:
    """Runs ``function(queue, messages)`` around every publish in this process. It may add headers."""
    current().extensions.install(_PublishMiddleware(function))
    return function


class ConsumeMiddleware(Extension):
    """Wraps every worker in a generator function."""

    def __init__(self, function: AroundConsume) -> None:
        self._enter = contextmanager(function)

    def wrap(self, queue: str, handler: Handler) -> Handler:
        """Runs the handler inside the generator function. If the function swallows an exception, the attempt of a
        synchronous worker still fails, but that of an async worker succeeds."""
        enter = self._enter

        def surrounded(attempt: Attempt) -> Any:
            with enter(queue, attempt.events):
                try:
                    return handler(attempt)
                except BaseException as error:
                    caught = error
                    raise
            raise caught

        async def surrounded_async(attempt: Attempt) -> Any:
            with enter(queue, attempt.events):
                return await handler(attempt)

        return surrounded_async if inspect.iscoroutinefunction(handler) else surrounded


class _PublishMiddleware(Extension):
    def __init__(self, function: AroundPublish) -> None:
        self._enter = contextmanager(function)

    def around_publish(self, queue: str, messages: list[Message]) -> AbstractContextManager[object]:
        return self._enter(queue, messages)
