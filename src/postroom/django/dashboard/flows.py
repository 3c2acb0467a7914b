"""The pages that list unfinished flows."""

from typing import Any, Final

from django.http import HttpRequest, HttpResponse

from postroom.extend import Broker
from postroom.extensions.flows.signals import has_flow
from postroom.operate.events.calls import describe_call
from postroom.operate.events.flow_details import (
    flow_start_events,
)
from postroom.operate.events.flows import (
    UNFINISHED_FLOW_STATES,
    StateName,
    count_flows,
    flows_by_state,
    summarize_flow,
)
from postroom.operate.events.state_filter import STATE_CHOICES
from postroom.operate.queue_names import require_queue

from .flow import redact_flow
from .monitor import get_monitor
from .page import may_see_payloads, page, render_page

MAX_FLOWS: Final = 50
"""Flows of each state that are listed."""
MIN_FLOWS_PER_QUEUE: Final = 5
MAX_QUEUES: Final = 20
"""Queues whose flows are listed together."""


@page()
def flow_list(request: HttpRequest) -> HttpResponse:
    """Lists the unfinished flows of all queues."""
    snapshot = get_monitor().snapshot.get()
    snapshot.require_broker()
    queues = [state.queue for state in snapshot.listing.queues]
    if get_monitor().broker.results is None:  # the application's database may have no table for flows
        queues = [queue for queue in queues if has_flow(queue)]
    return render_page(request, "flows", "Flows", _build_list_context(request, queues))


@page()
def queue_flow_list(request: HttpRequest, queue: str) -> HttpResponse:
    """Lists the unfinished flows of a queue."""
    require_queue(get_monitor().broker, queue)
    return render_page(request, "flows", f"Flows of {queue}", _build_list_context(request, [queue]), queue)


def _build_list_context(request: HttpRequest, queues: list[str]) -> dict[str, Any]:
    """Returns the template context of a list of flows: the counts of these queues' unfinished flows, and rows for the
    oldest ones in the state ``?state``, or in any."""
    broker = get_monitor().broker
    counts_by_queue = count_flows(broker, queues) if queues else {}
    selected_state = request.GET.get("state", "")
    listed_states = [state for state in UNFINISHED_FLOW_STATES if state == selected_state]
    ignored_state = ""
    if not listed_states:
        ignored_state = selected_state
        selected_state = ""
        listed_states = list(UNFINISHED_FLOW_STATES)

    totals = dict.fromkeys(UNFINISHED_FLOW_STATES, 0)
    count_table = []
    states_by_queue = {}
    for queue, counts in sorted(counts_by_queue.items()):
        queue_counts = {state: counts.get(state, 0) for state in UNFINISHED_FLOW_STATES}
        count_table.append((queue, queue_counts))
        for state, count in queue_counts.items():
            totals[state] += count
        states = [state for state in listed_states if state in counts]
        if states:
            states_by_queue[queue] = states
    return {
        "live": True,
        "state": selected_state,
        "ignored_state": ignored_state,
        "is_search_state": ignored_state in STATE_CHOICES,
        "totals": list(totals.items()),
        "total": sum(totals.values()),
        "match_count": sum(totals[state] for state in listed_states),
        "by_queue": count_table,
        "flows": _build_rows(broker, states_by_queue, request.user),
    }


def _build_rows(broker: Broker, states_by_queue: dict[str, list[StateName]], user: Any) -> list[dict[str, Any]]:
    """Returns rows for the oldest flows in the given states of each queue. If there are too many queues, those with
    dead flows are preferred."""
    if not states_by_queue:
        return []
    limit = max(MAX_FLOWS // len(states_by_queue), MIN_FLOWS_PER_QUEUE)
    queues = sorted(states_by_queue, key=lambda queue: ("dead" not in states_by_queue[queue], queue))
    rows: list[dict[str, Any]] = []
    for queue in queues[:MAX_QUEUES]:
        states = states_by_queue[queue]
        with_payload = may_see_payloads(user, queue)
        start_events = flow_start_events(broker, queue, limit, states) if with_payload else {}
        for stored_flow in flows_by_state(broker, queue, limit, states):
            flow = stored_flow if with_payload else redact_flow(stored_flow)
            start_event = start_events.get(flow.id)
            body = start_event.body if start_event else None
            call = describe_call(flow.queue, "", body, with_payload=with_payload)
            rows.append({"flow": flow, "summary": summarize_flow(flow), "call": call})
    rows.sort(key=lambda row: (UNFINISHED_FLOW_STATES.index(row["flow"].state), row["flow"].since or 0.0))
    return rows
