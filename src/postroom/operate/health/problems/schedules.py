"""Finds schedules that are late or broken, or lack a time zone."""

import time
from collections.abc import Iterator, Mapping
from datetime import UTC, datetime

from msgspec import Struct

from postroom.base.formatting import describe_duration, first_line
from postroom.base.policy.checks import CheckState, Level, are_gone
from postroom.base.policy.delays import SCHEDULE_LATE
from postroom.base.policy.error_groups import signature
from postroom.base.policy.failures import MANY_FAILURES, failures_since_success, sum_recent_attempts
from postroom.base.problem import Problem, with_errors
from postroom.base.schedules.schedule_doubts import find_missing_zone
from postroom.base.schedules.schedule_times import ScheduleTimes
from postroom.base.text.printable import safe
from postroom.base.text.shell import shell_command
from postroom.brokers.base import Broker
from postroom.core.queues import registry
from postroom.core.runtime.extension import Extension, PlannedSchedule
from postroom.core.runtime.runtime import current
from postroom.operate.health.check_texts import describe_failed_attempts, describe_running
from postroom.operate.health.listing import ListedQueue
from postroom.operate.health.schedule_list import list_declared_schedules

PUBLISHER_QUEUE = "schedules"
"""The queue whose handler publishes the schedules that are stored in Django's database."""


class ScheduleSnapshot(Struct, frozen=True):
    """The state of the schedules at one moment.

    Attributes:
        taken_at: When the schedules were read.
        due_times: For each queue with a schedule in the code, the earliest time that is not published yet.
        stored_schedules: The schedules of extensions that may be late or broken.
    """

    taken_at: datetime
    due_times: dict[str, datetime]
    stored_schedules: list[PlannedSchedule]


def read_schedules(broker: Broker) -> ScheduleSnapshot:
    """Returns when each schedule in the code is next due according to its stream, and the schedules of extensions.
    Raises PostroomError."""
    taken_at = datetime.now(UTC)
    due_times = {plan.queue: plan.next for plan in list_declared_schedules(broker) if plan.next is not None}
    stored_schedules: list[PlannedSchedule] = []
    for extension in current().extensions.select(Extension.schedules):
        stored_schedules += extension.troubled_schedules()
    return ScheduleSnapshot(taken_at, due_times, stored_schedules)


def find_schedule_problems(snapshot: ScheduleSnapshot, states: Mapping[str, ListedQueue]) -> Iterator[Problem]:
    """Yields a problem for each schedule that is broken, or is late although its queue is not paused."""
    paused_queues = {queue for queue, state in states.items() if state.figures and state.figures.paused}
    declared_problems: list[Problem] = []
    for queue, assignment in registry.assignments().items():
        if assignment.schedule is not None and queue in states and queue not in paused_queues:
            declared_problems += _check_declared_schedule(states[queue], str(assignment.schedule), snapshot)
            yield from _check_zone(queue, assignment.schedule)
    yield from declared_problems
    is_publisher_stalled = PUBLISHER_QUEUE in paused_queues or any(
        problem.queue == PUBLISHER_QUEUE for problem in declared_problems
    )
    for plan in snapshot.stored_schedules:
        subject = f"schedule {safe(plan.name or plan.queue)}"
        if plan.name is not None and plan.next is None:  # somebody has disabled it
            continue
        if plan.problem:
            description = (
                f"The schedule ({safe(plan.schedule)}) cannot enqueue its jobs in the queue {safe(plan.queue)}."
            )
            problem = Problem(
                level=Level.CRITICAL,
                state=CheckState.SCHEDULE_BROKEN,
                subject=subject,
                what=description,
                remedy="postroom schedule",
                queue=plan.queue,
            )
            yield with_errors(problem, {signature(first_line(plan.problem)): 1})
        elif plan.next is not None and not is_publisher_stalled and plan.queue not in paused_queues:
            delay = (snapshot.taken_at - plan.next).total_seconds()
            yield from _check_lateness(subject, plan.queue, safe(plan.schedule), delay, states.get(plan.queue))


def _check_zone(queue: str, schedule: ScheduleTimes) -> Iterator[Problem]:
    if doubt := find_missing_zone(schedule, current().extensions.time_zone()):
        description = f"The schedule may run at the wrong hour. {doubt}"
        yield Problem.of_queue(
            queue, Level.WARNING, CheckState.SCHEDULE_WITHOUT_ZONE, description, "postroom schedule"
        )


def _check_declared_schedule(state: ListedQueue, schedule: str, snapshot: ScheduleSnapshot) -> Iterator[Problem]:
    queue = state.queue
    reports = state.failures
    figures = state.figures_or_empty
    failures = [failure for failure in failures_since_success(reports) if not are_gone([failure], state.observation)]
    attempts = sum(failure.attempts for failure in failures)
    if attempts >= MANY_FAILURES:
        latest_failure = failures[0]
        description = f"The scheduled job ({schedule}) keeps failing. {describe_failed_attempts(failures)}"
        command = shell_command(t"postroom peek {queue} --delayed")
        if latest_failure.fate == "buried":
            command = shell_command(t"postroom dead list {queue}")
        problem = Problem.of_queue(
            queue, Level.CRITICAL, CheckState.SCHEDULE_BROKEN, description, command, count=attempts
        )
        yield with_errors(problem, sum_recent_attempts(reports).errors)
        return
    due_time = snapshot.due_times.get(queue, snapshot.taken_at)
    publish_delay = (snapshot.taken_at - due_time).total_seconds()
    start_delay = figures.oldest or 0.0
    yield from _check_lateness(queue, queue, schedule, max(publish_delay, start_delay), state)


def _check_lateness(
    subject: str, queue: str, schedule: str, delay: float, state: ListedQueue | None
) -> Iterator[Problem]:
    if delay <= SCHEDULE_LATE:
        return
    if state is not None and state.running is not None:
        cause = f"An earlier job is still running, and may be stuck. {describe_running(state.running)}"
        command = shell_command(t"postroom running {queue}")
    elif state is not None and not state.figures_or_empty.consumers:
        cause = f"No worker is running for the queue {queue}."
        command = shell_command(t"postroom worker {queue}")
    else:
        cause = "No worker has enqueued its job, possibly because the workers run older code."
        command = "postroom schedule"
    description = f"The schedule ({schedule}) is {describe_duration(delay)} late. {cause}"
    yield Problem(
        level=Level.WARNING,
        state=CheckState.SCHEDULE_LATE,
        subject=subject,
        what=description,
        remedy=command,
        queue=queue,
        since=time.time() - delay,
    )
