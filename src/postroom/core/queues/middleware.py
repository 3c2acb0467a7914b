"""``around_consume`` and ``around_publish``: the application's middleware, as generator functions that yield once.

    @around_consume
    def timed(queue: str, events: tuple[Event, ...]) -> Iterator[None]:
        start = monotonic()
        yield
        log(queue, monotonic() - start)

Each decorator installs an extension. The first one that is installed is the outermost.
"""

import inspect
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import AbstractContextManager
from functools import partial
from typing import Any

from postroom.base.wire.event import Event
from postroom.base.wire.message import Message
from postroom.core.runtime.attempt import Attempt
from postroom.core.runtime.extension import Extension, Handler
from postroom.core.runtime.runtime import current
from postroom.errors import DeclarationError
lazy from postroom.core.runtime.handler_loop import OnLoop

from .generators import is_a, managers_of, name_of

AroundConsume = Callable[[str, tuple[Event, ...]], Iterator[None]]
AsyncAroundConsume = Callable[[str, tuple[Event, ...]], AsyncIterator[None]]
AroundPublish = Callable[[str, list[Message]], Iterator[None]]


def around_consume[F: AroundConsume | AsyncAroundConsume](function: F) -> F:
    """Registers middleware that runs around each attempt of a job in this process, or once around a batch.

    The job runs at the ``yield``. If it raises an exception, even one such as ``Retry``, that is raised there too.
    The middleware that is registered first is the outermost.

    The middleware may be an async generator, which works for synchronous jobs too. It runs on the event loop that the
    async jobs share, so it must not block. A synchronous job stays on its own thread, and sees the context variables
    that the middleware has set.

    Args:
        function: A generator function that yields once. It takes the queue's name, and a tuple with an ``Event`` for
            each job. The tuple has several only for a batch.

    Raises:
        DeclarationError: The function is async and has no ``yield``.
    """
    kind = _AsyncConsumeMiddleware if is_a(inspect.isasyncgenfunction, function) else ConsumeMiddleware
    current().extensions.install(kind(function))
    return function


def around_publish(function: AroundPublish) -> AroundPublish:
    """Registers middleware that runs around each enqueue in this process.

    Args:
        function: A generator function that takes the queue's name and a list of messages, and yields once. Before
            that, it may add to the ``headers`` of the messages.

    Raises:
        DeclarationError: The function is async.
    """
    if is_a(inspect.isasyncgenfunction, function) or is_a(inspect.iscoroutinefunction, function):
        raise DeclarationError(
            f"around_publish takes a synchronous generator function, and {name_of(function)} is async: "
            "it also runs where there is no event loop, so remove the async"
        )
    current().extensions.install(_PublishMiddleware(function))
    current().extensions.expect_tenants()
    return function


class ConsumeMiddleware(Extension):
    """Wraps every handler in a generator function."""

    def __init__(self, function: Callable[..., Any]) -> None:
        self._enter = managers_of(function, "around_consume")

    def wrap(self, queue: str, handler: Handler) -> Handler:
        """Runs the handler inside the generator function. If that swallows an exception, the attempt still fails."""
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
                try:
                    return await handler(attempt)
                except BaseException as error:
                    caught = error
                    raise
            raise caught

        return surrounded_async if inspect.iscoroutinefunction(handler) else surrounded


class _AsyncConsumeMiddleware(ConsumeMiddleware):
    def wrap(self, queue: str, handler: Handler) -> Handler:
        """Runs the handler inside the async generator. If that swallows an exception, the attempt still fails. A
        synchronous handler stays on its thread, and sees the context variables that the generator has set."""
        enter = self._enter

        def surrounded(attempt: Attempt) -> Any:
            middleware = OnLoop(partial(enter, queue, attempt.events))
            with middleware:
                return middleware.context.run(handler, attempt)

        async def surrounded_async(attempt: Attempt) -> Any:
            async with enter(queue, attempt.events):
                try:
                    return await handler(attempt)
                except BaseException as error:
                    caught = error
                    raise
            raise caught

        return surrounded_async if inspect.iscoroutinefunction(handler) else surrounded


class _PublishMiddleware(Extension):
    def __init__(self, function: AroundPublish) -> None:
        self._enter: Callable[..., AbstractContextManager[object]] = managers_of(function, "around_publish")

    def around_publish(self, queue: str, messages: list[Message]) -> AbstractContextManager[object]:
        return self._enter(queue, messages)
