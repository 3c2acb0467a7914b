"""A drain that moves through a period of time, and runs each event when it is due."""

import asyncio
import math
from collections.abc import Callable

from postroom.base.system import time_of_day
from postroom.brokers.memory import MemoryBroker
from postroom.core.consumer.queue_state import QueueState
from postroom.core.consumer.state.in_flight import InFlightEvent

from .drain import Drain
from .drained import Drained
from .faulty_drain import FaultyDrain
from .jumping_loop import JumpingLoop
from .schedules import InlineSchedules
from .time_travel import MoveTo, movable_clock

TOLERANCE = 1e-6
"""Seconds by which an event may be due after the end, because sums of floats are rounded."""


class Advance(Drain):
    """A drain that covers a period of time. Whenever nothing can run, it starts the schedules that are due, and then
    moves the clock to the next timer or schedule. Running a job takes no time."""

    def __init__(
        self, broker: MemoryBroker, schedules: InlineSchedules | None, *, raises: bool, commit: Callable[[], None]
    ) -> None:
        super().__init__(broker, raises=raises, commit=commit, only=None, timeouts=True)
        self._inline_schedules = schedules
        self._move_process_clock: MoveTo = lambda moment: None
        self._loop_time = 0.0
        self._end = 0.0
        self._changed_at = 0.0  # the latest time at which a job may have ended
        self._next_schedule_at: float | None = None  # None if the schedules must be looked at again

    def _make_loop(self) -> asyncio.AbstractEventLoop:
        return JumpingLoop(time=lambda: self._loop_time, wait=self._on_idle)

    def _shows_tenants(self, queue: str) -> bool:
        return True  # The broker must keep a tenant's hold, which may outlast this period.

    def advance(self, seconds: float) -> Drained:
        """Runs what is due within ``seconds``, and returns the counts. Raises as ``drain`` does, and then leaves the
        clock at the time of the failure."""
        with self.broker.frozen(), movable_clock() as self._move_process_clock:
            self._changed_at = self.broker.clock()
            self._end = self._changed_at + seconds
            self._move_to(self._changed_at)
            if self._inline_schedules is not None:
                self._inline_schedules.discover()
            return self.drain()

    def _on_idle(self, timeout: float | None) -> None:
        """Takes the next step when nothing can run. The loop's next timer is due in ``timeout`` seconds."""
        if self._is_stopping:
            self._loop_time += timeout or 0.0
            return
        if self._next_schedule_at is None:
            self._hook_calls.append(self._start_schedules)  # Django allows no queries on an event loop.
            self._wakeup.set()
            return
        now = self.broker.clock()
        timer_at = math.inf if timeout is None else max(now + timeout, math.nextafter(now, math.inf))
        moment = min(timer_at, self._next_schedule_at)
        if moment > self._end + TOLERANCE:
            if now >= self._end:
                self.stop()
                return
            moment = self._end
        if moment == timer_at:
            self._changed_at = moment
        self._loop_time += moment - now
        self._runs = 0  # Only jobs that keep coming at one moment would never end.
        self._move_to(moment)

    def _move_to(self, moment: float) -> None:
        self._move_process_clock(moment)
        time_of_day.set_earliest(moment)
        self.broker.move_to(moment)
        self._next_schedule_at = None

    def _start_schedules(self) -> None:
        if self._inline_schedules is None:
            self._next_schedule_at = math.inf
        else:
            self._next_schedule_at = self._inline_schedules.start_due(self.broker.clock(), self._changed_at)

    def consume(self, queue: QueueState, events: list[InFlightEvent]) -> None:
        super().consume(queue, events)
        self._next_schedule_at = None
        if not queue.declaration.policy.is_scheduler:
            self._changed_at = self.broker.clock()

    def count_done(self, events: list[InFlightEvent]) -> None:
        """Counts the application's jobs, but not the handlers that enqueue them for a schedule."""
        jobs = [event for event in events if not self._queues[event.delivery.queue].declaration.policy.is_scheduler]
        super().count_done(jobs)


class FaultyAdvance(Advance, FaultyDrain):
    """An ``Advance`` inside ``faults``."""
