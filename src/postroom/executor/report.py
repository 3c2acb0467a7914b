"""Sends the outcomes of events to the consumer."""

import resource
import threading
import time
from collections.abc import Callable
from pathlib import Path
from queue import SimpleQueue
from typing import Any, Final

from .failure import Recalled
from .protocol import FINISHED, Done, GaveBack, Item, Scoreboard
from .runner import QueueRunner

MAX_BUFFERED: Final = 100  # events that are reported in one message
SLOW_EVENT: Final = 0.005  # seconds of run time from which an outcome is sent at once
FLUSH_INTERVAL: Final = 0.05  # seconds for which an outcome stays buffered, if the next event is slow


class Report:
    """Sends the outcomes of ``runner`` to the consumer. Successes are batched, and failures and replies are sent at
    once. Any of the queue's threads may use it.

    ``waiting`` receives an item when outcomes are buffered, and its reader must call ``flush`` soon. With
    ``measures_memory``, messages include the peak memory of this process. ``errors`` collects the exceptions by their
    event's place, because an outcome contains only their text.
    """

    def __init__(
        self,
        runner: QueueRunner,
        scoreboard: Scoreboard,
        send: Callable[[Any], None],
        waiting: "SimpleQueue[None] | None" = None,
        measures_memory: bool = False,
        errors: dict[int, BaseException] | None = None,
    ) -> None:
        self.waiting = SimpleQueue() if waiting is None else waiting
        self.measures_memory = measures_memory
        self.errors = errors
        self.runner = runner
        self.scoreboard = scoreboard
        self._send = send
        self._lock = threading.Lock()
        self._places: list[int] = []
        self._seconds = 0.0

    def settle(
        self, item: Item, error: BaseException | None, reply: bytes | None, started: float, idle: bool
    ) -> None:
        """Reports the outcome of one event: its ``error``, its ``reply``, or plain success."""
        seconds, place = time.monotonic() - started, item.place
        if error is not None:
            if isinstance(error, Recalled):
                self._send(GaveBack([place]))
                return
            if self.errors is not None:
                self.errors[place] = error
            failed = self.runner.failed(item, error, seconds)
            with self._lock:
                self._flush()
                self._send(failed)
        elif reply is not None:
            with self._lock:
                self._flush()
                self._send_done([place], seconds, reply)
        else:
            self.scoreboard.states[place] = FINISHED
            self.done([place], seconds, idle)

    def done(self, places: list[int], seconds: float, idle: bool) -> None:
        """Reports successes that are already marked on the scoreboard. They are sent at once if they took over 5 ms
        or no other event waits (``idle``), and are otherwise buffered."""
        slow = seconds >= SLOW_EVENT
        with self._lock:
            if slow:  # alone, so that the log can say how long it took
                self._flush()
            self._places += places
            self._seconds += seconds
            if slow or idle or len(self._places) >= MAX_BUFFERED:
                self._flush()
            elif self.waiting.empty():
                self.waiting.put(None)

    def flush(self) -> None:
        with self._lock:
            self._flush()

    def _flush(self) -> None:
        if self._places:
            self._send_done(self._places, self._seconds)
            self._places, self._seconds = [], 0.0

    def _send_done(self, places: list[int], seconds: float, reply: bytes | None = None) -> None:
        self._send(Done(self.runner.name, places, seconds, peak() if self.measures_memory else 0, reply))


def peak() -> int:
    """Returns the peak resident memory of this process, in bytes."""
    try:
        # getrusage would also count the time before exec, when this process was a copy of its parent.
        with Path("/proc/self/status").open("rb") as status:
            return next(1024 * int(line.split()[1]) for line in status if line.startswith(b"VmHWM:"))
    except (OSError, StopIteration):  # macOS has no /proc, and counts from exec, in bytes
        return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
