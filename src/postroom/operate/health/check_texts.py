"""What ``check``, ``doctor`` and the dashboard say about the state of a queue, and which command helps."""

import re
from collections.abc import Sequence
from typing import Final

from msgspec import structs

from postroom.base.formatting import (
    count_with_verb,
    describe_duration,
    pluralize,
    truncate,
    with_name,
)
from postroom.base.policy import checks
from postroom.base.policy.checks import CheckState, CheckThresholds, Judgement, Level, QueueObservation
from postroom.base.policy.culprits import find_failing_key
from postroom.base.policy.failures import RecentFailure, find_constant_failures
from postroom.base.policy.latest_key import LatestKey
from postroom.base.policy.report import (
    ConsumerReport,
    Occupant,
    RunningEventReport,
    backlog,
    main_occupant,
)
from postroom.base.problem import Problem, with_cause
from postroom.base.text.printable import safe
from postroom.base.text.shell import shell_command
from postroom.core.runtime.runtime import current

from .listing import REPORT_TIMEOUT

MAX_KEY_LENGTH: Final = 200
RESTS_AFTER_RELOAD: Final = "A reload has changed the queue's options, so no job starts until the running ones end."
NO_ANSWER: Final = "A worker is not responding. It may be stuck, or may have lost its connection to the broker."
PAUSED_HEADLINE: Final = "The queue is paused."
RESUME_ALL_REMEDY: Final = "postroom resume --all"


def describe_state(
    queue: str, observation: QueueObservation, judgement: Judgement, thresholds: CheckThresholds
) -> tuple[str, str]:
    """Returns the description of a queue's state, and the command that shows more or solves the problem."""
    count = backlog(observation.ready, observation.reports)
    waiting = describe_waiting(count)
    duration = describe_duration(judgement.seconds or 0)
    reports = [*observation.reports, *observation.stopping]
    running = checks.longest_running(reports)
    obstacles, running_command = _describe_obstacles(queue, observation)
    match judgement.state:
        case CheckState.PAUSED:
            return f"{PAUSED_HEADLINE} {waiting}", shell_command(t"postroom resume {queue}")
        case CheckState.NO_CONSUMERS:
            return f"No worker is running for this queue. {waiting}", shell_command(t"postroom worker {queue}")
        case CheckState.DEAD_LETTERS:
            description = f"The queue has {pluralize(observation.dead, 'dead letter')}."
            if thresholds.dead:
                description += f" The threshold is {thresholds.dead:,}."
            return description, shell_command(t"postroom dead list {queue}")
        case CheckState.BACKLOG_BURST | CheckState.BACKLOG_STEADY:
            threshold = _describe_exceeded_threshold(judgement, thresholds)
            return f"The queue is {duration} behind. {waiting} {threshold}", shell_command(t"postroom worker {queue}")
        case CheckState.FAILING:
            description = "Every job is failing."
            if find_failing_key(observation.failures):
                description = f"One {key_noun(queue)} has only failing jobs. Others have succeeded recently."
            failures = find_constant_failures(observation.failures)
            retry_count = 0 if all(failure.fate == "buried" for failure in failures) else observation.delayed
            command = failures_command(queue, observation.dead, retry_count)
            return f"{description} {describe_failed_attempts(failures)}", command
        case CheckState.NEEDS_NEWER_CODE:
            description = (
                "Some jobs do not match the workers' code. The workers may still run an older release: if so, reload"
                " them. Otherwise a deploy has moved or removed a job, or changed its parameters or a flow's steps."
            )
            return description, shell_command(t"postroom peek {queue} --delayed")
        case CheckState.NOT_CONSUMING:
            report = next(report for report in observation.reports if report.problem)
            description = f"A worker cannot run jobs. It is the {report.consumer}."
            return with_cause(description, report.problem or ""), shell_command(t"postroom queues {queue}")
        case CheckState.NO_ANSWER:
            answers = f"{checks.count_answers(observation)} of {pluralize(observation.consumers, 'worker')} answered"
            description = f"{NO_ANSWER} {answers} within {describe_duration(REPORT_TIMEOUT)}. {waiting}"
            return description, shell_command(t"postroom check worker {queue}")
        case CheckState.STARTING if waits_after_reload(observation.reports):
            return f"The queue is waiting for its running jobs.{obstacles} {waiting}", running_command
        case CheckState.STARTING if not observation.consumers:
            return f"The queue's worker is starting. {waiting}", shell_command(t"postroom queues {queue}")
        case CheckState.STARTING:
            return f"No job has finished in the workers' first {duration}.{obstacles} {waiting}", running_command
        case CheckState.STOPPING:
            description = "The queue's only worker is stopping. Jobs will wait until another worker starts."
            return description, shell_command(t"postroom queues {queue}")
        case CheckState.LONG_RUNNING if running is not None:
            consumer = next(report.consumer for report in reports if running in report.running)
            description = f"{describe_running(running)} It runs in the {consumer}."
            return description, shell_command(t"postroom running {queue}")
        case CheckState.STUCK | CheckState.LONG_RUNNING:
            return f"No job has finished for {duration}.{obstacles} {waiting}", running_command
    held_for = max((report.held_for for report in observation.reports), default=0.0)
    if held_for:
        return f"A job's Retry holds the queue for another {describe_duration(held_for)}. {waiting}", ""
    description = f"The queue has {pluralize(count, 'job')} waiting and {pluralize(observation.consumers, 'worker')}."
    if judgement.seconds:
        description += f" It will be empty in about {duration}."
    if running:
        description += f" {describe_running(running)}"
    return description, ""


def _describe_obstacles(queue: str, observation: QueueObservation) -> tuple[str, str]:
    """Returns the sentences, each after a space, that say why no job finishes, and the command that shows it."""
    reports = [*observation.reports, *observation.stopping]
    running = checks.longest_running(reports)
    occupant = main_occupant(reports)
    description = ""
    if running:
        description = f" {describe_running(running)}"
    if waits_after_reload(observation.reports):
        description = f" {RESTS_AFTER_RELOAD}{description}"
    elif occupant:
        description = f" {describe_occupant(occupant)}"
        queue = occupant.queue
    orphans = sum(report.orphans for report in reports)
    if orphans:
        description += f" A disconnected worker may still be running {pluralize(orphans, 'task')}."
    return description, shell_command(t"postroom running {queue}")


def describe_waiting(count: int) -> str:
    if not count:
        return "No jobs are waiting."
    return f"{count_with_verb(count)} waiting."


def with_more_waiting(problem: Problem, count: int, *, is_lower_bound: bool = False) -> Problem:
    """Returns the problem of a queue with ``count`` further jobs, which wait for the same cause in other queues."""
    total = problem.count + count
    waiting = f"At least {describe_waiting(total)}" if is_lower_bound else describe_waiting(total)
    description = re.sub(f"(At least )?{re.escape(describe_waiting(problem.count))}", waiting, problem.what, count=1)
    return structs.replace(problem, what=description, count=total)


def describe_failed_attempts(failures: Sequence[RecentFailure]) -> str:
    """Returns a sentence about failures in a row, of which the first is the latest."""
    attempts = sum(failure.attempts for failure in failures)
    return f"The last {attempts} attempts failed, the latest with {failures[0].error}."


def waits_after_reload(reports: Sequence[ConsumerReport]) -> bool:
    """Returns whether a reload keeps all these consumers from starting events until their running ones have ended."""
    return bool(reports) and all(report.draining for report in reports)


def _describe_exceeded_threshold(judgement: Judgement, thresholds: CheckThresholds) -> str:
    if judgement.state is CheckState.BACKLOG_BURST:
        warning_threshold, critical_threshold = thresholds.burst
        backlog_kind = "a sudden backlog"
    else:
        warning_threshold, critical_threshold = thresholds.steady
        backlog_kind = "a lasting backlog"
    threshold = critical_threshold if judgement.level is Level.CRITICAL else warning_threshold
    return f"The delay exceeds the threshold of {describe_duration(threshold)} for {backlog_kind}."


def failures_command(queue: str, dead: int, delayed: int | None) -> str:
    """Returns the command that shows a queue's failed events: as retries, as dead letters or else in the history."""
    if delayed != 0:
        return shell_command(t"postroom peek {queue} --delayed")
    if dead:
        return shell_command(t"postroom dead list {queue}")
    return shell_command(t"postroom search --queue {queue} --outcome failed")


def key_noun(queue: str) -> str:
    """Returns "tenant" for a queue with ``fair_by`` or ``limit_by``, and "key" for other or unknown queues."""
    declared = current().registry.queues.get(queue)
    if declared and (declared.fair_by or declared.counted_by is not declared.unique_by):
        return "tenant"
    return "key"


def with_key(problem: Problem, key: str) -> Problem:
    """Returns the problem with a ``private`` description, which names the key where ``what`` first says "One key" or
    "One tenant". Keys come from payloads."""
    noun = key_noun(problem.queue)
    name = f"{noun.capitalize()} {safe(truncate(key, MAX_KEY_LENGTH))}"
    return structs.replace(problem, private=problem.what.replace(f"One {noun}", name, 1))


def with_failing_key(problem: Problem, key: LatestKey | None) -> Problem:
    """Returns ``with_key`` for the key of a queue's failures. It names none if there is none, if the key is secret,
    or if only a consumer that has exited knew its name."""
    if key is None or not key.name or key.name.startswith("secret:"):
        return problem
    return with_key(problem, key.name)


def describe_occupant(occupant: Occupant) -> str:
    jobs = pluralize(occupant.events, "job")
    return f"The workers are busy with {jobs} of the queue {occupant.queue}. {describe_running(occupant.longest)}"


def describe_running(running: RunningEventReport) -> str:
    """Returns sentences with a running event's id, its run time and its time limit."""
    job = with_name(running.event, running.name)
    description = f"Job {job} has been running for {describe_duration(running.seconds)}."
    if running.limit is None:
        return f"{description} It has no timeout."
    return f"{description} Its timeout is {describe_duration(running.limit)}."
