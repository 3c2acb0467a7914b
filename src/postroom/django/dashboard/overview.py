"""The first page: the problems, and all queues."""

from typing import Final

from django.http import HttpRequest, HttpResponse

from postroom.base.formatting import format_count
from postroom.base.policy.checks import SEVERITY
from postroom.base.problem import Problem
from postroom.operate.health.metrics import ALL_QUEUES
from postroom.operate.queue_names import group_names, queues_named

from .chart import charts, period_of
from .consumers import running_events
from .groups import QueueGroup, group_queues, total_activity
from .numbers import Links, Number, delayed_note, event_numbers, hour_numbers
from .page import answer, page
from .rows import problem_list, queue_row, verdict, worst_by_group
from .watch import Snapshot, watch

MAX_QUEUES: Final = 100
MAX_RUNNING: Final = 5
BACKLOG: Final = 100
"""From this many ready events on, a queue comes before busier ones."""


@page()
def overview(request: HttpRequest) -> HttpResponse:
    snapshot, history, links = watch().snapshot.get(), watch().history, Links()
    wanted = request.GET.get("find", "").strip()
    states = snapshot.listing.queues
    groups = list(group_queues(states).values())
    worst, period = worst_by_group(snapshot.problems_by_queue, groups), period_of(request)
    matching = [group for group in _ranked(groups, worst, snapshot) if wanted.casefold() in group.name.casefold()]
    job_group = request.GET.get("group", "")
    if job_group:
        members = set(queues_named([job_group]))
        matching = [group for group in matching if group.name in members]
    has_flows = any(group.is_flow for group in groups)
    totals = event_numbers(None, snapshot, links, with_sleeping=has_flows)
    consumers = len({report.consumer for state in states for report in state.reports})
    known = None if snapshot.listing.report_error else consumers
    context = {
        "live": True,
        "verdict": verdict(snapshot),
        **problem_list(snapshot.problems, snapshot, request.user),
        "away": snapshot.away,
        "any": bool(states),
        "find": wanted,
        "job_group": job_group,
        "job_groups": group_names(),
        "found": len(matching),
        "now": [*totals, Number("Workers", format_count(known), links.to("consumers"))],
        "hour": hour_numbers(total_activity(groups, history.last_hour) if history.has_last_hour else None, "", links),
        "delayed_note": delayed_note(states, snapshot),
        "queues": [
            queue_row(each, worst.get(each.name), snapshot, history, links, has_flows)
            for each in matching[:MAX_QUEUES]
        ],
        "charts": charts(history, ALL_QUEUES, period, total_activity(groups, period.intervals_of(history))),
        **running_events(states, request.user, MAX_RUNNING),
        "at": snapshot.at,
    }
    return answer(request, "overview", "Overview", context)


def _ranked(groups: list[QueueGroup], worst: dict[str, Problem], snapshot: Snapshot) -> list[QueueGroup]:
    """Sorts the queues: those with problems first, then those with a backlog, then the busiest of the last hour. The
    order does not depend on numbers that change each second, so that rows do not jump."""
    severity = {name: SEVERITY.index(its.level) for name, its in worst.items()}

    def rank(group: QueueGroup) -> tuple[int, bool, int, bool, str]:
        ready = sum(part.figures_or_empty.ready for part in group.parts)
        attempts = sum(snapshot.attempts.get(queue, 0) for queue in group.queues)
        return -severity.get(group.name, 0), ready < BACKLOG, -attempts, not ready, group.name

    return sorted(groups, key=rank)
