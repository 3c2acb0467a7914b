"""The page of one queue: its problems, numbers and charts, and the actions on the whole queue."""

import time
from functools import partial
from typing import Final

from django.http import Http404, HttpRequest, HttpResponse
from django.shortcuts import redirect
from django.urls import reverse

from postroom.base.formatting import describe_duration, pluralize
from postroom.base.policy.checks import Level
from postroom.base.problem import Problem
from postroom.base.text.printable import safe
from postroom.errors import BrokerError, PostroomError
from postroom.extend import Broker, has_flows
from postroom.operate.events.cancel import IncompletePurge, purge_queue
from postroom.operate.events.flows import flow_queue_of_signals
from postroom.operate.health.metrics import MetricsReader
from postroom.operate.health.periods import Period
from postroom.operate.health.queue_groups import QueueGroup, group_queues
from postroom.operate.queue_names import require_queue, with_parts

from . import pausing
from .activity import read_group_activity
from .chart import build_charts, get_period
from .consumers import MAX_COMPARED, build_consumers_context, build_failure_rows, build_running_context
from .enqueue import build_enqueue_url
from .event import stop_event
from .keys import build_key_rows
from .limits import build_limits_context, change_limits
from .monitor import Snapshot, get_monitor
from .numbers import Links, explain_delayed_counts
from .page import page, record_action, render_page
from .problem_rows import build_problems_context, find_worst_problems
from .queue_rows import build_queue_row
from .releases import build_release_rows, summarize_outcomes

MAX_RUNNING: Final = 20
RESUME_TIMEOUT: Final = 2.5
"""Seconds that a request waits for the consumers of a queue after its pause."""
POLL_INTERVAL: Final = 0.1


@page("POST")
def queue_detail(request: HttpRequest, queue: str) -> HttpResponse:
    """Shows one queue. A POST pauses, resumes or purges it, changes its limits, or stops a running event."""
    if request.method == "POST":
        return _change_queue(request, queue)
    return _render_queue(request, queue)


def _render_queue(request: HttpRequest, queue: str, refusal: str = "") -> HttpResponse:
    """Renders the page of a queue. ``refusal`` says why the limits in a posted form were not changed."""
    monitor = get_monitor()
    snapshot = monitor.get_snapshot_with(queue)
    snapshot.require_broker()
    states = {state.queue: state for state in snapshot.listing.queues}
    if queue not in states:
        raise Http404(f"there is no queue {queue!r}")
    state = states[queue]
    summary = snapshot.summaries[queue]
    group = group_queues(snapshot.listing.queues).get(queue, QueueGroup([state]))
    metrics = monitor.metrics
    period = get_period(request)
    activity = read_group_activity(group, partial(metrics.intervals, period=period))
    problems = _select_problems(snapshot, group)
    worst_problem = find_worst_problems(problems, [group]).get(queue)
    row = build_queue_row(group, worst_problem, snapshot, metrics, Links(), with_sleeping=group.is_flow)
    counts_by_name = metrics.today_by_name().get(queue, {})
    flow_queue = flow_queue_of_signals(queue)
    context = {
        "live": True,
        "row": row,
        "delayed_note": explain_delayed_counts(group.parts, snapshot),
        "flow_parts": group.queues[1:],
        "by_consumer": build_failure_rows(metrics, group.queues),
        "max_compared": MAX_COMPARED,
        "paused": summary.is_paused and monitor.broker.is_paused(queue),
        "held_for": describe_duration(summary.held_for) if summary.held_for else "",
        "can_end_hold": state.figures_or_empty.held_for > 0,
        "verdict": pluralize(len(problems), "problem") if problems else "No problems",
        **build_problems_context(problems, snapshot, request.user),
        "charts": build_charts(metrics, queue, period, activity, _read_backlog(group, snapshot, metrics, period)),
        "keys": build_key_rows(group.parts, request.user),
        "limits": None if state.error else build_limits_context(request, monitor.broker, queue),
        "refusal": safe(refusal),
        "form": request.POST,
        "releases": build_release_rows(metrics, queue),
        "by_name": [{"name": name, **summarize_outcomes(counts)} for name, counts in counts_by_name.items()],
        "report_error": snapshot.listing.report_error,
        **build_consumers_context(group.parts, metrics, group.queues),
        **build_running_context(group.parts, request.user, MAX_RUNNING),
        "enqueue_url": build_enqueue_url(request.user, queue),
        "has_flow": has_flows(queue, states),
        "flow_queue": flow_queue if flow_queue in states else "",
        "time_of_day": snapshot.time_of_day,
    }
    if row["badge"].label == "no workers" and not problems:
        context |= {
            "verdict": "This queue has no workers. Its jobs will wait until you start one.",
            "level": row["badge"].level,
        }
    return render_page(request, "queue", queue, context, queue, status=400 if refusal else 200)


def _select_problems(snapshot: Snapshot, group: QueueGroup) -> list[Problem]:
    """Returns the group's own problems, and then the general checks that could not run, which may hide others."""
    own_problems = []
    failed_checks = []
    for problem in snapshot.problems_by_queue:
        if problem.queue in group.queues:
            own_problems.append(problem)
        elif not problem.queue and problem.level is Level.UNKNOWN:
            failed_checks.append(problem)
    return own_problems + failed_checks


def _read_backlog(group: QueueGroup, snapshot: Snapshot, metrics: MetricsReader, period: Period) -> list[int | None]:
    """Returns the backlog in each interval, or None where it is unknown. The last value is the current one."""
    queue_backlogs = [metrics.backlog(queue, period) for queue in group.queues]
    backlog: list[int | None] = []
    for counts in zip(*queue_backlogs, strict=True):
        known_counts = [count for count in counts if count is not None]
        backlog.append(sum(known_counts) if known_counts else None)
    if not any(part.error for part in group.parts):
        summaries = [snapshot.summaries[queue] for queue in group.queues]
        backlog[-1] = sum((summary.ready or 0) + summary.prefetched for summary in summaries)
    return backlog


def _change_queue(request: HttpRequest, queue: str) -> HttpResponse:
    broker = get_monitor().broker
    require_queue(broker, queue)
    if "limits" in request.POST:
        return _change_limits(request, broker, queue)
    changed_queues = with_parts(broker, queue)
    try:
        if "pause" in request.POST:
            pausing.pause(request, broker, queue, changed_queues)
        elif "resume" in request.POST:
            pausing.resume(request, broker, queue, changed_queues)
            _await_consumers(broker, queue)
        elif event := request.POST.get("stop"):
            stop_event(request, queue, event)
        elif "purge" in request.POST:
            _purge(request, broker, queue)
    finally:
        for name in changed_queues:
            get_monitor().forget(name)
    return redirect("postroom:queue", queue)


def _purge(request: HttpRequest, broker: Broker, queue: str) -> None:
    try:
        deleted_count = purge_queue(broker, queue)
    except IncompletePurge as error:
        record_action(request, "purge", queue, f"deleted {pluralize(error.deleted_count)} of {queue}")
        raise
    record_action(request, "purge", queue, f"deleted {pluralize(deleted_count)} of {queue}")


def _change_limits(request: HttpRequest, broker: Broker, queue: str) -> HttpResponse:
    try:
        change_limits(request, broker, queue)
    except PostroomError as error:
        if isinstance(error, BrokerError) or broker.controls is None:
            raise
        return _render_queue(request, queue, refusal=str(error))
    get_monitor().forget(queue)
    return redirect(reverse("postroom:queue", args=[queue], fragment="limits"))


def _await_consumers(broker: Broker, queue: str) -> None:
    """Waits up to ``RESUME_TIMEOUT`` until a resumed queue has consumers, so that the page does not say that there
    are none. They come within 2 seconds."""
    deadline = time.monotonic() + RESUME_TIMEOUT
    while not broker.figures(queue).consumers and time.monotonic() < deadline:
        time.sleep(POLL_INTERVAL)
