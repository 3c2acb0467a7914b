"""Enforces time limits.

At half of its limit, an event's stack is logged. At the limit, or when the event is cancelled, an exception is
raised in the handler. At the hard limit the executor gets no new events, and is killed when its other events have
ended or cannot run. If the connection is lost, the executor of an ordered or limited event is killed before another
consumer can get the event's key.
"""

import logging
import math
import time
from collections.abc import Sequence
from functools import partial
from typing import Final

from postroom.brokers.session import InHandLimit
from postroom.core.consumer.processes.blocked_loop import MAX_BLOCKED
from postroom.core.consumer.processes.executor_process import ExecutorProcess
from postroom.core.consumer.processes.workload import BusySlot
from postroom.core.consumer.queue_selection import abbreviate_names
from postroom.core.consumer.recording.log import ConsumerLog, describe_event
from postroom.core.consumer.state.in_flight import InFlightEvent, InFlightState
from postroom.core.executor.protocol import QueueDeclaration

_log = logging.getLogger("postroom")


def check_broker_time_limit(queues: Sequence[QueueDeclaration], kill_after: float, limit: InHandLimit | None) -> None:
    """Warns about queues whose events may run for longer than the broker allows."""
    if limit is None:
        return
    if per_event := [queue.name for queue in queues if queue.policy.sets_time_limits and queue.timeout is None]:
        _log.warning("a task of %s may have no time limit, but %s", abbreviate_names(per_event), limit.advice)
    for queue in queues:
        if queue.name in per_event:
            continue
        if queue.timeout is None:
            _log.warning("%s has no time limit, but %s", queue.name, limit.advice)
        elif queue.timeout + kill_after > limit.seconds:
            _log.warning("%s may take %g s, but %s", queue.name, queue.timeout + kill_after, limit.advice)


MIN_MARGIN: Final = 0.4  # seconds in which a handler can react to its soft limit, however close the hard one is
MAX_IDLE_CHECKS: Final = 100  # checks in a row (10 s) without a start; then the executor is replaced
MAX_SILENT_CHECKS: Final = 300  # checks in a row (30 s) without an answer; then no event delays an executor's kill


class TimeLimits:
    """Enforces the time limits in a pool. ``kill_after`` is the seconds from the soft limit to the hard one, unless
    an event has its own."""

    def __init__(self, kill_after: float, log: ConsumerLog) -> None:
        self._kill_after = kill_after
        self._log = log
        self._warned: set[InFlightEvent] = set()  # events that are past half of their limit, and logged
        # By pid, for its threads and its loop if they run nothing: their oldest event, and for how many checks it has
        # not started.
        self._oldest: dict[tuple[int, bool], tuple[InFlightEvent, int]] = {}
        self._over: dict[int, set[InFlightEvent]] = {}  # by pid: events past their hard limit at the last check

    def enforce(self, executor: ExecutorProcess) -> None:
        """Enforces the time limits in one executor: logs the stack at half of an event's limit, interrupts the
        handler at the limit or on a cancellation, and ends the executor at the hard limit. Also ends an executor that
        starts no events, or holds a key that is about to move to another consumer. The pool calls this ten times a
        second."""
        self._warned = {event for event in self._warned if event.state is InFlightState.RUNNING}
        if self._stop_disconnected(executor):
            return
        running = executor.workload.busy()
        if self._stands_still(executor, running, False) | self._stands_still(executor, running, True):
            _log.warning("executor %d has jobs and has started none for 10 s: it is replaced", executor.pid)
            if running:
                executor.end()
            else:
                executor.kill()
                return
        over: list[BusySlot] = []
        for busy in running:
            limit = busy.limit
            if limit is not None and busy.seconds >= limit / 2 and busy.event not in self._warned:
                self._warned.add(busy.event)
                executor.stacks.fetch(
                    busy.event, partial(self._log.runs_long, busy.event.delivery, busy.seconds, limit)
                )
            if max(busy.past_limit, busy.past_cancel) >= 0:
                executor.interrupt(busy)
            if self._past_hard_limit(busy) >= 0:
                over.append(busy)
        # We read the scoreboard while the executor writes it. So only what we have seen twice counts.
        before = self._over.pop(executor.pid, set())
        if over:
            self._over[executor.pid] = {busy.event for busy in over}
        confirmed = [busy for busy in over if busy.event in before]
        if confirmed:
            self._end(executor, confirmed)

    def _past_hard_limit(self, busy: BusySlot) -> float:
        """Returns the seconds since the event reached its hard limit. They are negative if it has not."""
        margin = self._kill_after if busy.margin is None else max(busy.margin, MIN_MARGIN)
        return max(busy.past_limit - margin, busy.past_cancel - self._kill_after)

    def _stop_disconnected(self, executor: ExecutorProcess) -> bool:
        """Kills the executor if it holds an event whose key is about to move to another consumer, and returns whether
        it did. This does not count as a failed attempt for any event."""
        now = time.monotonic()
        event = next((event for event in executor.workload.events.values() if event.stop_at <= now), None)
        if event is None:
            return False
        _log.warning(
            "executor %d is killed: the broker is gone, and another worker may soon start %s or the next job"
            " of its key; all jobs that ran there run again, except tasks without acks_late",
            executor.pid,
            describe_event(event.delivery),
        )
        executor.end()
        executor.kill()
        for each in executor.workload.events.values():
            each.stop_at = math.inf  # this is logged once, however long the process takes to end
        return True

    def _stands_still(self, executor: ExecutorProcess, running: list[BusySlot], on_loop: bool) -> bool:
        """Counts a check, and returns whether the executor has held events without running any for
        ``MAX_IDLE_CHECKS``. It looks at the async events if ``on_loop``, and otherwise at the synchronous ones. No
        time limit covers a process that a signal has stopped, or a loop that a callback blocks."""
        before, looks = self._oldest.pop((executor.pid, on_loop), (None, 0))
        if any(busy.queue.kind.is_async == on_loop for busy in running):
            return False
        workload = executor.workload
        if all(workload.queues[name].kind.is_async != on_loop for name in workload.slots):  # it holds no such event
            return False
        oldest = next((event for event in workload.events.values() if workload.is_async(event) == on_loop), None)
        if oldest is not None and (oldest is not before or looks < MAX_IDLE_CHECKS):
            self._oldest[executor.pid, on_loop] = (oldest, looks + 1 if oldest is before else 1)
            return False
        return oldest is not None

    def _end(self, executor: ExecutorProcess, over: list[BusySlot]) -> None:
        """Marks the events in ``over`` as overdue, and kills the executor once its other events have ended or are
        overdue too. Meanwhile ``enforce`` keeps interrupting the overdue ones.

        The kill does not wait in an executor that no longer answers, for example because an overdue event holds the
        GIL. Nor does it wait for async events once their loop has been blocked for ``kill_after``. If an overdue
        event has a hard limit of its own, the kill waits only for events that cannot run again."""
        workload = executor.workload
        newly_overdue = [busy for busy in over if busy.event not in workload.overdue]
        workload.overdue.update(busy.event for busy in over)  # the first of a batch stands for all of it
        executor.end()
        for event in workload.events.values() if newly_overdue else ():
            workload.hold_back(event)
        neighbours = [slot[0] for slot in workload.running() if workload.overdue.isdisjoint(slot)]
        is_strict = any(busy.margin is not None and busy.past_limit >= busy.margin for busy in over)
        spared = [event for event in neighbours if event.is_start_recorded or not is_strict]
        if workload.loop_lag >= max(self._kill_after, MAX_BLOCKED):
            spared = [event for event in spared if not workload.is_async(event)]
        if spared and executor.stacks.probe() < MAX_SILENT_CHECKS:
            for busy in newly_overdue:
                text = "%s is over its hard limit, but executor %d is not killed before these have ended: %s"
                _log.warning(text, describe_event(busy.event.delivery), executor.pid, _names(spared))
            return
        if neighbours and not executor.killed:
            text = "executor %d is killed because of %s; interrupted with it: %s"
            _log.warning(text, executor.pid, describe_event(over[0].event.delivery), _names(neighbours))
        executor.kill()


def _names(events: list[InFlightEvent]) -> str:
    return abbreviate_names([describe_event(event.delivery) for event in events])
