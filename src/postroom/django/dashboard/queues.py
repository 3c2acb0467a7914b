"""The page of one queue: its problems, numbers and charts, and the actions on the whole queue."""

import time
from typing import Final

from django.http import Http404, HttpRequest, HttpResponse
from django.shortcuts import redirect

from postroom.base.formatting import counted
from postroom.base.policy.checks import Level
from postroom.base.text.printable import safe
from postroom.errors import PostroomError
from postroom.extend import Broker
from postroom.operate import require_queue
from postroom.operate.events import flow_queue_of_signals, purge_queue, steps_queue_of_flow, stop_running_event

from .chart import PERIODS, charts
from .consumers import consumer_rows, running_events
from .page import answer, page, record
from .releases import outcome_numbers, release_rows
from .rows import Links, problem_list, queue_row, worst_by_queue
from .watch import watch

MAX_RUNNING: Final = 20
RESUME_TIMEOUT: Final = 2.5
"""Seconds that a request waits for the consumers of a queue after its pause."""


@page("POST")
def queue(request: HttpRequest, queue: str) -> HttpResponse:
    """Shows one queue. A POST pauses, resumes or purges it, or stops a running event."""
    if request.method == "POST":
        return _change(request, queue)
    snapshot, history, links = watch().snapshot.get(), watch().history, Links()
    if snapshot.away:
        raise PostroomError(snapshot.away)
    states = {each.queue: each for each in snapshot.listing.queues}
    if (state := states.get(queue)) is None:
        raise Http404(f"there is no queue {queue!r}")
    problems = [problem for problem in snapshot.problems if problem.queue == queue]
    # What could not be read for any queue may hide a problem of this one.
    problems += [each for each in snapshot.problems if not each.queue and each.level is Level.UNKNOWN]
    by_name = history.today_by_name().get(queue, {})
    context = {
        "live": True,
        "row": queue_row(state, worst_by_queue(problems).get(queue), history, links),
        "paused": state.figures and state.figures.paused,
        "verdict": counted(len(problems), "problem") if problems else "No problems",
        **problem_list(problems, request.user),
        "charts": charts(history, queue, PERIODS.get(request.GET.get("period", ""), PERIODS["hour"])),
        "releases": release_rows(history, queue),
        "by_name": [{"name": name, **outcome_numbers(its)} for name, its in by_name.items()],
        "silenced": snapshot.listing.silenced,
        **consumer_rows([state]),
        **running_events([state], request.user, MAX_RUNNING),
        "has_flow": steps_queue_of_flow(queue) in states,
        "flow_queue": flow_queue_of_signals(queue) if flow_queue_of_signals(queue) in states else "",
        "at": snapshot.at,
    }
    return answer(request, "queue", queue, context, queue)


def _change(request: HttpRequest, queue: str) -> HttpResponse:
    broker = watch().broker
    require_queue(broker, queue)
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
            record(request, "purge", queue, f"deleted {counted(purge_queue(broker, queue))} of {queue}")
    finally:
        watch().forget(queue)
    return redirect("postroom:queue", queue)


def _await_consumers(broker: Broker, queue: str) -> None:
    """Waits up to ``RESUME_TIMEOUT`` until a resumed queue has consumers, so that the page does not say that there
    are none. They come within 2 seconds."""
    until = time.monotonic() + RESUME_TIMEOUT
    while not broker.figures(queue).consumers and time.monotonic() < until:
        time.sleep(0.1)
