"""The page that lists the schedules, and runs one now."""

import time
from typing import Any, Final

from django.http import Http404, HttpRequest, HttpResponse
from django.shortcuts import redirect
from django.urls import reverse

from postroom.base.policy.checks import CheckState
from postroom.base.text.printable import safe
from postroom.base.wire.reserved_names import BEAT_PREFIX
from postroom.core.history.attempt import RecordedAttempt
from postroom.core.history.store import HistoryStore, store_of
from postroom.core.runtime.extension import PlannedSchedule
from postroom.operate.health.schedule_list import planned, publish_now

from .page import answer, may_change, may_see_payloads, page, record, shown
from .rows import problem_list
from .watch import watch

MAX_SCHEDULES: Final = 200
REFRESH_INTERVAL: Final = 10
"""Seconds between two updates of the page, each of which asks the broker about every schedule."""


@page()
def listed(request: HttpRequest) -> HttpResponse:
    return _list(request)


@page("POST")
def run_now(request: HttpRequest, queue: str) -> HttpResponse:
    """Publishes an extra event of the queue's own schedule, or of the stored one with the given name."""
    if request.method != "POST":
        return _list(request)
    name = request.POST.get("name") or None
    # The permission was checked for this queue, so the schedule must be one of its own.
    if not any((each.queue, each.name) == (queue, name) for each in planned(watch().broker)):
        raise Http404(f"queue {queue!r} has no such schedule")
    event = publish_now(name or queue, stored_only=name is not None)
    record(request, "run", queue, f"run the schedule {safe(name or queue)}, as {event}")
    return redirect(reverse("postroom:schedules", query={"ran": event, "queue": queue}))


def _list(request: HttpRequest) -> HttpResponse:
    """Lists the schedules whose name contains ``?find``: broken ones first, then by their next run."""
    broker, snapshot = watch().broker, watch().snapshot.get()
    wanted = request.GET.get("find", "").strip()
    plans = [each for each in planned(broker) if wanted.casefold() in _name(each).casefold()]
    plans.sort(key=lambda each: (not each.problem, each.next.timestamp() if each.next else float("inf"), _name(each)))
    paused = {state.queue for state in snapshot.listing.queues if state.figures and state.figures.paused}
    states = (CheckState.SCHEDULE_LATE, CheckState.SCHEDULE_BROKEN)
    context = {
        "live": True,
        "every": REFRESH_INTERVAL,
        "find": wanted,
        "found": len(plans),
        "verdict": "Schedules that need attention",
        **problem_list([each for each in snapshot.problems if each.state in states], request.user),
        "schedules": [
            _row(each, store_of(broker), each.queue in paused, request.user) for each in plans[:MAX_SCHEDULES]
        ],
        "ran": request.GET.get("ran", ""),
        "ran_in": next((each.queue for each in plans if each.queue == request.GET.get("queue")), ""),
    }
    return answer(request, "schedules", "Schedules", context)


def _name(plan: PlannedSchedule) -> str:
    return plan.name or plan.queue.removeprefix(BEAT_PREFIX)


def _row(plan: PlannedSchedule, store: HistoryStore, queue_paused: bool, user: Any) -> dict[str, Any]:
    attempt = _last_attempt(plan, store)
    following = plan.next.timestamp() if plan.next else None
    return {
        "plan": plan,
        "name": _name(plan),
        "origin": "Django admin" if plan.name else "Celery beat" if plan.queue.startswith(BEAT_PREFIX) else "code",
        "problem": plan.problem and shown(plan.problem, may_see_payloads(user, plan.queue)),
        "latest": plan.latest.timestamp() if plan.latest else None,
        "next": following,
        "overdue": following is not None and following < time.time() - 60,
        "queue_paused": queue_paused,
        "attempt": attempt,
        "error": attempt and attempt.error and shown(attempt.error, may_see_payloads(user, attempt.queue)),
        "may_run": may_change(user, plan.queue),
    }


def _last_attempt(plan: PlannedSchedule, store: HistoryStore) -> RecordedAttempt | None:
    """Returns the latest attempt of a schedule that the history has. An entry of Celery's only publishes its task, so
    the attempt of that task is returned, and none before the task has run."""
    if plan.name is not None:
        found = store.find(id=plan.event, queues=[plan.queue], limit=1) if plan.event else []
    else:
        # The latest event may not have run yet, so this reaches back one period further.
        since = 2 * plan.latest.timestamp() - plan.next.timestamp() if plan.latest and plan.next else 0.0
        found = store.find(queues=[plan.queue], since=since, limit=1)
    if found and plan.queue.startswith(BEAT_PREFIX) and found[0].outcome == "consumed":
        found = store.find(parent=found[0].id, limit=1)
    return found[0] if found else None
