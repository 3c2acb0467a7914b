"""The pages that list flows, and show one flow as a timeline of its steps."""

import time
from typing import Any, Final

from django.http import HttpRequest, HttpResponse
from django.shortcuts import redirect
from django.urls import reverse
from msgspec import structs

from postroom.base.policy.error_groups import extract_exception, failed_step, prefix_with_step
from postroom.base.text.printable import safe, safe_lines
from postroom.base.wire.codec import BadBody, parse
from postroom.base.wire.states import CancelOutcome
from postroom.errors import BrokerError, PostroomError
from postroom.extend import Broker
from postroom.extensions.flows.signals import has_flow, notify_flow
from postroom.operate.events.cancel import cancel_waiting_event
from postroom.operate.events.dead import choose_dead_letters, error_group_id, requeue_dead_letters
from postroom.operate.events.flow_details import (
    FlowDetails,
    FlowStep,
    flow_start_event,
    flow_start_events,
    inspect_flow,
)
from postroom.operate.events.flows import (
    UNFINISHED_FLOW_STATES,
    Flow,
    count_flows,
    find_flow,
    flows_by_state,
    rewind_to_step,
    summarize_flow,
)
from postroom.operate.events.interventions import retry_delayed_event, stop_running_event
from postroom.operate.queue_names import require_queue

from .calls import DisplayedCall, call_of
from .chart import short_span
from .events import error_text, whole_payload
from .page import answer, may_see_payloads, page, record, shown
from .watch import watch

MAX_FLOWS: Final = 50
"""Flows of each state that are listed."""
MAX_QUEUES: Final = 20
"""Queues whose flows are listed together."""
HISTORY_DELAY: Final = 30.0
"""Seconds after a flow's end for which its page waits for the history to have its steps."""

ACTIONS: Final = {
    "requeue": ("requeued", "It continues from the failed step."),
    "retry": ("retried", "It is tried again now."),
    "notify": ("notified", "The notification is on its way."),
    "stop": ("stopped", "Its step is being stopped, and it will be a dead letter."),
    "cancel": ("cancelled", "It is cancelled."),
    "rewind": ("rewound", "It runs again from that step."),
}
"""The actions of a POST, each with its word for the log and its message for the user."""


@page()
def of_all_queues(request: HttpRequest) -> HttpResponse:
    """Lists the unfinished flows of all queues."""
    snapshot = watch().snapshot.get()
    if snapshot.away:
        raise PostroomError(snapshot.away)
    queues = [state.queue for state in snapshot.listing.queues]
    if watch().broker.results is None:  # the application's database may have no table for flows
        queues = [queue for queue in queues if has_flow(queue)]
    return answer(request, "flows", "Flows", _flows_of(request, queues))


@page()
def listed(request: HttpRequest, queue: str) -> HttpResponse:
    """Lists the unfinished flows of a queue."""
    require_queue(watch().broker, queue)
    return answer(request, "flows", f"Flows of {queue}", _flows_of(request, [queue]), queue)


def _flows_of(request: HttpRequest, queues: list[str]) -> dict[str, Any]:
    """Returns the template context of a list of flows: the counts of these queues' unfinished flows, and rows for the
    oldest ones in the state ``?state``, or in any."""
    broker = watch().broker
    counts = count_flows(broker, queues) if queues else {}
    wanted = [
        state for state in UNFINISHED_FLOW_STATES if state == request.GET.get("state")
    ] or UNFINISHED_FLOW_STATES
    having = {queue: states for queue, its in counts.items() if (states := [each for each in wanted if each in its])}
    most = max(MAX_FLOWS // max(len(having), 1), 5)
    rows: list[tuple[Flow, str, DisplayedCall]] = []
    for queue in sorted(having, key=lambda queue: ("dead" not in having[queue], queue))[:MAX_QUEUES]:
        payloads = may_see_payloads(request.user, queue)
        events = flow_start_events(broker, queue, most, having[queue]) if payloads else {}
        for each in flows_by_state(broker, queue, most, having[queue]):
            flow, event = _permitted(FlowDetails(each, [], None), payloads).flow, events.get(each.id)
            rows.append(
                (flow, summarize_flow(flow), call_of(flow.queue, "", event.body if event else None, payloads))
            )
    rows.sort(key=lambda row: (UNFINISHED_FLOW_STATES.index(row[0].state), row[0].since or 0.0))
    totals = {state: sum(its.get(state, 0) for its in counts.values()) for state in UNFINISHED_FLOW_STATES}
    return {
        "live": True,
        "state": wanted[0] if len(wanted) == 1 else "",
        "totals": list(totals.items()),
        "total": sum(totals.values()),
        "found": sum(totals[state] for state in wanted),
        "by_queue": [
            (queue, [(state, its.get(state, 0)) for state in totals]) for queue, its in sorted(counts.items())
        ],
        "flows": rows,
    }


@page("POST")
def one(request: HttpRequest, queue: str) -> HttpResponse:
    """Shows the flow whose id begins with ``?id``. A POST runs one of ``ACTIONS``."""
    broker = watch().broker
    require_queue(broker, queue)
    problem = ""
    if request.method == "POST":
        event, action = request.POST.get("flow", ""), request.POST.get("do", "")
        try:
            _act(broker, queue, event, action, request.POST)
        except BadBody as error:
            problem = f"this is not JSON: {error}"
        else:
            watch().forget(queue)
            step = f" to step {safe(request.POST.get('step', ''))}" if action == "rewind" else ""
            record(request, action, queue, f"{ACTIONS[action][0]} flow {safe(event)} of {queue}{step}")
            return redirect(reverse("postroom:flow", args=[queue], query={"id": event, "done": action}))
    wanted = request.GET.get("id", "").strip()
    context = {
        "problem": problem,
        "error": "",
        "payload": "",
        "value": request.POST.get("value", ""),
        "chosen": request.POST.get("notification", ""),
        "done": ACTIONS.get(request.GET.get("done", ""), ("", ""))[1],
    }
    missing = "There is no flow whose id begins with this: it ended long ago, was deleted, or has not begun."
    try:
        its = inspect_flow(broker, queue, wanted)
    except BrokerError:
        raise
    except PostroomError as error:  # several begin like this
        its, missing = None, str(error)
    if its is None:
        return answer(request, "flow", wanted, {**context, "missing": missing}, queue)
    if its.event and its.event.state == "dead":
        context["error"] = error_group_id(its.event.error, its.event.name, its.event.step)
    payloads, start = may_see_payloads(request.user, queue), flow_start_event(broker, its.flow)
    context |= _in_words(_permitted(its, payloads), start.published if start else its.published)
    if start and payloads:
        context["payload"] = whole_payload(start.body)
    return answer(request, "flow", wanted, context, queue)


def _act(broker: Broker, queue: str, event: str, action: str, given: Any) -> None:
    """Applies one of ``ACTIONS`` to the flow with the id ``event``; ``given`` is the posted form. Raises BadBody if
    the value of a notification is not JSON, and PostroomError if the action no longer applies or fails."""
    done: object = True
    match action:
        case "requeue":
            done = requeue_dead_letters(broker, [queue], choose_dead_letters(ids=[event]))
        case "retry":
            done = retry_delayed_event(broker, queue, event)
        case "notify":
            notify_flow(
                queue, event, given.get("notification", ""), parse(given.get("value", "").encode() or b"null")
            )
        case "stop":
            done = stop_running_event(broker, queue, event)
        case "cancel":
            done = cancel_waiting_event(broker, queue, event) is not CancelOutcome.TOO_LATE
        case "rewind":
            flow = find_flow(broker, queue, event)
            if flow is not None and repr(flow.since) == given.get("version"):
                rewind_to_step(broker, queue, event, given.get("step", ""), flow.since)
            else:
                done = False
        case _:
            done = False
    if not done:
        raise PostroomError(f"flow {event} has moved on in the meantime: check its current state")


def _permitted(its: FlowDetails, payloads: bool) -> FlowDetails:
    """Returns the details unchanged if the user may see ``payloads``. Otherwise returns a copy without results,
    tracebacks, progress and the messages of errors, which may quote payloads."""
    if payloads:
        return its
    steps = list(map(_without_payloads, its.steps))
    event = its.event
    if event is not None:
        event = structs.replace(event, error=shown(event.error, False), traceback="", progress=None)
    reason, step = its.flow.error, failed_step(its.flow.error)
    error = (
        prefix_with_step(step, error_text(extract_exception(reason, step), False)) if step else shown(reason, False)
    )
    flow = structs.replace(its.flow, error=error)
    return structs.replace(its, flow=flow, steps=steps, event=event)


def _without_payloads(step: FlowStep) -> FlowStep:
    parts = tuple(map(_without_payloads, step.parts))
    return structs.replace(step, result="", error=shown(step.error, False), traceback="", parts=parts)


def _in_words(its: FlowDetails, published: float | None) -> dict[str, Any]:
    flow, event = its.flow, its.event
    failed = its.failed_steps if flow.state == "done" else []
    changes = flow.state in ("waiting", "sleeping") or (its.gap and (flow.age or 0.0) < HISTORY_DELAY)
    return {
        "live": True,
        "flow": flow,
        "level": "critical" if flow.state == "dead" else "warning" if failed or (event and event.error) else "ok",
        "what": its.situation,
        "failed": failed,
        "gap": its.gap,
        "published": published,
        "steps": _timeline(its, published),
        "version": repr(flow.since),
        "checkpoints": its.checkpoints,
        "event": event,
        "traceback": safe_lines(event.traceback.rstrip()) if event else "",
        "may_notify": flow.notification and has_flow(flow.queue),
        "may_cancel": not flow.cancelling
        and (flow.state in ("waiting", "sleeping") or (event is not None and event.state == "delayed")),
        # To look for an event that no consumer has can take long. So the page does not do that again and again.
        "rests": not changes and (event is None or event.state in ("dead", "delayed")),
    }


def _timeline(its: FlowDetails, published: float | None) -> list[dict[str, Any]]:
    """Places each step on the time since the flow began, in percent. A checkpoint has only the time at which its
    step ended, so a finished step's bar begins where the one before ends, and includes the wait for a worker."""
    if not its.steps:
        return []
    first = min(step.at for step in its.steps)
    if published is not None and its.has_all_steps:
        first = min(first, published)
    now = (its.flow.since if its.flow.state == "dead" else None) or time.time()
    spans, previous = [], first
    for step in its.steps:
        spans.append((step.at, max(now, step.at)) if step.state == "begun" else (previous, step.at))
        previous = step.at
    whole = max(end for _, end in spans) - first or 1.0
    return [
        {
            "step": step,
            "took": short_span(end - start) if end > start else "",
            "x": f"{min(99.5, (start - first) / whole * 100):.2f}",
            "width": f"{max(0.5, (end - start) / whole * 100):.2f}",
            "outcome": step.outcome,
            "traceback": safe_lines(step.traceback.rstrip()),
        }
        for step, (start, end) in zip(its.steps, spans, strict=True)
    ]
