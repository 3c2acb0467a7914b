"""The pages that list dead letters by error, and requeue or drop them."""

from typing import Any, Final
from urllib.parse import urlencode

from django.core.exceptions import PermissionDenied
from django.http import HttpRequest, HttpResponse
from django.shortcuts import redirect
from django.urls import reverse
from msgspec import structs

from postroom.base.formatting import pluralize
from postroom.base.policy.error_groups import extract_exception, prefix_with_step
from postroom.base.system.threads import in_background
from postroom.base.text.printable import safe
from postroom.django.submissions import show_notice
from postroom.errors import PostroomError
from postroom.extend import owning_queue
from postroom.operate.events.calls import describe_call
from postroom.operate.events.dead import LetterGroup, SweepAction, change_dead_letters, replace_dead_letter
from postroom.operate.events.obstacles import describe_obstacle
from postroom.operate.events.query import SearchQuery
from postroom.operate.events.time_range import TimeRange

from .event_display import build_letter_context, format_error
from .monitor import get_monitor
from .page import (
    format_reason,
    job_url,
    log,
    may_change,
    may_see_payloads,
    page,
    record_action,
    render_page,
    show_outcome,
)
from .search import add_wildcards, search_url
from .time_filter import get_bounds, with_time_range

MOVE_TIMEOUT: Final = 10.0
"""Seconds that a request waits until dead letters are moved. Web servers kill much longer requests."""
GONE_MESSAGE: Final = "This dead letter is gone. Somebody has already requeued or dropped it."
MAX_ERRORS: Final = 200


@page()
@with_time_range
def error_list(request: HttpRequest, time_range: TimeRange) -> HttpResponse:
    """Lists the dead letters of all queues or of ``?queue``, grouped by queue, name and error. ``?find`` redirects to
    the search."""
    if search_text := request.GET.get("find", "").strip():
        return redirect(search_url(q=add_wildcards(search_text), state="dead", **time_range.parameters()))
    queue = request.GET.get("queue", "")
    bounds = get_bounds(request)
    if any(bounds[name] != text for name, text in time_range.parameters().items()):
        # With an age such as 2h, each update of the page would read all letters for another range.
        return _redirect_to_list(time_range, queue=queue)
    cache = get_monitor().dead_letters.within(time_range)
    groups = cache.get_groups(_count_dead_letters(queue))
    context = {
        "live": True,
        "rows": [_build_group_row(group, request.user) for group in groups[:MAX_ERRORS]],
        "selected_queue": queue,
        "bounds": bounds,
        "time_range": time_range,
        "time_query": urlencode(time_range.parameters()),
        "may_change_any": any(may_change(request.user, name) for name in {group.queue for group in groups}),
        "error_count": len(groups),
        "scan_progress": cache.progress,
        "scan_error": cache.error,
    }
    return render_page(request, "dead", "Dead letters", context)


def _redirect_to_list(time_range: TimeRange, **parameters: str) -> HttpResponse:
    query = {name: text for name, text in parameters.items() if text} | time_range.parameters()
    return redirect(reverse("postroom:dead", query=query))


def _build_group_row(group: LetterGroup, user: Any) -> dict[str, Any]:
    with_payload = may_see_payloads(user, group.queue)
    latest_body = group.died[-1].body
    return {
        "group": group,
        "tenant": group.latest.tenant if with_payload else "",
        "reason": _format_group_reason(group, with_payload=with_payload),
        "call": describe_call(group.queue, group.latest.name, latest_body, with_payload=with_payload),
    }


def _format_group_reason(group: LetterGroup, *, with_payload: bool) -> str:
    reason = group.latest.reason
    step = group.latest.step
    if step:
        error = format_error(extract_exception(reason, step), with_payload=with_payload)
        return prefix_with_step(safe(step), error)
    if with_payload and group.latest.attempts <= 1:
        reason = extract_exception(reason)
    return format_reason(reason, with_payload=with_payload)


def _count_dead_letters(queue: str) -> dict[str, int]:
    """Counts the dead letters of ``queue`` and its flow's steps, or of each queue if the name is empty.
    Raises PostroomError if the broker is unavailable."""
    snapshot = get_monitor().get_snapshot_with(queue)
    snapshot.require_broker()
    states = snapshot.listing.queues
    if queue:
        states = [state for state in states if queue in (state.queue, owning_queue(state.queue))]
    return {state.queue: state.figures.dead for state in states if state.figures}


@page("POST")
@with_time_range
def error_detail(request: HttpRequest, queue: str, error: str, time_range: TimeRange) -> HttpResponse:
    """Lists a queue's dead letters of one group, whose id is ``error``, and shows ``?letter`` or the latest in
    full. A POST requeues or drops them, or requeues one with an edited payload."""
    if request.method != "POST":
        return _render_group(request, queue, error, time_range)
    if "edit" not in request.POST:
        return _requeue_or_drop(request, queue, error, time_range)
    payload = request.POST.get("payload", "")
    try:
        _replace_payload(request, queue, request.POST["edit"], payload)
    except PostroomError as refusal:
        return _render_group(request, queue, error, time_range, edited_payload=payload, problem=str(refusal))
    return _redirect_to_list(time_range)


def _render_group(
    request: HttpRequest,
    queue: str,
    group_id: str,
    time_range: TimeRange,
    *,
    edited_payload: str | None = None,
    problem: str = "",
) -> HttpResponse:
    """Renders the page of a group of dead letters. ``problem`` says why ``edited_payload`` was refused."""
    monitor = get_monitor()
    group = monitor.dead_letters.within(time_range).find_group(_count_dead_letters(queue), queue, group_id)
    if group is None:
        if problem:
            show_notice(request, problem, is_warning=True)
        return _redirect_to_list(time_range)
    letter_id = request.POST.get("edit") or request.GET.get("letter") or group.latest.id
    letter = monitor.broker.dead_letter(queue, letter_id)
    if letter is None:
        monitor.forget(queue)
        show_notice(request, GONE_MESSAGE, job_url(queue, letter_id), is_warning=True)
        return _redirect_to_list(time_range)
    with_payload = may_see_payloads(request.user, queue)
    call = describe_call(queue, group.latest.name, letter.body, with_payload=with_payload)
    rows: list[dict[str, Any]] = []
    for event_id, died_at, body, tenant in reversed(group.died):
        row_call = describe_call(queue, group.latest.name, body, with_payload=with_payload)
        rows.append({"id": event_id, "died_at": died_at, "call": row_call, "tenant": tenant if with_payload else ""})
    context = {
        "call": call,
        "reason": _format_group_reason(group, with_payload=with_payload),
        "letters": rows,
        "until": repr(max(row["died_at"] or 0.0 for row in rows)),
        "count": group.count,
        "time_range": time_range,
        "time_query": urlencode(time_range.parameters()),
        **build_letter_context(queue, letter, with_payload=with_payload),
        "edited_payload": edited_payload,
        "problem": problem,
    }
    return render_page(request, "dead_letter", f"Dead letters of {call.name}", context, queue)


def _replace_payload(request: HttpRequest, queue: str, event: str, payload: str) -> None:
    """Requeues a dead letter with another payload, and records that in the audit log. Raises PermissionDenied if the
    user may not see payloads, and PostroomError if the letter is gone or the payload cannot be published."""
    if not may_see_payloads(request.user, queue):
        raise PermissionDenied
    broker = get_monitor().broker
    letter = broker.dead_letter(queue, event)
    if letter is None:
        raise PostroomError(GONE_MESSAGE)
    new_id = replace_dead_letter(broker, queue, letter, payload.strip())
    get_monitor().forget(queue)
    record_action(
        request, "requeue", queue, f"requeued dead letter {safe(event)} of {queue} with another payload, as {new_id}"
    )
    text = "The dead letter was replaced by a new job with your payload."
    show_outcome(request, text, describe_obstacle(broker, queue, new_id), job_url(queue, new_id))


def _requeue_or_drop(request: HttpRequest, queue: str, group_id: str, time_range: TimeRange) -> HttpResponse:
    """Requeues or drops the selected letters, or all with this error that the page has counted, and redirects to the
    list. After ``MOVE_TIMEOUT`` it redirects anyway, and the work continues in the background."""
    if "drop" in request.POST:
        action = "drop"
        past_tense = "dropped"
        sweep_action = SweepAction.DROP
    else:
        action = "requeue"
        past_tense = "requeued"
        sweep_action = SweepAction.REQUEUE
    try:
        until = float(request.POST.get("until", "inf"))
    except ValueError:
        raise PostroomError("Nothing was changed, because the form was invalid. Open the page again.") from None
    query = SearchQuery(queues=(queue,), error_group=group_id, time_range=time_range)
    selected_ids = None
    if request.POST.get(action) == "all":
        query = structs.replace(query, died_by=until)
    else:
        selected_ids = request.POST.getlist("id")
    monitor = get_monitor()

    def move_and_record() -> int:
        try:
            moved = change_dead_letters(monitor.broker, query, sweep_action, ids=selected_ids)
        except PostroomError as error:  # perhaps nobody waits for the answer any more
            log.warning(
                "dashboard: not all dead letters of %s are %s. Try again. Reason: %s", queue, past_tense, error
            )
            raise
        finally:
            monitor.forget(queue)
        scope = time_range.describe(queue)
        record_action(request, action, queue, f"{past_tense} {safe(moved.describe('dead letter', scope))}")
        return moved.count

    try:
        moved_count = in_background(move_and_record).result(MOVE_TIMEOUT)
    except TimeoutError:
        text = "The remaining dead letters are still being processed. Reload this page to see how many are left."
        show_notice(request, text)
    else:
        ids = request.POST.getlist("shown") if selected_ids is None else selected_ids
        url = job_url(queue, ids[0]) if len(ids) == 1 else ""
        obstacle = describe_obstacle(monitor.broker, queue) if action == "requeue" and moved_count else ""
        show_outcome(request, f"{pluralize(moved_count, 'dead letter')} {past_tense}.", obstacle, url)
    return _redirect_to_list(time_range)
