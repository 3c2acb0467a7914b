"""The page of one event."""

from functools import cache, partial
from typing import Any, Final
from urllib.parse import urlencode

from django.http import HttpRequest, HttpResponse
from django.urls import reverse

from postroom.base.formatting import format_time
from postroom.base.policy.error_groups import extract_exception, prefix_with_step
from postroom.base.text.printable import safe_lines
from postroom.base.wire import headers as h
from postroom.operate.events.actions import SEARCH_ACTIONS, action_applies
from postroom.operate.events.dead import error_group_id
from postroom.operate.events.query import SearchQuery
from postroom.operate.events.story import EventStory, event_story
from postroom.operate.events.words import describe_closure, hit_phase

from .events import error_text, hit_rows, whole_payload
from .page import answer, may_see_payloads, page
from .watch import watch

TIMEOUT: Final = 0.35
"""Seconds for which the page reads large queues."""


@page()
def event(request: HttpRequest, queue: str) -> HttpResponse:
    its = event_story(watch().broker, queue, request.GET.get("id", "").strip(), TIMEOUT)
    readable = cache(partial(may_see_payloads, request.user))
    now, payloads = its.now, readable(queue)
    context: dict[str, Any] = {
        **dict.fromkeys(("group", "actions", "payload", "result", "headers", "traceback")),
        "story": its,
        "now": now,
        "blocked": describe_closure(its.closure),
        "attempts": _attempt_rows(its, payloads),
        "children": hit_rows(its.children.hits, readable) if its.children else [],
        "more_children": its.children and (its.children.more or its.children.counts.total() > len(its.children.hits)),
    }
    if now is not None:
        which = urlencode({"queue": queue, "id": its.id})
        context["error"] = now.error and prefix_with_step(now.step, error_text(now.error, payloads))
        context["state"] = hit_phase(now)
        context["group"] = now.state == "dead" and error_group_id(now.error, now.name, now.step)
        context["actions"] = [
            (name, f"{reverse('postroom:action', args=[name])}?{which}")
            for name in SEARCH_ACTIONS
            if action_applies(name, now, SearchQuery(event=its.id))
        ]
        if payloads:
            context["payload"] = its.body and whole_payload(its.body)
            context["result"] = its.result and whole_payload(its.result)
            context["fields"] = list(its.fields.items())
            context["headers"] = [each for each in sorted(now.headers.items()) if not each[0].startswith(h.PREFIX)]
            if not any(each.traceback for each in its.attempts):
                context["traceback"] = safe_lines(h.text(now.headers, h.TRACEBACK).rstrip())
    return answer(request, "event", its.id or "Job", context, queue)


def _attempt_rows(its: EventStory, payloads: bool) -> list[dict[str, Any]]:
    rows = []
    for each in its.attempts:
        row = {name: getattr(each, name) for name in ("attempt", "outcome", "started", "seconds", "host", "release")}
        row["traceback"] = row["log"] = ""
        row["step"], row["error"] = each.step, error_text(extract_exception(each.error, each.step), payloads)
        if payloads:
            row["traceback"] = safe_lines(each.traceback.rstrip())
            row["log"] = safe_lines(
                "\n".join(f"{format_time(line.at, zone=True)} {line.level} {line.text}" for line in each.log)
            )
        rows.append(row)
    return rows
