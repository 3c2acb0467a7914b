"""The page that lists a queue's ready and delayed events."""

from functools import cache, partial
from typing import Final

from django.http import HttpRequest, HttpResponse
from django.shortcuts import redirect

from postroom.base.formatting import pluralize
from postroom.base.text.printable import safe
from postroom.base.wire.states import CancelOutcome
from postroom.django.submissions import show_notice
from postroom.extend import Broker
from postroom.operate.events.cancel import cancel_waiting_event
from postroom.operate.events.interventions import retry_delayed_event, retry_failed_events
from postroom.operate.events.obstacles import describe_obstacle
from postroom.operate.events.query import SearchQuery
from postroom.operate.events.search import search_events
from postroom.operate.queue_names import require_queue

from .event_display import build_hit_rows
from .monitor import get_monitor
from .page import job_url, may_see_payloads, page, record_action, render_page, show_outcome
from .search import TIMEOUT, add_wildcards

MAX_EVENTS: Final = 50
"""How many ready events, and how many delayed ones, the page shows."""


@page("POST")
def waiting_list(request: HttpRequest, queue: str) -> HttpResponse:
    """Lists a queue's ready and delayed events. A POST cancels an event, or retries one or all failed events now."""
    monitor = get_monitor()
    broker = monitor.broker
    require_queue(broker, queue)
    if request.method != "POST":
        return _render_list(request, broker, queue)
    if "retry_all" in request.POST:
        _retry_all(request, broker, queue)
    elif request.POST.get("retry"):
        _retry_one(request, broker, queue)
    else:
        _cancel(request, broker, queue)
    monitor.forget(queue)
    return redirect("postroom:waiting", queue)


def _render_list(request: HttpRequest, broker: Broker, queue: str) -> HttpResponse:
    is_readable = cache(partial(may_see_payloads, request.user))
    search_text = add_wildcards(request.GET.get("find", "").strip())
    query = SearchQuery(search_text, queue, states=("ready", "delayed"), readable=is_readable)
    result = search_events(broker, query, MAX_EVENTS, TIMEOUT)
    ready_hits = [hit for hit in result.hits if hit.state == "ready"]
    delayed_hits = [hit for hit in result.hits if hit.state == "delayed"]
    context = {
        "ready": build_hit_rows(ready_hits, is_readable),
        "delayed": build_hit_rows(delayed_hits, is_readable),
        "may_retry": any(hit.failed for hit in delayed_hits if hit.queue == queue),
        "limit": MAX_EVENTS,
        "gaps": result.unusual_gaps,
    }
    return render_page(request, "waiting", "Waiting jobs", context, queue)


def _retry_all(request: HttpRequest, broker: Broker, queue: str) -> None:
    count = retry_failed_events(broker, queue)
    record_action(request, "retry", queue, f"made {pluralize(count, 'job')} of {queue} due")
    obstacle = describe_obstacle(broker, queue)
    outcome = "made due" if obstacle else "will run now"
    show_outcome(request, f"{pluralize(count, 'job')} {outcome}.", obstacle)


def _retry_one(request: HttpRequest, broker: Broker, queue: str) -> None:
    event_id = request.POST.get("retry", "")
    if retry_delayed_event(broker, queue, event_id):
        record_action(request, "retry", queue, f"made {safe(event_id)} of {queue} due")
        obstacle = describe_obstacle(broker, queue, event_id)
        text = "The job is due." if obstacle else "The job will run now."
        show_outcome(request, text, obstacle, job_url(queue, event_id))
    else:
        show_notice(request, "The job was no longer waiting.", job_url(queue, event_id), is_warning=True)


def _cancel(request: HttpRequest, broker: Broker, queue: str) -> None:
    event_id = request.POST.get("cancel", "")
    if cancel_waiting_event(broker, queue, event_id) is CancelOutcome.TOO_LATE:
        text = "It was too late to cancel the job, because it was no longer waiting."
        show_notice(request, text, job_url(queue, event_id), is_warning=True)
    else:
        record_action(request, "cancel", queue, f"cancelled {safe(event_id)} of {queue}")
        show_notice(request, "The job was cancelled.", job_url(queue, event_id))
