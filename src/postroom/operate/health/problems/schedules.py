"""Finds schedules that are late or broken."""

import time
from collections.abc import Iterator, Mapping
from datetime import UTC, datetime

from msgspec import Struct

from postroom.base.formatting import first_line, format_duration
from postroom.base.policy.checks import CheckState, Level
from postroom.base.policy.delays import SCHEDULE_LATE
from postroom.base.policy.error_groups import signature
from postroom.base.policy.failures import MANY_FAILURES, failures_since_success, sum_recent_attempts
from postroom.base.problem import Problem, with_errors
from postroom.base.text.printable import safe
from postroom.brokers.base import Broker
from postroom.brokers.typed_stream import TypedStream
from postroom.core.consumer.schedules.schedule_publisher import ScheduleRecord, schedule_stream_name
from postroom.core.queues import registry
from postroom.core.runtime.extension import Extension, PlannedSchedule
from postroom.core.runtime.runtime import current
from postroom.operate.health.check_texts import describe_running
from postroom.operate.health.listing import ListedQueue

PUBLISHER = "schedules"
"""The queue whose handler publishes the schedules that are stored in Django's database."""


class ScheduleSnapshot(Struct, frozen=True):
    """The schedules, as they were ``at`` this time. ``due`` has, by queue, the earliest time of a schedule in the
    code that is not published yet. ``others`` are those of extensions."""

    at: datetime
    due: dict[str, datetime]
    others: list[PlannedSchedule]


def read_schedules(broker: Broker) -> ScheduleSnapshot:
    """Returns when each schedule in the code is next due according to its stream, and the schedules of extensions.
    Raises PostroomError."""
    at, due = datetime.now(UTC), {}
    for queue, assignment in registry.assignments().items():
        if assignment.schedule is not None:
            record = TypedStream(broker, schedule_stream_name(queue), ScheduleRecord).latest()
            if record is not None and record.schedule == str(assignment.schedule):  # or else it has not begun
                due[queue] = assignment.schedule.after(record.due)
    extensions = current().extensions.select(Extension.schedules)
    return ScheduleSnapshot(at, due, [plan for each in extensions for plan in each.troubled_schedules()])


def find_schedule_problems(schedules: ScheduleSnapshot, states: Mapping[str, ListedQueue]) -> Iterator[Problem]:
    paused = {queue for queue, state in states.items() if state.figures and state.figures.paused}
    in_code = [
        problem
        for queue, assignment in registry.assignments().items()
        if assignment.schedule is not None and queue in states and queue not in paused
        for problem in _in_code(states[queue], str(assignment.schedule), schedules)
    ]
    yield from in_code
    all_wait = PUBLISHER in paused or any(problem.queue == PUBLISHER for problem in in_code)
    for plan in schedules.others:
        subject = f"schedule {safe(plan.name or plan.queue)}"
        if plan.name is not None and plan.next is None:  # somebody has disabled it
            continue
        if plan.problem:
            what = f"it ({safe(plan.schedule)}) cannot enqueue its jobs in the queue {safe(plan.queue)}"
            problem = Problem(
                Level.CRITICAL, CheckState.SCHEDULE_BROKEN, subject, what, "postroom schedule", plan.queue
            )
            yield with_errors(problem, {signature(first_line(plan.problem)): 1})
        elif plan.next is not None and not all_wait and plan.queue not in paused:
            overdue = (schedules.at - plan.next).total_seconds()
            yield from _late(subject, plan.queue, safe(plan.schedule), overdue, states.get(plan.queue))


def _in_code(state: ListedQueue, schedule: str, schedules: ScheduleSnapshot) -> Iterator[Problem]:
    queue, reports = state.queue, state.failures
    failures = [
        each
        for each in failures_since_success(reports)
        if each.fate != "buried" or (state.figures and state.figures.dead)
    ]
    if (attempts := sum(failure.attempts for failure in failures)) >= MANY_FAILURES:
        what = f"its schedule ({schedule}) is broken: the last {attempts} attempts failed"
        what += f", the latest with {failures[0].error}"
        command = (
            f"postroom dead list {queue}" if failures[0].fate == "buried" else f"postroom peek {queue} --delayed"
        )
        problem = Problem(Level.CRITICAL, CheckState.SCHEDULE_BROKEN, queue, what, command, queue, count=attempts)
        yield with_errors(problem, sum_recent_attempts(reports).errors)
        return
    unpublished = (schedules.at - schedules.due.get(queue, schedules.at)).total_seconds()
    unstarted = (state.figures.oldest or 0.0) if state.figures else 0.0
    yield from _late(queue, queue, schedule, max(unpublished, unstarted), state)


def _late(subject: str, queue: str, schedule: str, overdue: float, state: ListedQueue | None) -> Iterator[Problem]:
    if overdue <= SCHEDULE_LATE:
        return
    if state is not None and state.running is not None:
        because, command = (
            f"its function is busy or hangs: {describe_running(state.running)}",
            f"postroom running {queue}",
        )
    elif state is not None and not (state.figures and state.figures.consumers):
        because, command = f"no worker serves {queue}", f"postroom worker {queue}"
    else:
        because, command = "no worker enqueues it; they may have older code", "postroom schedule"
    what = f"its schedule ({schedule})" if subject == queue else f"it ({schedule})"
    what += f" is {format_duration(overdue)} late, because {because}"
    yield Problem(Level.WARNING, CheckState.SCHEDULE_LATE, subject, what, command, queue, since=time.time() - overdue)
