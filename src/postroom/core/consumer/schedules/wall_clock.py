"""Lets any number of tasks sleep until a time of day, with one timer for all."""

import asyncio
import heapq
import itertools
import time
from typing import Final

MIN_SLEEP: Final = 0.001  # seconds; a timer may fire a little before the clock shows its time
MAX_SLEEP: Final = 30.0  # seconds; then the clock is read again, because it may have been set


class WallClock:
    """Wakes its sleepers by ``time.time``, also after the clock was set or the machine was suspended."""

    def __init__(self) -> None:
        self._sleepers: list[tuple[float, int, asyncio.Future[None]]] = []  # a heap
        self._numbers = itertools.count()
        self._timer: asyncio.TimerHandle | None = None

    async def sleep(self, seconds: float) -> None:
        """Returns when the clock shows ``seconds`` more than now."""
        woken: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        heapq.heappush(self._sleepers, (time.time() + seconds, next(self._numbers), woken))
        if self._sleepers[0][2] is woken:
            self._set_timer()
        await woken

    def _set_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        seconds = max(MIN_SLEEP, self._sleepers[0][0] - time.time())
        self._timer = asyncio.get_running_loop().call_later(min(seconds, MAX_SLEEP), self._wake)

    def _wake(self) -> None:
        while self._sleepers and self._sleepers[0][0] <= time.time():
            _, _, woken = heapq.heappop(self._sleepers)
            if not woken.cancelled():
                woken.set_result(None)
        if self._sleepers:
            self._set_timer()
