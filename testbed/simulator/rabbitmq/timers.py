"""The server's only thread, which calls functions when they are due."""

import heapq
import itertools
from collections.abc import Callable

from testbed.simulator.kernel import Thread, current


class Timers:
    """Runs in the process that creates it. No function may wait."""

    def __init__(self) -> None:
        self.kernel = current().kernel
        self._due: list[tuple[float, int, Callable[[], object]]] = []
        self._sequence_numbers = itertools.count()
        self._thread = Thread(current().process, self._run)

    def call_at(self, moment: float, function: Callable[[], object]) -> None:
        is_first = not self._due or moment < self._due[0][0]
        heapq.heappush(self._due, (moment, next(self._sequence_numbers), function))
        if is_first and current() is not self._thread:
            self._thread.wake(moment - self.kernel.now)

    def _run(self) -> None:
        while True:
            while self._due and self._due[0][0] <= self.kernel.now:
                _, _, function = heapq.heappop(self._due)
                function()
            if self._due:
                self._thread.wake(self._due[0][0] - self.kernel.now)
            self._thread.suspend()


class Delay:
    """Calls each function after a random time in the range ``seconds``, but never before an earlier one."""

    def __init__(self, timers: Timers, seconds: tuple[float, float]) -> None:
        self._timers = timers
        self._seconds = seconds
        self._latest = 0.0

    def call(self, function: Callable[[], object]) -> None:
        kernel = self._timers.kernel
        self._latest = max(self._latest, kernel.now + kernel.chance.uniform(*self._seconds))
        self._timers.call_at(self._latest, function)
