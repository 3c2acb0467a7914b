"""Finds the problems of events that fail or expire, and names what they have in common."""

import time
from collections import Counter
from collections.abc import Iterator, Sequence
from typing import Final

from msgspec import structs

from postroom.base.formatting import describe_duration, pluralize
from postroom.base.policy.checks import CheckState, Level, are_gone
from postroom.base.policy.culprits import (
    ReleaseMinute,
    dominant_key,
    find_common_traits,
    find_failing_key,
    find_failing_step,
    find_often_failing_key,
)
from postroom.base.policy.failures import (
    LONG_OUTAGE,
    MANY_FAILURES,
    FailureReport,
    RecentFailure,
    current_expiries,
    endless_retries,
    failures_since_success,
    find_constant_failures,
    is_often_failing,
    longest_outage,
    sum_recent_attempts,
)
from postroom.base.policy.latest_key import KeyTracker
from postroom.base.problem import Problem, with_errors
from postroom.base.text.printable import safe
from postroom.base.text.shell import shell_command
from postroom.base.wire import headers as h
from postroom.base.wire.error_info import ErrorInfo
from postroom.base.wire.flow_queues import steps_queue
from postroom.brokers.base import Broker
from postroom.operate.health.check_texts import failures_command, key_noun, with_failing_key
from postroom.operate.health.listing import ListedQueue

from .recent_metrics import RecentMetrics

RETRY_SAMPLE: Final = 50
"""The number of delayed events among which retries are looked for."""

FAILURE_STATES: Final = frozenset({CheckState.FAILING, CheckState.OFTEN_FAILING, CheckState.SCHEDULE_BROKEN})

_TRAIT_PHRASES: Final = {
    "name": "in the job {}",
    "step": "in the step {}",
    "release": "under release {}",
    "host": "on the host {}",
    "consumer": "in the worker {}",
}


def with_stored_failures(state: ListedQueue, broker: Broker, metrics: RecentMetrics) -> ListedQueue:
    """Returns the queue's state with the failures of consumers that no longer answer. Raises BrokerError."""
    live_reports = [report.failures for report in state.reports]
    state = structs.replace(state, stored_failures=metrics.failures(state.queue, live_reports))
    has_succeeded = any(report.failures.consumed is not None for report in state.reports)
    if has_succeeded or len(failures_since_success(state.failures)) >= MANY_FAILURES:
        return state
    if not (broker.shows_events and state.figures and state.figures.delayed):
        return state
    failures = dict(_find_unrecorded_failures(state, broker, metrics.succeeded_at(state.queue)))
    oldest_first = sorted(failures, key=lambda failure: -failure.seconds)
    failed_keys = KeyTracker()
    for failure in oldest_first:
        failed_keys.add(-failure.seconds, failures[failure], failure.event)
    unrecorded_report = FailureReport(
        latest=oldest_first[-MANY_FAILURES:], failed_key=failed_keys.report(0.0, with_name=True)
    )
    return structs.replace(state, stored_failures=[*state.stored_failures, unrecorded_report])


def _find_unrecorded_failures(
    state: ListedQueue, broker: Broker, succeeded_at: float
) -> Iterator[tuple[RecentFailure, str]]:
    """Yields the failures that only their waiting retries show, because the consumer was killed before it had stored
    them. Each comes with its event's key."""
    now = time.time()
    recorded_ids: set[str] = set()
    for report in state.failures:
        recorded_ids.update(failure.event for failure in report.latest)
    consumer_started_at = now - min((report.up for report in state.reports), default=0.0)
    for _, event in broker.peek_delayed(state.queue, RETRY_SAMPLE):
        failed_at = h.moment(event.headers, h.FIRST_FAILED) or 0.0
        exception = ErrorInfo.from_stored(h.text(event.headers, h.LAST_ERROR)).type
        if exception and succeeded_at < failed_at < consumer_started_at and event.id not in recorded_ids:
            attempts = h.number(event.headers, h.ATTEMPTS)
            failure = RecentFailure(event.id, now - failed_at, attempts, exception, "retried")
            yield failure, h.tenant_key(event.headers)


def find_frequent_failures(state: ListedQueue) -> Iterator[Problem]:
    """Yields a problem if a large share of the queue's recent attempts has failed."""
    attempts = sum_recent_attempts(state.failures)
    if not is_often_failing(attempts):
        return
    constant_failures = find_constant_failures(state.failures)
    if constant_failures and are_gone(constant_failures, state.observation):
        return
    total = attempts.consumed + attempts.failed
    description = (
        f"{100 * attempts.failed / total:.0f} % of attempts are failing. "
        f"{attempts.failed:,} of {total:,} failed in the last {describe_duration(attempts.seconds)}."
    )
    failing_key = find_often_failing_key(state.failures)
    if failing_key:
        description += f" One {key_noun(state.queue)} has all the failures. Others have succeeded recently."
    figures = state.figures_or_empty
    problem = Problem.of_queue(
        state.queue,
        level=Level.WARNING,
        state=CheckState.OFTEN_FAILING,
        what=description,
        remedy=failures_command(state.queue, figures.dead, figures.delayed),
        count=attempts.failed,
        quiet=attempts.quiet,
    )
    yield with_errors(with_failing_key(problem, failing_key), attempts.errors)


def find_outage(state: ListedQueue) -> Iterator[Problem]:
    """Yields a problem if the queue's jobs wait together for a service that refuses them all."""
    outage = longest_outage([report.failures for report in state.reports])
    if outage is None:
        return
    seconds = (outage.outage_seconds or 0.0) + outage.quiet
    jobs = f"Jobs for {safe(outage.name)}" if outage.name else "Jobs"
    figures = state.figures_or_empty
    problem = Problem.of_queue(
        state.queue,
        level=Level.CRITICAL if (outage.outage_seconds or 0.0) >= LONG_OUTAGE else Level.WARNING,
        state=CheckState.RETRYING,
        what=f"{jobs} are waiting for an outside service. It has accepted none for {describe_duration(seconds)}.",
        remedy=shell_command(t"postroom peek {state.queue} --delayed"),
        count=figures.ready + (figures.delayed or 0),
        since=time.time() - seconds,
    )
    yield with_errors(problem, {outage.reason: outage.count})


def find_endless_retries(state: ListedQueue) -> Iterator[Problem]:
    """Yields a problem if a job only ever raises ``Retry``, as it does while a partner's quota is used up."""
    jobs = endless_retries([report.failures for report in state.reports])
    if not jobs:
        return
    queue = state.queue
    worst_job = max(jobs, key=lambda retries: retries.count)
    has_own_name = worst_job.name not in ("", queue)
    culprit = f"The job {safe(worst_job.name)}" if has_own_name else "The queue's job"
    duration = describe_duration(worst_job.seconds)
    description = (
        f"{culprit} keeps retrying without success. It has raised Retry {worst_job.count:,} times in {duration}."
    )
    command = shell_command(t"postroom peek {queue} --delayed")
    common_traits = (("name", worst_job.name),) if has_own_name else ()
    problem = Problem.of_queue(
        queue, Level.WARNING, CheckState.RETRYING, description, command, count=worst_job.count, common=common_traits
    )
    yield with_errors(problem, {retries.reason: retries.count for retries in jobs})


def find_caught_step_failures(
    queue: str, metrics: RecentMetrics, other_problems: Sequence[Problem]
) -> Iterator[Problem]:
    """Yields a problem if most flows catch the failure of one step, unless ``other_problems`` has their failures
    already. The share of failed attempts misses that in a flow with many steps."""
    step_failures = find_failing_step(metrics.ended_flows(queue))
    if step_failures is None:
        return
    flow_queues = (queue, steps_queue(queue))
    if any(problem.queue in flow_queues and problem.state in FAILURE_STATES for problem in other_problems):
        return
    step, failure_count, flow_count = step_failures
    description = (
        f"The step {safe(step)} has failed in {failure_count:,} of the last {flow_count:,} flows. "
        "Those flows caught the error and continued, so the step's work may be missing."
    )
    command = shell_command(t"postroom search --queue {queue} --outcome failed")
    yield Problem.of_queue(
        queue,
        level=Level.WARNING,
        state=CheckState.OFTEN_FAILING,
        what=description,
        remedy=command,
        count=failure_count,
        common=(("step", step),),
    )


def with_culprits(problem: Problem, state: ListedQueue, minutes: Sequence[ReleaseMinute]) -> Problem:
    """Returns a problem of failing attempts with what they have in common."""
    common_traits = find_common_traits(state.failures, minutes)
    find_key = find_failing_key if problem.state is CheckState.FAILING else find_often_failing_key
    if find_key(state.failures):  # A key's failures are no evidence against a release, a host or a consumer.
        common_traits = {kind: value for kind, value in common_traits.items() if kind in ("name", "step")}
    if common_traits.get("name") == state.queue:
        del common_traits["name"]
    if not common_traits:
        return problem
    location = ", ".join(_TRAIT_PHRASES[kind].format(safe(value)) for kind, value in common_traits.items())
    problem = problem.followed_by(f"The failures are concentrated {location}.")
    remedy = problem.remedy
    if "step" in common_traits:  # a flow's delayed events may only sleep, and a caught failure leaves no retry
        remedy = failures_command(state.queue, state.figures_or_empty.dead, delayed=0)
    return structs.replace(problem, remedy=remedy, common=tuple(common_traits.items()))


def find_expiries(state: ListedQueue) -> Iterator[Problem]:
    """Yields a problem if the queue's events keep expiring before they run."""
    expiry_reports = current_expiries(state.failures)
    if not expiry_reports:
        return
    counts_by_name: Counter[str] = Counter()
    for expiries in expiry_reports:
        counts_by_name += Counter(expiries.names)
    queue = state.queue
    name = dominant_key(counts_by_name)
    count = counts_by_name.total()
    latest_age = min(expiries.quiet for expiries in expiry_reports)
    description = (
        f"{pluralize(count, 'job')} expired without running. The latest expired {describe_duration(latest_age)} ago."
    )
    if name and name != queue:
        description += f" The job {safe(name)} accounts for {counts_by_name[name]:,} of them."
    description += " Expired jobs are not retried, so enqueue again those that you still need."
    command = shell_command(t"postroom search --queue {queue} --outcome dropped")
    common_traits = (("name", name),) if name else ()
    yield Problem.of_queue(
        queue, Level.WARNING, CheckState.DROPPED, description, command, count=count, common=common_traits
    )
