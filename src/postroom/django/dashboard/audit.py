"""The page that shows who has changed what."""

import math
from typing import Final

from django.http import HttpRequest, HttpResponse

from postroom.base.formatting import describe_duration
from postroom.base.wire.reserved_names import ALL_QUEUES
from postroom.operate.events.audit import audit_entries, audit_retention
from postroom.operate.queue_names import known_queues

from .monitor import get_monitor
from .page import may_see_payloads, page, render_page

PAGE_SIZE: Final = 100
FAR_FUTURE: Final = 1e18
"""A Unix time that is later than every entry."""


@page()
def audit_log(request: HttpRequest) -> HttpResponse:
    """Lists the latest changes of all queues or of ``?queue``. ``?before`` is where the previous page ended."""
    broker = get_monitor().broker
    queue = request.GET.get("queue", "")
    entries = audit_entries(broker, PAGE_SIZE + 1, queue, _parse_cursor(request.GET.get("before", "")))
    queues_with_keys = {entry.queue for entry in entries if entry.key}
    next_cursor = ""
    if len(entries) > PAGE_SIZE:
        next_cursor = repr(entries[PAGE_SIZE - 1].at)
    context = {
        "entries": entries[:PAGE_SIZE],
        "readable_queues": {name for name in queues_with_keys if may_see_payloads(request.user, name)},
        "next_cursor": next_cursor,
        "all_queues": ALL_QUEUES,
        "has_queue": bool(queue) and queue in known_queues(broker),
        "retention": describe_duration(audit_retention(broker)),
    }
    return render_page(request, "audit", "Audit log", context, queue)


def _parse_cursor(text: str) -> float:
    """Returns the time before which entries are listed. An invalid cursor selects the first page."""
    try:
        timestamp = float(text)
    except ValueError:
        return FAR_FUTURE
    return timestamp if math.isfinite(timestamp) else FAR_FUTURE
