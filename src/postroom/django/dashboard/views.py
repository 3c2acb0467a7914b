"""The pages. Only staff may see them, unless the setting DASHBOARD_VISIBLE_TO names a function that decides."""

import logging
import time
from functools import partial
from typing import Final

from django.core.exceptions import PermissionDenied
from django.http import Http404, HttpRequest, HttpResponse
from django.shortcuts import redirect
from django.urls import reverse

from postroom.brokers.base import Broker, Cancelling, SweepAction
from postroom.errors import PostroomError
from postroom.operate import dead
from postroom.operate.flows import signalled_by, timed_flow
from postroom.operate.formatting import UNKNOWN, counted, moment, named, span
from postroom.operate.history import MAX_FINISHED
from postroom.operate.purge import cancel, purge
from postroom.operate.queue_names import check
from postroom.printable import safe
from postroom.queues.queue import STEPS_SUFFIX
from postroom.threads import in_background
from postroom.wire.headers import was_rescheduled

from .chart import chart
from .events import waiting_event, whole_letter
from .page import answer, may_see_payloads, page, record, shown
from .rows import COLUMNS, consumer_rows, foremost, name_rows, queue_row, shown_problems, verdict
from .watch import watch

log = logging.getLogger("postroom")

CHART_HEIGHT: Final = 60
WAITING: Final = 50
"""How many ready events, and how many delayed ones, the page ``waiting`` shows."""
SEARCHED: Final = 1_000
"""How many of each a search on that page reads."""
MAX_MATCHES: Final = 100
"""How many of each a search shows."""
MOVE_TIMEOUT: Final = 10.0
"""Seconds that a request waits until dead letters are moved. Web servers kill much longer requests."""
RESUME_TIMEOUT: Final = 2.5
"""Seconds that a request waits for the consumers of a queue after its pause."""
GONE: Final = "This dead letter is gone: somebody has requeued or dropped it."
MAX_ERRORS: Final = 200
MAX_QUEUES: Final = 100


@page()
def overview(request: HttpRequest) -> HttpResponse:
    snapshot = watch().snapshot.get()
    wanted = request.GET.get("find", "").strip()
    states = snapshot.listing.queues
    matching = [state for state in states if wanted.casefold() in state.queue.casefold()]
    listed = foremost(matching, snapshot.problems, MAX_QUEUES)
    context = {
        "live": True,
        "verdict": verdict(snapshot),
        "level": snapshot.problems[0].level.name.lower() if snapshot.problems else "ok",
        "problems": shown_problems(snapshot.problems),
        "names": {state.queue for state in states},
        "find": wanted,
        "found": len(matching),
        "many": len(states) > MAX_QUEUES,
        "columns": COLUMNS,
        "unknown": UNKNOWN,
        "queues": [queue_row(each, snapshot.problems, watch().history) for each in listed],
        "consumers": consumer_rows(states, partial(may_see_payloads, request.user)),
        "delayed": snapshot.listing.delayed_together,
        "at": snapshot.at,
    }
    return answer(request, "overview", "Queues", context)


@page("POST")
def queue(request: HttpRequest, queue: str) -> HttpResponse:
    """Shows one queue. A POST pauses, resumes or purges it, or stops a running event."""
    if request.method == "POST":
        return _change(request, queue)
    snapshot, history = watch().snapshot.get(), watch().history
    states = {each.queue: each for each in snapshot.listing.queues}
    state = states.get(queue)
    problems = [problem for problem in snapshot.problems if problem.queue == queue]
    if state is None and not snapshot.away:
        raise Http404(f"there is no queue {queue!r}")
    context = {
        "live": True,
        "row": state and queue_row(state, problems, history),
        "paused": state and state.figures and state.figures.paused,
        "problems": shown_problems(snapshot.problems if state is None else problems),
        "charts": [
            ("Last hour", "a minute", chart(history.last_hour(queue), CHART_HEIGHT)),
            ("Last day", "in 15 minutes", chart(history.last_day(queue), CHART_HEIGHT)),
        ],
        "consumers": consumer_rows([state] if state else [], partial(may_see_payloads, request.user)),
        "by_name": name_rows(queue, history),
        "has_flow": queue + STEPS_SUFFIX in states,
        "flow_queue": signalled_by(queue) if signalled_by(queue) in states else "",
        "at": snapshot.at,
    }
    return answer(request, "queue", queue, context, queue)


def _change(request: HttpRequest, queue: str) -> HttpResponse:
    broker = watch().broker
    check(broker, queue)
    try:
        if "pause" in request.POST:
            broker.pause(queue)
            record(request, f"paused {queue}")
        elif "resume" in request.POST:
            broker.resume(queue)
            record(request, f"resumed {queue}")
            _await_consumers(broker, queue)
        elif event := request.POST.get("stop"):
            if not broker.cancel_in_hand(queue, event, Cancelling.BURY):
                raise PostroomError(f"{event} cannot be stopped: it has ended, or runs in a batch")
            record(request, f"stopped {safe(event)} of {queue}")
        elif "purge" in request.POST:
            record(request, f"deleted {counted(purge(broker, queue))} of {queue}")
    finally:
        watch().forget(queue)
    return redirect("postroom:queue", queue)


def _await_consumers(broker: Broker, queue: str) -> None:
    """Waits until the queue has consumers again after a pause, so that the page does not say that there are none.
    They come within 2 seconds."""
    until = time.monotonic() + RESUME_TIMEOUT
    while not broker.figures(queue).consumers and time.monotonic() < until:
        time.sleep(0.1)


@page("POST")
def waiting(request: HttpRequest, queue: str) -> HttpResponse:
    """Lists a queue's ready and delayed events. A POST cancels an event, or retries one or all failed events now."""
    broker = watch().broker
    check(broker, queue)
    if request.method == "POST":
        event = request.POST.get("cancel", "")
        if "retry_all" in request.POST:
            number = broker.make_due(queue, lambda message: was_rescheduled(message.headers))
            record(request, f"made {counted(number)} of {queue} due")
        elif retried := request.POST.get("retry"):
            if broker.make_due(queue, lambda message: message.id == retried):
                record(request, f"made {safe(retried)} of {queue} due")
        elif cancel(broker, queue, event):
            record(request, f"cancelled {safe(event)} of {queue}")
        watch().forget(queue)
        return redirect("postroom:waiting", queue)
    payloads = may_see_payloads(request.user, queue)
    wanted = request.GET.get("find", "").strip() if payloads else ""
    most = SEARCHED if wanted else WAITING
    choose = dead.with_text(wanted)
    ready = [each for each in broker.peek(queue, most) if choose(each)]
    delayed = [(due, each) for due, each in broker.peek_delayed(queue, most) if choose(each)]
    context = {
        "find": wanted,
        "ready": [waiting_event(each, payloads) for each in ready[:MAX_MATCHES]],
        "delayed": [
            (span(due), waiting_event(each, payloads), timed_flow(queue, each)) for due, each in delayed[:MAX_MATCHES]
        ],
        "flow_queue": signalled_by(queue),
        "may_retry": any(was_rescheduled(each.headers) for _, each in delayed),
        "most": most,
    }
    return answer(request, "waiting", "Ready and delayed events", context, queue)


@page()
def finished(request: HttpRequest) -> HttpResponse:
    """Lists the finished attempts of a queue, or of the events whose ids begin with ``?id``. ``?name`` keeps
    those with that name."""
    history = watch().history
    queue, event = request.GET.get("queue", ""), request.GET.get("id", "").strip()
    attempts = history.find(event) if event else history.finished(queue)
    if name := request.GET.get("name", ""):
        attempts = [each for each in attempts if each.name == name]
    rows = [(each, moment(each.started), span(each.seconds)) for each in attempts if queue in ("", each.queue)][
        :MAX_FINISHED
    ]
    context = {
        "queue": queue,
        "id": event,
        "name": name,
        "rows": rows,
        "omitted": 0 if event else history.omitted(queue),
        "problem": history.problem,
        "reading": not history.wait(0),
    }
    return answer(request, "finished", "Finished events", context)


@page()
def dead_letters(request: HttpRequest) -> HttpResponse:
    """Lists the dead letters of all queues, grouped by error."""
    if wanted := request.GET.get("find", "").strip():
        return _search(request, wanted)
    letters = watch().dead
    groups = letters.groups(_dead_numbers())
    rows = groups[:MAX_ERRORS]
    context = {
        "live": True,
        "rows": [(each, _reason(each, may_see_payloads(request.user, each.queue))) for each in rows],
        "errors": len(groups),
        "progress": letters.reading.progress if letters.reading else "",
        "problem": letters.reading.problem if letters.reading else "",
        "done": _done(request),
    }
    return answer(request, "dead", "Dead letters", context)


def _reason(group: dead.Group, payloads: bool) -> str:
    return named(group.latest.name, shown(group.latest.reason, payloads))


def _search(request: HttpRequest, text: str) -> HttpResponse:
    """Lists the dead letters with this text, in the queues whose payloads the user may see."""
    numbers = _dead_numbers()
    visible = {queue: number for queue, number in numbers.items() if number and may_see_payloads(request.user, queue)}
    search = watch().dead.search(visible, text)
    latest = sorted(search.matches, key=lambda match: match[0])[::-1]
    context = {
        "live": True,
        "find": text,
        "found": [letter for _, letter in latest],
        "count": search.count,
        "progress": search.reading.progress,
        "problem": search.reading.problem,
        "hidden": len(visible) < sum(map(bool, numbers.values())),
    }
    return answer(request, "dead", "Dead letters", context)


def _dead_numbers(queue: str | None = None) -> dict[str, int]:
    """Counts the dead letters of ``queue``, or of each queue. Raises PostroomError if the broker is unavailable."""
    snapshot = watch().snapshot.get()
    if snapshot.away:
        raise PostroomError(snapshot.away)
    states = [state for state in snapshot.listing.queues if queue in (None, state.queue)]
    return {state.queue: state.figures.dead for state in states if state.figures}


@page("POST")
def error(request: HttpRequest, queue: str, error: str) -> HttpResponse:
    """Lists a queue's dead letters with the same error, and shows one in full. A POST requeues or drops them."""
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
    group = next((each for each in watch().dead.groups(_dead_numbers(queue)) if each.error == error), None)
    wanted = request.POST.get("edit") or request.GET.get("letter")
    if group is None:
        return redirect("postroom:dead")
    letter = watch().broker.dead_letter(queue, wanted or group.latest.id)
    if letter is None:
        watch().forget(queue)
        return redirect(f"{reverse('postroom:dead')}?gone=1")
    payloads = may_see_payloads(request.user, queue)
    context = {
        "reason": _reason(group, payloads),
        "letters": [(event, moment(died)) for event, died in reversed(group.died)],
        "count": group.count,
        "one": whole_letter(letter, payloads),
        "text": text,
        "problem": problem,
    }
    return answer(request, "dead_letter", f"Dead letters of {queue}", context, queue)


def _replace(request: HttpRequest, queue: str, event: str, payload: str) -> None:
    """Requeues a dead letter with another payload. Raises PostroomError if that is not possible."""
    if not may_see_payloads(request.user, queue):
        raise PermissionDenied
    broker = watch().broker
    letter = broker.dead_letter(queue, event)
    if letter is None:
        raise PostroomError(GONE)
    new = dead.replace(broker, queue, letter, payload)
    watch().forget(queue)
    record(request, f"requeued dead letter {safe(event)} of {queue} with another payload, as {new}")


def _requeue_or_drop(request: HttpRequest, queue: str, error: str) -> HttpResponse:
    """Requeues or drops all letters with this error, or those that are selected."""
    action = SweepAction.DROP if "drop" in request.POST else SweepAction.REQUEUE
    ids = set(request.POST.getlist("id"))
    everything = request.POST.get(action.value) == "all"
    same = dead.with_same_error(error)
    chooser = same if everything else lambda message: message.id in ids and same(message)
    watched = watch()
    done = "requeued" if action is SweepAction.REQUEUE else "dropped"

    def sweep() -> int:
        try:
            moved = dead.move(watched.broker, [queue], chooser, action, lambda _: None)
        except PostroomError as error:  # perhaps nobody waits for the answer any more
            log.warning("dashboard: not all dead letters of %s are %s: %s", queue, done, error)
            raise
        finally:
            watched.forget(queue)
        record(request, f"{done} {counted(moved, 'dead letter')} of {queue}")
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
            return f"{counted(int(number), 'dead letter')} {done}."
    if "continues" in request.GET:
        return "There are many dead letters. The rest of them follows: reload this page to see how many are left."
    return GONE if "gone" in request.GET else ""
