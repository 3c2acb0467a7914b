"""Enforces time limits.

At half of its limit, an event's stack is logged. At the limit, or when the event is cancelled, an exception is
raised in the handler. At the hard limit the executor gets no new events, and is killed when its other events have
ended or cannot run. If the connection is lost, the executor of an ordered or limited event is killed before another
consumer can get the event's key.
"""

import logging
import time
from collections.abc import Sequence
from functools import partial
from typing import Final

from msgspec import Struct

from postroom.brokers.session import InHandLimit
from postroom.core.consumer.processes.blocked_loop import MAX_BLOCKED
from postroom.core.consumer.processes.executor_process import ExecutorProcess
from postroom.core.consumer.processes.workload import BusySlot
from postroom.core.consumer.queue_selection import abbreviate_names
from postroom.core.consumer.recording.log import ConsumerLog, describe_event
from postroom.core.consumer.state.in_flight import InFlightEvent, InFlightState
from postroom.core.executor.protocol import QueueDeclaration

_log = logging.getLogger("postroom")

MIN_MARGIN: Final = 0.4  # seconds in which a handler can react to its soft limit, however close the hard one is
MAX_IDLE_CHECKS: Final = 100  # checks in a row (10 s) without a start; then the executor is replaced
MAX_SILENT_CHECKS: Final = 300  # checks in a row (30 s) without an answer; then no event delays an executor's kill


def check_broker_time_limit(queues: Sequence[QueueDeclaration], kill_after: float, limit: InHandLimit | None) -> None:
    """Logs the queues whose events may run for longer than the broker allows by default. That is no warning, because
    the broker's limit may have been raised, and most events end in time. The session warns if one does not."""
    if limit is None:
        return
    task_queues = [queue.name for queue in queues if queue.policy.sets_time_limits and queue.timeout is None]
    if task_queues:
        _log.info("if a task of %s runs long, note that %s", abbreviate_names(task_queues), limit.advice)
    for queue in queues:
        if queue.name in task_queues:
            continue
        if queue.timeout is None:
            _log.info("%s has no time limit, but %s", queue.name, limit.advice)
        elif queue.timeout + kill_after > limit.seconds:
            _log.info("%s may take %g s, but %s", queue.name, queue.timeout + kill_after, limit.advice)


class _IdleStreak(Struct, frozen=True):
    """For so many ``checks`` in a row, an executor has run nothing, although it has held ``oldest_event``."""

    oldest_event: InFlightEvent
    checks: int


class TimeLimits:
    """Enforces the time limits in a pool. ``kill_after`` is the seconds from the soft limit to the hard one, unless
    an event has its own."""

    def __init__(self, kill_after: float, log: ConsumerLog) -> None:
        self._kill_after = kill_after
        self._log = log
        self._warned_events: set[InFlightEvent] = set()  # events that are past half of their limit, and logged
        # The keys of these three are the pids of executors.
        self._idle_threads: dict[int, _IdleStreak] = {}
        self._idle_loops: dict[int, _IdleStreak] = {}
        self._overdue_events: dict[int, set[InFlightEvent]] = {}  # past their hard limit at the last check

    def enforce(self, executor: ExecutorProcess) -> None:
        """Enforces the time limits in one executor: logs the stack at half of an event's limit, interrupts the
        handler at the limit or on a cancellation, and ends the executor at the hard limit. Also ends an executor that
        starts no events, or holds a key that is about to move to another consumer. The pool calls this ten times a
        second."""
        self._warned_events = {event for event in self._warned_events if event.state is InFlightState.RUNNING}
        if self._kill_if_disconnected(executor):
            return
        busy_slots = executor.workload.busy()
        are_threads_stalled = self._check_for_stall(executor, busy_slots, is_async=False)
        is_loop_stalled = self._check_for_stall(executor, busy_slots, is_async=True)
        if are_threads_stalled or is_loop_stalled:
            _log.warning(
                "the worker's process %d has jobs waiting, but has started none for 10 s, so it is replaced. The "
                "waiting jobs run in the new process. If this repeats, look for a job that blocks the whole process",
                executor.pid,
            )
            if busy_slots:
                executor.end()
            else:
                executor.kill()
                return
        overdue_slots: list[BusySlot] = []
        for slot in busy_slots:
            self._log_stack_if_slow(executor, slot)
            if slot.past_limit >= 0 or slot.past_cancel >= 0:
                executor.interrupt(slot)
            if self._get_seconds_past_hard_limit(slot) >= 0:
                overdue_slots.append(slot)
        # We read the scoreboard while the executor writes it. So only what we have seen twice counts.
        previous_events = self._overdue_events.pop(executor.pid, set())
        if overdue_slots:
            self._overdue_events[executor.pid] = {slot.event for slot in overdue_slots}
        confirmed_slots = [slot for slot in overdue_slots if slot.event in previous_events]
        if confirmed_slots:
            self._end_executor(executor, confirmed_slots)

    def _log_stack_if_slow(self, executor: ExecutorProcess, slot: BusySlot) -> None:
        """Logs the handler's stack once, when its event has used half of its time limit."""
        if slot.limit is None or slot.seconds < slot.limit / 2 or slot.event in self._warned_events:
            return
        self._warned_events.add(slot.event)
        log_stack = partial(self._log.runs_long, slot.event.delivery, slot.seconds, slot.limit)
        executor.stacks.fetch(slot.event, log_stack)

    def _get_seconds_past_hard_limit(self, slot: BusySlot) -> float:
        """Returns the seconds since the event reached its hard limit. They are negative if it has not."""
        margin = self._kill_after
        if slot.margin is not None:
            margin = max(slot.margin, MIN_MARGIN)
        return max(slot.past_limit - margin, slot.past_cancel - self._kill_after)

    def _kill_if_disconnected(self, executor: ExecutorProcess) -> bool:
        """Kills the executor if it holds an event whose key is about to move to another consumer, and returns whether
        it did. This does not count as a failed attempt for any event."""
        if executor.killed:
            return False
        now = time.monotonic()
        event = next((event for event in executor.workload.events.values() if event.stop_at <= now), None)
        if event is None:
            return False
        _log.warning(
            "the worker's process %d is killed, because the broker is unreachable and another worker may soon start "
            "%s or the next job with its key. The interrupted jobs run again, except Celery tasks without acks_late",
            executor.pid,
            describe_event(event.delivery),
        )
        executor.end()
        executor.kill()
        return True

    def _check_for_stall(self, executor: ExecutorProcess, busy_slots: list[BusySlot], *, is_async: bool) -> bool:
        """Counts a check, and returns whether the executor has held events without running any for
        ``MAX_IDLE_CHECKS``. It looks at the async events if ``is_async``, and otherwise at the synchronous ones. No
        time limit covers a process that a signal has stopped, or a loop that a callback blocks."""
        streaks = self._idle_loops if is_async else self._idle_threads
        streak = streaks.pop(executor.pid, None)
        if any(slot.queue.kind.is_async == is_async for slot in busy_slots):
            return False
        workload = executor.workload
        if all(workload.queues[name].kind.is_async != is_async for name in workload.slots):  # it holds no such event
            return False
        events = (event for event in workload.events.values() if workload.is_async(event) == is_async)
        oldest_event = next(events, None)
        if oldest_event is None:
            return False
        idle_checks = 0
        if streak is not None and streak.oldest_event is oldest_event:
            idle_checks = streak.checks
        if idle_checks >= MAX_IDLE_CHECKS:
            return True
        streaks[executor.pid] = _IdleStreak(oldest_event, idle_checks + 1)
        return False

    def _end_executor(self, executor: ExecutorProcess, overdue_slots: list[BusySlot]) -> None:
        """Marks the events in ``overdue_slots`` as overdue, and kills the executor once its other events have ended
        or are overdue too. Meanwhile ``enforce`` keeps interrupting the overdue ones.

        The kill does not wait in an executor that no longer answers, for example because an overdue event holds the
        GIL. Nor does it wait for async events once their loop has been blocked for ``kill_after``. If an overdue
        event has a hard limit of its own, the kill waits only for events that cannot run again."""
        workload = executor.workload
        new_slots = [slot for slot in overdue_slots if slot.event not in workload.overdue]
        workload.mark_overdue(overdue_slots)
        executor.end()
        if new_slots:
            for event in workload.events.values():
                workload.hold_back(event)
        neighbours = [batch[0] for batch in workload.running() if workload.overdue.isdisjoint(batch)]
        is_strict = any(slot.margin is not None and slot.past_limit >= slot.margin for slot in overdue_slots)
        spared_events = [event for event in neighbours if event.is_start_recorded or not is_strict]
        if workload.loop_lag >= max(self._kill_after, MAX_BLOCKED):
            spared_events = [event for event in spared_events if not workload.is_async(event)]
        if spared_events and executor.stacks.probe() < MAX_SILENT_CHECKS:
            for slot in new_slots:
                text = (
                    "job %s is over its hard limit, and has not stopped. Postroom will kill its process %d once "
                    "these other jobs in it have ended: %s"
                )
                _log.warning(
                    text, describe_event(slot.event.delivery), executor.pid, _format_event_names(spared_events)
                )
            return
        if not is_strict and workload.is_storing() and executor.stacks.probe() < MAX_SILENT_CHECKS:
            return
        if neighbours and not executor.killed:
            text = (
                "the worker's process %d is killed because of %s, which did not stop when it was interrupted. These "
                "other jobs are interrupted with it: %s"
            )
            _log.warning(
                text, executor.pid, describe_event(overdue_slots[0].event.delivery), _format_event_names(neighbours)
            )
        executor.kill()


def _format_event_names(events: list[InFlightEvent]) -> str:
    return abbreviate_names([describe_event(event.delivery) for event in events])
