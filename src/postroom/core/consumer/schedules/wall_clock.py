"""Lets any number of tasks sleep until a time of day, with one timer for all."""

import asyncio
import heapq
import itertools
import time
from typing import Final, NamedTuple

MIN_SLEEP: Final = 0.001  # seconds; a timer may fire a little before the clock shows its time
MAX_SLEEP: Final = 30.0  # seconds; then the clock is read again, because it may have been set


class _SleepingTask(NamedTuple):
    """A task that awaits ``future``. Sleepers with the same time wake in the order of their numbers."""

    wake_at: float
    number: int
    future: asyncio.Future[None]


class WallClock:
    """Wakes its sleepers by ``time.time``, also after the clock was set or the machine was suspended."""

    def __init__(self) -> None:
        self._sleepers: list[_SleepingTask] = []  # a heap
        self._numbers = itertools.count()
        self._timer: asyncio.TimerHandle | None = None

    async def sleep(self, seconds: float) -> None:
        """Returns when the clock shows ``seconds`` more than now."""
        future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        heapq.heappush(self._sleepers, _SleepingTask(time.time() + seconds, next(self._numbers), future))
        if self._sleepers[0].future is future:
            self._set_timer()
        await future

    def _set_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        seconds = max(MIN_SLEEP, self._sleepers[0].wake_at - time.time())
        self._timer = asyncio.get_running_loop().call_later(min(seconds, MAX_SLEEP), self._wake)

    def _wake(self) -> None:
        while self._sleepers and self._sleepers[0].wake_at <= time.time():
            future = heapq.heappop(self._sleepers).future
            if not future.cancelled():
                future.set_result(None)
        if self._sleepers:
            self._set_timer()
