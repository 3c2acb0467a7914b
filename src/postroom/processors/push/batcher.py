"""Lets hundreds of concurrent events share one database connection, and their queries."""

import asyncio
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any, Final

from asgiref.sync import sync_to_async
from django.db import Error, close_old_connections

from postroom.django.toolkit import in_schema, selected_schema

BUSY_EVENTS: Final = 100
BUSY_DELAY: Final = 0.1
"""While more events are in progress, a batch is collected for so many seconds, because queries cost much CPU time."""

type BatchFunction[A, R] = Callable[[list[A]], Sequence[R]]
"""A synchronous function that returns a result for each of its arguments."""
type _BatchKey = tuple[BatchFunction[Any, Any], str]
"""A function, and the schema in which it is called."""


class Batcher:
    """Calls functions on one thread. Arguments that arrive during a call form the next batch, of which each schema
    of django-tenants has its own. An instance belongs to one event loop."""

    def __init__(self) -> None:
        self._waiting: defaultdict[_BatchKey, dict[asyncio.Future[Any], Any]] = defaultdict(dict)
        self._has_work = asyncio.Event()
        self._users = 0
        self._task: asyncio.Task[None]

    @contextmanager
    def in_use(self) -> Iterator[None]:
        """Surrounds an event. The thread and its connection are given up when the last event has ended."""
        if not self._users:
            self._task = asyncio.create_task(self._serve())
        self._users += 1
        try:
            yield
        finally:
            self._users -= 1
            if not self._users:
                self._task.cancel()

    async def call[A, R](self, function: BatchFunction[A, R], argument: A) -> R:
        """Returns the function's result for this argument. Raises what the function raises for the batch."""
        future: asyncio.Future[R] = asyncio.get_running_loop().create_future()
        self._waiting[function, selected_schema()][future] = argument
        self._has_work.set()
        return await future

    async def _serve(self) -> None:
        while await self._has_work.wait():
            if self._users > BUSY_EVENTS:
                await asyncio.sleep(BUSY_DELAY)
            self._has_work.clear()
            for function, schema in list(self._waiting):
                await _run_batch(function, schema, self._waiting.pop((function, schema)))


async def _run_batch[A, R](function: BatchFunction[A, R], schema: str, batch: dict[asyncio.Future[R], A]) -> None:
    try:
        results = await sync_to_async(_call)(function, schema, list(batch.values()))
    except Exception as error:  # noqa: BLE001 - The events of the batch raise it.
        for future in batch:
            if not future.cancelled():
                future.set_exception(error)
        return
    for future, result in zip(batch, results, strict=True):
        if not future.cancelled():
            future.set_result(result)


def _call[A, R](function: BatchFunction[A, R], schema: str, arguments: list[A]) -> Sequence[R]:
    try:
        with in_schema(schema):
            return function(arguments)
    except Error:
        close_old_connections()  # A busy worker would otherwise keep a broken connection.
        raise
