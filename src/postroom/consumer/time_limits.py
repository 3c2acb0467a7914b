"""Time limits: the stacks at half of the limit, an exception in the worker at the limit, and a kill after the
grace. An event that somebody cancels gets the exception at once, and its worker has the same grace. An ordered
or limited event whose connection is lost is killed before another consumer may get its key."""

import logging
import math
import time
from collections.abc import Iterable
from typing import Final

from postroom.brokers.base import InHandLimit
from postroom.executor.protocol import STACKS, QueueDeclaration

from .executor_process import Busy, ExecutorProcess
from .in_flight import InFlightEvent, State
from .log import Log, name

_log = logging.getLogger("postroom")


def compare_with_broker(queues: Iterable[QueueDeclaration], grace: float, limit: InHandLimit | None) -> None:
    """Warns about queues whose events may run for longer than the broker allows."""
    for queue in queues:
        if limit is None:
            return
        if queue.timeout is None:
            _log.warning("%s has no time limit, but %s", queue.name, limit.advice)
        elif queue.timeout + grace > limit.seconds:
            _log.warning("%s may take %g s, but %s", queue.name, queue.timeout + grace, limit.advice)


STANDSTILL: Final = 100  # looks in a row, in 10 s, without a start; then the executor is replaced


class TimeLimits:
    """``enforce`` is called ten times a second for each executor that has events. ``grace``: seconds from the soft
    limit to the hard one."""

    def __init__(self, grace: float, log: Log) -> None:
        self._grace = grace
        self._log = log
        self._told: set[InFlightEvent] = set()  # events that are past half of their limit, and logged
        # For executors in which no event runs: their oldest event, and for how many looks that has been so.
        self._oldest: dict[int, tuple[InFlightEvent, int]] = {}
        self._over: dict[int, set[InFlightEvent]] = {}  # past their hard limit at the last look, by the executor

    def enforce(self, executor: ExecutorProcess) -> None:
        """Looks at the slots of one executor."""
        self._told = {event for event in self._told if event.state is State.RUNNING}
        if self._stop_disconnected(executor):
            return
        running = executor.busy()
        if self._stands_still(executor, bool(running)):
            _log.warning("executor %d has events and has started none for 10 s: it is replaced", executor.pid)
            executor.kill()
            return
        over: list[Busy] = []
        neighbours = False
        for busy in running:
            limit = busy.queue.timeout
            if limit is not None and busy.seconds >= limit / 2 and busy.event not in self._told:
                self._told.add(busy.event)
                self._log.runs_long(busy.event.delivery, busy.seconds, limit, executor.pid)
                executor.signal(STACKS)
            if busy.late >= 0:
                executor.interrupt(busy)
            if busy.late >= self._grace:
                over.append(busy)
            else:
                neighbours = True
        # We read the scoreboard while the executor writes it. So only what we have seen twice counts.
        before = self._over.pop(executor.pid, set())
        if over:
            self._over[executor.pid] = {busy.event for busy in over}
        believed = [busy for busy in over if busy.event in before]
        if believed:
            self._end(executor, believed, neighbours)

    def _stop_disconnected(self, executor: ExecutorProcess) -> bool:
        """Kills the executor if it has an event whose key is about to go to another consumer. As at the end of a
        stop's grace, this is no failed attempt of any event."""
        now = time.monotonic()
        event = next((event for event in executor.events.values() if event.stop_at <= now), None)
        if event is None:
            return False
        _log.warning(
            "executor %d is killed: the broker is gone, and another consumer may soon start %s or the next event"
            " of its key; all events that ran there run again",
            executor.pid,
            name(event.delivery),
        )
        executor.end()
        executor.kill()
        for each in executor.events.values():
            each.stop_at = math.inf  # this is logged once, however long the process takes to end
        return True

    def _stands_still(self, executor: ExecutorProcess, busy: bool) -> bool:
        """Whether the executor has events and starts none of them. No time limit applies then. A signal may have
        stopped the process, or a callback that a worker left behind blocks its event loop."""
        oldest = next(iter(executor.events.values()), None)
        before, looks = self._oldest.pop(executor.pid, (None, 0))
        if not busy and oldest is not None:
            self._oldest[executor.pid] = (oldest, looks + 1 if oldest is before else 1)
        return looks >= STANDSTILL and oldest is before and not busy

    def _end(self, executor: ExecutorProcess, over: list[Busy], neighbours: bool) -> None:
        """Kills the executor. If it also runs events that are within their limits, these get the grace first."""
        executor.overdue.update(busy.event for busy in over)  # the first of a batch stands for all of it
        was_stopping = executor.stopping
        executor.end()
        if not neighbours or max(busy.late for busy in over) >= 2 * self._grace:
            executor.kill()
        elif not was_stopping:
            _log.warning("executor %d is over its hard limit; it ends when its other events are done", executor.pid)
