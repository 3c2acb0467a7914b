"""The surroundings of a step's function: its idempotency key, and in an async flow its thread and its time limit."""

import inspect
import os
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, nullcontext, suppress
from contextvars import ContextVar, copy_context
from functools import cache, partial
from typing import TYPE_CHECKING, Any, Final
lazy import asyncio
lazy from concurrent.futures import Future

from postroom.base.signals import EventCancelled, TimeLimitReached
from postroom.base.system.contexts import uninherited
from postroom.base.system.interruption import raise_if_missed
from postroom.base.system.libraries import imported
from postroom.base.system.threads import call_into_future, call_with_timeout, new_lock
from postroom.base.wire import headers as h
from postroom.errors import PostroomError
from postroom.extend import Attempt, StatementScope, current, running
lazy from postroom.base.system.idle_threads import ShrinkingThreadPool
lazy from postroom.extend import OffloadScope

from .corrections import note_used_key
from .functions import is_async

if TYPE_CHECKING:
    from concurrent.futures import Executor


MAX_THREADS: Final = 1000
"""As many as a handler's ``concurrency`` can be. They are started when needed."""
TIME_LIMIT_MARGIN: Final = 1.0
"""Seconds by which the consumer's time limit for an async step follows the step's own."""

POLL_INTERVAL: Final = 0.01
"""Seconds between the checks of a cancelled task whether its call on a thread has ended."""

_CANCELLED: Final = (
    "the step was cancelled while it ran, for example by asyncio.timeout. To limit its time, use "
    "run.options(timeout=…) and catch StepFailed"
)

_key: ContextVar[Callable[[], str] | None] = uninherited("postroom_idempotency_key", default=None)

RESERVE_TIMEOUT: Final = 1.0
"""Seconds for which ``idempotency_key`` waits for its write, which the step's own transaction may be blocking."""


def idempotency_key() -> str:
    """Returns the key of the step that is running here, for services that deduplicate requests. It has up to 40
    characters, is the same for every attempt of the step, also after a crash, a requeue or a deploy, and differs from
    the key of every other step. It can change if the database loses commits, as in a failover to a replica that lags.

    The first call in a step stores that the step has this key, so that a deploy cannot give it to another call. It
    blocks for that write, also in an async step, but for at most a second. After that the write goes on in the
    background, and is lost if the process is killed. So on SQLite, call it before the step's own transaction locks
    the database.

    Raises:
        LookupError: No step is running here.
    """
    if (key := _key.get()) is not None:
        return key()
    attempt = running.get()
    if attempt is None or h.STEP not in attempt.messages[0].headers:
        raise LookupError("no step of a flow is running here: call idempotency_key() inside the step's function")
    with suppress(TimeoutError):
        call_with_timeout(partial(note_used_key, attempt.messages[0]), "postroom-key", RESERVE_TIMEOUT)
    return attempt.messages[0].id


def is_inside_step() -> bool:
    """Returns whether the caller is part of a step's function."""
    return _key.get() is not None


@contextmanager
def idempotent(key: Callable[[], str]) -> Iterator[None]:
    """Makes ``idempotency_key`` return ``key()`` while a step's function runs, and enters the database's
    ``around_step``. Turns asyncio's CancelledError into PostroomError, so that it fails the step."""
    token, database = _key.set(key), current().database
    try:
        with nullcontext() if database is None else database.around_step():
            yield
    except BaseException as error:
        # The step has run an event loop. A flow that is not async does not import asyncio by itself.
        if isinstance(error, getattr(imported("asyncio"), "CancelledError", ())):
            raise PostroomError(_CANCELLED) from error
        raise
    finally:
        _key.reset(token)


def unless_cut_short[T](act: Callable[[], T]) -> T:
    """Returns ``act()``. If its result or its error rests on the false answer of a call that an interruption has cut
    short, it raises the interruption's exception instead."""
    try:
        return act()
    finally:
        raise_if_missed()


async def call_in_thread[T](act: Callable[[], T]) -> T:
    """Calls a function that blocks, on a thread where it may use the application's database."""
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


async def call_function(act: partial[Any]) -> Any:
    """Returns the result of a step's function in an async handler. A plain one runs like ``call_in_thread``."""
    value = act() if is_async(act.func) else await call_in_thread(act)
    # A lambda, or an async function behind a decorator, returns what is to be awaited.
    return await value if inspect.isawaitable(value) else value


async def call_to_the_end(attempt: Attempt, act: Callable[[], None]) -> bool:
    """Calls ``act`` on a thread and waits for its end, unless the consumer interrupts the attempt. Returns whether
    something else, such as ``asyncio.timeout``, has cancelled the task meanwhile."""
    outcome: Future[None] = Future()
    begun, was_cancelled = new_lock(), False

    def call() -> None:
        if begun.acquire(blocking=False):
            call_into_future(outcome, act)

    while not outcome.done():
        try:
            await (asyncio.sleep(POLL_INTERVAL) if begun.locked() else call_in_thread(call))
        except asyncio.CancelledError:
            if attempt.interruption() is not None:
                raise
            was_cancelled = True
    outcome.result()
    return was_cancelled


@cache
def _threads(pid: int) -> Executor:
    """Returns the thread pool for the steps of the process ``pid``. The loop's own executor has too few threads for
    flows that wait for one commit."""
    return ShrinkingThreadPool("postroom-step", MAX_THREADS)


async def call_step[T](
    attempt: Attempt, act: Callable[[], Awaitable[T]], key: Callable[[], str], limit: float | None
) -> T:
    """Awaits a step for at most ``limit`` seconds, in the surroundings that ``idempotent`` gives a synchronous one.
    A cancellation of the task ends the step's threads, subprocesses and database statements, so that neither its
    retry nor the compensation overtakes them. Unless its event is cancelled, it then becomes an ordinary failure of
    the step, which counts towards its ``max_attempts``."""
    if not current().workers.limits_steps:
        limit = None
    token, database = _key.set(key), current().database
    try:
        async with nullcontext() if database is None else database.around_async_step():
            with StatementScope() as statements:
                try:
                    async with OffloadScope() as offloaded:
                        return await (act() if limit is None else _within(attempt, act, limit, offloaded, statements))
                except asyncio.CancelledError as error:
                    interruption = attempt.interruption()
                    if isinstance(interruption, EventCancelled):
                        raise
                    raise interruption or PostroomError(_CANCELLED) from error
    finally:
        _key.reset(token)


async def _within[T](
    attempt: Attempt,
    act: Callable[[], Awaitable[T]],
    limit: float,
    offloaded: OffloadScope,
    statements: StatementScope,
) -> T:
    """Awaits ``act()``, and returns its result. After ``limit`` seconds it cancels the step, its ``offloaded`` work
    and its ``statements``, and raises TimeLimitReached. The consumer's own limit follows if the step goes on."""

    def stop_work() -> None:
        offloaded.interrupt(_over_limit(limit))
        statements.cancel()

    attempt.restart_time_limit(limit + TIME_LIMIT_MARGIN)
    try:
        # The timer is not that of ``timeout``, because a cancelled step may wait for its statement before it ends.
        async with asyncio.timeout(None) as timeout:
            timer = asyncio.get_running_loop().call_later(limit, _expire, timeout, stop_work)
            try:
                return await act()
            finally:
                timer.cancel()
    except TimeoutError as error:
        if not timeout.expired():
            raise
        raise _over_limit(limit) from error.__cause__


def _over_limit(limit: float) -> TimeLimitReached:
    return TimeLimitReached(f"over its limit of {limit:g} s")


def _expire(timeout: asyncio.Timeout, stop_work: Callable[[], None]) -> None:
    timeout.reschedule(0)
    asyncio.get_running_loop().call_soon(stop_work)  # after the task is cancelled, and before it goes on
