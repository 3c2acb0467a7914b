"""``lifespan``: resources that a process opens before its first event, and closes after its last.

Lifespans start in the order of their declaration, in each executor and in the process that calls ``on_buried``. If
one fails to start, a reload or ``--until-empty`` fails. If one ends early, as when a task of its task group fails,
its executor is replaced. The cleanup must finish within ``--grace``. A handler that is not async may read the state
of an async lifespan, but cannot use its async clients.
"""

import inspect
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import AbstractAsyncContextManager, AbstractContextManager, asynccontextmanager, contextmanager
from functools import partial
from typing import TYPE_CHECKING, Any, overload
lazy import asyncio

from postroom.base.system.annotations import signature
from postroom.base.system.durations import DURATION_FORMS, Duration, in_seconds
from postroom.core.runtime.runtime import current
from postroom.errors import DeclarationError

from . import asgi_lifespan
from .declaring import here
from .generators import is_a, managers_of, name_of

if TYPE_CHECKING:
    from asyncio import AbstractEventLoop


START_TIMEOUT = 60.0


class Lifespan[T]:
    """A declared lifespan. Handlers read what it has yielded from ``state``."""

    def __init__(self, name: str, create: Callable[[], Any], is_async: bool, timeout: float) -> None:
        self.name = name
        self.is_async = is_async
        self.timeout = timeout
        self._create = create
        self._runs: dict[object, tuple[T, AbstractEventLoop | None]] = {}

    @property
    def state(self) -> T:
        """What the lifespan has yielded. Raises LookupError unless it is running in this process."""
        for state, _ in reversed(list(self._runs.values())):
            return state
        raise LookupError(
            f"the lifespan {self.name} is not running here: it runs in the processes of workers, and in tests during "
            "drain(), if it was declared when the application was imported"
        )

    @property
    def is_running(self) -> bool:
        return bool(self._runs)

    @property
    def loop(self) -> AbstractEventLoop | None:
        """The event loop on which the lifespan is running, if any."""
        return next((loop for _, loop in reversed(list(self._runs.values()))), None)

    @contextmanager
    def run(self) -> Iterator[None]:
        """Runs a synchronous lifespan for the duration of the block, and provides what it yields as ``state``."""
        with self._create() as state, self._running(state):
            yield

    @asynccontextmanager
    async def arun(self) -> AsyncIterator[None]:
        """Runs an async lifespan for the duration of the block, and provides what it yields as ``state``."""
        async with self._create() as state:
            with self._running(state):
                yield

    @contextmanager
    def _running(self, state: T) -> Iterator[None]:
        run = object()
        loop = None
        if self.is_async:
            loop = asyncio._get_running_loop()
        self._runs[run] = state, loop
        try:
            yield
        finally:
            del self._runs[run]


@overload
def lifespan[T](
    source: Callable[[], AbstractAsyncContextManager[T]], /, *, timeout: Duration = ...
) -> Lifespan[T]: ...
@overload
def lifespan[T](source: Callable[[], AbstractContextManager[T]], /, *, timeout: Duration = ...) -> Lifespan[T]: ...
@overload
def lifespan[T](source: Callable[[], AsyncIterator[T]], /, *, timeout: Duration = ...) -> Lifespan[T]: ...
@overload
def lifespan[T](source: Callable[[], Iterator[T]], /, *, timeout: Duration = ...) -> Lifespan[T]: ...
@overload
def lifespan(
    source: Callable[[Any, Any, Any], Awaitable[None]], /, *, timeout: Duration = ...
) -> Lifespan[dict[str, Any]]: ...
def lifespan(source: Callable[..., Any], /, *, timeout: Duration = START_TIMEOUT) -> Lifespan[Any]:
    """Declares resources that each process of a worker opens before its first job, and closes at a normal stop.

    If the same line declares it again, as an application factory does, the later declaration replaces the earlier.

    Args:
        source: A plain or async generator function without arguments that yields once, a function that returns an
            async context manager, or an ASGI application, whose own lifespan is then used. An async one runs on the
            event loop of the async jobs, and a plain one on the main thread.
        timeout: If the start takes longer than this, or raises, the process takes no jobs and is started
            again.

    Returns:
        An object whose ``state`` is what the source has yielded. Reading it raises LookupError where the lifespan is
        not running.

    Raises:
        DeclarationError: The source or the timeout is invalid.
    """
    name = name_of(source)
    seconds = in_seconds(timeout)
    if seconds is None or not 0 < seconds <= 86400:
        raise DeclarationError(
            f"the timeout of the lifespan {name} is {timeout!r}; give {DURATION_FORMS}, above 0 and up to a day"
        )
    new_lifespan: Lifespan[Any]
    if _takes(source, 0):
        create = managers_of(source, "lifespan")
        is_plain = is_a(inspect.isgeneratorfunction, source) or (
            hasattr(source, "__enter__") and not hasattr(source, "__aenter__")
        )
        new_lifespan = Lifespan(name, create, is_async=not is_plain, timeout=seconds)
    elif _takes(source, 3):  # An ASGI application takes scope, receive and send.
        new_lifespan = Lifespan(name, partial(asgi_lifespan.run, source), is_async=True, timeout=seconds)
        asgi_lifespan.observe(source, new_lifespan._running)
    else:
        raise DeclarationError(
            f"{name} cannot be a lifespan: give a generator function without arguments, or an ASGI application. To "
            "use the lifespan of FastAPI, give the application itself: lifespan(app)"
        )
    current().registry.lifespans[f"{here()} {name}"] = new_lifespan
    return new_lifespan


def _takes(function: Any, arguments: int) -> bool:
    try:
        signature(function).bind(*[None] * arguments)
    except TypeError, ValueError:
        return False
    return True
