"""The page of one queue: its problems, numbers and charts, and the actions on the whole queue."""

import time
from typing import Final

from django.http import Http404, HttpRequest, HttpResponse
from django.shortcuts import redirect
from django.urls import reverse

from postroom.base.formatting import format_duration, pluralize
from postroom.base.policy.checks import Level
from postroom.base.text.printable import safe
from postroom.errors import BrokerError, PostroomError
from postroom.extend import Broker, has_flows
from postroom.operate.events.cancel import purge_queue
from postroom.operate.events.flows import flow_queue_of_signals
from postroom.operate.events.interventions import stop_running_event
from postroom.operate.health.metrics import MetricsReader
from postroom.operate.queue_names import require_queue

from .chart import ChartPeriod, charts, period_of
from .consumers import consumer_rows, failures_by_consumer, running_events
from .groups import QueueGroup, activity_of, group_queues
from .keys import key_rows
from .limits import change_limits, limits_context
from .numbers import Links, delayed_note
from .page import answer, page, record
from .releases import outcome_numbers, release_rows
from .rows import problem_list, queue_row, worst_by_group
from .watch import watch

MAX_RUNNING: Final = 20
RESUME_TIMEOUT: Final = 2.5
"""Seconds that a request waits for the consumers of a queue after its pause."""


@page("POST")
def queue(request: HttpRequest, queue: str) -> HttpResponse:
    """Shows one queue. A POST pauses, resumes or purges it, changes its limits, or stops a running event."""
    if request.method == "POST":
        return _change(request, queue)
    return _show(request, queue)


def _show(request: HttpRequest, queue: str, refusal: str = "") -> HttpResponse:
    """``refusal`` says why the limits in the posted form were not changed."""
    snapshot, history, links = watch().snapshot_with(queue), watch().history, Links()
    if snapshot.away:
        raise PostroomError(snapshot.away)
    states = {each.queue: each for each in snapshot.listing.queues}
    if (state := states.get(queue)) is None:
        raise Http404(f"there is no queue {queue!r}")
    groups, period = group_queues(snapshot.listing.queues), period_of(request)
    group = groups.get(queue, QueueGroup([state]))
    activity = activity_of(group, period.intervals_of(history))
    problems = [problem for problem in snapshot.problems_by_queue if problem.queue in group.queues]
    # What could not be read for any queue may hide a problem of this one.
    problems += [each for each in snapshot.problems_by_queue if not each.queue and each.level is Level.UNKNOWN]
    by_name = history.today_by_name().get(queue, {})
    row = queue_row(group, worst_by_group(problems, [group]).get(queue), snapshot, history, links, group.is_flow)
    context = {
        "live": True,
        "row": row,
        "delayed_note": delayed_note(group.parts, snapshot),
        "flow_parts": group.queues[1:],
        "by_consumer": failures_by_consumer(history, group.queues),
        "paused": state.figures and state.figures.paused,
        "held_for": format_duration(state.held_for) if state.held_for else "",
        "can_end_hold": state.figures_or_empty.held_for > 0,
        "verdict": pluralize(len(problems), "problem") if problems else "No problems",
        **problem_list(problems, snapshot, request.user),
        "charts": charts(history, queue, period, activity, _backlog(group, history, period)),
        "keys": key_rows(group.parts, request.user),
        "limits": None if state.error else limits_context(request, watch().broker, queue),
        "refusal": safe(refusal),
        "form": request.POST,
        "releases": release_rows(history, queue),
        "by_name": [{"name": name, **outcome_numbers(its)} for name, its in by_name.items()],
        "silenced": snapshot.listing.report_error,
        **consumer_rows(group.parts, history, group.queues),
        **running_events(group.parts, request.user, MAX_RUNNING),
        "has_flow": has_flows(queue, states),
        "flow_queue": flow_queue_of_signals(queue) if flow_queue_of_signals(queue) in states else "",
        "at": snapshot.at,
    }
    if row["status"] == "no workers" and not problems:
        context |= {
            "verdict": "This queue has no workers. Its jobs wait until one starts.",
            "level": row["level"],
        }
    return answer(request, "queue", queue, context, queue)


def _backlog(group: QueueGroup, history: MetricsReader, period: ChartPeriod) -> list[int | None]:
    """Returns the backlog in each interval, or None where it is unknown. The last value is the current one."""
    measured = zip(*(history.backlog(queue, day=period.name == "day") for queue in group.queues), strict=True)
    backlog = [None if set(parts) == {None} else sum(filter(None, parts)) for parts in measured]
    if not any(part.error for part in group.parts):
        prefetched = sum(report.prefetched for part in group.parts for report in part.reports)
        backlog[-1] = prefetched + sum(part.figures_or_empty.ready for part in group.parts)
    return backlog[-period.length :]


def _change(request: HttpRequest, queue: str) -> HttpResponse:
    broker = watch().broker
    require_queue(broker, queue)
    if "limits" in request.POST:
        return _change_limits(request, broker, queue)
    try:
        if "pause" in request.POST:
            broker.pause(queue)
            record(request, "pause", queue, f"paused {queue}")
        elif "resume" in request.POST:
            broker.resume(queue)
            record(request, "resume", queue, f"resumed {queue}")
            _await_consumers(broker, queue)
        elif event := request.POST.get("stop"):
            if not stop_running_event(broker, queue, event):
                raise PostroomError(f"{event} cannot be stopped: it has ended, or runs in a batch")
            record(request, "stop", queue, f"stopped {safe(event)} of {queue}")
        elif "purge" in request.POST:
            record(request, "purge", queue, f"deleted {pluralize(purge_queue(broker, queue))} of {queue}")
    finally:
        watch().forget(queue)
    return redirect("postroom:queue", queue)


def _change_limits(request: HttpRequest, broker: Broker, queue: str) -> HttpResponse:
    try:
        change_limits(request, broker, queue)
    except PostroomError as error:
        if isinstance(error, BrokerError) or broker.controls is None:
            raise
        response = _show(request, queue, refusal=str(error))
        response.status_code = 400
        return response
    watch().forget(queue)
    return redirect(reverse("postroom:queue", args=[queue], fragment="limits"))


def _await_consumers(broker: Broker, queue: str) -> None:
    """Waits up to ``RESUME_TIMEOUT`` until a resumed queue has consumers, so that the page does not say that there
    are none. They come within 2 seconds."""
    until = time.monotonic() + RESUME_TIMEOUT
    while not broker.figures(queue).consumers and time.monotonic() < until:
        time.sleep(0.1)
