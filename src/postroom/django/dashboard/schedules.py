"""The page that lists the schedules, and runs one now."""

from typing import Any, Final

from django.http import Http404, HttpRequest, HttpResponse
from django.shortcuts import redirect

from postroom.base.policy.checks import CheckState
from postroom.base.problem import Problem
from postroom.base.text.printable import safe
from postroom.base.wire.reserved_names import BEAT_PREFIX
from postroom.extend import Broker, PlannedSchedule
from postroom.operate.events.obstacles import describe_obstacle
from postroom.operate.health.problems.consequences import UNSERVED_STATES
from postroom.operate.health.schedule_attempts import latest_attempt_of_schedule
from postroom.operate.health.schedule_list import (
    has_schedule,
    is_overdue,
    run_schedule_now,
    schedule_name,
    search_schedules,
)

from .event_display import format_error
from .monitor import Snapshot, get_monitor
from .page import format_reason, job_url, may_change, may_see_payloads, page, record_action, render_page, show_outcome
from .problem_rows import build_problems_context

MAX_SCHEDULES: Final = 200
QUEUE_PAUSED: Final = "queue paused"
REFRESH_INTERVAL: Final = 10
"""Seconds between two updates of the page, each of which asks the broker about every schedule."""


@page()
def schedule_list(request: HttpRequest) -> HttpResponse:
    return _render_list(request)


@page("POST")
def run_now(request: HttpRequest, queue: str) -> HttpResponse:
    """Enqueues an extra job for a schedule on a POST, and redirects to the list. A GET shows the list.

    The posted ``name`` selects a stored schedule. Without it, the queue's declared schedule runs. Raises Http404 if
    the queue has no such schedule.
    """
    if request.method != "POST":
        return _render_list(request)
    name = request.POST.get("name") or None
    # The permission was checked for this queue, so the schedule must be one of its own.
    if not has_schedule(queue, name):
        raise Http404(f"queue {queue!r} has no such schedule")
    event = run_schedule_now(name or queue, stored_only=name is not None)
    record_action(request, "run", queue, f"run the schedule {safe(name or queue)}, as {event}")
    obstacle = describe_obstacle(get_monitor().broker, queue, event)
    show_outcome(request, "An extra job was enqueued.", obstacle, job_url(queue, event))
    return redirect("postroom:schedules")


def _render_list(request: HttpRequest) -> HttpResponse:
    """Lists the schedules whose name contains ``?find``: broken ones first, then by their next run."""
    broker = get_monitor().broker
    snapshot = get_monitor().snapshot.get()
    search_text = request.GET.get("find", "").strip()
    plans, total = search_schedules(broker, search_text, MAX_SCHEDULES)
    scheduled_queues = {plan.queue for plan in plans if plan.next is not None}
    problems = [problem for problem in snapshot.problems if _affects_schedules(problem, scheduled_queues)]
    rows = [_build_row(plan, broker, request.user, snapshot) for plan in plans]
    context = {
        "live": True,
        "refresh_interval": REFRESH_INTERVAL,
        "find": search_text,
        "match_count": total,
        "verdict": "Schedules that need attention",
        **build_problems_context(problems, snapshot, request.user),
        "schedules": rows,
    }
    return render_page(request, "schedules", "Schedules", context)


def _affects_schedules(problem: Problem, scheduled_queues: set[str]) -> bool:
    if problem.state in UNSERVED_STATES:
        return not scheduled_queues.isdisjoint(problem.queues or [problem.queue])
    states = CheckState.SCHEDULE_LATE, CheckState.SCHEDULE_BROKEN, CheckState.SCHEDULE_WITHOUT_ZONE
    return problem.state in (*states, CheckState.NO_BROKER)


def _describe_obstacle(queue: str, snapshot: Snapshot) -> str:
    """Says why a job of this queue would not run now, or returns an empty string."""
    summary = snapshot.summaries.get(queue)
    if summary is not None and summary.is_paused:
        return QUEUE_PAUSED
    if summary is None or summary.workers is None:
        return "workers unknown"
    return "" if summary.workers else "no workers"


def _build_row(plan: PlannedSchedule, broker: Broker, user: Any, snapshot: Snapshot) -> dict[str, Any]:
    is_from_beat = plan.queue.startswith(BEAT_PREFIX)
    default_origin = "Celery beat" if is_from_beat else "code"
    attempt = latest_attempt_of_schedule(broker, plan, only_publishes=is_from_beat)
    next_run = plan.next.timestamp() if plan.next else None
    obstacle = _describe_obstacle(plan.queue, snapshot)
    problem = error = ""
    if plan.problem:
        problem = format_reason(plan.problem, with_payload=may_see_payloads(user, plan.queue))
    if attempt and attempt.error:
        error = format_error(attempt.error, with_payload=may_see_payloads(user, attempt.queue))
    return {
        "plan": plan,
        "name": schedule_name(plan),
        "origin": plan.origin or default_origin,
        "problem": problem,
        "latest": plan.latest.timestamp() if plan.latest else None,
        "next": next_run,
        "overdue": is_overdue(plan) and obstacle != QUEUE_PAUSED,
        "obstacle": obstacle,
        "attempt": attempt,
        "error": error,
        "may_run": may_change(user, plan.queue),
    }
