"""What ``check``, ``doctor`` and the dashboard say about the state of a queue, and which command helps."""

from typing import Final

from postroom.base.formatting import format_duration, pluralize, with_name
from postroom.base.policy import checks
from postroom.base.policy.checks import CheckState, CheckThresholds, Judgement, Level, QueueObservation
from postroom.base.policy.failures import find_constant_failures
from postroom.base.policy.report import (
    ConsumerReport,
    Occupant,
    RunningEventReport,
    backlog,
    find_other_project,
    main_occupant,
)

from .listing import REPORT_TIMEOUT

SHARED_REMEDY: Final = "give one of them the setting namespace"


def describe_state(
    queue: str, seen: QueueObservation, judgement: Judgement, bounds: CheckThresholds
) -> tuple[str, str]:
    """Returns a sentence about a queue's state, and the command that shows more or solves the problem."""
    waiting = pluralize(backlog(seen.ready, seen.reports), "job")
    seconds = f"{judgement.seconds or 0:,.0f} s"
    reports = [*seen.reports, *seen.stopping]
    running = checks.longest_running(reports)
    at_work = f"; {describe_running(running)}" if running else ""
    occupant = main_occupant(reports)
    obstacle = f", because {describe_occupant(occupant)}" if occupant else at_work
    if orphans := sum(report.orphans for report in reports):
        obstacle += f"; a disconnected worker may still be running {pluralize(orphans, 'task')}"
    show_running = f"postroom running {occupant.queue if occupant else queue}"
    match judgement.state:
        case CheckState.PAUSED:
            return f"it is paused, {waiting} waiting", f"postroom resume {queue}"
        case CheckState.NO_CONSUMERS:
            return f"no worker serves it, {waiting} waiting", f"postroom worker {queue}"
        case CheckState.DEAD_LETTERS:
            limit_note = f", above the limit of {bounds.dead:,}" if bounds.dead else ""
            return f"{pluralize(seen.dead, 'dead letter')}{limit_note}", f"postroom dead list {queue}"
        case CheckState.BACKLOG_BURST | CheckState.BACKLOG_STEADY:
            burst = judgement.state is CheckState.BACKLOG_BURST
            limit = (bounds.burst if burst else bounds.steady)[judgement.level is Level.CRITICAL]
            when = "in a burst" if burst else f"not emptied for {bounds.steady_after:,.0f} s"
            more = f"postroom worker {queue}"
            return f"{waiting} waiting need about {seconds} to clear, above {limit:,.0f} s ({when})", more
        case CheckState.FAILING:
            failures = find_constant_failures(seen.failures)
            attempts = sum(failure.attempts for failure in failures)
            what = f"every job fails: the last {attempts} attempts failed"
            return f"{what}, the latest with {failures[0].error}", failures_command(queue, seen.dead, seen.delayed)
        case CheckState.NEEDS_NEWER_CODE:
            what = "jobs wait for newer code than its workers have, or a deploy has removed or moved their function"
            return what, f"postroom peek {queue} --delayed"
        case CheckState.NOT_CONSUMING:
            sick = next(report for report in seen.reports if report.problem)
            return f"{sick.consumer} cannot run jobs: {sick.problem}", f"postroom queues {queue}"
        case CheckState.OTHER_PROJECT:
            other = next(filter(None, (find_other_project(seen.reports, each.project) for each in seen.reports)))
            return describe_other_project(other), SHARED_REMEDY
        case CheckState.NO_ANSWER:
            answered = f"{checks.count_answers(seen)} of {pluralize(seen.consumers, 'worker')} answered"
            others = "the others hang, or have lost the broker"
            return (
                f"{waiting} waiting, and {answered} within {REPORT_TIMEOUT:g} s: {others}",
                f"postroom check worker {queue}",
            )
        case CheckState.STARTING if not seen.consumers:
            return f"{waiting} waiting, and its executor is starting", f"postroom queues {queue}"
        case CheckState.STARTING:
            return f"{waiting} waiting, and none has ended yet, after {seconds}{obstacle}", show_running
        case CheckState.STOPPING:
            return "its worker is stopping, and no other serves it", f"postroom queues {queue}"
        case CheckState.LONG_RUNNING if running is not None:
            where = next(each.consumer for each in reports if running in each.running)
            return f"{describe_running(running)}, in {where}", f"postroom running {queue}"
        case CheckState.STUCK | CheckState.LONG_RUNNING:
            return f"{waiting} waiting, and no progress for {seconds}{obstacle}", show_running
    if held_for := max((report.held_for for report in seen.reports), default=0.0):
        return f"{waiting} waiting, because a job's Retry holds the queue for another {format_duration(held_for)}", ""
    clear = f", clear in about {seconds}" if judgement.seconds else ""
    return f"{waiting} waiting{clear}, {pluralize(seen.consumers, 'worker')}{at_work}", ""


def failures_command(queue: str, dead: int, delayed: int | None) -> str:
    """Returns the command that shows a queue's failed events: as retries, as dead letters or else in the history."""
    if delayed != 0:
        return f"postroom peek {queue} --delayed"
    return f"postroom dead list {queue}" if dead else f"postroom search --queue {queue} --outcome failed"


def describe_occupant(occupant: Occupant) -> str:
    jobs = pluralize(occupant.events, "job")
    return f"its pool is occupied by {jobs} of {occupant.queue}: {describe_running(occupant.longest)}"


def describe_running(running: RunningEventReport) -> str:
    """Returns a phrase with a running event's id, its run time and its time limit."""
    limit = "without a time limit" if running.limit is None else f"of its {running.limit:,g} s"
    return f"{with_name(running.event, running.name)} has run for {running.seconds:,.0f} s {limit}"


def describe_other_project(other: ConsumerReport) -> str:
    """Returns a sentence about a consumer of another project, which ``find_other_project`` has found."""
    code = ", ".join(other.project[:3]) + (" …" if len(other.project) > 3 else "")
    return (
        f"another project's workers serve it too, so each gets jobs of the other: {other.consumer},"
        f" with the code {code}"
    )
