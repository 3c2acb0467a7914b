"""The surroundings of a step's function: its idempotency key, and in an async flow its thread and its time limit."""

import os
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager, nullcontext
from contextvars import ContextVar, copy_context
from functools import cache
from typing import TYPE_CHECKING, Final, TypeVar

from postroom.queues.signals import TimeLimitReached
from postroom.runtime.attempt import Attempt, running
from postroom.runtime.runtime import current
from postroom.wire import headers as h

if TYPE_CHECKING:
    from concurrent.futures import ThreadPoolExecutor

T = TypeVar("T")

MAX_THREADS: Final = 1000
"""As many as a worker's ``concurrency`` can be. They are started when needed."""
TIME_LIMIT_MARGIN: Final = 1.0
"""Seconds by which the consumer's time limit for an async step follows the step's own."""

_key: ContextVar[Callable[[], str] | None] = ContextVar("postroom_idempotency_key", default=None)


def idempotency_key() -> str:
    """Returns the key of the step that is running here, for services that deduplicate requests. It is the same for
    every attempt of the step, also after a crash, a requeue or a deploy, and differs from the key of every other
    step. The first call in a step stores that the step has this key, and waits up to a second for that.

    Raises LookupError outside a step."""
    if (key := _key.get()) is not None:
        return key()
    attempt = running.get()
    if attempt is None or h.STEP not in attempt.messages[0].headers:
        raise LookupError("no step of a flow is running here: call idempotency_key() inside the step's function")
    return attempt.messages[0].id


@contextmanager
def idempotent(key: Callable[[], str]) -> Iterator[None]:
    """Surrounds the call of a step's function. ``key`` implements ``idempotency_key``."""
    token, database = _key.set(key), current().database
    try:
        with nullcontext() if database is None else database.around_step():
            yield
    finally:
        _key.reset(token)


@asynccontextmanager
async def idempotent_async(key: Callable[[], str]) -> AsyncIterator[None]:
    """Surrounds the call of a step's function in an async flow."""
    token, database = _key.set(key), current().database
    try:
        async with nullcontext() if database is None else database.around_async_step():
            yield
    finally:
        _key.reset(token)


async def call_in_thread(act: Callable[[], T]) -> T:
    """Calls a function that blocks, on a thread where it may use the application's database."""
    import asyncio

    timeouts: list[TimeoutError] = []

    def call() -> T:
        try:
            return act()
        except TimeoutError as error:
            timeouts.append(error)
            raise

    try:
        if (database := current().database) is not None:
            return await database.call_in_thread(call)
        return await asyncio.get_running_loop().run_in_executor(_threads(os.getpid()), copy_context().run, call)
    except TimeoutError:
        if not timeouts:
            raise
    # asyncio has replaced the exception by a copy, which has no traceback and which ``Execution`` does not recognise.
    raise timeouts[0]


@cache
def _threads(pid: int) -> "ThreadPoolExecutor":
    """Returns the threads of a process. The loop's own executor has too few for flows that wait for one commit."""
    from concurrent.futures import ThreadPoolExecutor

    return ThreadPoolExecutor(MAX_THREADS, "postroom-step")


async def call_step(attempt: Attempt, act: Callable[[], Awaitable[T]], limit: float | None) -> T:
    """Awaits a step, and raises TimeLimitReached after ``limit`` seconds. The consumer could only cancel the task,
    which a step cannot tell from a cancelled event."""
    import asyncio

    if limit is None:
        return await act()
    attempt.restart_time_limit(limit + TIME_LIMIT_MARGIN)
    try:
        async with asyncio.timeout(limit) as timeout:
            return await act()
    except TimeoutError as error:
        if not timeout.expired():
            raise
        raise TimeLimitReached(f"over its limit of {limit:g} s") from error.__cause__
