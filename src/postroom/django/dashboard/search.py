"""The search page, which also lists the events of a state, and the preview of an action on what it has found."""

import base64
import binascii
from collections import Counter
from collections.abc import Mapping
from functools import cache, partial
from typing import Final
from urllib.parse import urlencode

from django.core.exceptions import PermissionDenied
from django.db import connections
from django.http import Http404, HttpRequest, HttpResponse
from django.shortcuts import redirect
from django.urls import reverse

from postroom.base.formatting import pluralize
from postroom.base.system.threads import in_background
from postroom.base.text.printable import safe
from postroom.errors import PostroomError
from postroom.extend import current, owning_queue
from postroom.operate.events.actions import SEARCH_ACTIONS, action_applies, apply_action, select_events
from postroom.operate.events.contents import FINGERPRINT_SIZE
from postroom.operate.events.hits import SearchHit
from postroom.operate.events.query import SearchQuery, SearchResult
from postroom.operate.events.search import search_events
from postroom.operate.events.state_filter import ATTEMPT_OUTCOMES, SEARCH_STATES, STATE_CHOICES, history_states
from postroom.operate.events.words import hit_phase
from postroom.operate.queue_names import known_queues, require_queue

from .calls import call_of
from .events import hit_rows
from .page import answer, may_change, may_see_payloads, page, record
from .watch import watch

TIMEOUT: Final = 0.35
"""Seconds for which a search reads large queues."""
LONG_TIMEOUT: Final = 10.0
"""The same if the user asks for more, and for a preview. Web servers kill much longer requests."""
MAX_HITS: Final = 100
"""How many hits are listed of one state. If all states are listed, each has a fifth of that."""
MAX_SELECTED: Final = 25_000
"""How many events an action takes. Their fingerprints must fit into a form."""
MAX_TEXT_LENGTH: Final = 500
PARAMETERS: Final = ("q", "queue", "state", "name", "outcome", "release", "id")
MAX_SUGGESTIONS: Final = 200
DELAYS: Final = ("scheduled", "retrying")
"""The values of ``?state`` that select a part of the delayed events."""
TABS: Final = {
    "": "All",
    **{state: state.capitalize() for state in ("ready", "running", *DELAYS, "dead")},
    "flow": "Flows",
    "finished": "History",
}


@page()
def results(request: HttpRequest) -> HttpResponse:
    return _results(request, _parameters(request))


@page()
def finished(request: HttpRequest) -> HttpResponse:
    """Lists finished attempts. ``?id`` is an event's id, or its beginning."""
    given = _parameters(request)
    event = given.pop("id", "")
    return _results(request, given | {"state": "finished"} | ({"q": event} if event else {}), by_prefix=bool(event))


def search_url(**parameters: str) -> str:
    return f"{reverse('postroom:search')}?{urlencode({name: text for name, text in parameters.items() if text})}"


def anywhere(text: str) -> str:
    """Returns the text between asterisks, so that a search also matches a part of a word. An empty text and
    ``FIELD=VALUE`` are returned unchanged."""
    return text if not text or "=" in text else f"*{text}*"


def _results(request: HttpRequest, given: dict[str, str], by_prefix: bool = False) -> HttpResponse:
    broker, query = watch().broker, _query(request, given, by_prefix)
    state = given["state"] if len(query.states) == 1 else ""
    if not state:  # all states are listed for an unknown one, which the actions would refuse
        given.pop("state", None)
    longer = "longer" in request.GET
    limit, seconds = MAX_HITS if state else MAX_HITS // 5, LONG_TIMEOUT if longer else TIMEOUT
    found = search_events(broker, query, limit, seconds)
    changeable = cache(partial(may_change, request.user))
    rows = hit_rows(found.hits, query.readable)
    for row, hit in zip(rows, found.hits, strict=True):
        row["pick"] = hit.mark.hex()
        row["actions"] = [
            name for name in SEARCH_ACTIONS if action_applies(name, hit, query) and changeable(hit.queue)
        ]
    offered = [name for name in SEARCH_ACTIONS if any(name in row["actions"] for row in rows)]
    tabs = [
        (
            label,
            search_url(**given | {"state": each, "outcome": "", "release": ""}),
            each == state,
            _number(found, "") if each == state else "" if state else _number(found, each),
        )
        for each, label in TABS.items()
    ]
    has_older = state and found.cursor
    context = {
        "given": dict.fromkeys(PARAMETERS, "") | given,
        "state": state,
        "queues": sorted({*map(owning_queue, known_queues(broker)), query.queue} - {""}),
        **_suggestions(query, found),
        "is_narrowed": bool(query.text or query.queue or query.name or state),
        "outcomes": ATTEMPT_OUTCOMES,
        "tabs": tabs,
        "rows": rows,
        "total": _number(found, ""),
        "is_cut": bool(found.more) or found.counts.total() > len(found.hits),
        "gaps": found.gaps,
        "longer": found.timed_out and not longer and search_url(**given, longer="1"),
        "older": has_older and search_url(**given, before=found.cursor),
        "actions": [(name, f"{reverse('postroom:action', args=[name])}?{urlencode(given)}") for name in offered],
        "done": _done(request),
    }
    return answer(request, "search", "Search", context)


def _parameters(request: HttpRequest) -> dict[str, str]:
    given = {name: request.GET.get(name, "").replace("\0", "").strip()[:MAX_TEXT_LENGTH] for name in PARAMETERS}
    if (given["outcome"] or given["release"]) and not history_states([given["state"]]):
        given["state"] = "finished"
    return {name: text for name, text in given.items() if text}


def _query(request: HttpRequest, given: Mapping[str, str], by_prefix: bool = False) -> SearchQuery:
    state, before = given.get("state", ""), request.GET.get("before", "")
    return SearchQuery(
        given.get("q", ""),
        given.get("queue", ""),
        (state,) if state in STATE_CHOICES else SEARCH_STATES,
        given.get("name", ""),
        given.get("outcome", ""),
        given.get("id", ""),
        release=given.get("release", ""),
        before=before,
        readable=cache(partial(may_see_payloads, request.user)),
        any_prefix=by_prefix,
    )


def _suggestions(query: SearchQuery, found: SearchResult) -> dict[str, list[str]]:
    """Returns what the form suggests: the ``names`` of jobs and tasks, and the ``fields`` that can be searched.
    Fields come only from queues whose payloads the user may see."""
    registry = current().registry
    names, fields = {hit.name for hit in found.hits}, set[str]()
    jobs = {queue: its.jobs for queue, its in registry.assignments.items()}
    for queue, named in (*jobs.items(), *watch().history.today_by_name().items()):
        if query.queue in ("", queue):
            names.update(named)
    for queue, declared in registry.queues.items():
        if declared.search_by and query.queue in ("", queue) and query.readable(queue):
            fields.update(declared.search_by)
    for hit in found.hits:
        if query.readable(hit.queue):
            fields.update(hit.fields, call_of(hit.queue, hit.name, hit.body, True).keywords)
    return {"names": sorted(map(safe, names - {""}))[:MAX_SUGGESTIONS], "fields": sorted(fields)[:MAX_SUGGESTIONS]}


def _number(found: SearchResult, state: str) -> str:
    """Returns the number of hits in a state or in all, with a plus if there may be more."""
    if state in DELAYS:  # the search counts them together, so only the listed ones can be told apart
        listed = [hit_phase(hit) for hit in found.hits if hit.state == "delayed"]
        number, more = listed.count(state), "delayed" in found.more or found.counts["delayed"] > len(listed)
        if more and not number:
            return "?"
    elif state:
        number, more = found.counts[state], state in found.more
    else:
        number, more = found.counts.total(), bool(found.more)
    return f"{number:,}{'+' if more else ''}" if number else ""


@page("POST")
def action(request: HttpRequest, name: str) -> HttpResponse:
    """Previews which of a search's events the action ``name`` would change. The form has their fingerprints, and a
    POST applies the action to exactly those events. Both cover only queues that the user may change. A POST with
    ``selected`` is a preview too, of the events whose checkboxes are in ``pick``."""
    if name not in SEARCH_ACTIONS:
        raise Http404(f"there is no action {name!r}")
    given, broker = _parameters(request), watch().broker
    if (state := given.get("state", "")) not in ("", *STATE_CHOICES):
        raise Http404(f"there is no state {state!r}")
    if request.method == "POST" and "selected" not in request.POST:
        return _apply(request, name, given)
    query = _query(request, given)
    allowed = {queue for queue in known_queues(broker) if may_change(request.user, queue)}
    if not allowed:
        raise PermissionDenied
    picked = set(request.POST.getlist("pick"))

    def only(hit: SearchHit) -> bool:
        is_picked = request.method != "POST" or hit.mark.hex() in picked
        return is_picked and hit.queue in allowed

    selection = select_events(broker, name, query, len(picked) or MAX_HITS // 5, LONG_TIMEOUT, MAX_SELECTED, only)
    by_queue = Counter(owning_queue(queue) for queue, marks in selection.marks.items() for _ in marks)
    context = {
        "section": "search",
        "verb": name.capitalize(),
        "action": SEARCH_ACTIONS[name],
        "total": selection.total,
        "queues": sorted(by_queue.items()),
        "marks": " ".join(f"{queue}:{_packed(marks)}" for queue, marks in selection.marks.items()),
        "rows": hit_rows(selection.result.hits, query.readable),
        "gaps": selection.result.gaps,
        "back": search_url(**given),
    }
    return answer(request, "action", f"{name.capitalize()} {pluralize(selection.total, 'job')}?", context)


def _apply(request: HttpRequest, name: str, given: dict[str, str]) -> HttpResponse:
    watched, done = watch(), SEARCH_ACTIONS[name].done
    parts = (part.rpartition(":") for part in request.POST.get("marks", "").split())
    selected = {queue: _unpacked(packed) for queue, _, packed in parts}
    if not all(may_change(request.user, queue) for queue in selected):
        raise PermissionDenied
    for queue in selected:
        require_queue(watched.broker, queue)

    def apply() -> int:
        total = 0
        for queue, marks in selected.items():
            try:
                number = apply_action(watched.broker, name, queue, marks)
            except PostroomError as error:  # perhaps nobody waits for the answer any more
                record(request, name, queue, f"{done} jobs of {queue}, but not all: {error}")
                raise
            finally:
                watched.forget(queue)
                connections.close_all()  # this thread's, which may have changed flows
            record(request, name, queue, f"{done} {pluralize(number, 'job')} of {queue}")
            total += number
        return total

    try:
        number = str(in_background(apply).result(LONG_TIMEOUT))
    except TimeoutError:
        number = "more"
    return redirect(search_url(**given, did=name, changed=number, of=str(sum(map(len, selected.values())))))


def _packed(marks: set[bytes]) -> str:
    return base64.urlsafe_b64encode(b"".join(marks)).decode()


def _unpacked(text: str) -> set[bytes]:
    try:
        data = base64.urlsafe_b64decode(text)
    except (binascii.Error, ValueError) as error:
        raise PostroomError("the form is damaged, so nothing was changed: open the preview again") from error
    return {data[start : start + FINGERPRINT_SIZE] for start in range(0, len(data), FINGERPRINT_SIZE)}


def _done(request: HttpRequest) -> str:
    """Returns the message about the action that has redirected here."""
    its = SEARCH_ACTIONS.get(request.GET.get("did", ""))
    changed, selected = request.GET.get("changed", "")[:9], request.GET.get("of", "")[:9]
    if its is None or not selected.isdecimal():
        return ""
    if not changed.isdecimal():
        return f"{pluralize(int(selected), 'job')} are being {its.done}. Reload this page to see how many are left."
    rest = int(selected) - int(changed)
    return f"{pluralize(int(changed), 'job')} {its.done}." + (
        f" {rest:,} had started or changed meanwhile." if rest > 0 else ""
    )
