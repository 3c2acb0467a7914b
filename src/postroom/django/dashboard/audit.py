"""The page that shows who has changed what."""

import math
from typing import Final

from django.http import HttpRequest, HttpResponse

from postroom.operate.events.audit import audit_entries, audit_retention

from .page import answer, may_see_payloads, page
from .watch import watch

PAGE_SIZE: Final = 100


@page()
def changes(request: HttpRequest) -> HttpResponse:
    """Lists the latest changes of all queues or of ``?queue``. ``?before`` is where the previous page ended."""
    broker, queue = watch().broker, request.GET.get("queue", "")
    try:
        before = float(request.GET.get("before", "inf"))
    except ValueError:
        before = math.inf
    entries = audit_entries(broker, PAGE_SIZE + 1, queue, before if math.isfinite(before) else 1e18)
    with_keys = {entry.queue for entry in entries if entry.key}
    context = {
        "entries": entries[:PAGE_SIZE],
        "readable": {name for name in with_keys if may_see_payloads(request.user, name)},
        "older": repr(entries[PAGE_SIZE - 1].at) if len(entries) > PAGE_SIZE else "",
        "kept": audit_retention(broker),
    }
    return answer(request, "audit", "Audit log", context, queue)
