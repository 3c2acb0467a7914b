"""The search page, which also lists the events of a state."""

from collections.abc import Mapping
from functools import cache, partial
from typing import Any, Final
from urllib.parse import urlencode

from django.http import HttpRequest, HttpResponse
from django.urls import reverse

from postroom.base.text.printable import safe
from postroom.extend import current, owning_queue
from postroom.operate.events.actions import SEARCH_ACTIONS, action_applies
from postroom.operate.events.calls import describe_call
from postroom.operate.events.query import SearchQuery, SearchResult
from postroom.operate.events.search import search_events
from postroom.operate.events.state_filter import (
    ATTEMPT_OUTCOMES,
    HISTORY,
    SEARCH_STATES,
    STATE_CHOICES,
    history_states,
    places_for_state,
)
from postroom.operate.events.time_range import TimeRange
from postroom.operate.events.words import hit_phase
from postroom.operate.queue_names import known_queues

from .action_words import get_action_words
from .event_display import build_hit_rows
from .monitor import get_monitor
from .page import may_change, may_see_payloads, may_see_recipients, page, render_page
from .time_filter import get_bounds, with_time_range

TIMEOUT: Final = 0.35
"""Seconds for which a search reads large queues."""
LONG_TIMEOUT: Final = 10.0
"""The same if the user asks for more, and for a preview. Web servers kill much longer requests."""
SLOWEST_TIMEOUT: Final = 3.0
"""Seconds for which the history is read to find the slowest attempts."""
MAX_HITS: Final = 100
"""How many hits are listed if one state is selected."""
MAX_HITS_PER_STATE: Final = 20
"""How many hits of each state are listed otherwise."""
MAX_TEXT_LENGTH: Final = 500
PARAMETERS: Final = ("q", "queue", "state", "name", "error", "payload", "outcome", "release", "id", "order")
MAX_SUGGESTIONS: Final = 200
DELAYS: Final = ("scheduled", "retrying")
"""The values of ``?state`` that select a part of the delayed events."""
TABS: Final = {
    "": "All",
    "ready": "Ready",
    "running": "Running",
    "scheduled": "Scheduled",
    "retrying": "Retrying",
    "dead": "Dead",
    "flow": "Flows",
    "finished": "History",
}


@page()
@with_time_range
def search_results(request: HttpRequest, time_range: TimeRange) -> HttpResponse:
    """Lists the events that match the filters in the query string."""
    return _render_results(request, get_filters(request, time_range), time_range)


@page()
@with_time_range
def attempt_list(request: HttpRequest, time_range: TimeRange) -> HttpResponse:
    """Lists finished attempts. ``?id`` is an event's id, or its beginning."""
    filters = get_filters(request, time_range)
    filters["state"] = "finished"
    id_prefix = filters.pop("id", "")
    if id_prefix:
        filters["q"] = id_prefix
    return _render_results(request, filters, time_range, by_prefix=bool(id_prefix))


def search_url(**parameters: str) -> str:
    """Returns the address of the search, with those parameters that are not empty."""
    query_string = urlencode({name: text for name, text in parameters.items() if text})
    return f"{reverse('postroom:search')}?{query_string}"


def add_wildcards(text: str) -> str:
    """Returns the text between asterisks, so that a search also matches a part of a word. An empty text and
    ``FIELD=VALUE`` are returned unchanged."""
    if not text or "=" in text:
        return text
    return f"*{text}*"


def get_filters(request: HttpRequest, time_range: TimeRange) -> dict[str, str]:
    """Returns the request's cleaned search parameters, without the empty ones. An age such as ``2h`` becomes a
    fixed time, so that further pages and actions cover the same range."""
    filters = {}
    for name in PARAMETERS:
        text = request.GET.get(name, "").replace("\0", "").strip()
        filters[name] = text[:MAX_TEXT_LENGTH]
    if filters["order"] != "slowest":
        filters["order"] = ""
    needs_history = bool(filters["outcome"] or filters["release"] or filters["order"])
    if needs_history and not history_states([filters["state"]]):
        filters["state"] = "finished"
    return {name: text for name, text in filters.items() if text} | time_range.parameters()


def build_query(
    request: HttpRequest, filters: Mapping[str, str], time_range: TimeRange, *, by_prefix: bool = False
) -> SearchQuery:
    """Returns the query for these filters. It searches only the payloads that the user may see."""
    state = filters.get("state", "")
    return SearchQuery(
        text=filters.get("q", ""),
        queue=filters.get("queue", ""),
        states=(state,) if state in STATE_CHOICES else SEARCH_STATES,
        name=filters.get("name", ""),
        error=filters.get("error", ""),
        payload=filters.get("payload", ""),
        outcome=filters.get("outcome", ""),
        event=filters.get("id", ""),
        release=filters.get("release", ""),
        before=request.GET.get("before", ""),
        readable=cache(partial(may_see_payloads, request.user)),
        shows_recipients=cache(partial(may_see_recipients, request.user)),
        slowest="order" in filters,
        any_prefix=by_prefix,
        time_range=time_range,
    )


def _render_results(
    request: HttpRequest, filters: dict[str, str], time_range: TimeRange, *, by_prefix: bool = False
) -> HttpResponse:
    broker = get_monitor().broker
    query = build_query(request, filters, time_range, by_prefix=by_prefix)
    if len(query.states) == 1:
        state = filters["state"]
        limit = MAX_HITS
    else:
        state = ""
        limit = MAX_HITS_PER_STATE
        filters.pop("state", None)  # The state is missing or unknown, and the actions would refuse an unknown one.
    is_long_search = "longer" in request.GET
    timeout = SLOWEST_TIMEOUT if query.slowest else TIMEOUT
    if is_long_search:
        timeout = LONG_TIMEOUT
    result = search_events(broker, query, limit, timeout)
    rows = _build_selectable_rows(query, result, request.user)

    queues = {owning_queue(queue) for queue in known_queues(broker)}
    if query.queue:
        queues.add(query.queue)
    long_search_url = next_page_url = ""
    if result.timed_out and not is_long_search:
        long_search_url = search_url(**filters, longer="1")
    if state and result.cursor:
        next_page_url = search_url(**filters, before=result.cursor)
    context = {
        "filters": dict.fromkeys(PARAMETERS, "") | filters,
        "state": state,
        "bounds": get_bounds(request),
        "time_range": time_range,
        "queues": sorted(queues),
        "names": _suggest_names(query, result),
        "fields": _suggest_fields(query, result),
        "is_narrowed": bool(query.is_filtered or query.queue or state),
        "outcomes": ATTEMPT_OUTCOMES,
        "tabs": _build_tabs(filters, state, result),
        "rows": rows,
        "total": _format_hit_count(result),
        "counts_attempts": places_for_state(state) == (HISTORY,),
        "is_cut": bool(result.more) or result.counts.total() > len(result.hits),
        "gaps": result.unusual_gaps,
        "routine_gaps": [gap for gap in result.gaps if gap in result.routine_gaps],
        "permission_gap": result.permission_gap,
        "long_search_url": long_search_url,
        "next_page_url": next_page_url,
        "actions": _build_action_links(filters, rows),
    }
    return render_page(request, "search", "Search", context)


def _build_selectable_rows(query: SearchQuery, result: SearchResult, user: Any) -> list[dict[str, Any]]:
    """Returns the rows of the hits, each with its fingerprint and the actions that the user may apply to it."""
    is_changeable = cache(partial(may_change, user))
    rows = build_hit_rows(result.hits, query.readable, query.shows_recipients)
    for row, hit in zip(rows, result.hits, strict=True):
        actions = [name for name in SEARCH_ACTIONS if action_applies(name, hit, query)]
        if actions and not is_changeable(hit.queue):
            actions = []
        row["actions"] = actions
        row["fingerprint"] = hit.mark.hex()
    return rows


def _build_action_links(filters: Mapping[str, str], rows: list[dict[str, Any]]) -> list[tuple[str, str, str]]:
    """Returns the name, the verb and the address of each action that applies to some row."""
    links = []
    for name in SEARCH_ACTIONS:
        states = {row["hit"].state for row in rows if name in row["actions"]}
        if states:
            address = reverse("postroom:action", args=[name], query=filters)
            links.append((name, get_action_words(name, states).verb, address))
    return links


def _build_tabs(filters: dict[str, str], selected_state: str, result: SearchResult) -> list[dict[str, Any]]:
    tabs = []
    for state, label in TABS.items():
        is_current = state == selected_state
        if is_current:
            count = _format_hit_count(result)
        elif selected_state:
            count = ""  # The other states were not searched.
        else:
            count = _format_hit_count(result, state)
        tab_filters = filters | {"state": state, "outcome": "", "release": "", "order": ""}
        tabs.append({"label": label, "address": search_url(**tab_filters), "is_current": is_current, "count": count})
    return tabs


def _suggest_names(query: SearchQuery, result: SearchResult) -> list[str]:
    """Returns the names of the jobs and tasks that were found, are declared, or have run today."""
    names = {hit.name for hit in result.hits}
    for queue, assignment in current().registry.assignments.items():
        if query.queue in ("", queue):
            names.update(assignment.jobs)
    for queue, counts_by_name in get_monitor().metrics.today_by_name().items():
        if query.queue in ("", queue):
            names.update(counts_by_name)
    return sorted(safe(name) for name in names if name)[:MAX_SUGGESTIONS]


def _suggest_fields(query: SearchQuery, result: SearchResult) -> list[str]:
    """Returns the fields that can be searched, but only of queues whose payloads the user may see."""
    fields: set[str] = set()
    for name, queue in current().registry.queues.items():
        if queue.search_by and query.queue in ("", name) and query.readable(name):
            fields.update(queue.search_by)
    for hit in result.hits:
        if query.readable(hit.queue):
            call = describe_call(hit.queue, hit.name, hit.body, with_payload=True)
            fields.update(hit.fields, call.keywords)
    return sorted(fields)[:MAX_SUGGESTIONS]


def _format_hit_count(result: SearchResult, state: str = "") -> str:
    """Returns the number of hits in a state or in all, with a plus if there may be more."""
    if state in DELAYS:  # The search counts these together, so only the listed hits can be told apart.
        phases: list[str] = [hit_phase(hit) for hit in result.hits if hit.state == "delayed"]
        count = phases.count(state)
        has_more = "delayed" in result.more or result.counts["delayed"] > len(phases)
        if has_more and not count:
            return "?"
    elif state:
        count = result.counts[state]
        has_more = state in result.more
    else:
        count = result.counts.total()
        has_more = bool(result.more)
    if not count:
        return ""
    return f"{count:,}+" if has_more else f"{count:,}"
