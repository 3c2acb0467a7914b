"""Previews an action on the events that a search has found, and applies it."""

import base64
import binascii
from collections import Counter
from collections.abc import Iterable
from typing import Final
from urllib.parse import urlencode

from django.core.exceptions import PermissionDenied
from django.db import connections
from django.http import Http404, HttpRequest, HttpResponse
from django.shortcuts import redirect

from postroom.base.formatting import pluralize
from postroom.base.system.threads import in_background
from postroom.base.text.printable import safe
from postroom.errors import PostroomError
from postroom.extend import owning_queue
from postroom.operate.events.actions import SEARCH_ACTIONS, apply_action, select_events
from postroom.operate.events.contents import FINGERPRINT_SIZE
from postroom.operate.events.hits import SearchHit
from postroom.operate.events.obstacles import describe_obstacle
from postroom.operate.events.state_filter import STATE_CHOICES
from postroom.operate.events.time_range import TimeRange
from postroom.operate.queue_names import known_queues, require_queue

from .action_words import get_action_words
from .event_display import build_hit_rows
from .monitor import get_monitor
from .page import job_url, may_change, page, record_action, render_page, show_outcome
from .search import LONG_TIMEOUT, MAX_HITS_PER_STATE, build_query, get_filters, search_url
from .time_filter import with_time_range

MAX_SELECTED: Final = 25_000
"""How many events an action takes. Their fingerprints must fit into a form."""


@page("POST")
@with_time_range
def bulk_action(request: HttpRequest, name: str, time_range: TimeRange) -> HttpResponse:
    """Previews which of a search's events the action ``name`` would change. The form has their fingerprints, and a
    POST applies the action to exactly those events. Both cover only queues that the user may change. A POST with
    ``selected`` is a preview too, of the events whose checkboxes are in ``pick``."""
    if name not in SEARCH_ACTIONS:
        raise Http404(f"there is no action {name!r}")
    filters = get_filters(request, time_range)
    state = filters.get("state", "")
    if state not in ("", *STATE_CHOICES):
        raise Http404(f"there is no state {state!r}")
    if request.method == "POST" and "selected" not in request.POST:
        return _apply(request, name, filters, time_range)
    return _preview(request, name, filters, time_range)


def _preview(request: HttpRequest, name: str, filters: dict[str, str], time_range: TimeRange) -> HttpResponse:
    broker = get_monitor().broker
    query = build_query(request, filters, time_range)
    changeable_queues = {queue for queue in known_queues(broker) if may_change(request.user, queue)}
    if not changeable_queues:
        raise PermissionDenied
    picked_marks = set(request.POST.getlist("pick"))
    states = set()

    def is_selected(hit: SearchHit) -> bool:
        is_picked = request.method != "POST" or hit.mark.hex() in picked_marks
        if not is_picked or hit.queue not in changeable_queues:
            return False
        states.add(hit.state)
        return True

    row_limit = len(picked_marks) or MAX_HITS_PER_STATE
    selection = select_events(broker, name, query, row_limit, LONG_TIMEOUT, MAX_SELECTED, is_selected)
    counts_by_queue: Counter[str] = Counter()
    for queue, marks in selection.marks.items():
        if marks:
            counts_by_queue[owning_queue(queue)] += len(marks)
    words = get_action_words(name, states or query.states)
    command = words.command.format(pluralize(selection.total, "job"))
    only_id = selection.result.hits[0].id if selection.total == 1 else ""
    context = {
        "states": " ".join(sorted(states)),
        "command": command,
        "section": "search",
        "action": name,
        "words": words,
        "total": selection.total,
        "queues": sorted(counts_by_queue.items()),
        "marks": " ".join(f"{queue}:{_encode_marks(marks)}" for queue, marks in selection.marks.items()),
        "rows": build_hit_rows(selection.result.hits, query.readable, query.shows_recipients),
        "obstacle": _describe_obstacles(name, selection.marks, only_id),
        "gaps": selection.result.gaps,
        "time_range": time_range,
        "query_string": urlencode(filters),
        "back": search_url(**filters),
    }
    return render_page(request, "action", f"{command}?", context)


def _apply(request: HttpRequest, name: str, filters: dict[str, str], time_range: TimeRange) -> HttpResponse:
    """Applies an action to the events whose fingerprints were posted, and redirects to the search. After
    ``LONG_TIMEOUT`` it redirects anyway, and the work continues in the background."""
    monitor = get_monitor()
    words = get_action_words(name, request.POST.get("states", "").split())
    marks_by_queue = {}
    for entry in request.POST.get("marks", "").split():
        queue, _, encoded_marks = entry.rpartition(":")
        marks_by_queue[queue] = _decode_marks(encoded_marks)
    if not all(may_change(request.user, queue) for queue in marks_by_queue):
        raise PermissionDenied
    for queue in marks_by_queue:
        require_queue(monitor.broker, queue)

    def apply() -> int:
        total = 0
        for queue, marks in marks_by_queue.items():
            scope = time_range.describe(queue)
            try:
                changed = apply_action(monitor.broker, name, queue, marks)
            except PostroomError as error:  # perhaps nobody waits for the answer any more
                entry = words.audit_entry.format(f"jobs of {scope}")
                record_action(request, name, queue, f"{entry}, but not all: {error}")
                raise
            finally:
                monitor.forget(queue)
                connections.close_all()  # This thread may have opened one to change flows.
            record_action(request, name, queue, words.audit_entry.format(safe(changed.describe("job", scope))))
            total += changed.count
        return total

    selected_count = sum(len(marks) for marks in marks_by_queue.values())
    try:
        changed_count = in_background(apply).result(LONG_TIMEOUT)
    except TimeoutError:
        jobs = pluralize(selected_count, "job")
        text = f"{jobs} are being {words.done}. Reload this page to see how many are left."
    else:
        text = f"{pluralize(changed_count, 'job')} {words.done}."
        if changed_count < selected_count:
            text += f" {selected_count - changed_count:,} had already started or changed."
    only_queue = next((queue for queue, marks in marks_by_queue.items() if marks), "")
    only_id = request.POST.get("job", "") if selected_count == 1 else ""
    show_outcome(request, text, _describe_obstacles(name, marks_by_queue, only_id), job_url(only_queue, only_id))
    return redirect(search_url(**filters))


def _describe_obstacles(action: str, queues: Iterable[str], only_id: str) -> str:
    """Says why the jobs of a retry will not start. ``only_id`` is the id of the job, if there is just one."""
    if action != "retry":
        return ""
    sentences = (describe_obstacle(get_monitor().broker, queue, only_id) for queue in queues)
    return " ".join(dict.fromkeys(filter(None, sentences)))


def _encode_marks(marks: set[bytes]) -> str:
    return base64.urlsafe_b64encode(b"".join(marks)).decode()


def _decode_marks(text: str) -> set[bytes]:
    try:
        data = base64.urlsafe_b64decode(text)
    except (binascii.Error, ValueError) as error:
        raise PostroomError("Nothing was changed, because the form was invalid. Open the preview again.") from error
    return {data[start : start + FINGERPRINT_SIZE] for start in range(0, len(data), FINGERPRINT_SIZE)}
