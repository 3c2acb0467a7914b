"""Finds the problems of events that fail or expire, and names what they have in common."""

import time
from collections import Counter
from collections.abc import Iterator, Sequence
from typing import Final

from msgspec import structs

from postroom.base.formatting import format_duration, pluralize
from postroom.base.policy.backlog import Minute
from postroom.base.policy.checks import CheckState, Level
from postroom.base.policy.culprits import dominant_key, find_common_traits, find_failing_step
from postroom.base.policy.failures import (
    MANY_FAILURES,
    FailureReport,
    RecentFailure,
    current_expiries,
    endless_retries,
    failures_since_success,
    is_often_failing,
    sum_recent_attempts,
)
from postroom.base.problem import Problem, with_errors
from postroom.base.text.printable import safe
from postroom.base.wire import headers as h
from postroom.base.wire.error_info import ErrorInfo
from postroom.base.wire.flow_queues import steps_queue
from postroom.brokers.base import Broker
from postroom.operate.health.check_texts import failures_command
from postroom.operate.health.listing import ListedQueue

from .recent_metrics import RecentMetrics

RETRY_SAMPLE: Final = 50
"""The number of delayed events among which retries are looked for."""

FAILURE_STATES: Final = frozenset({CheckState.FAILING, CheckState.OFTEN_FAILING, CheckState.SCHEDULE_BROKEN})

_PHRASES: Final = {
    "name": "in the job {}",
    "step": "in the step {}",
    "release": "under release {}",
    "host": "on the host {}",
    "consumer": "in the worker {}",
}


def with_stored_failures(state: ListedQueue, broker: Broker, past: RecentMetrics) -> ListedQueue:
    """Returns the queue's state with the failures of consumers that no longer answer. Raises BrokerError."""
    state = structs.replace(state, former=past.failures(state.queue, [each.failures for each in state.reports]))
    has_succeeded = any(report.failures.consumed is not None for report in state.reports)
    if has_succeeded or len(failures_since_success(state.failures)) >= MANY_FAILURES:
        return state
    if not (broker.shows_events and state.figures and state.figures.delayed):
        return state
    unrecorded = sorted(_unrecorded(state, broker, past.succeeded_at(state.queue)), key=lambda each: -each.seconds)
    return structs.replace(state, former=[*state.former, FailureReport(latest=unrecorded[-MANY_FAILURES:])])


def _unrecorded(state: ListedQueue, broker: Broker, succeeded_at: float) -> Iterator[RecentFailure]:
    """Yields the failures that only their waiting retries show, because the consumer was killed before it had stored
    them."""
    now, known = time.time(), {each.event for report in state.failures for each in report.latest}
    started = now - min((report.up for report in state.reports), default=0.0)
    for _, event in broker.peek_delayed(state.queue, RETRY_SAMPLE):
        failed = h.moment(event.headers, h.FIRST_FAILED) or 0.0
        exception = ErrorInfo.from_stored(h.text(event.headers, h.LAST_ERROR)).type
        if exception and succeeded_at < failed < started and event.id not in known:
            yield RecentFailure(event.id, now - failed, h.number(event.headers, h.ATTEMPTS), exception, "retried")


def find_frequent_failures(state: ListedQueue) -> Iterator[Problem]:
    recent = sum_recent_attempts(state.failures)
    if is_often_failing(recent):
        attempts, queue = recent.consumed + recent.failed, state.queue
        what = f"{100 * recent.failed / attempts:.0f} % of its attempts fail"
        what += f": {recent.failed:,} of {attempts:,} in the last {format_duration(recent.seconds)}"
        command = failures_command(queue, state.figures_or_empty.dead, state.figures_or_empty.delayed)
        problem = Problem(Level.WARNING, CheckState.OFTEN_FAILING, queue, what, command, queue, count=recent.failed)
        yield with_errors(structs.replace(problem, quiet=recent.quiet), recent.errors)


def find_endless_retries(state: ListedQueue) -> Iterator[Problem]:
    """Yields a problem if a job only ever raises ``Retry``, as it does while a partner's quota is used up."""
    jobs = endless_retries([report.failures for report in state.reports])
    if not jobs:
        return
    queue, worst = state.queue, max(jobs, key=lambda retries: retries.count)
    has_own_name = worst.name not in ("", queue)
    who = f"the job {safe(worst.name)}" if has_own_name else "its function"
    duration = format_duration(worst.seconds)
    what = f"{who} has raised Retry {worst.count:,} times in {duration}, and has not succeeded once"
    command, common = f"postroom peek {queue} --delayed", (("name", worst.name),) if has_own_name else ()
    problem = Problem(
        Level.WARNING, CheckState.RETRYING, queue, what, command, queue, count=worst.count, common=common
    )
    yield with_errors(problem, {retries.reason: retries.count for retries in jobs})


def find_caught_step_failures(queue: str, past: RecentMetrics, others: Sequence[Problem]) -> Iterator[Problem]:
    """Yields a problem if most flows catch the failure of one step, unless ``others`` has their failures already.
    The share of failed attempts misses that in a flow with many steps."""
    found = find_failing_step(past.ended_flows(queue))
    if found is None or any(
        each.queue in (queue, steps_queue(queue)) and each.state in FAILURE_STATES for each in others
    ):
        return
    step, failed, ended = found
    what = f"the step {safe(step)} has failed in {failed:,} of the last {ended:,} flows, which have caught the error"
    command = f"postroom search --queue {queue} --outcome failed"
    yield Problem(
        Level.WARNING, CheckState.OFTEN_FAILING, queue, what, command, queue, count=failed, common=(("step", step),)
    )


def with_culprits(problem: Problem, state: ListedQueue, minutes: Sequence[Minute]) -> Problem:
    """Returns a problem of failing attempts with what they have in common."""
    common = find_common_traits(state.failures, minutes)
    if common.get("name") == state.queue:
        del common["name"]
    if not common:
        return problem
    where = ", ".join(_PHRASES[kind].format(safe(value)) for kind, value in common.items())
    what = f"{problem.what}; the failures are concentrated {where}"
    remedy = problem.remedy
    if "step" in common:  # a flow's delayed events may only sleep, and a caught failure leaves no retry
        remedy = failures_command(state.queue, state.figures_or_empty.dead, delayed=0)
    return structs.replace(problem, what=what, remedy=remedy, common=tuple(common.items()))


def find_expiries(state: ListedQueue) -> Iterator[Problem]:
    found = current_expiries(state.failures)
    if not found:
        return
    names: Counter[str] = sum((Counter(each.names) for each in found), Counter())
    queue, name, count = state.queue, dominant_key(names), names.total()
    quiet = min(expiries.quiet for expiries in found)
    what = f"{pluralize(count, 'job')} expired without having run, the latest {format_duration(quiet)} ago"
    if name and name != queue:
        what += f" ({names[name]:,} of {safe(name)})"
    command, common = f"postroom search --queue {queue} --outcome dropped", (("name", name),) if name else ()
    yield Problem(Level.WARNING, CheckState.DROPPED, queue, what, command, queue, count=count, common=common)
