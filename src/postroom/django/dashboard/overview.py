"""The first page: the problems, and all queues."""

from functools import partial
from typing import Any, Final

from django.http import HttpRequest, HttpResponse

from postroom.base.formatting import UNKNOWN, format_count
from postroom.base.policy.checks import SEVERITY
from postroom.base.problem import Problem
from postroom.operate.health.costs import COST_LABELS, UNKNOWN_COST, QueueCost
from postroom.operate.health.metrics import ALL_QUEUES
from postroom.operate.health.queue_groups import QueueGroup, group_queues
from postroom.operate.queue_names import group_names, queues_named

from .activity import read_total_activity
from .chart import build_charts, get_period
from .consumers import build_running_context, get_consumer_names
from .monitor import Snapshot, get_monitor
from .numbers import Links, Number, build_hour_numbers, build_state_numbers, explain_delayed_counts
from .page import may_pause_all, page, render_page
from .problem_rows import build_problems_context, find_worst_problems, format_verdict
from .queue_rows import build_queue_row

MAX_QUEUES: Final = 100
MAX_RUNNING: Final = 5
MIN_BACKLOG: Final = 100
"""From this many ready events on, a queue comes before busier ones."""

_COST_NOTES: Final = {
    "shared": "“Shared” means that other queues ran in the same process, so the queue's own memory is unknown.",
    " to ": "A range means that a part may belong to another queue in the same process.",
    "≥": "≥ means that only some jobs were measured.",
    UNKNOWN: "A dash means that no job was measured.",
}


@page()
def overview(request: HttpRequest) -> HttpResponse:
    """Shows the problems, the totals and the queues. ``?find`` and ``?group`` filter the queues, and ``?sort``
    orders them by one of their costs in the period of the charts."""
    monitor = get_monitor()
    snapshot = monitor.snapshot.get()
    metrics = monitor.metrics
    links = Links()
    period = get_period(request)
    states = snapshot.listing.queues
    groups = list(group_queues(states).values())
    has_flows = any(group.is_flow for group in groups)
    worst_problems = find_worst_problems(snapshot.problems_by_queue, groups)

    search_text = request.GET.get("find", "").strip()
    job_group = request.GET.get("group", "")
    matches = _sort_groups(_filter_groups(groups, search_text, job_group), worst_problems, snapshot)
    sort = request.GET.get("sort", "")
    if sort not in COST_LABELS:
        sort = ""
    queue_costs = monitor.get_costs(period) if sort else None
    costs = {}
    if sort:
        costs = {group.name: _sum_costs(group, queue_costs) for group in matches}
        matches.sort(key=lambda group: costs[group.name].get_rank(sort))
    rows = [
        build_queue_row(
            group,
            worst_problems.get(group.name),
            snapshot,
            metrics,
            links,
            with_sleeping=has_flows,
            cost=costs.get(group.name),
        )
        for group in matches[:MAX_QUEUES]
    ]

    totals = build_state_numbers(None, snapshot, links, with_sleeping=has_flows)
    worker_count = None if snapshot.listing.report_error else len(get_consumer_names(states))
    totals.append(Number("Workers", format_count(worker_count), links.to("consumers")))
    last_hour = read_total_activity(groups, metrics.last_hour) if metrics.has_last_hour else None
    activity = read_total_activity(groups, partial(metrics.intervals, period=period))
    context = {
        "live": True,
        "verdict": format_verdict(snapshot),
        **build_problems_context(snapshot.problems, snapshot, request.user),
        "broker_error": snapshot.broker_error,
        "may_pause_all": may_pause_all(request.user, snapshot.summaries),
        "has_queues": bool(states),
        "find": search_text,
        "job_group": job_group,
        "job_groups": group_names(),
        "sort": sort,
        "sort_label": COST_LABELS.get(sort),
        "cost_labels": COST_LABELS,
        "has_costs": queue_costs is not None,
        "cost_notes": _explain_costs(rows) if sort else [],
        "match_count": len(matches),
        "now": totals,
        "hour": build_hour_numbers(last_hour, "", links),
        "delayed_note": explain_delayed_counts(states, snapshot),
        "queues": rows,
        "charts": build_charts(metrics, ALL_QUEUES, period, activity),
        **build_running_context(states, request.user, MAX_RUNNING),
        "time_of_day": snapshot.time_of_day,
    }
    return render_page(request, "overview", "Overview", context)


def _filter_groups(groups: list[QueueGroup], search_text: str, job_group: str) -> list[QueueGroup]:
    matches = [group for group in groups if search_text.casefold() in group.name.casefold()]
    if not job_group:
        return matches
    members = set(queues_named([job_group]))
    return [group for group in matches if group.name in members]


def _sum_costs(group: QueueGroup, queue_costs: dict[str, QueueCost] | None) -> QueueCost:
    if queue_costs is None:
        return UNKNOWN_COST
    return sum((queue_costs[queue] for queue in group.queues), start=QueueCost())


def _explain_costs(rows: list[dict[str, Any]]) -> list[str]:
    """Explains those signs that appear among the costs of these rows."""
    texts: list[str] = []
    for row in rows:
        texts.extend(number.text for number in row["hour"])
    return [note for sign, note in _COST_NOTES.items() if any(sign in text for text in texts)]


def _sort_groups(
    groups: list[QueueGroup], worst_problems: dict[str, Problem], snapshot: Snapshot
) -> list[QueueGroup]:
    """Sorts the queues: those with problems first, then those with a backlog, then the busiest of the last hour. The
    order does not depend on numbers that change each second, so that rows do not jump."""
    severities = {name: SEVERITY.index(problem.level) for name, problem in worst_problems.items()}

    def rank(group: QueueGroup) -> tuple[int, bool, int, bool, str]:
        severity = severities.get(group.name, 0)
        ready_count = sum(snapshot.summaries[queue].ready or 0 for queue in group.queues)
        attempt_count = sum(snapshot.attempts.get(queue, 0) for queue in group.queues)
        return -severity, ready_count < MIN_BACKLOG, -attempt_count, ready_count == 0, group.name

    return sorted(groups, key=rank)
