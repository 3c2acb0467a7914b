"""The page that lists the schedules, and runs one now."""

import time
from typing import Any, Final

from django.http import Http404, HttpRequest, HttpResponse
from django.shortcuts import redirect
from django.urls import reverse

from postroom.base.policy.checks import CheckState
from postroom.base.text.printable import safe
from postroom.base.wire.reserved_names import BEAT_PREFIX
from postroom.extend import Broker, PlannedSchedule
from postroom.operate.health.schedule_attempts import latest_attempt_of_schedule
from postroom.operate.health.schedule_list import has_schedule, run_schedule_now, schedule_name, search_schedules

from .events import error_text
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
    """Publishes, on a POST, an extra event of the queue's own schedule or of its stored one with the posted ``name``,
    and redirects to the list. Raises Http404 if the queue has no such schedule. A GET shows the list."""
    if request.method != "POST":
        return _list(request)
    name = request.POST.get("name") or None
    # The permission was checked for this queue, so the schedule must be one of its own.
    if not has_schedule(queue, name):
        raise Http404(f"queue {queue!r} has no such schedule")
    event = run_schedule_now(name or queue, stored_only=name is not None)
    record(request, "run", queue, f"run the schedule {safe(name or queue)}, as {event}")
    return redirect(reverse("postroom:schedules", query={"ran": event, "queue": queue}))


def _list(request: HttpRequest) -> HttpResponse:
    """Lists the schedules whose name contains ``?find``: broken ones first, then by their next run."""
    broker, snapshot = watch().broker, watch().snapshot.get()
    wanted = request.GET.get("find", "").strip()
    plans, total = search_schedules(broker, wanted, MAX_SCHEDULES)
    ran_in = request.GET.get("queue", "")
    known_queues = {plan.queue for plan in plans} | {state.queue for state in snapshot.listing.queues}
    paused = {state.queue for state in snapshot.listing.queues if state.figures and state.figures.paused}
    states = (CheckState.SCHEDULE_LATE, CheckState.SCHEDULE_BROKEN)
    context = {
        "live": True,
        "every": REFRESH_INTERVAL,
        "find": wanted,
        "found": total,
        "verdict": "Schedules that need attention",
        **problem_list([each for each in snapshot.problems if each.state in states], snapshot, request.user),
        "schedules": [_row(each, broker, each.queue in paused, request.user) for each in plans],
        "ran": request.GET.get("ran", ""),
        "ran_in": ran_in if ran_in in known_queues else "",
    }
    return answer(request, "schedules", "Schedules", context)


def _row(plan: PlannedSchedule, broker: Broker, queue_paused: bool, user: Any) -> dict[str, Any]:
    attempt = latest_attempt_of_schedule(broker, plan, only_publishes=plan.queue.startswith(BEAT_PREFIX))
    following = plan.next.timestamp() if plan.next else None
    return {
        "plan": plan,
        "name": schedule_name(plan),
        "origin": plan.origin or ("Celery beat" if plan.queue.startswith(BEAT_PREFIX) else "code"),
        "problem": plan.problem and shown(plan.problem, may_see_payloads(user, plan.queue)),
        "latest": plan.latest.timestamp() if plan.latest else None,
        "next": following,
        "overdue": following is not None and following < time.time() - 60,
        "queue_paused": queue_paused,
        "attempt": attempt,
        "error": attempt and attempt.error and error_text(attempt.error, may_see_payloads(user, attempt.queue)),
        "may_run": may_change(user, plan.queue),
    }
