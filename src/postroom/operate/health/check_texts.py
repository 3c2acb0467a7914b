"""What ``check``, ``doctor`` and the dashboard say about the state of a queue, and which command helps."""

from collections.abc import Sequence
from typing import Final

from postroom.base.formatting import format_duration, pluralize, truncate, with_name
from postroom.base.policy import checks
from postroom.base.policy.checks import CheckState, CheckThresholds, Judgement, Level, QueueObservation
from postroom.base.policy.culprits import find_failing_key
from postroom.base.policy.failures import find_constant_failures
from postroom.base.policy.latest_key import LatestKey
from postroom.base.policy.report import (
    ConsumerReport,
    Occupant,
    RunningEventReport,
    backlog,
    find_other_project,
    main_occupant,
)
from postroom.base.text.printable import safe

from .listing import REPORT_TIMEOUT

MAX_PACKAGES_SHOWN: Final = 3
MAX_KEY_LENGTH: Final = 200
SHARED_REMEDY: Final = "give one of them the setting namespace"
RESTS_AFTER_RELOAD: Final = "a reload has changed its options, which take effect when its running jobs have ended"


def describe_state(
    queue: str, observation: QueueObservation, judgement: Judgement, thresholds: CheckThresholds
) -> tuple[str, str]:
    """Returns a sentence about a queue's state, and the command that shows more or solves the problem."""
    jobs = pluralize(backlog(observation.ready, observation.reports), "job")
    seconds = f"{judgement.seconds or 0:,.0f} s"
    reports = [*observation.reports, *observation.stopping]
    running = checks.longest_running(reports)
    running_note = f"; {describe_running(running)}" if running else ""
    occupant = main_occupant(reports)
    is_draining = waits_after_reload(observation.reports)
    if is_draining:
        obstacle = f", because {RESTS_AFTER_RELOAD}{running_note}"
        running_command = f"postroom running {queue}"
    elif occupant:
        obstacle = f", because {describe_occupant(occupant)}"
        running_command = f"postroom running {occupant.queue}"
    else:
        obstacle = running_note
        running_command = f"postroom running {queue}"
    orphans = sum(report.orphans for report in reports)
    if orphans:
        obstacle += f"; a disconnected worker may still be running {pluralize(orphans, 'task')}"
    match judgement.state:
        case CheckState.PAUSED:
            return f"it is paused, {jobs} waiting", f"postroom resume {queue}"
        case CheckState.NO_CONSUMERS:
            return f"no worker serves it, {jobs} waiting", f"postroom worker {queue}"
        case CheckState.DEAD_LETTERS:
            limit_note = f", above the limit of {thresholds.dead:,}" if thresholds.dead else ""
            return f"{pluralize(observation.dead, 'dead letter')}{limit_note}", f"postroom dead list {queue}"
        case CheckState.BACKLOG_BURST | CheckState.BACKLOG_STEADY:
            threshold = _describe_exceeded_threshold(judgement, thresholds)
            return f"{jobs} waiting need about {seconds} to clear, above {threshold}", f"postroom worker {queue}"
        case CheckState.FAILING:
            failures = find_constant_failures(observation.failures)
            attempts = sum(failure.attempts for failure in failures)
            extent = "every job fails"
            if find_failing_key(observation.failures):
                extent = "the jobs of one key fail, while other keys have lately succeeded"
            description = f"{extent}: the last {attempts} attempts failed"
            command = failures_command(queue, observation.dead, observation.delayed)
            return f"{description}, the latest with {failures[0].error}", command
        case CheckState.NEEDS_NEWER_CODE:
            description = (
                "jobs wait for newer code than its workers have, or a deploy has changed their parameters or a"
                " flow's steps, or has removed or moved their function"
            )
            return description, f"postroom peek {queue} --delayed"
        case CheckState.NOT_CONSUMING:
            faulty_report = next(report for report in observation.reports if report.problem)
            return f"{faulty_report.consumer} cannot run jobs: {faulty_report.problem}", f"postroom queues {queue}"
        case CheckState.OTHER_PROJECT:
            candidates = (find_other_project(observation.reports, report.project) for report in observation.reports)
            foreign_report = next(report for report in candidates if report is not None)
            return describe_other_project(foreign_report), SHARED_REMEDY
        case CheckState.NO_ANSWER:
            answers = f"{checks.count_answers(observation)} of {pluralize(observation.consumers, 'worker')} answered"
            explanation = "the others hang, or have lost the broker"
            return (
                f"{jobs} waiting, and {answers} within {REPORT_TIMEOUT:g} s: {explanation}",
                f"postroom check worker {queue}",
            )
        case CheckState.STARTING if is_draining:
            return f"{jobs} waiting{obstacle}", running_command
        case CheckState.STARTING if not observation.consumers:
            return f"{jobs} waiting, and its executor is starting", f"postroom queues {queue}"
        case CheckState.STARTING:
            return f"{jobs} waiting, and none has ended yet, after {seconds}{obstacle}", running_command
        case CheckState.STOPPING:
            return "its worker is stopping, and no other serves it", f"postroom queues {queue}"
        case CheckState.LONG_RUNNING if running is not None:
            consumer = next(report.consumer for report in reports if running in report.running)
            return f"{describe_running(running)}, in {consumer}", f"postroom running {queue}"
        case CheckState.STUCK | CheckState.LONG_RUNNING:
            return f"{jobs} waiting, and no progress for {seconds}{obstacle}", running_command
    if held_for := max((report.held_for for report in observation.reports), default=0.0):
        return f"{jobs} waiting, because a job's Retry holds the queue for another {format_duration(held_for)}", ""
    clear_note = f", clear in about {seconds}" if judgement.seconds else ""
    return f"{jobs} waiting{clear_note}, {pluralize(observation.consumers, 'worker')}{running_note}", ""


def waits_after_reload(reports: Sequence[ConsumerReport]) -> bool:
    """Returns whether a reload keeps all these consumers from starting events until their running ones have ended."""
    return bool(reports) and all(report.draining for report in reports)


def _describe_exceeded_threshold(judgement: Judgement, thresholds: CheckThresholds) -> str:
    """Returns the time to clear that a backlog has exceeded, and when that threshold applies."""
    if judgement.state is CheckState.BACKLOG_BURST:
        warning_threshold, critical_threshold = thresholds.burst
        condition = "in a burst"
    else:
        warning_threshold, critical_threshold = thresholds.steady
        condition = f"not emptied for {thresholds.steady_after:,.0f} s"
    threshold = critical_threshold if judgement.level is Level.CRITICAL else warning_threshold
    return f"{threshold:,.0f} s ({condition})"


def failures_command(queue: str, dead: int, delayed: int | None) -> str:
    """Returns the command that shows a queue's failed events: as retries, as dead letters or else in the history."""
    if delayed != 0:
        return f"postroom peek {queue} --delayed"
    if dead:
        return f"postroom dead list {queue}"
    return f"postroom search --queue {queue} --outcome failed"


def describe_key(key: str) -> str:
    """Returns the sentence that names a problem's key. Keys come from payloads, so it is for ``Problem.private``."""
    return f"that key is {safe(truncate(key, MAX_KEY_LENGTH))}"


def describe_failing_key(key: LatestKey | None) -> str:
    """Returns ``describe_key`` for the key of a queue's failures. It is empty if there is none, if the key is secret,
    or if only a consumer that has exited knew its name."""
    if key is None or not key.name or key.name.startswith("secret:"):
        return ""
    return describe_key(key.name)


def describe_occupant(occupant: Occupant) -> str:
    jobs = pluralize(occupant.events, "job")
    return f"its pool is occupied by {jobs} of {occupant.queue}: {describe_running(occupant.longest)}"


def describe_running(running: RunningEventReport) -> str:
    """Returns a phrase with a running event's id, its run time and its time limit."""
    limit = "without a time limit" if running.limit is None else f"of its {running.limit:,g} s"
    return f"{with_name(running.event, running.name)} has run for {running.seconds:,.0f} s {limit}"


def describe_other_project(report: ConsumerReport) -> str:
    """Returns a sentence about a consumer of another project, which ``find_other_project`` has found."""
    packages = ", ".join(report.project[:MAX_PACKAGES_SHOWN])
    if len(report.project) > MAX_PACKAGES_SHOWN:
        packages += " …"
    return (
        f"another project's workers serve it too, so each gets jobs of the other: {report.consumer},"
        f" with the code {packages}"
    )
