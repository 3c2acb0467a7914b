"""The page that shows one flow as a timeline of its steps, and the actions on that flow."""

import time
from typing import Any, Final

from django.http import HttpRequest, HttpResponse, QueryDict
from django.shortcuts import redirect
from django.urls import reverse
from msgspec import Struct, structs

from postroom.base.formatting import format_precise_duration
from postroom.base.policy.error_groups import extract_exception, failed_step, prefix_with_step
from postroom.base.text.printable import safe, safe_lines
from postroom.base.wire.codec import BadBody, parse
from postroom.base.wire.states import CancelOutcome
from postroom.errors import BrokerError, PostroomError, WrongPayload
from postroom.extend import Broker
from postroom.extensions.flows.signals import has_flow
from postroom.extensions.flows.timeline import MAX_PARTS, MAX_STEPS
from postroom.operate.events.cancel import cancel_waiting_event
from postroom.operate.events.dead import SweepAction, change_dead_letters
from postroom.operate.events.flow_details import (
    FLOW_IS_EXECUTING,
    NOT_RECORDED,
    FlowDetails,
    FlowStep,
    inspect_flow,
)
from postroom.operate.events.flows import (
    FLOW_IS_RESUMING,
    Flow,
    find_flow,
    notify_by_whole_id,
    rewind_to_step,
)
from postroom.operate.events.interventions import retry_delayed_event, stop_running_event
from postroom.operate.events.item_times import MAX_ATTEMPTS as MAX_ITEM_ATTEMPTS
from postroom.operate.events.item_times import ItemTime, read_attempt_times
from postroom.operate.events.job_filter import error_group_id
from postroom.operate.events.obstacles import describe_obstacle
from postroom.operate.events.query import SearchQuery
from postroom.operate.queue_names import require_queue

from .consumers import build_progress_context
from .enqueue import build_rerun_url
from .event import read_story
from .event_display import format_error, format_full_payload
from .export import export_url
from .monitor import get_monitor
from .page import format_reason, may_see_payloads, page, record_action, render_page, show_outcome

HISTORY_DELAY: Final = 30.0
"""Seconds after a flow's end for which its page updates itself until the history has its steps."""
HISTORY_TIMEOUT: Final = 3.0
"""Seconds after a flow's end for which a request waits for that. Workers write to the history each second."""
POLL_INTERVAL: Final = 0.2
MIN_BAR_WIDTH: Final = 0.5
"""The width of the shortest step in the timeline, in percent."""
NOT_FOUND_MESSAGE: Final = (
    "There is no flow with this id. It may not have started yet, or it ended long ago or was deleted."
)


class _Span(Struct, frozen=True):
    """When a step or an item has run. Unless it ``is_exact``, it may include a wait for a worker."""

    start: float
    end: float
    is_exact: bool = True


class FlowAction(Struct, frozen=True):
    """How an action is reported: with ``past_tense`` in the audit log, and with ``notice`` to the user. If it
    ``starts`` the flow, the notice also says what keeps that from running."""

    past_tense: str
    notice: str
    starts: bool = False


ACTIONS: Final = {
    "requeue": FlowAction("requeued", "The flow will continue from the failed step.", starts=True),
    "retry": FlowAction("retried", "The flow's next attempt is due.", starts=True),
    "notify": FlowAction("notified", "The notification was sent."),
    "stop": FlowAction("stopped", "The step is being stopped. The flow will become a dead letter."),
    "cancel": FlowAction("cancelled", "The flow was cancelled."),
    "rewind": FlowAction("rewound", "The flow will run again from that step.", starts=True),
}


@page("POST")
def flow_detail(request: HttpRequest, queue: str) -> HttpResponse:
    """Shows the flow whose id begins with ``?id``. A POST runs one of ``ACTIONS``."""
    broker = get_monitor().broker
    require_queue(broker, queue)
    if request.method != "POST":
        return _render_flow(request, broker, queue)
    flow_id = request.POST.get("flow", "")
    action = request.POST.get("do", "")
    try:
        was_applied = _apply_action(broker, queue, flow_id, action, request.POST)
    except BadBody as error:
        return _render_flow(request, broker, queue, problem=f"this is not JSON: {error}")
    except WrongPayload as error:
        return _render_flow(request, broker, queue, problem=str(error))
    if not was_applied:
        raise PostroomError(f"Nothing was done, because flow {flow_id} has changed. Reload its page.")
    get_monitor().forget(queue)
    description = f"{ACTIONS[action].past_tense} flow {safe(flow_id)} of {queue}"
    if action == "rewind":
        description += f" to step {safe(request.POST.get('step', ''))}"
    record_action(request, action, queue, description)
    obstacle = describe_obstacle(broker, queue, flow_id) if ACTIONS[action].starts else ""
    show_outcome(request, ACTIONS[action].notice, obstacle)
    return redirect(reverse("postroom:flow", args=[queue], query={"id": flow_id}))


def _apply_action(broker: Broker, queue: str, flow_id: str, action: str, form: QueryDict) -> bool:
    """Applies one of ``ACTIONS`` to a flow, or returns False if it no longer applies. Raises BadBody if the value of
    a notification is not JSON."""
    match action:
        case "requeue":
            query = SearchQuery(queues=(queue,))
            return change_dead_letters(broker, query, SweepAction.REQUEUE, ids=[flow_id]).count > 0
        case "retry":
            return retry_delayed_event(broker, queue, flow_id)
        case "notify":
            value = parse(form.get("value", "").strip().encode() or b"null")
            notify_by_whole_id(queue, flow_id, form.get("notification", ""), value)
            return True
        case "stop":
            return bool(stop_running_event(broker, queue, flow_id))
        case "cancel":
            return cancel_waiting_event(broker, queue, flow_id) is not CancelOutcome.TOO_LATE
        case "rewind":
            flow = find_flow(broker, queue, flow_id)
            if flow is None or repr(flow.since) != form.get("version"):
                return False
            rewind_to_step(broker, queue, flow_id, form.get("step", ""), flow.since)
            return True
        case _:
            return False


def _render_flow(request: HttpRequest, broker: Broker, queue: str, problem: str = "") -> HttpResponse:
    """Renders the page. ``problem`` says why the value of a posted notification was refused."""
    id_prefix = request.GET.get("id", "").strip()
    context = {
        "problem": problem,
        "value": request.POST.get("value", ""),
        "chosen_notification": request.POST.get("notification", ""),
        "lookup_error": NOT_FOUND_MESSAGE,
        "error_group": "",
        "rerun_url": "",
        "export_url": "",
    }
    try:
        details = _await_details(broker, queue, id_prefix)
    except BrokerError:
        raise
    except PostroomError as error:  # Several ids have this prefix, or it leaves out the tenant.
        details = None
        context["lookup_error"] = str(error)
    if details is None:
        return render_page(request, "flow", id_prefix, context, queue)

    event = details.event
    if event is not None and event.state == "dead":
        context["error_group"] = error_group_id(event.error, event.name, event.step)
    with_payload = may_see_payloads(request.user, queue)
    if not with_payload:
        details = _redact_details(details)
    if details.body and details.flow.state in ("done", "cancelled"):
        context["rerun_url"] = build_rerun_url(request.user, read_story(request, queue, details.flow.id))
    if with_payload and details.flow.state not in ("done", "cancelled"):
        context["export_url"] = export_url(queue, details.flow.id)
    context |= _build_flow_context(details)
    return render_page(request, "flow", str(details.describe_call(with_payload=with_payload)), context, queue)


def _await_details(broker: Broker, queue: str, id_prefix: str) -> FlowDetails | None:
    """Inspects a flow. One that has just ended has deleted its steps and its payload, so this waits until the history
    has them. That is usual after an action, which often makes a flow end."""
    deadline = time.monotonic() + HISTORY_TIMEOUT
    details = inspect_flow(broker, queue, id_prefix)
    while details is not None and details.gap == NOT_RECORDED:
        if (details.flow.age or 0.0) > HISTORY_TIMEOUT or time.monotonic() > deadline:
            break
        time.sleep(POLL_INTERVAL)
        details = inspect_flow(broker, queue, details.flow.id)
    return details


def redact_flow(flow: Flow) -> Flow:
    """Returns a copy of a flow without its tenant and the messages that may quote a payload."""
    flow = structs.replace(flow, tenant="", set_aside="it does not fit" if flow.set_aside else "")
    if flow.progress is not None:
        flow = structs.replace(flow, progress=structs.replace(flow.progress, text=""))
    if step := failed_step(flow.error):
        error_type = format_error(extract_exception(flow.error, step), with_payload=False)
        return structs.replace(flow, error=prefix_with_step(step, error_type))
    return structs.replace(flow, error=format_reason(flow.error, with_payload=False))


def _redact_details(details: FlowDetails) -> FlowDetails:
    """Returns a copy without the payload and what may quote it: results, tracebacks, progress and errors."""
    steps = [_redact_step(step) for step in details.steps]
    event = details.event
    if event is not None:
        error = format_reason(event.error, with_payload=False)
        event = structs.replace(event, error=error, traceback="", progress=None)
    return structs.replace(
        details, flow=redact_flow(details.flow), steps=steps, event=event, body=None, fields={}, result=None
    )


def _redact_step(step: FlowStep) -> FlowStep:
    parts = tuple(_redact_step(part) for part in step.parts)
    slowest = tuple(_redact_step(part) for part in step.slowest)
    error = format_reason(step.error, with_payload=False)
    return structs.replace(step, result="", error=error, traceback="", parts=parts, slowest=slowest)


def _build_flow_context(details: FlowDetails) -> dict[str, Any]:
    flow = details.flow
    event = details.event
    failed_steps = details.failed_steps if flow.state == "done" else []
    if flow.state == "dead":
        level = "critical"
    elif failed_steps or flow.pause or flow.cancelling or flow.set_aside or (event and event.error):
        level = "warning"
    elif flow.state == "cancelled":
        level = "neutral"
    else:
        level = "ok"
    is_suspended = flow.state in ("waiting", "sleeping")
    is_delayed = event is not None and event.state == "delayed"
    is_active = event is not None and event.state not in ("dead", "delayed")
    lacks_times = flow.state == "done" and any(
        step.slowest_summary and step.timed != step.items for step in details.steps
    )
    is_between_events = flow.state == "running" and event is None
    awaits_news = (bool(details.gap) or lacks_times or is_between_events) and (flow.age or 0.0) < HISTORY_DELAY
    situation = details.situation
    if flow.cancelling and situation in (FLOW_IS_RESUMING, FLOW_IS_EXECUTING):
        situation = "it will run once more to undo its work"
    elif situation == FLOW_IS_EXECUTING:  # The state says that already.
        situation = ""
    may_notify = bool(flow.notification) and has_flow(flow.queue)
    may_cancel = (is_suspended or is_delayed) and not flow.cancelling
    has_event_action = event is not None and event.state in ("dead", "delayed", "running")
    return {
        "live": True,
        "details": details,
        "flow": flow,
        "level": level,
        "situation": situation,
        **build_progress_context(details.progress, with_payload=True),  # The details are redacted already.
        "failed_steps": failed_steps,
        "payload": format_full_payload(details.body) if details.body else "",
        "fields": list(details.fields.items()),
        "result": format_full_payload(details.result) if details.result else "",
        "steps": _build_timeline(details, read_attempt_times(get_monitor().broker, flow.queue, flow.id)),
        "max_steps": MAX_STEPS,
        "max_parts": MAX_PARTS,
        "max_item_attempts": MAX_ITEM_ATTEMPTS,
        "version": repr(flow.since),
        "event": event,
        "traceback": safe_lines(event.traceback.rstrip()) if event else "",
        "may_notify": may_notify,
        "may_cancel": may_cancel,
        "has_actions": has_event_action or may_notify or may_cancel or bool(details.checkpoints),
        # Looking for an event that no consumer has can take long, so the page does not repeat that without need.
        "needs_updates": is_suspended or is_active or awaits_news,
    }


def _build_timeline(details: FlowDetails, attempts: list[ItemTime]) -> list[dict[str, Any]]:
    """Places the steps and their items on one scale, which is the time since the flow began."""
    if not details.steps:
        return []
    flow_start = min(step.at for step in details.steps)
    if details.published is not None and details.has_all_steps:
        flow_start = min(flow_start, details.published)
    now = time.time()
    if details.flow.state == "dead" and details.flow.since:
        now = details.flow.since

    spans = []
    previous_time = flow_start
    for step in details.steps:
        if step.untaken_notification:  # It has only arrived, so it has no duration.
            spans.append(_Span(step.at, step.at))
            continue
        if step.state == "begun":
            spans.append(_Span(step.at, max(now, step.at)))
        else:
            spans.append(_find_step_span(step, previous_time, attempts))
        previous_time = step.at

    whole = _Span(flow_start, max(span.end for span in spans))
    rows = []
    for step, span in zip(details.steps, spans, strict=True):
        parts = [{"step": part, **_place_bar(_find_item_span(part, span), whole)} for part in step.listed_parts]
        traceback = safe_lines(step.traceback.rstrip())
        rows.append({"step": step, **_place_bar(span, whole), "traceback": traceback, "parts": parts})
    return rows


def _find_step_span(step: FlowStep, previous_time: float, attempts: list[ItemTime]) -> _Span:
    """Returns when a step has run. Its checkpoint has only its end. It began when the step before it ended or, if the
    flow had to wait for a worker then, with the flow's next attempt. An attempt that has failed or was postponed
    before the step's end does not count."""
    item_starts = [part.timing.started for part in step.parts if part.timing is not None]
    if item_starts and len(item_starts) == step.items:
        return _Span(min(item_starts), step.at)
    for attempt in attempts:
        was_in_vain = attempt.has_failed and attempt.ended < step.at
        if attempt.ended >= previous_time and attempt.started <= step.at and not was_in_vain:
            return _Span(max(previous_time, attempt.started), step.at)
    return _Span(previous_time, step.at, is_exact=False)


def _find_item_span(item: FlowStep, step_span: _Span) -> _Span:
    if item.timing is not None:
        return _Span(item.timing.ended - item.timing.seconds, item.timing.ended)
    end = step_span.end if item.state == "begun" else item.at
    return _Span(step_span.start, end, is_exact=False)


def _place_bar(span: _Span, whole: _Span) -> dict[str, str]:
    """Returns the duration of a span, and its position and width in percent of the whole."""
    seconds = span.end - span.start
    duration = ""
    if seconds > 0:
        duration = format_precise_duration(seconds)
        if not span.is_exact:
            duration = f"at most {duration}"
    scale = 100 / ((whole.end - whole.start) or 1.0)
    position = max(0.0, span.start - whole.start) * scale
    return {
        "duration": duration,
        "x": f"{min(100 - MIN_BAR_WIDTH, position):.2f}",
        "width": f"{max(MIN_BAR_WIDTH, seconds * scale):.2f}",
    }
