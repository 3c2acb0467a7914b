"""The page of one event, which follows it until it has ended."""

import time
from collections import Counter
from functools import cache, lru_cache, partial
from textwrap import dedent
from typing import Any, Final

from django.http import HttpRequest, HttpResponse
from django.shortcuts import redirect
from django.urls import reverse

from postroom.base.formatting import format_time
from postroom.base.policy.error_groups import extract_exception, prefix_with_step
from postroom.base.policy.report import MAX_PAYLOAD_BYTES
from postroom.base.text.printable import safe, safe_lines
from postroom.base.wire import headers as h
from postroom.base.wire.message import time_in_id
from postroom.django.submissions import show_notice
from postroom.errors import BrokerError, PostroomError
from postroom.extend import LogLine
from postroom.operate.events.actions import SEARCH_ACTIONS, action_applies
from postroom.operate.events.dead import find_replacement
from postroom.operate.events.follow import HISTORY_DELAY, StoryFollower
from postroom.operate.events.hits import SearchHit
from postroom.operate.events.interventions import stop_running_event
from postroom.operate.events.job_filter import error_group_id
from postroom.operate.events.on_behalf import application_headers
from postroom.operate.events.output import MAX_LENGTH as MAX_OUTPUT_LENGTH
from postroom.operate.events.query import SearchQuery
from postroom.operate.events.story import MAX_CHILDREN, EventStory, may_be_event, refuse_missing_tenant
from postroom.operate.events.words import describe_closure, hit_phase
from postroom.operate.queue_names import require_queue

from .action_words import get_action_words
from .consumers import build_progress_context
from .enqueue import build_rerun_url
from .event_display import build_hit_rows, format_error, format_full_payload
from .export import build_export_url
from .monitor import get_monitor
from .page import job_url, may_see_payloads, may_see_recipients, page, record_action, render_page

TIMEOUT: Final = 0.35
"""Seconds for which the page reads large queues."""
REFRESH_INTERVAL: Final = 2
MAX_FOLLOWED: Final = 32
"""How many events a process remembers between the updates of their pages."""

_get_follower: Final = lru_cache(MAX_FOLLOWED)(StoryFollower)


@page("POST")
def event_detail(request: HttpRequest, queue: str) -> HttpResponse:
    """Shows all that is known about the event ``?id``. A POST stops it."""
    if request.method == "POST":
        return _stop(request, queue)
    story = read_story(request, queue, request.GET.get("id", "").strip())
    try:
        if "live" not in request.GET:
            refuse_missing_tenant(get_monitor().broker, story)
    except BrokerError:
        raise
    except PostroomError as refusal:
        return render_page(request, "no_answer", safe(story.id), {"error": safe(str(refusal))}, queue, status=404)
    is_readable = cache(partial(may_see_payloads, request.user))
    with_payload = is_readable(queue)
    hit = story.now
    context: dict[str, Any] = {
        "live": True,
        "refresh_interval": REFRESH_INTERVAL,
        "story": story,
        "hit": hit,
        "replacement": find_replacement(story.attempts),
        "obstacle": describe_closure(story.closure),
        "attempts": _build_attempt_rows(
            story, with_payload=with_payload, with_replies=may_see_recipients(request.user, queue)
        ),
        "children": [],
        "actions": [],
        "error": "",
        "error_group": "",
        "details": None,
        "is_awaited": False,
        "max_children": MAX_CHILDREN,
        "max_output": MAX_OUTPUT_LENGTH,
        "rerun_url": build_rerun_url(request.user, story),
        "export_url": build_export_url(request.user, story),
        "execution": story.held and story.held.execution,
        **build_progress_context(story.progress, with_payload=with_payload),
    }
    if children := story.children:
        context["children"] = build_hit_rows(children.hits, is_readable)
        context["more_children"] = bool(children.more) or children.counts.total() > len(children.hits)
        context["may_lack_children"] = children.timed_out or not get_monitor().broker.shows_events
    heading = safe(story.id) or "Job"
    if hit is None and 0 <= time.time() - (time_in_id(story.id) or 0.0) < HISTORY_DELAY:
        # A quick job leaves its queue before the history has it.
        heading = safe(queue)
        context["is_awaited"] = True
    elif hit is not None:
        heading = str(story.describe_call(with_payload=with_payload))
        context["has_ended"] = story.outcome is not None or hit.state == "finished"
        # The last attempt reaches the history a little after the event's end.
        context["needs_updates"] = story.outcome is None or time.time() < (hit.at or 0.0) + HISTORY_DELAY
        context["state"] = hit_phase(hit)
        context["actions"] = _build_action_links(queue, story.id, hit)
        if hit.error:
            context["error"] = prefix_with_step(hit.step, format_error(hit.error, with_payload=with_payload))
        if hit.state == "dead":
            context["error_group"] = error_group_id(hit.error, hit.name, hit.step)
        if with_payload:
            context["details"] = _build_private_details(story, hit)
    return render_page(request, "event", heading, context, queue)


def read_story(request: HttpRequest, queue: str, event_id: str) -> EventStory:
    """Returns the story of an event. For the update of an open page, it reads only what may have changed."""
    follower = _get_follower(get_monitor().broker, queue, event_id, TIMEOUT)
    return follower.update() if "live" in request.GET else follower.read()


def _stop(request: HttpRequest, queue: str) -> HttpResponse:
    monitor = get_monitor()
    require_queue(monitor.broker, queue)
    event_id = request.POST.get("stop", "")
    stop_event(request, queue, event_id)
    show_notice(request, "The worker was told to stop this job.")
    monitor.forget(queue)
    return redirect(job_url(queue, event_id))


def stop_event(request: HttpRequest, queue: str, event_id: str) -> None:
    """Stops a running event, and writes that to the audit log. Raises PostroomError if it cannot be stopped."""
    if not may_be_event(queue, event_id) or not stop_running_event(get_monitor().broker, queue, event_id):
        raise PostroomError(f"{event_id} cannot be stopped, because it has already ended or is running in a batch")
    record_action(request, "stop", queue, f"stopped {safe(event_id)} of {queue}", job_id=event_id)


def _build_action_links(queue: str, event_id: str, hit: SearchHit) -> list[tuple[str, str, str]]:
    """Returns the name, the label and the address of each action that applies to the event."""
    links = []
    for name in SEARCH_ACTIONS:
        if action_applies(name, hit, SearchQuery(event=event_id)):
            label = get_action_words(name, [hit.state]).label
            address = reverse("postroom:action", args=[name], query={"queue": queue, "id": event_id})
            links.append((name, label, address))
    return links


def _build_private_details(story: EventStory, hit: SearchHit) -> dict[str, Any]:
    """Returns the parts of the page that need the permission to see payloads."""
    traceback = ""
    if not any(attempt.traceback for attempt in story.attempts):
        traceback = safe_lines(h.text(hit.headers, h.TRACEBACK).rstrip())
    log = story.running_log
    log_attempt = hit.attempt
    if not log and story.attempts:
        log = story.attempts[-1].log
        log_attempt = story.attempts[-1].attempt
    execution = story.held and story.held.execution
    return {
        "log": _build_log_rows(log),
        "log_attempt": log_attempt,
        "output": [(item, safe_lines(text)) for item, text in story.output.texts.items()],
        "stack": safe_lines(dedent(execution.stack).rstrip()) if execution else "",
        "payload": format_full_payload(story.displayed_body) if story.displayed_body else "",
        "is_payload_cut": story.body is None and len(story.displayed_body or b"") >= MAX_PAYLOAD_BYTES,
        "result": format_full_payload(story.result) if story.result else "",
        "fields": list(story.fields.items()),
        "tenant": hit.tenant,
        "headers": [
            (name, value) for name, value in sorted(application_headers(hit.headers).items()) if name != h.TENANT
        ],
        "traceback": traceback,
    }


def _build_log_rows(lines: list[LogLine]) -> list[tuple[str, str]]:
    """Returns the text of each line after a key, by which an update of the page recognises it."""
    counts: Counter[float] = Counter()
    rows = []
    for line in lines:
        counts[line.at] += 1
        text = f"{format_time(line.at, zone=True)} {line.level} {line.text}"
        rows.append((f"{line.at}-{counts[line.at]}", safe_lines(text)))
    return rows


def _build_attempt_rows(story: EventStory, *, with_payload: bool, with_replies: bool) -> list[dict[str, Any]]:
    rows = []
    for name, attempt in story.named_attempts:
        row = {
            "name": name,
            "outcome": attempt.outcome,
            "started": attempt.started,
            "seconds": attempt.seconds,
            "host": attempt.host,
            "release": attempt.release,
            "step": attempt.step,
            "error": format_error(extract_exception(attempt.error, attempt.step), with_payload=with_payload),
            "reply": safe(attempt.reply) if with_replies else "",
            "traceback": "",
            "log": "",
        }
        if with_payload:
            if story.running_log or attempt is not story.attempts[-1]:  # The latest log has its own section.
                row["log"] = "\n".join(text for _, text in _build_log_rows(attempt.log))
            row["traceback"] = safe_lines(attempt.traceback.rstrip())
        rows.append(row)
    return rows
