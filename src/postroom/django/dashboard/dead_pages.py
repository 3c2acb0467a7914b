"""The pages that list dead letters by error, and requeue or drop them."""

import logging
from typing import Final

from django.core.exceptions import PermissionDenied
from django.http import HttpRequest, HttpResponse
from django.shortcuts import redirect
from django.urls import reverse

from postroom.base.formatting import pluralize
from postroom.base.policy.error_groups import extract_exception, prefix_with_step
from postroom.base.system.threads import in_background
from postroom.base.text.printable import safe
from postroom.errors import PostroomError
from postroom.extend import owning_queue
from postroom.operate.events.dead import (
    LetterGroup,
    choose_dead_letters,
    drop_dead_letters,
    replace_dead_letter,
    requeue_dead_letters,
)

from .calls import DisplayedCall, call_of
from .events import error_text, whole_letter
from .page import answer, may_see_payloads, page, record, shown
from .search import anywhere, search_url
from .watch import watch

log = logging.getLogger("postroom")

MOVE_TIMEOUT: Final = 10.0
"""Seconds that a request waits until dead letters are moved. Web servers kill much longer requests."""
GONE: Final = "This dead letter is gone: somebody has requeued or dropped it."
MAX_ERRORS: Final = 200


@page()
def dead_letters(request: HttpRequest) -> HttpResponse:
    """Lists the dead letters of all queues or of ``?queue``, grouped by queue, name and error. ``?find`` redirects to
    the search."""
    if wanted := request.GET.get("find", "").strip():
        return redirect(search_url(q=anywhere(wanted), state="dead"))
    letters = watch().dead
    groups = letters.groups(_dead_numbers(request.GET.get("queue") or None))
    rows = groups[:MAX_ERRORS]
    context = {
        "live": True,
        "rows": [_group_row(each, may_see_payloads(request.user, each.queue)) for each in rows],
        "only": request.GET.get("queue", ""),
        "errors": len(groups),
        "progress": letters.reading.progress if letters.reading else "",
        "problem": letters.reading.problem if letters.reading else "",
        "done": _done(request),
    }
    return answer(request, "dead", "Dead letters", context)


def _group_row(group: LetterGroup, payloads: bool) -> tuple[LetterGroup, str, DisplayedCall]:
    latest = call_of(group.queue, group.latest.name, group.died[-1][2], payloads)
    return group, _reason(group, payloads), latest


def _reason(group: LetterGroup, payloads: bool) -> str:
    reason, step = group.latest.reason, group.latest.step
    if step:
        return prefix_with_step(safe(step), error_text(extract_exception(reason, step), payloads))
    if payloads and group.latest.attempts <= 1:
        reason = extract_exception(reason)
    return shown(reason, payloads)


def _dead_numbers(queue: str | None = None) -> dict[str, int]:
    """Counts the dead letters of ``queue`` and its flow's steps, or of each queue.
    Raises PostroomError if the broker is unavailable."""
    snapshot = watch().snapshot_with(queue)
    if snapshot.away:
        raise PostroomError(snapshot.away)
    states = [state for state in snapshot.listing.queues if queue in (None, state.queue, owning_queue(state.queue))]
    return {state.queue: state.figures.dead for state in states if state.figures}


@page("POST")
def error(request: HttpRequest, queue: str, error: str) -> HttpResponse:
    """Lists a queue's dead letters with the ``error_group_id`` ``error``, and shows ``?letter`` or the latest in
    full. A POST requeues or drops them, or requeues one with an edited payload."""
    text = problem = None
    if request.method == "POST":
        if "edit" not in request.POST:
            return _requeue_or_drop(request, queue, error)
        text = request.POST.get("payload", "")
        try:
            _replace(request, queue, request.POST["edit"], text)
            return redirect(f"{reverse('postroom:dead')}?requeued=1")
        except PostroomError as why:
            problem = str(why)
    groups = watch().dead.groups(_dead_numbers(queue))
    group = next((each for each in groups if (each.queue, each.error) == (queue, error)), None)
    wanted = request.POST.get("edit") or request.GET.get("letter")
    if group is None:
        return redirect("postroom:dead")
    letter = watch().broker.dead_letter(queue, wanted or group.latest.id)
    if letter is None:
        watch().forget(queue)
        return redirect(f"{reverse('postroom:dead')}?gone=1")
    payloads = may_see_payloads(request.user, queue)
    call = call_of(queue, group.latest.name, letter.body, payloads)
    context = {
        "call": call,
        "reason": _reason(group, payloads),
        "letters": [
            (event, died, call_of(queue, group.latest.name, body, payloads))
            for event, died, body in reversed(group.died)
        ],
        "until": repr(max(died or 0.0 for _, died, _ in group.died)),
        "count": group.count,
        "one": whole_letter(queue, letter, payloads),
        "text": text,
        "problem": problem,
    }
    return answer(request, "dead_letter", f"Dead letters of {call.name}", context, queue)


def _replace(request: HttpRequest, queue: str, event: str, payload: str) -> None:
    """Requeues a dead letter with another payload, and records that in the audit log. Raises PermissionDenied if the
    user may not see payloads, and PostroomError if the letter is gone or the payload cannot be published."""
    if not may_see_payloads(request.user, queue):
        raise PermissionDenied
    broker = watch().broker
    letter = broker.dead_letter(queue, event)
    if letter is None:
        raise PostroomError(GONE)
    new = replace_dead_letter(broker, queue, letter, payload)
    watch().forget(queue)
    record(request, "requeue", queue, f"requeued dead letter {safe(event)} of {queue} with another payload, as {new}")


def _requeue_or_drop(request: HttpRequest, queue: str, error: str) -> HttpResponse:
    """Requeues or drops the selected letters, or all with this error that the page has counted, and redirects to the
    list. After ``MOVE_TIMEOUT`` it redirects anyway, and the work continues in the background."""
    if "drop" in request.POST:
        action, done, move = "drop", "dropped", drop_dead_letters
    else:
        action, done, move = "requeue", "requeued", requeue_dead_letters
    try:
        until = float(request.POST.get("until", "inf"))
    except ValueError:
        raise PostroomError("the form is damaged, so nothing was changed: open the page again") from None
    if request.POST.get(action) == "all":
        chooser = choose_dead_letters(group=error, until=until)
    else:
        chooser = choose_dead_letters(group=error, ids=request.POST.getlist("id"))
    watched = watch()

    def sweep() -> int:
        try:
            moved = move(watched.broker, [queue], chooser)
        except PostroomError as error:  # perhaps nobody waits for the answer any more
            log.warning("dashboard: not all dead letters of %s are %s: %s", queue, done, error)
            raise
        finally:
            watched.forget(queue)
        record(request, action, queue, f"{done} {pluralize(moved, 'dead letter')} of {queue}")
        return moved

    try:
        moved = in_background(sweep).result(MOVE_TIMEOUT)
    except TimeoutError:
        return redirect(f"{reverse('postroom:dead')}?continues=1")
    return redirect(f"{reverse('postroom:dead')}?{done}={moved}")


def _done(request: HttpRequest) -> str:
    """Returns the message about the preceding POST, which has redirected here."""
    for done in ("requeued", "dropped"):
        number = request.GET.get(done, "")
        if number.isdecimal() and len(number) < 10:
            return f"{pluralize(int(number), 'dead letter')} {done}."
    if "continues" in request.GET:
        return (
            "There are many dead letters. The rest are still being processed: reload this page to see how many are"
            " left."
        )
    return GONE if "gone" in request.GET else ""
