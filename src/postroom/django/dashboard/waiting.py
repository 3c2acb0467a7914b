"""The page that lists a queue's ready and delayed events."""

from functools import cache, partial
from typing import Final

from django.http import HttpRequest, HttpResponse
from django.shortcuts import redirect

from postroom.base.formatting import pluralize
from postroom.base.text.printable import safe
from postroom.base.wire.states import CancelOutcome
from postroom.operate.events.cancel import cancel_waiting_event
from postroom.operate.events.interventions import retry_delayed_event, retry_failed_events
from postroom.operate.events.query import SearchQuery
from postroom.operate.events.search import search_events
from postroom.operate.queue_names import require_queue

from .events import hit_rows
from .page import answer, may_see_payloads, page, record
from .search import TIMEOUT, anywhere
from .watch import watch

WAITING: Final = 50
"""How many ready events, and how many delayed ones, the page ``waiting`` shows."""


@page("POST")
def waiting(request: HttpRequest, queue: str) -> HttpResponse:
    """Lists a queue's ready and delayed events. A POST cancels an event, or retries one or all failed events now."""
    broker = watch().broker
    require_queue(broker, queue)
    if request.method == "POST":
        event = request.POST.get("cancel", "")
        if "retry_all" in request.POST:
            number = retry_failed_events(broker, queue)
            record(request, "retry", queue, f"made {pluralize(number, 'job')} of {queue} due")
        elif retried := request.POST.get("retry"):
            if retry_delayed_event(broker, queue, retried):
                record(request, "retry", queue, f"made {safe(retried)} of {queue} due")
        elif cancel_waiting_event(broker, queue, event) is not CancelOutcome.TOO_LATE:
            record(request, "cancel", queue, f"cancelled {safe(event)} of {queue}")
        watch().forget(queue)
        return redirect("postroom:waiting", queue)
    readable = cache(partial(may_see_payloads, request.user))
    query = SearchQuery(anywhere(request.GET.get("find", "").strip()), queue, ("ready", "delayed"), readable=readable)
    found = search_events(broker, query, WAITING, TIMEOUT)
    context = {
        "ready": hit_rows((hit for hit in found.hits if hit.state == "ready"), query.readable),
        "delayed": hit_rows((hit for hit in found.hits if hit.state == "delayed"), query.readable),
        "may_retry": any(hit.failed for hit in found.hits if hit.state == "delayed" and hit.queue == queue),
        "most": WAITING,
        "gaps": found.gaps,
    }
    return answer(request, "waiting", "Waiting jobs", context, queue)
