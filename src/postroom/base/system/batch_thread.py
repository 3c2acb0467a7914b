"""Serves the requests of many threads and asyncio tasks in batches, on one thread."""

import sys
from collections import defaultdict
from collections.abc import Callable, Hashable
from contextlib import suppress
lazy from asyncio import AbstractEventLoop, Future, get_running_loop

from .threads import Gate, ServiceThread, gate

type _Call[R] = tuple[R, Gate | Future[None]]
"""A request, and what its caller waits for: a thread for a gate, or a task for a future."""


class BatchThread[R]:
    """A thread that starts on demand. The requests that arrive while it is busy form its next batch.

    Args:
        name: The thread's name.
        run_batch: Stores an answer or an error in each request of a batch, and raises nothing. The callers are woken
            when it has returned.
        disconnect: Is called after ``idle`` seconds without a request, and by ``close``.
        idle: See ``disconnect``.
        key: Only requests with the same key share a batch.
        max_size: The most requests in one batch.
    """

    def __init__(
        self,
        name: str,
        run_batch: Callable[[list[R]], None],
        disconnect: Callable[[], None],
        *,
        idle: float,
        key: Callable[[R], Hashable] = type,
        max_size: int = sys.maxsize,
    ) -> None:
        self._run_batch = run_batch
        self._key = key
        self._max_size = max_size
        self._thread: ServiceThread[_Call[R]] = ServiceThread(name, self._serve, disconnect, idle)

    def submit(self, request: R) -> Gate:
        """Queues a request, and returns a gate that opens when its batch has run."""
        answered = gate()
        self._thread.put((request, answered))
        return answered

    def submit_on_loop(self, request: R) -> Future[None]:
        """Queues a request, and returns a future of the running event loop that is done when its batch has run."""
        answered: Future[None] = get_running_loop().create_future()
        self._thread.put((request, answered))
        return answered

    def close(self, seconds: float) -> None:
        """Stops the thread after the queued requests, and waits up to ``seconds`` for that."""
        self._thread.close(seconds)

    def _serve(self, calls: list[_Call[R]]) -> None:
        calls_by_key: defaultdict[Hashable, list[_Call[R]]] = defaultdict(list)
        for request, answered in calls:
            calls_by_key[self._key(request)].append((request, answered))
        for alike_calls in calls_by_key.values():
            for start in range(0, len(alike_calls), self._max_size):
                batch = alike_calls[start : start + self._max_size]
                self._run_batch([request for request, _ in batch])
                _wake_callers(batch)


def _wake_callers[R](batch: list[_Call[R]]) -> None:
    """Wakes each thread, and each event loop once for all its tasks."""
    futures_by_loop: defaultdict[AbstractEventLoop, list[Future[None]]] = defaultdict(list)
    for _, answered in batch:
        if isinstance(answered, Gate):
            answered.open()
        else:
            futures_by_loop[answered.get_loop()].append(answered)
    for loop, futures in futures_by_loop.items():
        with suppress(RuntimeError):  # The loop has closed.
            loop.call_soon_threadsafe(_complete, futures)


def _complete(futures: list[Future[None]]) -> None:
    for future in futures:
        if not future.cancelled():
            future.set_result(None)
