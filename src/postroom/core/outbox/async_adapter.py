"""Lends an async connection to blocking code, so that blocking and async callers share one implementation."""

import asyncio
import os
from collections.abc import Awaitable, Callable, Sequence
from concurrent.futures import CancelledError, Future
from contextlib import closing
from contextvars import copy_context
from functools import partial
from typing import Any

from postroom.base.databases.connections import Execute
from postroom.base.databases.threads import transaction_threads

_Request = tuple[str, Sequence[Any], "Future[int]"]


async def lend[T](execute: Callable[[str, Sequence[Any]], Awaitable[int]], act: Callable[[Execute], T]) -> T:
    """Calls ``act`` on another thread with a blocking form of ``execute``, and returns its result.

    The calling task runs each statement. So if it is cancelled, the driver sees that as for any other statement, and
    no further one reaches the connection."""
    with closing(call := _DelegatedCall(act)):
        while (request := await call.next_request()) is not None:
            statement, values, answer = request
            try:
                answer.set_result(await execute(statement, values))
            except Exception as error:  # noqa: BLE001 - raised in the thread, and from there here
                answer.set_exception(error)
        return call.result()


def lend_from_greenlet[T](execute: Execute, wait: Callable[[Awaitable[Any]], Any], act: Callable[[Execute], T]) -> T:
    """Calls ``act`` on another thread and runs its statements here with ``execute``, like ``lend``. It is for
    blocking code that SQLAlchemy runs on an event loop, where ``wait`` blocks on an awaitable."""
    with closing(call := _DelegatedCall(act)):
        while (request := wait(call.next_request())) is not None:
            statement, values, answer = request
            try:
                answer.set_result(execute(statement, values))
            except Exception as error:  # noqa: BLE001 - raised in the thread, and from there here
                answer.set_exception(error)
        return call.result()


class _DelegatedCall[T]:
    """The call of ``act`` on another thread, which asks the event loop to run its statements."""

    def __init__(self, act: Callable[[Execute], T]) -> None:
        self._act = act
        self._context = copy_context()
        self._requests: asyncio.Queue[_Request | None] = asyncio.Queue()
        self._answers: list[Future[int]] = []
        self._done: Future[T] | None = None
        self._is_over = False

    async def next_request(self) -> _Request | None:
        """Returns the next statement, or None once ``act`` has ended. The first call starts the thread."""
        if self._done is None:
            loop = asyncio.get_running_loop()

            def put(request: _Request | None) -> None:
                if not self._is_over:
                    loop.call_soon_threadsafe(self._requests.put_nowait, request)

            threads = transaction_threads(os.getpid())
            self._done = threads.submit(self._context.run, self._act, partial(self._execute, put))
            self._done.add_done_callback(lambda _: put(None))
        return await self._requests.get()

    def result(self) -> T:
        assert self._done is not None
        return self._done.result()

    def close(self) -> None:
        self._is_over = True
        for future in [self._done, *self._answers]:
            if future is not None:
                future.cancel()

    def _execute(self, put: Callable[[_Request], object], statement: str, values: Sequence[Any]) -> int:
        answer: Future[int] = Future()
        self._answers.append(answer)  # before the check, so that the task cannot end unnoticed between the two
        if self._is_over:
            raise CancelledError
        put((statement, values, answer))
        return answer.result()
