"""The page of one event."""

from functools import cache, partial
from typing import Any, Final

from django.http import HttpRequest, HttpResponse
from django.urls import reverse

from postroom.base.formatting import format_time
from postroom.base.policy.error_groups import extract_exception, prefix_with_step
from postroom.base.text.printable import safe_lines
from postroom.base.wire import headers as h
from postroom.operate.events.actions import SEARCH_ACTIONS, action_applies
from postroom.operate.events.dead import error_group_id
from postroom.operate.events.hits import SearchHit
from postroom.operate.events.query import SearchQuery
from postroom.operate.events.story import EventStory, event_story
from postroom.operate.events.words import describe_closure, hit_phase

from .event_display import build_hit_rows, format_error, format_full_payload
from .monitor import get_monitor
from .page import may_see_payloads, page, render_page

TIMEOUT: Final = 0.35
"""Seconds for which the page reads large queues."""


@page()
def event_detail(request: HttpRequest, queue: str) -> HttpResponse:
    """Shows the state, the payload and the attempts of the event ``?id``, and the events that it has enqueued."""
    story = event_story(get_monitor().broker, queue, request.GET.get("id", "").strip(), TIMEOUT)
    is_readable = cache(partial(may_see_payloads, request.user))
    with_payload = is_readable(queue)
    hit = story.now
    context: dict[str, Any] = {
        "story": story,
        "hit": hit,
        "obstacle": describe_closure(story.closure),
        "attempts": _build_attempt_rows(story, with_payload=with_payload),
        "children": [],
        "actions": [],
        "error": "",
        "error_group": "",
        "details": None,
    }
    if children := story.children:
        context["children"] = build_hit_rows(children.hits, is_readable)
        context["more_children"] = bool(children.more) or children.counts.total() > len(children.hits)
    if hit is not None:
        context["state"] = hit_phase(hit)
        context["actions"] = _build_action_links(queue, story.id, hit)
        if hit.error:
            context["error"] = prefix_with_step(hit.step, format_error(hit.error, with_payload=with_payload))
        if hit.state == "dead":
            context["error_group"] = error_group_id(hit.error, hit.name, hit.step)
        if with_payload:
            context["details"] = _build_private_details(story, hit)
    return render_page(request, "event", story.id or "Job", context, queue)


def _build_action_links(queue: str, event_id: str, hit: SearchHit) -> list[tuple[str, str]]:
    """Returns the name and the address of each action that applies to the event."""
    links = []
    for name in SEARCH_ACTIONS:
        if action_applies(name, hit, SearchQuery(event=event_id)):
            links.append((name, reverse("postroom:action", args=[name], query={"queue": queue, "id": event_id})))
    return links


def _build_private_details(story: EventStory, hit: SearchHit) -> dict[str, Any]:
    """Returns the parts of the page that need the permission to see payloads."""
    traceback = ""
    if not any(attempt.traceback for attempt in story.attempts):
        traceback = safe_lines(h.text(hit.headers, h.TRACEBACK).rstrip())
    return {
        "payload": format_full_payload(story.body) if story.body else "",
        "result": format_full_payload(story.result) if story.result else "",
        "fields": list(story.fields.items()),
        "headers": [(name, value) for name, value in sorted(hit.headers.items()) if not name.startswith(h.PREFIX)],
        "traceback": traceback,
    }


def _build_attempt_rows(story: EventStory, *, with_payload: bool) -> list[dict[str, Any]]:
    rows = []
    for attempt in story.attempts:
        row = {
            "attempt": attempt.attempt,
            "outcome": attempt.outcome,
            "started": attempt.started,
            "seconds": attempt.seconds,
            "host": attempt.host,
            "release": attempt.release,
            "step": attempt.step,
            "error": format_error(extract_exception(attempt.error, attempt.step), with_payload=with_payload),
            "traceback": "",
            "log": "",
        }
        if with_payload:
            log_lines = [f"{format_time(line.at, zone=True)} {line.level} {line.text}" for line in attempt.log]
            row["log"] = safe_lines("\n".join(log_lines))
            row["traceback"] = safe_lines(attempt.traceback.rstrip())
        rows.append(row)
    return rows
