"""Detects that the event loop which several async queues share in an executor is blocked.

Each queue that has a running event then gets its own executor, until the next restart or reload. If the running
events are of several queues, one that fails runs again, and no attempt is counted.
"""

from collections import Counter
from typing import Final

from postroom.core.consumer.state.in_flight import InFlightEvent

from .executor_process import ExecutorProcess
from .workload import BusySlot

CHECK_INTERVAL: Final = 0.1  # seconds between a pool's checks of the executors that have events
MAX_LATE: Final = 0.05  # seconds by which a timer of a healthy loop may be late
MAX_BLOCKED: Final = 1.0  # seconds without interruption
MAX_SHARE: Final = 0.25  # of an event's time limit, in total


class BlockedLoop:
    """Watches one executor. It counts checks instead of seconds, so that a suspended machine raises no
    false alarm."""

    def __init__(self) -> None:
        self._in_a_row = 0
        self._delayed: Counter[InFlightEvent] = Counter()  # the checks at which the loop was late, by running event

    def check(self, executor: ExecutorProcess) -> list[BusySlot]:
        """Records whether the executor's event loop is late. Returns the running events if it has been late for
        ``MAX_BLOCKED`` in a row or for ``MAX_SHARE`` of an event's time limit, and otherwise an empty list."""
        running = [busy for busy in executor.workload.busy() if busy.queue.kind.is_async]
        late = bool(running) and executor.workload.loop_lag > MAX_LATE
        self._in_a_row = self._in_a_row + 1 if late else 0
        self._delayed = Counter({busy.event: self._delayed[busy.event] + late for busy in running})
        if self._in_a_row * CHECK_INTERVAL >= MAX_BLOCKED or any(map(self._loses_its_time, running)):
            self._in_a_row = 0
            return running
        return []

    def _loses_its_time(self, busy: BusySlot) -> bool:
        return busy.limit is not None and self._delayed[busy.event] * CHECK_INTERVAL >= busy.limit * MAX_SHARE
